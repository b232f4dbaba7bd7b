//! The record of `palisade check watchdog`, and what it proves. The agent uses a short time-out only on a machine that this time-out has reset.

use std::path::{Path, PathBuf};

use palisade_client::format::WATCHDOG_TEST;
use palisade_core::config::Watchdog;
use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use super::unopened::identity_of;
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

    /// The bound has three time-outs, and the `margin` must cover the delay of each.
    #[must_use]
    pub fn reset(&self, margin_ms: u64) -> Reset {
        let delays =
            self.ran_ms.saturating_add(Self::INTERVAL_MS).saturating_sub(self.timeout_ms).saturating_mul(3);
        if delays > margin_ms {
            Reset::Late(delays.div_ceil(1000))
        } else if self.ran_ms < self.timeout_ms - self.timeout_ms / 3 {
            Reset::Early
        } else {
            Reset::InTime
        }
    }

    /// The short time-out of the configured watchdog, if it is proven on this machine.
    #[must_use]
    pub fn proven(watchdog: &Watchdog) -> Option<Duration> {
        let trial: Self = WATCHDOG_TEST.read_if_intact(Path::new(Self::FILE)).ok()??;
        trial.proves(watchdog, &identity::boot_id().ok()?.to_string(), &Self::hardware_of(&watchdog.device))
    }

    fn proves(&self, watchdog: &Watchdog, boot: &str, hardware: &str) -> Option<Duration> {
        let is_same = self.device == watchdog.device && !hardware.is_empty() && self.hardware == hardware;
        let has_reset = self.boot != boot && self.reset(watchdog.margin.0) == Reset::InTime;
        watchdog.short_timeout().filter(|timeout| is_same && has_reset && timeout.0 == self.timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::config::Cluster;

    use super::*;

    #[test]
    fn safe_4_only_a_reset_of_this_machine_in_time_proves_the_configured_timeout() {
        let text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
            [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
            [watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";
        let watchdog = Cluster::parse(text, "t").unwrap().watchdog.unwrap();
        let of_release =
            r#"{"boot":"1","device":"/dev/watchdog0","timeout_ms":3000,"margin_ms":2000,"ran_ms":2950}"#;
        let released: Trial = WATCHDOG_TEST.decode(of_release.as_bytes()).unwrap();
        let good = || Trial { hardware: "m iTCO_wdt".to_owned(), ..released.clone() };
        assert_eq!(good().proves(&watchdog, "2", "m iTCO_wdt"), Some(Duration::secs(3)));
        assert_eq!(released.proves(&watchdog, "2", ""), None);
        for trial in [
            Trial { boot: "2".to_owned(), ..good() },
            Trial { device: "/dev/watchdog1".into(), ..good() },
            Trial { hardware: "other iTCO_wdt".to_owned(), ..good() },
            Trial { timeout_ms: 4000, ..good() },
            Trial { ran_ms: 1900, ..good() },
            Trial { ran_ms: 3600, margin_ms: 9000, ..good() },
        ] {
            assert_eq!(trial.proves(&watchdog, "2", "m iTCO_wdt"), None, "{trial:?}");
        }
    }
}
