//! The record of `palisade check watchdog`, and what it proves. A watchdog that has failed is never armed as a proof, and the agent uses a short
//! time-out only on a machine that this time-out has reset.

use std::io;
use std::path::{Path, PathBuf};

use palisade_client::format_versions::WATCHDOG_TEST;
use palisade_config::WatchdogSettings;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use super::inspection::{read_identity, sysfs_path};
use crate::identity;

/// A test of a watchdog. It is written again and again while it runs, so the last one tells when the host was reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogTrial {
    /// The boot in which it ran.
    #[serde(rename = "boot")]
    pub boot_id: String,
    /// The watchdog.
    pub device: PathBuf,
    /// The time-out that the device had.
    pub timeout_ms: u64,
    /// The setting `margin` at that time.
    pub margin_ms: u64,
    /// How long the host still ran after the watchdog was started: until this was last written.
    #[serde(rename = "ran_ms")]
    pub ran_after_start_ms: u64,
    /// See [`Self::hardware_id`].
    #[serde(default)]
    #[serde(rename = "hardware")]
    pub hardware_id: String,
    /// An operator has seen the result.
    #[serde(default)]
    #[serde(rename = "was_shown")]
    pub was_shown_to_operator: bool,
    /// The watchdog has failed this test or an earlier one. Only a reset in time ends that, so an interrupted test does not.
    #[serde(default)]
    pub has_failed: bool,
    /// The `hardware_id` of other watchdogs that have failed their last test.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "others_failed")]
    pub other_failed_hardware_ids: Vec<String>,
}

/// What a trial says, once the host has booted again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetTiming {
    /// As the bound assumes.
    InTime,
    /// The test was interrupted, or something else has ended the host.
    Early,
    /// The bound holds only with a `margin` of so many seconds.
    NeedsMarginSecs(u64),
}

/// What the last trial says about the configured watchdog of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialVerdict {
    /// No test has ended, or only one of another machine or device.
    NotTested,
    /// It resets this host in time, also with this short time-out.
    Passed(Option<Duration>),
    /// It resets this host in time only with this short time-out.
    PassedOnlyShortTimeout(Duration),
    /// The bound holds only with a `margin` of so many seconds.
    NeedsMarginSecs(u64),
    /// It has not reset this host.
    Failed,
}

impl WatchdogTrial {
    /// The last trial of this host.
    pub const FILE: &str = "/var/lib/palisade/watchdog-test";
    /// The time between two writes, by which the reset can be later than [`Self::ran_after_start_ms`].
    pub const WRITE_INTERVAL_MS: u64 = 100;

    /// This machine and the driver of a device. A disk can be moved to another machine.
    #[must_use]
    pub fn hardware_id(device: &Path) -> String {
        identity::machine_uuid()
            .map(|machine| format!("{machine} {}", read_identity(device)))
            .unwrap_or_default()
    }

    /// The last trial of this host, for an agent that starts. The host has outlived a trial of this boot, whose record would pass for a reset
    /// after the next one.
    pub(crate) fn load_last() -> Option<Self> {
        let last: io::Result<Option<Self>> = WATCHDOG_TEST.read(Path::new(Self::FILE));
        let last =
            last.inspect_err(|error| tracing::warn!(%error, "the watchdog counts as untested")).ok()??;
        if last.ran_after_start_ms == 0
            || identity::boot_id().is_ok_and(|boot| boot.to_string() != last.boot_id)
        {
            return Some(last);
        }
        let outlived = last.ended_without_reset();
        if let Err(error) = outlived.store() {
            tracing::warn!(%error, "cannot record in {} that the test of the watchdog was interrupted", Self::FILE);
        }
        Some(outlived)
    }

    /// Writes it to the disk itself: the host is about to be reset.
    ///
    /// # Errors
    /// The error of the system, which does not name the file.
    pub fn store(&self) -> io::Result<()> {
        let path = Path::new(Self::FILE);
        let text = WATCHDOG_TEST.encode(self).map_err(io::Error::other)?;
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        file::replace(path, &text, FileAccess::Private, Durability::PowerFailure)
    }

    /// This trial, after it has ended without a reset.
    #[must_use]
    pub fn ended_without_reset(&self) -> Self {
        let has_failed =
            self.has_failed || matches!(self.reset_timing(self.margin_ms), ResetTiming::NeedsMarginSecs(_));
        Self { ran_after_start_ms: 0, was_shown_to_operator: true, has_failed, ..self.clone() }
    }

    /// The bound has three time-outs, and the `margin` must cover the delay of each.
    #[must_use]
    pub fn reset_timing(&self, margin_ms: u64) -> ResetTiming {
        let delays = self.delay_ms().saturating_mul(3);
        if delays > margin_ms {
            ResetTiming::NeedsMarginSecs(delays.div_ceil(1000))
        } else if self.ran_after_start_ms < self.timeout_ms - self.timeout_ms / 3 {
            ResetTiming::Early
        } else {
            ResetTiming::InTime
        }
    }

    /// Whether the watchdog with this `hardware` has failed, and has not passed since. The first releases have not recorded the hardware.
    #[must_use]
    pub fn has_failed_on(&self, hardware: &str, margin_ms: u64, boot: &str) -> bool {
        if !self.hardware_id.is_empty() && self.hardware_id != hardware {
            return self.other_failed_hardware_ids.iter().any(|other| other == hardware);
        }
        match self.reset_timing(margin_ms) {
            ResetTiming::NeedsMarginSecs(_) => true,
            ResetTiming::InTime if self.boot_id != boot => false,
            ResetTiming::InTime | ResetTiming::Early => self.has_failed,
        }
    }

    /// The failed watchdogs that the record of a test of this `hardware` has to remember.
    #[must_use]
    pub fn other_failed_hardware(&self, hardware: &str, margin_ms: u64, boot: &str) -> Vec<String> {
        let all = self.other_failed_hardware_ids.iter().chain([&self.hardware_id]);
        all.filter(|it| !it.is_empty() && *it != hardware && self.has_failed_on(it, margin_ms, boot))
            .cloned()
            .collect()
    }

    /// What it says about the configured watchdog, in this boot of this machine.
    #[must_use]
    pub fn verdict(&self, watchdog: &WatchdogSettings) -> TrialVerdict {
        // Without the id of this boot, no reset is proven.
        let boot = identity::boot_id().map_or_else(|_| self.boot_id.clone(), |boot| boot.to_string());
        self.says_on(watchdog, &boot, &Self::hardware_id(&watchdog.device))
    }

    fn says_on(&self, watchdog: &WatchdogSettings, boot: &str, hardware: &str) -> TrialVerdict {
        let margin_ms = watchdog.reset_margin.0;
        let reset = Some(self.reset_timing(margin_ms)).filter(|_| self.boot_id != boot);
        if self.has_failed_on(hardware, margin_ms, boot) {
            let own = reset.filter(|_| !self.other_failed_hardware_ids.iter().any(|other| other == hardware));
            return if let Some(ResetTiming::NeedsMarginSecs(margin)) = own {
                TrialVerdict::NeedsMarginSecs(margin)
            } else {
                TrialVerdict::Failed
            };
        }
        let is_same = sysfs_path(&self.device) == sysfs_path(&watchdog.device)
            && !hardware.is_empty()
            && self.hardware_id == hardware;
        if !is_same || reset != Some(ResetTiming::InTime) {
            return TrialVerdict::NotTested;
        }
        let short = watchdog.short_timeout().filter(|timeout| timeout.0 == self.timeout_ms);
        let delays = self.delay_with_ms(watchdog.timeout).saturating_mul(3);
        if delays <= margin_ms {
            return TrialVerdict::Passed(short);
        }
        short.map_or(
            TrialVerdict::NeedsMarginSecs(delays.div_ceil(1000)),
            TrialVerdict::PassedOnlyShortTimeout,
        )
    }

    fn delay_ms(&self) -> u64 {
        self.ran_after_start_ms.saturating_add(Self::WRITE_INTERVAL_MS).saturating_sub(self.timeout_ms)
    }

    /// SAFE-4: some Intel chipsets reset their host only when the time-out has run out twice. Their delay grows with the time-out.
    fn delay_with_ms(&self, timeout: Duration) -> u64 {
        let counts_twice = self.delay_ms() >= self.timeout_ms - self.timeout_ms / 3;
        let grown = self.delay_ms().saturating_mul(timeout.0).checked_div(self.timeout_ms);
        grown.filter(|_| counts_twice).unwrap_or(self.delay_ms())
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::Cluster;

    use super::*;

    const HARDWARE: &str = "m iTCO_wdt";
    const SHORT: Duration = Duration::secs(3);

    /// As the first release has written it, in boot 1.
    fn released() -> WatchdogTrial {
        let text =
            r#"{"boot":"1","device":"/dev/watchdog0","timeout_ms":3000,"margin_ms":2000,"ran_ms":2950}"#;
        WATCHDOG_TEST.decode(text.as_bytes()).unwrap()
    }

    fn good() -> WatchdogTrial {
        WatchdogTrial { hardware_id: HARDWARE.to_owned(), ..released() }
    }

    #[test]
    fn the_test_of_another_watchdog_does_not_end_a_failure() {
        let failed = WatchdogTrial { has_failed: true, ran_after_start_ms: 0, ..good() };
        let others_failed = failed.other_failed_hardware("m IPMI", 2000, "1");
        let other = WatchdogTrial {
            hardware_id: "m IPMI".to_owned(),
            other_failed_hardware_ids: others_failed,
            ..good()
        };
        assert_eq!(says(&other, ""), TrialVerdict::Failed);
        assert!(other.other_failed_hardware(HARDWARE, 2000, "2").is_empty());
    }

    /// In boot 2, with these further settings.
    fn says(trial: &WatchdogTrial, settings: &str) -> TrialVerdict {
        let text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
            [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
            [watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
        let watchdog = Cluster::parse(&format!("{text}{settings}"), "t").unwrap().watchdog.unwrap();
        trial.says_on(&watchdog, "2", HARDWARE)
    }

    #[test]
    fn safe_4_only_a_reset_of_this_machine_in_time_proves_the_configured_timeout() {
        for (trial, tested) in [
            (good(), TrialVerdict::Passed(Some(SHORT))),
            (WatchdogTrial { device: "/dev/watchdog".into(), ..good() }, TrialVerdict::Passed(Some(SHORT))),
            (WatchdogTrial { timeout_ms: 4000, ..good() }, TrialVerdict::Passed(None)),
            (released(), TrialVerdict::NotTested),
            (WatchdogTrial { boot_id: "2".to_owned(), ..good() }, TrialVerdict::NotTested),
            (WatchdogTrial { device: "/dev/watchdog1".into(), ..good() }, TrialVerdict::NotTested),
            (WatchdogTrial { hardware_id: "other iTCO_wdt".to_owned(), ..good() }, TrialVerdict::NotTested),
            (WatchdogTrial { hardware_id: "m wdat_wdt".to_owned(), ..good() }, TrialVerdict::NotTested),
            (WatchdogTrial { ran_after_start_ms: 1900, ..good() }, TrialVerdict::NotTested),
            (good().ended_without_reset(), TrialVerdict::NotTested),
            (
                WatchdogTrial { ran_after_start_ms: 3600, margin_ms: 9000, ..good() },
                TrialVerdict::NeedsMarginSecs(3),
            ),
            (WatchdogTrial { ran_after_start_ms: 3600, ..released() }, TrialVerdict::NeedsMarginSecs(3)),
        ] {
            assert_eq!(says(&trial, ""), tested, "{trial:?}");
        }
    }

    #[test]
    fn safe_4_a_failed_test_stands_until_one_passes_or_the_hardware_changes() {
        let failed = WatchdogTrial { ran_after_start_ms: 15_000, ..good() }.ended_without_reset();
        for (trial, tested) in [
            (failed.clone(), TrialVerdict::Failed),
            (WatchdogTrial { device: "/dev/watchdog1".into(), ..failed.clone() }, TrialVerdict::Failed),
            (WatchdogTrial { ran_after_start_ms: 1000, ..failed.clone() }, TrialVerdict::Failed),
            (
                WatchdogTrial { ran_after_start_ms: 2950, boot_id: "2".to_owned(), ..failed.clone() },
                TrialVerdict::Failed,
            ),
            (
                WatchdogTrial { ran_after_start_ms: 8000, boot_id: "2".to_owned(), ..good() },
                TrialVerdict::Failed,
            ),
            (WatchdogTrial { ran_after_start_ms: 2950, ..failed.clone() }, TrialVerdict::Passed(Some(SHORT))),
            (
                WatchdogTrial { hardware_id: "other iTCO_wdt".to_owned(), ..failed.clone() },
                TrialVerdict::NotTested,
            ),
        ] {
            assert_eq!(says(&trial, ""), tested, "{trial:?}");
        }
        assert_eq!(says(&failed, "margin = \"60s\""), TrialVerdict::Failed);
    }

    #[test]
    fn safe_4_a_chipset_that_counts_twice_does_not_get_the_long_timeout_with_the_margin_of_the_short_one() {
        let twice = WatchdogTrial { ran_after_start_ms: 5900, ..good() };
        for (settings, tested) in [
            ("", TrialVerdict::NeedsMarginSecs(9)),
            ("margin = \"9s\"", TrialVerdict::PassedOnlyShortTimeout(SHORT)),
            ("margin = \"9s\"\ndevice_timeout = \"10s\"", TrialVerdict::NeedsMarginSecs(30)),
            ("margin = \"30s\"", TrialVerdict::Passed(Some(SHORT))),
        ] {
            assert_eq!(says(&twice, settings), tested, "{settings}");
        }
        assert_eq!(
            says(&WatchdogTrial { ran_after_start_ms: 3500, ..good() }, ""),
            TrialVerdict::Passed(Some(SHORT))
        );
    }
}
