//! `[reminders]`: how old keys and passwords may become.

use palisade_proto::Duration;
use serde::Deserialize;

use crate::error::ConfigError;
use crate::setting::{Setting, Table};
use crate::source::{Source, Text};

/// A typical age, for hints.
const AGE: Duration = Duration::secs(365 * 24 * 3600);

pub(crate) const TABLE: Table = Table::new(
    "[reminders]",
    "An alarm for keys and passwords whose file has not changed for too long.",
    &[
        Setting::new("keys", "1min to 3650days", "no reminder", "\"365d\"")
            .means("how old the keys of the cluster and the witness may become"),
        Setting::new("passwords", "1min to 3650days", "no reminder", "\"180d\"")
            .means("how old all other secrets may become, such as the passwords of BMCs"),
    ],
);

/// The ages after which an alarm reminds operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reminders {
    /// Of the keys of the cluster and the witness.
    pub keys: Option<Duration>,
    /// Of all other secrets.
    pub passwords: Option<Duration>,
}

impl Reminders {
    /// The name of the job that looks at the files, if there is anything to look for.
    #[must_use]
    pub fn job(&self) -> Option<&'static str> {
        (*self != Self::default()).then_some("old-secrets")
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawReminders {
    keys: Option<Text>,
    passwords: Option<Text>,
}

impl Source<'_> {
    pub(crate) fn reminders(&self, raw: &RawReminders) -> Result<Reminders, ConfigError> {
        let age = |text: &Option<Text>| text.as_ref().map(|text| self.long_time(text, AGE)).transpose();
        Ok(Reminders { keys: age(&raw.keys)?, passwords: age(&raw.passwords)? })
    }
}
