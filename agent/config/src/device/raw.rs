//! The settings that every `[[device]]` table has, before validation, and the context in which each kind of
//! device validates its own settings.

use std::ops::{Deref, Range};

use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedNumber, SpannedText, printable};
use crate::error::ConfigError;
use crate::host::Host;
use crate::kind_table::RawTableWithKind;
use crate::setting::{Setting, SettingsTable};
use crate::storage::Storage;

/// The description of `[[device]]` in the reference of the settings.
pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[device]]",
    "A fence device. Each kind adds its own settings, listed below.",
    SETTINGS,
);

/// The settings that every device has.
pub(crate) const SETTINGS: &[Setting] = &[
    Setting::required("name", "name", "\"bmc-b\"").with_description("the device's name"),
    Setting::required("kind", "kind of device", "\"ipmi\"").with_description("determines the other settings"),
    Setting::required("fences", "host", "\"b\"").with_description("the host to fence"),
    Setting::new("level", "1 to 9", "1", "2").with_description("level 2 is tried after level 1 fails"),
    Setting::new("deadline", "time", "depends on the device's `kind`", "\"8s\"")
        .with_description("the timeout for one command"),
    Setting::new("power_timeout", "time", "30s for BMCs and fence agents, otherwise `deadline`", "\"60s\"")
        .with_description("the timeout for powering off. Powering on gets three times as long"),
    Setting::new("min_off_time", "time", "5s for plugs and PDUs, otherwise 0s", "\"10s\"").with_description(
        "how long the device must report `off` before the host counts as off and power returns",
    ),
    Setting::new("retries", "1 to 10", "depends on the device's `kind`", "3")
        .with_description("the maximum attempts per command"),
    Setting::new("race", "true or false", "false", "true")
        .with_description("act immediately, without waiting for power devices to fail"),
    Setting::new("storage", "list of storages", "none", "[\"images\"]")
        .with_description("the storages to block the host from"),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct CommonDeviceSettings {
    pub(crate) name: SpannedText,
    pub(crate) kind: SpannedText,
    pub(crate) fences: SpannedText,
    pub(crate) level: Option<SpannedNumber>,
    pub(crate) deadline: Option<SpannedText>,
    pub(crate) power_timeout: Option<SpannedText>,
    pub(crate) min_off_time: Option<SpannedText>,
    pub(crate) retries: Option<SpannedNumber>,
    pub(crate) race: Option<Spanned<bool>>,
    #[serde(default)]
    pub(crate) storage: Vec<SpannedText>,
}

/// An unvalidated `[[device]]` table. The settings that depend on its `kind` are still TOML.
pub(crate) type RawDevice<'t> = RawTableWithKind<'t, CommonDeviceSettings>;

impl RawDevice<'_> {
    /// Returns the byte range of a kind-specific setting, or of the device's name if the setting is absent.
    pub(crate) fn span_or_name(&self, setting: &str) -> Range<usize> {
        self.setting_span(setting).unwrap_or_else(|| self.common.name.span())
    }

    /// The name of the host that the device fences.
    pub(crate) fn target_host(&self) -> &str {
        self.common.fences.get_ref()
    }
}

/// The parts of the configuration that a kind of device needs to validate its settings.
pub(crate) struct CheckContext<'a> {
    pub(crate) reader: ConfigReader<'a>,
    pub(crate) common: &'a CommonDeviceSettings,
    /// The host that the device fences.
    pub(crate) host: &'a Host,
    pub(crate) hosts: &'a [Host],
    pub(crate) storages: &'a [Storage],
}

impl<'a> Deref for CheckContext<'a> {
    type Target = ConfigReader<'a>;

    fn deref(&self) -> &ConfigReader<'a> {
        &self.reader
    }
}

impl CheckContext<'_> {
    /// Returns the value of the required setting `name`, or an error if it is absent.
    pub(crate) fn require<'r, T>(&self, name: &str, value: &'r Option<T>) -> Result<&'r T, ConfigError> {
        value.as_ref().ok_or_else(|| {
            let help =
                format!("add `{name}`, which a device of kind \"{}\" needs", self.common.kind.get_ref());
            self.missing_settings_error(&[name], help)
        })
    }

    /// Returns an error, located at the device's name, that says that none of `settings` is present.
    pub(crate) fn missing_settings_error(&self, settings: &[&str], help: impl Into<String>) -> ConfigError {
        let name = &self.common.name;
        let settings = settings.join("` and no `");
        self.error(name.span(), format!("device `{}` has no `{settings}`", printable(name.get_ref())), help)
    }

    /// The unvalidated names of the storages from which the device blocks the host.
    pub(crate) fn storage_names(&self) -> &[SpannedText] {
        &self.common.storage
    }
}
