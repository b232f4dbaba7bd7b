//! `[reminders]`: how old keys and passwords may become.

use palisade_proto::Duration;
use serde::Deserialize;

use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

/// A typical age, for hints.
const AGE: Duration = Duration::secs(365 * 24 * 3600);

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[reminders]",
    "An alarm for keys and passwords whose file has not changed for too long.",
    &[
        Setting::new("keys", "1min to 3650days", "no reminder", "\"365d\"")
            .with_description("how old the keys of the cluster and the witness may become"),
        Setting::new("passwords", "1min to 3650days", "no reminder", "\"180d\"")
            .with_description("how old all other secrets may become, such as the passwords of BMCs"),
    ],
);

/// The ages after which an alarm reminds operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecretAgeReminders {
    /// Of the keys of the cluster and the witness.
    pub max_key_age: Option<Duration>,
    /// Of all other secrets.
    pub max_password_age: Option<Duration>,
}

impl SecretAgeReminders {
    /// The name of the job that looks at the files, if there is anything to look for.
    #[must_use]
    pub fn job_name(&self) -> Option<&'static str> {
        (*self != Self::default()).then_some("old-secrets")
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
        let age = |text: &Option<SpannedText>| {
            text.as_ref().map(|text| self.read_long_duration(text, AGE)).transpose()
        };
        Ok(SecretAgeReminders { max_key_age: age(&raw.keys)?, max_password_age: age(&raw.passwords)? })
    }
}
