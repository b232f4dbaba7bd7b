//! The record of `palisade check watchdog`, and what it proves. A watchdog that has failed is never armed as a proof, and the agent uses a short
//! time-out only on a machine that this time-out has reset.

use std::io;
use std::path::{Path, PathBuf};

use palisade_client::format_versions::WATCHDOG_TEST;
use palisade_core::config::WatchdogSettings;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use super::unopened::{identity_of, sysfs_of};
use crate::identity;

/// A test of a watchdog. It is written again and again while it runs, so the last one tells when the host was reset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// The boot in which it ran.
    pub boot: String,
    /// The watchdog.
    pub device: PathBuf,
    /// The time-out that the device had.
    pub timeout_ms: u64,
    /// The setting `margin` at that time.
    pub margin_ms: u64,
    /// How long the host still ran after the watchdog was started: until this was last written.
    pub ran_ms: u64,
    /// See [`Self::hardware_of`].
    #[serde(default)]
    pub hardware: String,
    /// An operator has seen the result.
    #[serde(default)]
    pub was_shown: bool,
    /// The watchdog has failed this test or an earlier one. Only a reset in time ends that, so an interrupted test does not.
    #[serde(default)]
    pub has_failed: bool,
    /// The `hardware` of other watchdogs that have failed their last test.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others_failed: Vec<String>,
}

/// What a trial says, once the host has booted again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    /// As the bound assumes.
    InTime,
    /// The test was interrupted, or something else has ended the host.
    Early,
    /// The bound holds only with a `margin` of so many seconds.
    Late(u64),
}

/// What the last trial says about the configured watchdog of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tested {
    /// No test has ended, or only one of another machine or device.
    Not,
    /// It resets this host in time, also with this short time-out.
    Passed(Option<Duration>),
    /// It resets this host in time only with this short time-out.
    PassedOnlyShort(Duration),
    /// The bound holds only with a `margin` of so many seconds.
    Late(u64),
    /// It has not reset this host.
    Failed,
}

impl Trial {
    /// The last trial of this host.
    pub const FILE: &str = "/var/lib/palisade/watchdog-test";
    /// The time between two writes, by which the reset can be later than [`Self::ran_ms`].
    pub const INTERVAL_MS: u64 = 100;

    /// This machine and the driver of a device. A disk can be moved to another machine.
    #[must_use]
    pub fn hardware_of(device: &Path) -> String {
        identity::machine_uuid()
            .map(|machine| format!("{machine} {}", identity_of(device)))
            .unwrap_or_default()
    }

    /// The last trial of this host, for an agent that starts. The host has outlived a trial of this boot, whose record would pass for a reset
    /// after the next one.
    pub(crate) fn last() -> Option<Self> {
        let last: io::Result<Option<Self>> = WATCHDOG_TEST.read(Path::new(Self::FILE));
        let last =
            last.inspect_err(|error| tracing::warn!(%error, "the watchdog counts as untested")).ok()??;
        if last.ran_ms == 0 || identity::boot_id().is_ok_and(|boot| boot.to_string() != last.boot) {
            return Some(last);
        }
        let outlived = last.outlived();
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
    pub fn outlived(&self) -> Self {
        let has_failed = self.has_failed || matches!(self.reset(self.margin_ms), Reset::Late(_));
        Self { ran_ms: 0, was_shown: true, has_failed, ..self.clone() }
    }

    /// The bound has three time-outs, and the `margin` must cover the delay of each.
    #[must_use]
    pub fn reset(&self, margin_ms: u64) -> Reset {
        let delays = self.delay_ms().saturating_mul(3);
        if delays > margin_ms {
            Reset::Late(delays.div_ceil(1000))
        } else if self.ran_ms < self.timeout_ms - self.timeout_ms / 3 {
            Reset::Early
        } else {
            Reset::InTime
        }
    }

    /// Whether the watchdog with this `hardware` has failed, and has not passed since. The first releases have not recorded the hardware.
    #[must_use]
    pub fn has_failed_on(&self, hardware: &str, margin_ms: u64, boot: &str) -> bool {
        if !self.hardware.is_empty() && self.hardware != hardware {
            return self.others_failed.iter().any(|other| other == hardware);
        }
        match self.reset(margin_ms) {
            Reset::Late(_) => true,
            Reset::InTime if self.boot != boot => false,
            Reset::InTime | Reset::Early => self.has_failed,
        }
    }

    /// The failed watchdogs that the record of a test of this `hardware` has to remember.
    #[must_use]
    pub fn failed_beside(&self, hardware: &str, margin_ms: u64, boot: &str) -> Vec<String> {
        let all = self.others_failed.iter().chain([&self.hardware]);
        all.filter(|it| !it.is_empty() && *it != hardware && self.has_failed_on(it, margin_ms, boot))
            .cloned()
            .collect()
    }

    /// What it says about the configured watchdog, in this boot of this machine.
    #[must_use]
    pub fn says(&self, watchdog: &WatchdogSettings) -> Tested {
        // Without the id of this boot, no reset is proven.
        let boot = identity::boot_id().map_or_else(|_| self.boot.clone(), |boot| boot.to_string());
        self.says_on(watchdog, &boot, &Self::hardware_of(&watchdog.device))
    }

    fn says_on(&self, watchdog: &WatchdogSettings, boot: &str, hardware: &str) -> Tested {
        let margin_ms = watchdog.reset_margin.0;
        let reset = Some(self.reset(margin_ms)).filter(|_| self.boot != boot);
        if self.has_failed_on(hardware, margin_ms, boot) {
            let own = reset.filter(|_| !self.others_failed.iter().any(|other| other == hardware));
            return if let Some(Reset::Late(margin)) = own { Tested::Late(margin) } else { Tested::Failed };
        }
        let is_same = sysfs_of(&self.device) == sysfs_of(&watchdog.device)
            && !hardware.is_empty()
            && self.hardware == hardware;
        if !is_same || reset != Some(Reset::InTime) {
            return Tested::Not;
        }
        let short = watchdog.short_timeout().filter(|timeout| timeout.0 == self.timeout_ms);
        let delays = self.delay_with_ms(watchdog.timeout).saturating_mul(3);
        if delays <= margin_ms {
            return Tested::Passed(short);
        }
        short.map_or(Tested::Late(delays.div_ceil(1000)), Tested::PassedOnlyShort)
    }

    fn delay_ms(&self) -> u64 {
        self.ran_ms.saturating_add(Self::INTERVAL_MS).saturating_sub(self.timeout_ms)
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
    use palisade_core::config::Cluster;

    use super::*;

    const HARDWARE: &str = "m iTCO_wdt";
    const SHORT: Duration = Duration::secs(3);

    /// As the first release has written it, in boot 1.
    fn released() -> Trial {
        let text =
            r#"{"boot":"1","device":"/dev/watchdog0","timeout_ms":3000,"margin_ms":2000,"ran_ms":2950}"#;
        WATCHDOG_TEST.decode(text.as_bytes()).unwrap()
    }

    fn good() -> Trial {
        Trial { hardware: HARDWARE.to_owned(), ..released() }
    }

    #[test]
    fn the_test_of_another_watchdog_does_not_end_a_failure() {
        let failed = Trial { has_failed: true, ran_ms: 0, ..good() };
        let others_failed = failed.failed_beside("m IPMI", 2000, "1");
        let other = Trial { hardware: "m IPMI".to_owned(), others_failed, ..good() };
        assert_eq!(says(&other, ""), Tested::Failed);
        assert!(other.failed_beside(HARDWARE, 2000, "2").is_empty());
    }

    /// In boot 2, with these further settings.
    fn says(trial: &Trial, settings: &str) -> Tested {
        let text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
            [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
            [watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
        let watchdog = Cluster::parse(&format!("{text}{settings}"), "t").unwrap().watchdog.unwrap();
        trial.says_on(&watchdog, "2", HARDWARE)
    }

    #[test]
    fn safe_4_only_a_reset_of_this_machine_in_time_proves_the_configured_timeout() {
        for (trial, tested) in [
            (good(), Tested::Passed(Some(SHORT))),
            (Trial { device: "/dev/watchdog".into(), ..good() }, Tested::Passed(Some(SHORT))),
            (Trial { timeout_ms: 4000, ..good() }, Tested::Passed(None)),
            (released(), Tested::Not),
            (Trial { boot: "2".to_owned(), ..good() }, Tested::Not),
            (Trial { device: "/dev/watchdog1".into(), ..good() }, Tested::Not),
            (Trial { hardware: "other iTCO_wdt".to_owned(), ..good() }, Tested::Not),
            (Trial { hardware: "m wdat_wdt".to_owned(), ..good() }, Tested::Not),
            (Trial { ran_ms: 1900, ..good() }, Tested::Not),
            (good().outlived(), Tested::Not),
            (Trial { ran_ms: 3600, margin_ms: 9000, ..good() }, Tested::Late(3)),
            (Trial { ran_ms: 3600, ..released() }, Tested::Late(3)),
        ] {
            assert_eq!(says(&trial, ""), tested, "{trial:?}");
        }
    }

    #[test]
    fn safe_4_a_failed_test_stands_until_one_passes_or_the_hardware_changes() {
        let failed = Trial { ran_ms: 15_000, ..good() }.outlived();
        for (trial, tested) in [
            (failed.clone(), Tested::Failed),
            (Trial { device: "/dev/watchdog1".into(), ..failed.clone() }, Tested::Failed),
            (Trial { ran_ms: 1000, ..failed.clone() }, Tested::Failed),
            (Trial { ran_ms: 2950, boot: "2".to_owned(), ..failed.clone() }, Tested::Failed),
            (Trial { ran_ms: 8000, boot: "2".to_owned(), ..good() }, Tested::Failed),
            (Trial { ran_ms: 2950, ..failed.clone() }, Tested::Passed(Some(SHORT))),
            (Trial { hardware: "other iTCO_wdt".to_owned(), ..failed.clone() }, Tested::Not),
        ] {
            assert_eq!(says(&trial, ""), tested, "{trial:?}");
        }
        assert_eq!(says(&failed, "margin = \"60s\""), Tested::Failed);
    }

    #[test]
    fn safe_4_a_chipset_that_counts_twice_does_not_get_the_long_timeout_with_the_margin_of_the_short_one() {
        let twice = Trial { ran_ms: 5900, ..good() };
        for (settings, tested) in [
            ("", Tested::Late(9)),
            ("margin = \"9s\"", Tested::PassedOnlyShort(SHORT)),
            ("margin = \"9s\"\ndevice_timeout = \"10s\"", Tested::Late(30)),
            ("margin = \"30s\"", Tested::Passed(Some(SHORT))),
        ] {
            assert_eq!(says(&twice, settings), tested, "{settings}");
        }
        assert_eq!(says(&Trial { ran_ms: 3500, ..good() }, ""), Tested::Passed(Some(SHORT)));
    }
}
