//! Reads `[fencing]`, which limits automatic fencing and says what happens to a host after a fence.

use palisade_proto::Duration;
use serde::Deserialize;

use crate::config_reader::{ConfigReader, SpannedNumber, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// The default of `storage_timeout`. It outlasts the interruptions that end by themselves: a multipath
/// failover, the restart of a switch, and the expiry of an NFSv4 lease.
const DEFAULT_STORAGE_TIMEOUT: Duration = Duration::secs(180);
/// The lower limit of `storage_timeout`. If the storage fails for all hosts, the others need this long to
/// notice that a failover would not help.
const MIN_STORAGE_TIMEOUT: Duration = Duration::secs(20);

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
        "[fencing]",
        "Limits on automatic fencing.",
        &[
            Setting::new("mode", "enforce or shadow", "enforce", "\"shadow\"")
                .with_description("shadow only records fences, and powers nothing off"),
            Setting::new("budget", "1 to 31", "half of the hosts", "2")
                .with_description("the maximum automatic fences per `budget_window`"),
            Setting::new("budget_window", "time", "10min", "\"10min\"")
                .with_description("the period for `budget`"),
            Setting::new("after_off", "on or off", "on", "\"off\"")
                .with_description("power a fenced host on again"),
            Setting::new("after_power_failure", "on or off", "off", "\"on\"")
                .with_description("power hosts on again after a power failure"),
            Setting::new("power_from", "cluster or site", "cluster", "\"site\"").with_description(
                "which hosts can reach and use a host's BMCs and power switches: all, or only its site's",
            ),
            Setting::new("quarantine_after", "0 to 4", "3", "0")
                .with_description("a host fenced this often within `quarantine_window` stays off until `palisade unfence`. 0 means no limit"),
            Setting::new("quarantine_window", "time", "1h", "\"1h\"")
                .with_description("the period for `quarantine_after`"),
            Setting::new("storage_timeout", "time", "3min", "\"5min\"")
                .with_description("a VM fails over after this long without its disks, if another host can read them. Hung storage requires fencing the host. At least 20s, or never"),
        ],
    );

/// Limits on fencing and what follows a fence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FencingSettings {
    /// The maximum number of automatic fences within [`Self::budget_window`] (SAFE-8); at least 1, half of
    /// the hosts by default.
    pub budget: u32,
    /// The period to which `budget` applies.
    pub budget_window: Duration,
    /// Whether a host is powered on again after it is confirmed off.
    pub after_off: PowerAfterFence,
    /// Whether fences are carried out, or only recorded.
    pub mode: FencingMode,
    /// After this many fences within [`Self::quarantine_window`], a host stays out until an operator lets it
    /// return (SAFE-8). Zero disables the quarantine.
    pub quarantine_after: u32,
    /// The period to which `quarantine_after` applies.
    pub quarantine_window: Duration,
    /// Whether hosts that are off because of a power failure are powered on when the power returns.
    pub powers_on_after_outage: bool,
    /// Whether the devices that switch the power of a host can be reached only from its own site.
    pub power_devices_site_local: bool,
    /// How long a guest may be without its disks before it fails over. With `None`, it never fails over for
    /// this reason.
    pub storage_timeout: Option<Duration>,
}

/// Whether fences are carried out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FencingMode {
    /// Fences are carried out.
    #[default]
    Enforce,
    /// Fences are decided and recorded, but no device is switched.
    Shadow,
}

/// What happens to the power of a fenced host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PowerAfterFence {
    /// Power the host on again so that it can rejoin, unless it has left the cluster.
    #[default]
    On,
    /// Leave the host off.
    Off,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawFencing {
    budget: Option<SpannedNumber>,
    budget_window: Option<SpannedText>,
    after_off: Option<SpannedText>,
    after_power_failure: Option<SpannedText>,
    mode: Option<SpannedText>,
    pub(crate) power_from: Option<SpannedText>,
    quarantine_after: Option<SpannedNumber>,
    quarantine_window: Option<SpannedText>,
    storage_timeout: Option<SpannedText>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_fencing(
        &self,
        raw: &RawFencing,
        host_count: usize,
    ) -> Result<FencingSettings, ConfigError> {
        // SAFE-8: by default at most floor(n/2) fences in 10 minutes.
        let budget = match &raw.budget {
            Some(budget) => self.read_number(budget, 1..=31, "fencing.budget")?,
            None => u32::try_from(host_count / 2).unwrap_or(1).max(1),
        };
        let after_off = match &raw.after_off {
            Some(text) => self.read_choice(
                text,
                "`after_off`",
                &[("on", PowerAfterFence::On), ("off", PowerAfterFence::Off)],
            )?,
            None => PowerAfterFence::On,
        };
        let budget_window = self.read_duration_or(raw.budget_window.as_ref(), Duration::secs(600))?;
        let mode = match &raw.mode {
            Some(text) => {
                let modes = [("enforce", FencingMode::Enforce), ("shadow", FencingMode::Shadow)];
                self.read_choice(text, "fencing mode", &modes)?
            }
            None => FencingMode::Enforce,
        };
        let quarantine_after = match &raw.quarantine_after {
            Some(fences) => self.read_number(fences, 0..=4, "fencing.quarantine_after")?,
            None => 3,
        };
        let quarantine_window =
            self.read_duration_or(raw.quarantine_window.as_ref(), Duration::secs(3600))?;
        let powers_on_after_outage = match &raw.after_power_failure {
            Some(text) => self.read_choice(text, "`after_power_failure`", &[("on", true), ("off", false)])?,
            None => false,
        };
        let power_devices_site_local = match &raw.power_from {
            Some(text) => self.read_choice(text, "`power_from`", &[("cluster", false), ("site", true)])?,
            None => false,
        };
        Ok(FencingSettings {
            budget,
            budget_window,
            after_off,
            mode,
            quarantine_after,
            quarantine_window,
            powers_on_after_outage,
            power_devices_site_local,
            storage_timeout: self.read_storage_timeout(raw.storage_timeout.as_ref())?,
        })
    }

    fn read_storage_timeout(&self, text: Option<&SpannedText>) -> Result<Option<Duration>, ConfigError> {
        let Some(text) = text else { return Ok(Some(DEFAULT_STORAGE_TIMEOUT)) };
        if text.get_ref().trim().eq_ignore_ascii_case("never") {
            return Ok(None);
        }
        match self.read_duration(text) {
            Ok(timeout) if timeout >= MIN_STORAGE_TIMEOUT => Ok(Some(timeout)),
            Ok(_) | Err(_) => Err(self.error(
                text.span(),
                format!("`{}` is not a valid `storage_timeout`", printable(text.get_ref())),
                format!("write a time of at least {MIN_STORAGE_TIMEOUT}, such as \"3min\", or \"never\""),
            )),
        }
    }
}
