//! `[[device]]` as it is written: what every kind has, and what the settings of a kind are checked against.

use std::ops::{Deref, Range};

use serde::Deserialize;
use toml::Spanned;

use crate::error::ConfigError;
use crate::host::Host;
use crate::setting::{Setting, Table};
use crate::source::{Number, Source, Text, shown};
use crate::storage::Storage;
use crate::table::RawTable;

/// The table of all kinds.
pub(crate) const TABLE: Table =
    Table::new("[[device]]", "A fence device. Each kind also has its own settings, below.", SETTINGS);

/// The settings that every device has.
pub(crate) const SETTINGS: &[Setting] = &[
    Setting::needed("name", "name", "\"bmc-b\"").means("the device's name in messages and commands"),
    Setting::needed("kind", "kind of device", "\"ipmi\"")
        .means("the kind of device, which decides the other settings"),
    Setting::needed("fences", "host", "\"b\"").means("the host that the device fences"),
    Setting::new("level", "1 to 9", "1", "2").means("the order: level 2 is tried after level 1 has failed"),
    Setting::new("deadline", "time", "depends on the device's `kind`", "\"8s\"")
        .means("how long the device may take to answer one command"),
    Setting::new("power_timeout", "time", "30s for BMCs and fence agents, otherwise `deadline`", "\"60s\"")
        .means(
            "how long the device may take to power the host off. Powering it on may take three times as long",
        ),
    Setting::new("min_off_time", "time", "5s for plugs and PDUs, otherwise 0s", "\"10s\"")
        .means("how long the device must report `off` before the host counts as off and its power returns"),
    Setting::new("retries", "1 to 10", "depends on the device's `kind`", "3")
        .means("the maximum number of attempts for one command to the device"),
    Setting::new("race", "true or false", "false", "true")
        .means("use the device at once, without waiting until the devices that switch power have failed"),
    Setting::new("storage", "list of storages", "none", "[\"images\"]")
        .means("the storages from which the device blocks the host"),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Common {
    pub(crate) name: Text,
    pub(crate) kind: Text,
    pub(crate) fences: Text,
    pub(crate) level: Option<Number>,
    pub(crate) deadline: Option<Text>,
    pub(crate) power_timeout: Option<Text>,
    pub(crate) min_off_time: Option<Text>,
    pub(crate) retries: Option<Number>,
    pub(crate) race: Option<Spanned<bool>>,
    #[serde(default)]
    pub(crate) storage: Vec<Text>,
}

/// A device as it is written: `kind` says who reads its own settings.
pub(crate) type RawDevice<'t> = RawTable<'t, Common>;

impl RawDevice<'_> {
    /// Where one of its own settings stands, or else its name.
    pub(crate) fn place(&self, setting: &str) -> Range<usize> {
        self.written(setting).unwrap_or_else(|| self.common.name.span())
    }

    /// The host that it fences.
    pub(crate) fn fences(&self) -> &str {
        self.common.fences.get_ref()
    }
}

/// The rest of the configuration, for the checks of a kind's settings.
pub(crate) struct At<'a> {
    pub(crate) source: Source<'a>,
    pub(crate) common: &'a Common,
    /// The host that the device fences.
    pub(crate) host: &'a Host,
    pub(crate) hosts: &'a [Host],
    pub(crate) storages: &'a [Storage],
}

impl<'a> Deref for At<'a> {
    type Target = Source<'a>;

    fn deref(&self) -> &Source<'a> {
        &self.source
    }
}

impl At<'_> {
    pub(crate) fn needed<'r, T>(&self, name: &str, value: &'r Option<T>) -> Result<&'r T, ConfigError> {
        value.as_ref().ok_or_else(|| {
            let help =
                format!("add `{name}`, which a device of kind \"{}\" needs", self.common.kind.get_ref());
            self.lacks(&[name], help)
        })
    }

    /// An error at the device's name.
    pub(crate) fn lacks(&self, settings: &[&str], help: impl Into<String>) -> ConfigError {
        let (name, settings) = (&self.common.name, settings.join("` and no `"));
        self.error(name.span(), format!("device `{}` has no `{settings}`", shown(name.get_ref())), help)
    }

    /// The storages that it takes away, as they are written.
    pub(crate) fn storage(&self) -> &[Text] {
        &self.common.storage
    }
}
