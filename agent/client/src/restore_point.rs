//! The backup or point in time that an operator has chosen for a plan to restore.
//!
//! The choice is stored and sent between hosts as text. That text contains no relative times or time zones,
//! so it means the same on every host and at any later time.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// The maximum length of a backup id. restic's ids have 64 characters. Everything held in memory must be
/// bounded (SAFE-12).
const ID_BYTES_MAX: usize = 128;

/// The data to restore. The text form is `newest`, `snapshot ID`, or an RFC 3339 time in UTC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RestorePoint(Point);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Point {
    Newest,
    Snapshot(String),
    Time(SystemTime),
}

impl RestorePoint {
    /// The text for the newest data.
    pub const NEWEST: &str = "newest";
    /// The word before the id of a backup.
    pub const SNAPSHOT_PREFIX: &str = "snapshot";

    /// Returns the time, if the operator has chosen a time.
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        if let Point::Time(time) = self.0 { Some(time) } else { None }
    }

    /// Returns the backup's id, if the operator has chosen a specific backup.
    #[must_use]
    pub fn snapshot(&self) -> Option<&str> {
        if let Point::Snapshot(id) = &self.0 { Some(id) } else { None }
    }

    /// Returns the matching option of `palisade restore`, or `None` for the newest data, which is the
    /// default.
    #[must_use]
    pub fn command_option(&self) -> Option<String> {
        match &self.0 {
            Point::Newest => None,
            Point::Snapshot(id) => Some(format!("--snapshot={id}")),
            Point::Time(_) => Some(format!("--at={self}")),
        }
    }

    /// Describes the data for use in a sentence, such as `the data of 2026-12-24T14:30:00Z`.
    #[must_use]
    pub fn describe(&self) -> String {
        match self.0 {
            Point::Newest => "the newest data".to_owned(),
            Point::Snapshot(_) | Point::Time(_) => format!("the data of {self}"),
        }
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Point::Newest => f.write_str(Self::NEWEST),
            Point::Snapshot(id) => write!(f, "{} {id}", Self::SNAPSHOT_PREFIX),
            Point::Time(time) => {
                let text = humantime::format_rfc3339_nanos(*time).to_string();
                write!(f, "{}Z", text.trim_end_matches('Z').trim_end_matches('0').trim_end_matches('.'))
            }
        }
    }
}

impl FromStr for RestorePoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_valid_id = |id: &str| {
            (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic())
        };
        Ok(Self(match text.split_once(' ').unwrap_or((text, "")) {
            (Self::NEWEST, "") => Point::Newest,
            (Self::SNAPSHOT_PREFIX, id) if is_valid_id(id) => Point::Snapshot(id.to_owned()),
            (Self::SNAPSHOT_PREFIX, _) => {
                return Err(format!(
                    "the id of a snapshot must be one word of 1 to {ID_BYTES_MAX} ASCII characters"
                ));
            }
            _ => {
                // Reject the year 9999, because a leap second at its end could not be formatted again.
                let time = if text.starts_with("9999") { None } else { humantime::parse_rfc3339(text).ok() };
                Point::Time(time.ok_or(
                    "`at` must be `newest`, `snapshot ID`, or a time in UTC such as 2026-12-24T14:30:00Z",
                )?)
            }
        }))
    }
}

impl TryFrom<String> for RestorePoint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<RestorePoint> for String {
    fn from(point: RestorePoint) -> Self {
        point.to_string()
    }
}
