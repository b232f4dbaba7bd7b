//! Parses and formats points in time, in the RFC 3339 form that restic and operators use.

pub mod restore_point;
mod user_input;

use std::time::SystemTime;

use palisade_os::time::from_unix_ms;
pub use palisade_os::time::{now_ms, unix_seconds};

/// Parses a time such as `2026-12-24T15:30:00+01:00`. The seconds are optional, and a space may replace the
/// `T`.
///
/// The offset is required, because the text would otherwise mean a different time on another machine.
#[must_use]
pub fn parse(text: &str) -> Option<SystemTime> {
    text.trim().parse::<jiff::Timestamp>().ok()?.try_into().ok()
}

/// Parses a time as an operator, psql or PostgreSQL's log writes it. A time without an offset is in this
/// host's time zone.
///
/// # Errors
/// Explains why the text is invalid or ambiguous, and how to write it.
pub fn parse_user_input(text: &str, now: SystemTime) -> Result<SystemTime, String> {
    user_input::parse_in_zone(text, now, &local_zone())
}

/// Returns this host's time zone.
#[must_use]
pub fn local_zone() -> jiff::tz::TimeZone {
    jiff::tz::TimeZone::system()
}

/// Formats a time for display, in UTC and in whole seconds.
#[must_use]
pub fn format_utc(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time.max(SystemTime::UNIX_EPOCH)).to_string()
}

/// Like [`format_utc`], for a time in milliseconds since the Unix epoch.
#[must_use]
pub fn format_utc_ms(time_ms: u64) -> String {
    /// The end of the year 9999, which is the last year that RFC 3339 can represent.
    const LAST_MS: u64 = 253_402_300_799_999;
    format_utc(from_unix_ms(time_ms.min(LAST_MS)))
}

/// Returns the local day of the week (Monday is 0) and minute of the day, for a time in milliseconds since
/// the Unix epoch.
#[must_use]
pub fn local_weekday_and_minute(time_ms: u64) -> Option<(u8, u16)> {
    let time =
        jiff::Timestamp::from_millisecond(time_ms.try_into().ok()?).ok()?.to_zoned_datetime(local_zone());
    let minute = i16::from(time.hour()) * 60 + i16::from(time.minute());
    Some((time.weekday().to_monday_zero_offset().try_into().ok()?, minute.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_requires_an_offset() {
        let to_utc = |text: &str| parse(text).map(|time| humantime::format_rfc3339_seconds(time).to_string());
        for text in [
            "2026-12-24T15:30:00Z",
            "2026-12-24T15:30:00.123456789Z",
            "2026-12-24 16:30+01:00",
            "2026-12-24T10:00:00.5-05:30",
        ] {
            assert_eq!(to_utc(text).as_deref(), Some("2026-12-24T15:30:00Z"), "{text}");
        }
        for text in ["2026-12-24T15:30:00", "2026-12-24", "15:30Z", "yesterday", "+01:00", "", "ä+01:00"] {
            assert_eq!(to_utc(text), None, "{text}");
        }
    }
}
