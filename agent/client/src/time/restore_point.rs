//! Parses an operator's answer when a plan (an automated runbook) asks which backup or time to restore.
//!
//! The answer is converted into an absolute time as soon as it is given. Otherwise, `10 min ago` or a time
//! without an offset would mean something else on the host that performs the restore.

use std::time::SystemTime;

use palisade_os::time::truncate_to_seconds;

use crate::{RestorePoint, time};

/// The maximum length of an answer. Everything held in memory must be bounded (SAFE-12).
pub const INPUT_BYTES_MAX: usize = 200;

/// Parses `newest`, `snapshot ID`, or a time in the past.
///
/// # Errors
/// Explains why the text is invalid, and how to write it.
pub fn parse_user_input(text: &str, now: SystemTime) -> Result<RestorePoint, String> {
    let text = text.trim();
    if !(1..=INPUT_BYTES_MAX).contains(&text.len()) || text.chars().any(char::is_control) {
        return Err("write a time such as `2026-12-24 15:30`, or `snapshot ID`, or `newest`".to_owned());
    }
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    let word = word.to_lowercase();
    if [RestorePoint::NEWEST, RestorePoint::SNAPSHOT_PREFIX].contains(&word.as_str()) {
        return format!("{word} {}", rest.trim()).parse();
    }
    // Truncate the current time, so that `10 min ago` results in a whole second.
    let time = time::parse_user_input(text, truncate_to_seconds(now))
        .map_err(|reason| format!("{reason}. You can also write `snapshot ID` or `newest`"))?;
    check_in_past(time, now)?;
    humantime::format_rfc3339_nanos(time.max(SystemTime::UNIX_EPOCH)).to_string().parse()
}

/// Rejects a time in the future, which would silently restore the newest data. The usual cause is a wrong
/// time zone.
///
/// # Errors
/// Fails if `time` is later than `now`.
pub fn check_in_past(time: SystemTime, now: SystemTime) -> Result<(), String> {
    if time <= now {
        return Ok(());
    }
    let display_time = |time| time::format_utc_ms(time::unix_seconds(time).saturating_mul(1000));
    Err(format!(
        "{} is in the future, since it is {} now. Check the time zone. For the newest data, write `newest`",
        display_time(time),
        display_time(now)
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_answer_is_stored_as_an_absolute_restore_point() {
        let now = humantime::parse_rfc3339("2026-12-24T15:00:00.75Z").unwrap();
        for (text, stored_text, option) in [
            ("10 min ago", "2026-12-24T14:50:00Z", Some("--at=2026-12-24T14:50:00Z")),
            (
                "2026-12-24 15:30:00.000120+01",
                "2026-12-24T14:30:00.00012Z",
                Some("--at=2026-12-24T14:30:00.00012Z"),
            ),
            (" Newest ", "newest", None),
            ("Snapshot  --Yes", "snapshot --Yes", Some("--snapshot=--Yes")),
        ] {
            let point = parse_user_input(text, now).unwrap();
            assert_eq!(
                (point.to_string().as_str(), point.command_option().as_deref()),
                (stored_text, option)
            );
            // The web UI parses the time again when the operator confirms it.
            assert_eq!(parse_user_input(stored_text, now + Duration::from_secs(600)).as_ref(), Ok(&point));
            assert_eq!(stored_text.parse(), Ok(point));
        }
        let long = format!("snapshot {}", "a".repeat(129));
        for text in [
            "",
            "yes",
            "newest but one",
            "snapshot",
            "snapshot a b",
            &long,
            "a\u{1b}[2J",
            "2026-12-24T15:00:01Z",
        ] {
            assert!(parse_user_input(text, now).is_err(), "{text}");
        }
    }
}
