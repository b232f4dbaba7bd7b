//! Reads `[reminders]`, which sets the ages at which keys and passwords raise an alarm, so that they get
//! rotated.

use palisade_proto::Duration;
use serde::Deserialize;

use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// A typical age, used as an example in error messages.
const TYPICAL_AGE: Duration = Duration::secs(365 * 24 * 3600);

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[reminders]",
    "Raises an alarm when a key or password file has not changed for too long.",
    &[
        Setting::new("keys", "1min to 3650days", "no reminder", "\"365d\"")
            .with_description("the maximum age of cluster and witness keys"),
        Setting::new("passwords", "1min to 3650days", "no reminder", "\"180d\"")
            .with_description("the maximum age of other secrets, such as BMC passwords"),
    ],
);

/// The ages after which an alarm reminds operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecretAgeReminders {
    /// The maximum age of the keys of the cluster and the witness.
    pub max_key_age: Option<Duration>,
    /// The maximum age of all other secrets.
    pub max_password_age: Option<Duration>,
}

impl SecretAgeReminders {
    /// The name of the job that checks the ages, or `None` if no reminder is set.
    #[must_use]
    pub fn job_name(&self) -> Option<&'static str> {
        if *self == Self::default() { None } else { Some("old-secrets") }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawSecretAgeReminders {
    keys: Option<SpannedText>,
    passwords: Option<SpannedText>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_reminders(
        &self,
        raw: &RawSecretAgeReminders,
    ) -> Result<SecretAgeReminders, ConfigError> {
        let read_age = |text: &Option<SpannedText>| {
            text.as_ref().map(|text| self.read_long_duration(text, TYPICAL_AGE)).transpose()
        };
        Ok(SecretAgeReminders {
            max_key_age: read_age(&raw.keys)?,
            max_password_age: read_age(&raw.passwords)?,
        })
    }
}
