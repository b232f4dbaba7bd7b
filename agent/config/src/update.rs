//! Reads `[update]`, which says how `palisade host update` installs updates on a host.

use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

const DEFAULT_TIMEOUT: Duration = Duration::secs(3600);
/// The default of `boot_timeout`. A large server tests its memory for minutes, and may install firmware.
const DEFAULT_BOOT_TIMEOUT: Duration = Duration::secs(1800);

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[update]",
    "Settings for `palisade host update`.",
    &[
        Setting::new("program", "command", "apt or dnf", "[\"/usr/local/sbin/patch-host\"]")
            .with_description("installs the updates as root. Must not reboot, and may run twice"),
        Setting::new("check", "command", "none", "[\"/usr/local/sbin/test-host\"]")
            .with_description("runs on the updated host before workloads return. A failure stops the update"),
        Setting::new("reboot", "if_needed, always or never", "if_needed", "\"always\"")
            .with_description("whether an updated host reboots"),
        Setting::new("timeout", "time", "1h", "\"3h\"")
            .with_description("the timeout for each of the updates, `check` and replication"),
        Setting::new("boot_timeout", "time", "30min", "\"1h\"")
            .with_description("how long a host may take to rejoin"),
    ],
);

/// The settings for updates of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpdateSettings {
    /// The administrator's own program, in place of the system's package manager.
    pub update_command: Option<Vec<String>>,
    /// A command that succeeds if the updated host works.
    pub check_command: Option<Vec<String>>,
    /// Whether a host reboots afterwards.
    pub reboot_policy: RebootPolicy,
    /// The timeout for each of the two commands, and for the replicas to catch up.
    pub timeout: Duration,
    /// How long a rebooted host may take to rejoin.
    pub boot_timeout: Duration,
}

/// Whether an updated host reboots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebootPolicy {
    /// Reboot if there is a new kernel, or a package asks for it.
    IfNeeded,
    /// Reboot after each update.
    Always,
    /// Leave the reboot to the administrator.
    Never,
}

impl Default for UpdateSettings {
    fn default() -> Self {
        Self {
            update_command: None,
            check_command: None,
            reboot_policy: RebootPolicy::IfNeeded,
            timeout: DEFAULT_TIMEOUT,
            boot_timeout: DEFAULT_BOOT_TIMEOUT,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawUpdate {
    program: Option<Spanned<Vec<SpannedText>>>,
    check: Option<Spanned<Vec<SpannedText>>>,
    reboot: Option<SpannedText>,
    timeout: Option<SpannedText>,
    boot_timeout: Option<SpannedText>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_update(&self, raw: &RawUpdate) -> Result<UpdateSettings, ConfigError> {
        let read_optional_command =
            |words: &Option<_>| words.as_ref().map(|words| self.read_command(words)).transpose();
        let choices = [
            ("if_needed", RebootPolicy::IfNeeded),
            ("always", RebootPolicy::Always),
            ("never", RebootPolicy::Never),
        ];
        Ok(UpdateSettings {
            update_command: read_optional_command(&raw.program)?,
            check_command: read_optional_command(&raw.check)?,
            reboot_policy: match &raw.reboot {
                Some(text) => self.read_choice(text, "`reboot`", &choices)?,
                None => RebootPolicy::IfNeeded,
            },
            timeout: self.read_duration_or(raw.timeout.as_ref(), DEFAULT_TIMEOUT)?,
            boot_timeout: self.read_duration_or(raw.boot_timeout.as_ref(), DEFAULT_BOOT_TIMEOUT)?,
        })
    }
}
