//! Parses durations on the command line.

use std::time::Duration;

use super::command::CommandError;

/// Parses the refresh interval of a live display. The lower limit protects the agent from being polled too
/// often.
pub(crate) fn parse_interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(100)..=Duration::from_secs(3600);
    match try_parse_ms(text).map(Duration::from_millis) {
        Some(interval) if allowed.contains(&interval) => Ok(interval),
        Some(_) => Err("from 100ms to 1h".to_owned()),
        None => Err("write a whole number with its unit, such as 500ms or 5s".to_owned()),
    }
}

/// Parses a duration into milliseconds. Accepts the syntax of `cluster.toml`, and also that of `humantime`,
/// which has longer units such as weeks.
pub(crate) fn try_parse_ms(text: &str) -> Option<u64> {
    if let Some(duration) = palisade_config::parse_duration(text) {
        return Some(duration.0);
    }
    // `humantime` reads `M` as months, but an operator probably means minutes.
    if text.split(|character: char| !character.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return None;
    }
    u64::try_from(humantime::parse_duration(text).ok()?.as_millis()).ok()
}

/// Parses a non-zero duration into milliseconds.
pub(crate) fn parse_duration_ms(text: &str) -> Result<u64, CommandError> {
    try_parse_ms(text).filter(|ms| *ms > 0).ok_or_else(|| {
        CommandError::usage(format!(
            "`{text}` is not a valid length of time. Write a whole number with its unit, such as 30min or 2h"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_an_unambiguous_unit() {
        for (text, ms) in
            [("90min", 5_400_000), ("1h 30m", 5_400_000), ("2days", 172_800_000), ("1week", 604_800_000)]
        {
            assert_eq!(try_parse_ms(text), Some(ms), "{text}");
        }
        for text in ["1M", "1h 1M", "5", "soon", ""] {
            assert_eq!(try_parse_ms(text), None, "{text}");
        }
    }
}
