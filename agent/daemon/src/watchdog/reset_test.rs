//! Stores and evaluates the result of `palisade check watchdog`.
//!
//! That command runs a *trial*: it starts the watchdog, does not feed it, and keeps recording the elapsed
//! time until the host is reset. After the next boot, the record shows how late the reset came.
//!
//! Other hosts assume that this host is down after three watchdog timeouts plus the configured `margin`, so
//! the margin must cover three times the measured delay. The agent never lets other hosts rely on a watchdog
//! that has failed its trial. The agent uses the *short timeout* (`device_timeout`) instead of the regular
//! one only if a trial with that timeout has reset this machine.
//!
//! A tag such as SAFE-4, or the test prefix `safe_4`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::io;
use std::path::{Path, PathBuf};

use palisade_client::format_versions::WATCHDOG_TEST;
use palisade_config::WatchdogSettings;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use super::inspection::{read_identity, sysfs_path};
use crate::identity;

/// The number of timeouts that can pass between a host's last quorum check and its reset.
///
/// First, the agent can hang for a whole timeout between its quorum check and its feed. Second, the agent can
/// die just before the next timeout expires, and the kernel feeds the device once more when it is closed. The
/// third timeout ends in the reset. The device can overrun each of the three.
const TIMEOUTS_UNTIL_RESET: u64 = 3;

/// The record of a trial. The record is rewritten continually during the trial, so the last version shows
/// when the host was reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogTrial {
    /// The id of the boot in which the trial ran.
    #[serde(rename = "boot")]
    pub boot_id: String,
    /// The path of the watchdog device.
    pub device: PathBuf,
    /// The device's timeout during the trial.
    pub timeout_ms: u64,
    /// The configured `margin` at the time of the trial.
    pub margin_ms: u64,
    /// The time from the start of the watchdog to the last write of this record. This is 0 if the trial is
    /// known to have ended without a reset.
    #[serde(rename = "ran_ms")]
    pub ran_after_start_ms: u64,
    /// See [`Self::hardware_id`].
    #[serde(default)]
    #[serde(rename = "hardware")]
    pub hardware_id: String,
    /// Whether an operator has seen the result.
    #[serde(default)]
    #[serde(rename = "was_shown")]
    pub was_shown_to_operator: bool,
    /// Whether the watchdog has failed this trial or an earlier one. A failure is cleared only by a later
    /// trial that resets the host in time, not by one that is interrupted.
    #[serde(default)]
    pub has_failed: bool,
    /// The `hardware_id` of other watchdogs that have failed their last trial.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "others_failed")]
    pub other_failed_hardware_ids: Vec<String>,
}

/// When the host went down in a trial, compared with the watchdog's timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetTiming {
    /// The reset came at the expected time, within the margin.
    InTime,
    /// The record ends well before the timeout, so the trial was interrupted or something else stopped the
    /// host.
    Early,
    /// The reset is too late unless `margin` is at least this many seconds.
    NeedsMarginSecs(u64),
}

/// What the last trial says about the configured watchdog of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialVerdict {
    /// No trial has been completed with this machine and device.
    NotTested,
    /// The watchdog resets this host in time. The value is the configured short timeout, if the trial used
    /// it.
    Passed(Option<Duration>),
    /// The watchdog resets this host in time with this short timeout, but not with the regular one.
    PassedOnlyShortTimeout(Duration),
    /// The reset is too late unless `margin` is at least this many seconds.
    NeedsMarginSecs(u64),
    /// The watchdog has failed to reset this host.
    Failed,
}

impl WatchdogTrial {
    /// The file that stores this host's last trial.
    pub const FILE: &str = "/var/lib/palisade/watchdog-test";
    /// The interval between writes of the record. The reset can be this much later than
    /// [`Self::ran_after_start_ms`].
    pub const WRITE_INTERVAL_MS: u64 = 100;

    /// Returns an id for the combination of this machine and the device's driver, or an empty string if the
    /// machine has no UUID. The id is recorded because the disk may be moved to another machine.
    #[must_use]
    pub fn hardware_id(device: &Path) -> String {
        identity::machine_uuid()
            .map(|machine| format!("{machine} {}", read_identity(device)))
            .unwrap_or_default()
    }

    /// Loads the last trial when the agent starts.
    ///
    /// If the trial ran during the current boot, it has not reset the host. The record is updated to say so,
    /// because after the next boot it would look like a successful reset.
    pub(crate) fn load_last() -> Option<Self> {
        let last: io::Result<Option<Self>> = WATCHDOG_TEST.read(Path::new(Self::FILE));
        let last = match last {
            Ok(last) => last?,
            Err(error) => {
                tracing::warn!(%error, "the watchdog counts as untested");
                return None;
            }
        };
        if last.ran_after_start_ms == 0
            || identity::boot_id().is_ok_and(|current_boot| current_boot.to_string() != last.boot_id)
        {
            return Some(last);
        }

        let interrupted = last.ended_without_reset();
        if let Err(error) = interrupted.store() {
            tracing::warn!(%error, "cannot record in {} that the test of the watchdog was interrupted", Self::FILE);
        }
        Some(interrupted)
    }

    /// Writes the record and syncs it to disk, because the host is about to be reset.
    ///
    /// # Errors
    /// Returns the underlying I/O error, which does not include the path.
    pub fn store(&self) -> io::Result<()> {
        let path = Path::new(Self::FILE);
        let text = WATCHDOG_TEST.encode(self).map_err(io::Error::other)?;
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        file::replace(path, &text, FileAccess::Private, Durability::PowerFailure)
    }

    /// Returns the record to store if this trial has ended without a reset.
    #[must_use]
    pub fn ended_without_reset(&self) -> Self {
        let has_failed =
            self.has_failed || matches!(self.reset_timing(self.margin_ms), ResetTiming::NeedsMarginSecs(_));
        Self { ran_after_start_ms: 0, was_shown_to_operator: true, has_failed, ..self.clone() }
    }

    /// Classifies the recorded time, assuming that the host was reset when the record ends.
    #[must_use]
    pub fn reset_timing(&self, margin_ms: u64) -> ResetTiming {
        let total_delay_ms = self.delay_ms().saturating_mul(TIMEOUTS_UNTIL_RESET);
        if total_delay_ms > margin_ms {
            ResetTiming::NeedsMarginSecs(total_delay_ms.div_ceil(1000))
        } else if self.ran_after_start_ms < self.min_expiry_ms() {
            ResetTiming::Early
        } else {
            ResetTiming::InTime
        }
    }

    /// Whether the watchdog `hardware_id` has failed a trial and has not passed one since. A record without a
    /// hardware id comes from an early release, and applies to any watchdog.
    #[must_use]
    pub fn has_failed_on(&self, hardware_id: &str, margin_ms: u64, current_boot: &str) -> bool {
        if !self.hardware_id.is_empty() && self.hardware_id != hardware_id {
            return self.lists_as_failed(hardware_id);
        }
        match self.reset_timing(margin_ms) {
            ResetTiming::NeedsMarginSecs(_) => true,
            ResetTiming::InTime if self.boot_id != current_boot => false,
            ResetTiming::InTime | ResetTiming::Early => self.has_failed,
        }
    }

    /// Returns the ids of all watchdogs that have failed, except for `hardware_id`. A new trial of
    /// `hardware_id` replaces this record, and must keep these ids so that the failures are not forgotten.
    #[must_use]
    pub fn other_failed_hardware(
        &self,
        hardware_id: &str,
        margin_ms: u64,
        current_boot: &str,
    ) -> Vec<String> {
        self.other_failed_hardware_ids
            .iter()
            .chain([&self.hardware_id])
            .filter(|id| {
                !id.is_empty() && *id != hardware_id && self.has_failed_on(id, margin_ms, current_boot)
            })
            .cloned()
            .collect()
    }

    /// Evaluates this trial for the configured watchdog on this machine.
    #[must_use]
    pub fn verdict(&self, watchdog: &WatchdogSettings) -> TrialVerdict {
        // If the boot id cannot be read, assume that the host has not rebooted, so that no reset counts as
        // proven.
        let current_boot = identity::boot_id().map_or_else(|_| self.boot_id.clone(), |id| id.to_string());
        self.verdict_for(watchdog, &current_boot, &Self::hardware_id(&watchdog.device))
    }

    fn verdict_for(
        &self,
        watchdog: &WatchdogSettings,
        current_boot: &str,
        hardware_id: &str,
    ) -> TrialVerdict {
        let margin_ms = watchdog.reset_margin.0;
        // The trial can have reset the host only if it ran in an earlier boot.
        let reset = if self.boot_id == current_boot { None } else { Some(self.reset_timing(margin_ms)) };
        if self.has_failed_on(hardware_id, margin_ms, current_boot) {
            return match reset {
                Some(ResetTiming::NeedsMarginSecs(margin)) if !self.lists_as_failed(hardware_id) => {
                    TrialVerdict::NeedsMarginSecs(margin)
                }
                Some(_) | None => TrialVerdict::Failed,
            };
        }

        let is_same_watchdog = sysfs_path(&self.device) == sysfs_path(&watchdog.device)
            && !hardware_id.is_empty()
            && self.hardware_id == hardware_id;
        if !is_same_watchdog || reset != Some(ResetTiming::InTime) {
            return TrialVerdict::NotTested;
        }

        let tested_short_timeout = watchdog.short_timeout().filter(|timeout| timeout.0 == self.timeout_ms);
        let total_delay_ms = self.estimated_delay_ms(watchdog.timeout).saturating_mul(TIMEOUTS_UNTIL_RESET);
        if total_delay_ms <= margin_ms {
            return TrialVerdict::Passed(tested_short_timeout);
        }
        match tested_short_timeout {
            Some(timeout) => TrialVerdict::PassedOnlyShortTimeout(timeout),
            None => TrialVerdict::NeedsMarginSecs(total_delay_ms.div_ceil(1000)),
        }
    }

    fn lists_as_failed(&self, hardware_id: &str) -> bool {
        self.other_failed_hardware_ids.iter().any(|id| id == hardware_id)
    }

    /// Returns the shortest time that counts as one expiry of the timeout, allowing for an inexact timer.
    fn min_expiry_ms(&self) -> u64 {
        self.timeout_ms - self.timeout_ms / 3
    }

    /// Returns by how much, at most, the reset was later than the timeout.
    fn delay_ms(&self) -> u64 {
        self.ran_after_start_ms.saturating_add(Self::WRITE_INTERVAL_MS).saturating_sub(self.timeout_ms)
    }

    /// Estimates how late the reset would be with a different timeout.
    ///
    /// SAFE-4: some Intel chipsets reset the host only when the timeout has expired twice, so their delay
    /// grows with the timeout. Other devices are assumed to have a constant delay.
    fn estimated_delay_ms(&self, timeout: Duration) -> u64 {
        let expires_twice = self.delay_ms() >= self.min_expiry_ms();
        if !expires_twice {
            return self.delay_ms();
        }
        self.delay_ms().saturating_mul(timeout.0).checked_div(self.timeout_ms).unwrap_or(self.delay_ms())
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::Cluster;

    use super::*;

    const HARDWARE_ID: &str = "m iTCO_wdt";
    const SHORT_TIMEOUT: Duration = Duration::secs(3);

    /// Returns a record from boot 1 in the format of the first release, which had no hardware id.
    fn first_release_trial() -> WatchdogTrial {
        let text =
            r#"{"boot":"1","device":"/dev/watchdog0","timeout_ms":3000,"margin_ms":2000,"ran_ms":2950}"#;
        WATCHDOG_TEST.decode(text.as_bytes()).unwrap()
    }

    fn passed_trial() -> WatchdogTrial {
        WatchdogTrial { hardware_id: HARDWARE_ID.to_owned(), ..first_release_trial() }
    }

    #[test]
    fn a_trial_of_another_watchdog_does_not_clear_a_failure() {
        let failed = WatchdogTrial { has_failed: true, ran_after_start_ms: 0, ..passed_trial() };
        let others_failed = failed.other_failed_hardware("m IPMI", 2000, "1");
        let other = WatchdogTrial {
            hardware_id: "m IPMI".to_owned(),
            other_failed_hardware_ids: others_failed,
            ..passed_trial()
        };
        assert_eq!(verdict_after_reboot(&other, ""), TrialVerdict::Failed);
        assert!(other.other_failed_hardware(HARDWARE_ID, 2000, "2").is_empty());
    }

    /// Returns the verdict in boot 2, with `settings` added to the `[watchdog]` table.
    fn verdict_after_reboot(trial: &WatchdogTrial, settings: &str) -> TrialVerdict {
        let text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
            [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
            [watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
        let watchdog = Cluster::parse(&format!("{text}{settings}"), "t").unwrap().watchdog.unwrap();
        trial.verdict_for(&watchdog, "2", HARDWARE_ID)
    }

    #[test]
    fn safe_4_a_trial_passes_only_if_the_same_hardware_was_reset_in_time() {
        for (trial, expected) in [
            (passed_trial(), TrialVerdict::Passed(Some(SHORT_TIMEOUT))),
            (
                WatchdogTrial { device: "/dev/watchdog".into(), ..passed_trial() },
                TrialVerdict::Passed(Some(SHORT_TIMEOUT)),
            ),
            (WatchdogTrial { timeout_ms: 4000, ..passed_trial() }, TrialVerdict::Passed(None)),
            (first_release_trial(), TrialVerdict::NotTested),
            (WatchdogTrial { boot_id: "2".to_owned(), ..passed_trial() }, TrialVerdict::NotTested),
            (WatchdogTrial { device: "/dev/watchdog1".into(), ..passed_trial() }, TrialVerdict::NotTested),
            (
                WatchdogTrial { hardware_id: "other iTCO_wdt".to_owned(), ..passed_trial() },
                TrialVerdict::NotTested,
            ),
            (
                WatchdogTrial { hardware_id: "m wdat_wdt".to_owned(), ..passed_trial() },
                TrialVerdict::NotTested,
            ),
            (WatchdogTrial { ran_after_start_ms: 1900, ..passed_trial() }, TrialVerdict::NotTested),
            (passed_trial().ended_without_reset(), TrialVerdict::NotTested),
            (
                WatchdogTrial { ran_after_start_ms: 3600, margin_ms: 9000, ..passed_trial() },
                TrialVerdict::NeedsMarginSecs(3),
            ),
            (
                WatchdogTrial { ran_after_start_ms: 3600, ..first_release_trial() },
                TrialVerdict::NeedsMarginSecs(3),
            ),
        ] {
            assert_eq!(verdict_after_reboot(&trial, ""), expected, "{trial:?}");
        }
    }

    #[test]
    fn safe_4_a_failure_persists_until_a_trial_passes_or_the_hardware_changes() {
        let failed = WatchdogTrial { ran_after_start_ms: 15_000, ..passed_trial() }.ended_without_reset();
        for (trial, expected) in [
            (failed.clone(), TrialVerdict::Failed),
            (WatchdogTrial { device: "/dev/watchdog1".into(), ..failed.clone() }, TrialVerdict::Failed),
            (WatchdogTrial { ran_after_start_ms: 1000, ..failed.clone() }, TrialVerdict::Failed),
            (
                WatchdogTrial { ran_after_start_ms: 2950, boot_id: "2".to_owned(), ..failed.clone() },
                TrialVerdict::Failed,
            ),
            (
                WatchdogTrial { ran_after_start_ms: 8000, boot_id: "2".to_owned(), ..passed_trial() },
                TrialVerdict::Failed,
            ),
            (
                WatchdogTrial { ran_after_start_ms: 2950, ..failed.clone() },
                TrialVerdict::Passed(Some(SHORT_TIMEOUT)),
            ),
            (
                WatchdogTrial { hardware_id: "other iTCO_wdt".to_owned(), ..failed.clone() },
                TrialVerdict::NotTested,
            ),
        ] {
            assert_eq!(verdict_after_reboot(&trial, ""), expected, "{trial:?}");
        }
        assert_eq!(verdict_after_reboot(&failed, "margin = \"60s\""), TrialVerdict::Failed);
    }

    #[test]
    fn safe_4_a_chipset_that_resets_after_two_timeouts_needs_a_larger_margin() {
        let double_expiry = WatchdogTrial { ran_after_start_ms: 5900, ..passed_trial() };
        for (settings, expected) in [
            ("", TrialVerdict::NeedsMarginSecs(9)),
            ("margin = \"9s\"", TrialVerdict::PassedOnlyShortTimeout(SHORT_TIMEOUT)),
            ("margin = \"9s\"\ndevice_timeout = \"10s\"", TrialVerdict::NeedsMarginSecs(30)),
            ("margin = \"30s\"", TrialVerdict::Passed(Some(SHORT_TIMEOUT))),
        ] {
            assert_eq!(verdict_after_reboot(&double_expiry, settings), expected, "{settings}");
        }
        assert_eq!(
            verdict_after_reboot(&WatchdogTrial { ran_after_start_ms: 3500, ..passed_trial() }, ""),
            TrialVerdict::Passed(Some(SHORT_TIMEOUT))
        );
    }
}
