//! Reads `[watchdog]`, and derives the times that depend on the hardware watchdog
//! (`witness/proto/PROTOCOL.md`, "The watchdog").
//!
//! A host feeds its watchdog only while it has a quorum. After a long enough silence, the other hosts
//! therefore know that it has been reset, without asking a fence device. A host whose watchdog has passed a
//! test can use a shorter timeout, so that the other hosts need not wait as long.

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
        "The hardware watchdog that resets a hung host. Unused without this table.",
        &[
            Setting::required("device", "path", "\"/dev/watchdog0\"").with_description("the watchdog device"),
            Setting::new("timeout", "whole seconds", "10s", "\"10s\"")
                .with_description("how long the agent may hang before a reset"),
            Setting::new("device_timeout", "whole seconds", "3s", "\"3s\"").with_description(
                "how long the whole host may freeze before a reset. Speeds up recovery once `palisade check watchdog` has passed there. Disabled if above half of `timeout`",
            ),
            Setting::new("margin", "time", "2s", "\"2s\"").with_description("how long the reset takes"),
            Setting::required("runs_while_frozen", "true or false", "true").with_description(
                "the watchdog keeps running on a frozen host. Only then can it prove that an unreachable host is off",
            ),
            Setting::new("require_test", "true or false", "false", "true").with_description(
                "enable a host's watchdog only after `palisade check watchdog` has passed there. With false, an untested watchdog counts as proof, and raises an alarm",
            ),
            Setting::new("never_paused", "true or false", "false", "true").with_description(
                "the hosts are VMs that are never paused or migrated. Only then can an emulated watchdog prove that a host is off",
            ),
        ],
    );

/// The hardware watchdog of each host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchdogSettings {
    /// The device file.
    pub device: PathBuf,
    /// How long the agent may hang before the watchdog resets the host, in whole seconds (`T` in the
    /// protocol).
    pub timeout: Duration,
    /// See [`Self::short_timeout`].
    device_timeout: Duration,
    /// The time that the reset itself may take.
    pub reset_margin: Duration,
    /// Whether the watchdog keeps running while the host is frozen. Only then can it prove that the host is
    /// off.
    pub runs_while_frozen: bool,
    /// Whether other hosts rely on a host's watchdog only after it has reset that host in a test.
    pub require_test: bool,
    /// Whether the hosts are virtual machines that are never paused. Only then can other hosts rely on an
    /// emulated watchdog.
    pub hosts_never_paused: bool,
}

impl WatchdogSettings {
    /// Returns how long a host must be silent before it has certainly been reset:
    /// `3 * timeout * (1 + drift) + margin`.
    ///
    /// Up to three timeouts can pass. The agent may freeze for almost one timeout between checking its quorum
    /// and feeding the watchdog. It may then die almost one timeout later, at which point the kernel closes
    /// the device and feeds it once more. The third timeout ends in the reset.
    #[must_use]
    pub fn reset_bound(&self, drift: ClockDrift) -> Duration {
        Duration(drift.add_margin(self.timeout.times(3)).0.saturating_add(self.reset_margin.0))
    }

    /// Returns the timeout for a device that has passed its test, or `None` if using it would not speed up a
    /// failover.
    #[must_use]
    pub fn short_timeout(&self) -> Option<Duration> {
        let is_short_enough = self.device_timeout.0 <= self.timeout.0 / 2;
        if self.runs_while_frozen && is_short_enough { Some(self.device_timeout) } else { None }
    }

    /// Returns the time between two feeds. `short_timeout` is `None` if the device uses `timeout`.
    #[must_use]
    pub fn feed_interval(&self, short_timeout: Option<Duration>, timing: &Timing) -> Duration {
        match short_timeout {
            Some(short_timeout) => timing.heartbeat_interval.min(Duration(short_timeout.0 / 4)),
            None => Duration(self.timeout.0 / 4),
        }
    }

    /// Returns how long a host is certain to survive the loss of its quorum, with either timeout.
    #[must_use]
    pub fn tolerated_quorum_loss(&self) -> Duration {
        Duration(self.timeout.0 - self.timeout.0 / 4)
    }

    /// Returns how long a device with the short timeout is still fed after the last successful quorum check.
    #[must_use]
    pub fn feed_window(&self, short_timeout: Duration, timing: &Timing) -> Duration {
        let window = self.tolerated_quorum_loss().0.saturating_sub(short_timeout.0);
        Duration(window.saturating_add(self.feed_interval(Some(short_timeout), timing).0))
    }

    /// Like [`Self::reset_bound`], but for the short timeout: `(feed_window + 3 * short_timeout) * (1 +
    /// drift) + margin`.
    #[must_use]
    pub fn short_reset_bound(&self, short_timeout: Duration, timing: &Timing) -> Duration {
        let feed_window = if mutant::is_active(Mutant::OmitFeederTimeFromWatchdogBound) {
            0
        } else {
            self.feed_window(short_timeout, timing).0
        };
        let timeouts = short_timeout.times(if mutant::is_active(Mutant::OmitClosingFeedFromWatchdogBound) {
            2
        } else {
            3
        });
        let until_expiry = timing.clock_drift.add_margin(Duration(feed_window.saturating_add(timeouts.0)));
        Duration(until_expiry.0.saturating_add(self.reset_margin.0))
    }

    /// Adds the settings on which all hosts must agree to the configuration digest. The ignored fields may
    /// differ, because each host announces whether its watchdog can be relied on, and which timeout it uses.
    pub(crate) fn write_digest(&self, canonical: &mut CanonicalHasher) {
        let Self {
            device: _,
            timeout,
            device_timeout: _,
            reset_margin,
            runs_while_frozen,
            require_test: _,
            hosts_never_paused: _,
        } = self;
        canonical.write_number(timeout.0);
        canonical.write_number(reset_margin.0);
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
        setting_spans: &mut SettingSpans,
    ) -> Result<WatchdogSettings, ConfigError> {
        let read_seconds = |name: &str, text: Option<&SpannedText>, default| {
            let time = self.read_duration_or(text, Duration::secs(default))?;
            let is_whole_seconds = time.0 > 0 && time.0.is_multiple_of(1000);
            if let Some(text) = text
                && !is_whole_seconds
            {
                let message = format!("the watchdog's `{name}` of {time} is not a whole number of seconds");
                return Err(self.error(
                    text.span(),
                    message,
                    format!("write whole seconds, such as \"{default}s\""),
                ));
            }
            Ok(time)
        };
        if let Some(text) = &raw.timeout {
            setting_spans.insert("watchdog.timeout".to_owned(), text.span());
        }
        Ok(WatchdogSettings {
            device: self.read_absolute_path(&raw.device)?,
            timeout: read_seconds("timeout", raw.timeout.as_ref(), 10)?,
            device_timeout: read_seconds("device_timeout", raw.device_timeout.as_ref(), 3)?,
            reset_margin: self.read_duration_or(raw.margin.as_ref(), Duration::secs(2))?,
            runs_while_frozen: raw.runs_while_frozen,
            require_test: raw.require_test,
            hosts_never_paused: raw.never_paused,
        })
    }
}
