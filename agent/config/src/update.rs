//! `[update]`: how `palisade host update` updates a host.

use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use crate::error::ConfigError;
use crate::setting::{Setting, Table};
use crate::source::{Source, Text};

const TIMEOUT: Duration = Duration::secs(3600);
/// A large server tests its memory for minutes, and may install firmware.
const BOOT_TIMEOUT: Duration = Duration::secs(1800);

pub(crate) const TABLE: Table = Table::new(
    "[update]",
    "How `palisade host update` updates a host.",
    &[
        Setting::new("program", "command", "apt or dnf", "[\"/usr/local/sbin/patch-host\"]")
            .means("installs the updates, as root. It must not reboot the host, and it may run twice"),
        Setting::new("check", "command", "none", "[\"/usr/local/sbin/test-host\"]")
            .means("runs on the updated host before it gets workloads again. If it fails, the update stops"),
        Setting::new("reboot", "if_needed, always or never", "if_needed", "\"always\"")
            .means("whether an updated host reboots"),
        Setting::new("timeout", "time", "1h", "\"3h\"")
            .means("how long the updates, the `check`, and the replication may take, each"),
        Setting::new("boot_timeout", "time", "30min", "\"1h\"")
            .means("how long a host may take to be a member again"),
    ],
);

/// The settings for updates of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The administrator's own program, in place of the system's package manager.
    pub program: Option<Vec<String>>,
    /// It succeeds on a host that works.
    pub check: Option<Vec<String>>,
    /// Whether a host reboots afterwards.
    pub reboots: Reboots,
    /// For each of the programs, and for the copies.
    pub timeout: Duration,
    /// For the return of a host.
    pub boot_timeout: Duration,
}

/// Whether an updated host reboots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reboots {
    /// If it has a new kernel, or a package asks for it.
    IfNeeded,
    /// After each update.
    Always,
    /// That is left to the administrator.
    Never,
}

impl Default for Update {
    fn default() -> Self {
        Self {
            program: None,
            check: None,
            reboots: Reboots::IfNeeded,
            timeout: TIMEOUT,
            boot_timeout: BOOT_TIMEOUT,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawUpdate {
    program: Option<Spanned<Vec<Text>>>,
    check: Option<Spanned<Vec<Text>>>,
    reboot: Option<Text>,
    timeout: Option<Text>,
    boot_timeout: Option<Text>,
}

impl Source<'_> {
    pub(crate) fn update(&self, raw: &RawUpdate) -> Result<Update, ConfigError> {
        let words = |words: &Option<_>| words.as_ref().map(|words| self.words(words)).transpose();
        let choices =
            [("if_needed", Reboots::IfNeeded), ("always", Reboots::Always), ("never", Reboots::Never)];
        Ok(Update {
            program: words(&raw.program)?,
            check: words(&raw.check)?,
            reboots: raw
                .reboot
                .as_ref()
                .map_or(Ok(Reboots::IfNeeded), |text| self.choice(text, "`reboot`", &choices))?,
            timeout: self.duration_or(raw.timeout.as_ref(), TIMEOUT)?,
            boot_timeout: self.duration_or(raw.boot_timeout.as_ref(), BOOT_TIMEOUT)?,
        })
    }
}
