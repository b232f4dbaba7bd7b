//! `[watchdog]`: the hardware watchdog of each host.

use std::path::PathBuf;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{ClockDrift, Duration};
use serde::Deserialize;

use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};
use crate::timing::{SettingSpans, Timing};

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[watchdog]",
        "The hardware watchdog that resets a hung host. Without this table, no watchdog is used.",
        &[
            Setting::required("device", "path", "\"/dev/watchdog0\"").with_description("the watchdog's device"),
            Setting::new("timeout", "whole seconds", "10s", "\"10s\"")
                .with_description("how long the agent may hang before the watchdog resets the host"),
            Setting::new("device_timeout", "whole seconds", "3s", "\"3s\"").with_description(
                "how long the whole host may freeze before the watchdog resets it. A host uses it after `palisade check watchdog` has passed there, and its workloads then recover sooner. A value above half of `timeout` switches this off",
            ),
            Setting::new("margin", "time", "2s", "\"2s\"").with_description("how long a reset by the watchdog takes"),
            Setting::required("runs_while_frozen", "true or false", "true").with_description(
                "whether the watchdog keeps running while the host is frozen. Only such a watchdog can prove that an unreachable host is off",
            ),
            Setting::new("require_test", "true or false", "false", "true").with_description(
                "whether a host arms its watchdog only after `palisade check watchdog` has passed there. With false, an untested watchdog counts as proof too, and raises an alarm",
            ),
            Setting::new("never_paused", "true or false", "false", "true").with_description(
                "whether the hosts are virtual machines that are never paused or migrated. Only on such hosts can an emulated watchdog prove that a host is off",
            ),
        ],
    );

/// The hardware watchdog of each host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchdogSettings {
    /// The device file.
    pub device: PathBuf,
    /// T: whole seconds.
    pub timeout: Duration,
    /// See [`Self::short_timeout`].
    device_timeout: Duration,
    /// Added to the bound for the reset itself.
    pub reset_margin: Duration,
    /// Whether it keeps running when the host is frozen; without that it never proves a death.
    pub runs_while_frozen: bool,
    /// Whether it proves a death only on a machine that it has reset in a test.
    pub require_test: bool,
    /// Whether the hosts are virtual machines that nobody ever pauses: only then an emulated watchdog proves anything.
    pub hosts_never_paused: bool,
}

impl WatchdogSettings {
    /// After how much silence the host is dead: `3*T*(1+drift) + margin`. Three, because a freeze between the check and
    /// the feed can delay one feed by T, and the kernel pings once when a dead process's device is closed.
    #[must_use]
    pub fn reset_bound(&self, drift: ClockDrift) -> Duration {
        Duration(drift.add_margin(self.timeout.times(3)).0.saturating_add(self.reset_margin.0))
    }

    /// The time-out that the device gets on a host on which it is proven. `None`: it would not shorten a proof.
    #[must_use]
    pub fn short_timeout(&self) -> Option<Duration> {
        Some(self.device_timeout).filter(|short| self.runs_while_frozen && short.0 <= self.timeout.0 / 2)
    }

    /// The time between two feeds of the agent, with a `short` time-out or with `timeout`.
    #[must_use]
    pub fn feed_interval(&self, short: Option<Duration>, timing: &Timing) -> Duration {
        short.map_or(Duration(self.timeout.0 / 4), |short| {
            timing.heartbeat_interval.min(Duration(short.0 / 4))
        })
    }

    /// How long a host bears a loss of its quorum for certain, with either time-out.
    #[must_use]
    pub fn tolerated_quorum_loss(&self) -> Duration {
        Duration(self.timeout.0 - self.timeout.0 / 4)
    }

    /// For how long after a check of the quorum a device with a `short` time-out is fed.
    #[must_use]
    pub fn feed_window(&self, short: Duration, timing: &Timing) -> Duration {
        Duration(
            self.tolerated_quorum_loss()
                .0
                .saturating_sub(short.0)
                .saturating_add(self.feed_interval(Some(short), timing).0),
        )
    }

    /// [`Self::reset_bound`] with a `short` time-out: `(hold + 3*t)*(1+drift) + margin`.
    #[must_use]
    pub fn short_reset_bound(&self, short: Duration, timing: &Timing) -> Duration {
        let hold = if mutant::is_active(Mutant::WatchdogBoundWithoutHold) {
            0
        } else {
            self.feed_window(short, timing).0
        };
        let timeouts = short.times(if mutant::is_active(Mutant::WatchdogBoundWithoutClose) { 2 } else { 3 });
        Duration(
            timing
                .clock_drift
                .add_margin(Duration(hold.saturating_add(timeouts.0)))
                .0
                .saturating_add(self.reset_margin.0),
        )
    }

    /// Whether it may count, and with which time-out of the device, is each host's own to say.
    pub(crate) fn write_digest(&self, canonical: &mut CanonicalHasher) {
        let Self {
            device: _,
            timeout,
            device_timeout: _,
            reset_margin: margin,
            runs_while_frozen,
            require_test: _,
            hosts_never_paused: _,
        } = self;
        canonical.write_number(timeout.0);
        canonical.write_number(margin.0);
        canonical.write_number(u64::from(*runs_while_frozen));
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawWatchdog {
    device: SpannedText,
    timeout: Option<SpannedText>,
    device_timeout: Option<SpannedText>,
    margin: Option<SpannedText>,
    runs_while_frozen: bool,
    #[serde(default)]
    require_test: bool,
    #[serde(default)]
    never_paused: bool,
}

impl ConfigReader<'_> {
    pub(crate) fn read_watchdog(
        &self,
        raw: &RawWatchdog,
        settings: &mut SettingSpans,
    ) -> Result<WatchdogSettings, ConfigError> {
        let seconds = |name: &str, text: Option<&SpannedText>, default| {
            let time = self.read_duration_or(text, Duration::secs(default))?;
            let Some(text) = text.filter(|_| time.0 == 0 || !time.0.is_multiple_of(1000)) else {
                return Ok(time);
            };
            let what = format!("the watchdog's `{name}` of {time} is not a whole number of seconds");
            Err(self.error(text.span(), what, format!("write whole seconds, such as \"{default}s\"")))
        };
        settings.extend(raw.timeout.as_ref().map(|text| ("watchdog.timeout".to_owned(), text.span())));
        Ok(WatchdogSettings {
            device: self.read_absolute_path(&raw.device)?,
            timeout: seconds("timeout", raw.timeout.as_ref(), 10)?,
            device_timeout: seconds("device_timeout", raw.device_timeout.as_ref(), 3)?,
            reset_margin: self.read_duration_or(raw.margin.as_ref(), Duration::secs(2))?,
            runs_while_frozen: raw.runs_while_frozen,
            require_test: raw.require_test,
            hosts_never_paused: raw.never_paused,
        })
    }
}
