//! Lengths of time, as operators type them.

use std::time::Duration;

use super::command::CommandError;

/// How often a screen asks: no more often than a person sees, nor than an agent should be asked.
pub(crate) fn parse_interval(text: &str) -> Result<Duration, String> {
    let (least, most) = (Duration::from_millis(100), Duration::from_secs(3600));
    match length(text).map(Duration::from_millis) {
        Some(time) if (least..=most).contains(&time) => Ok(time),
        Some(_) => Err("from 100ms to 1h".to_owned()),
        None => Err("write a whole number with its unit, such as 500ms or 5s".to_owned()),
    }
}

/// A length of time in ms, as the configuration takes it, or in the longer units that the command line has always known.
pub(crate) fn length(text: &str) -> Option<u64> {
    let longer = || {
        let units = text.split(|letter: char| !letter.is_ascii_alphabetic());
        let sound = units.into_iter().all(|unit| unit != "M");
        humantime::parse_duration(text).ok().filter(|_| sound)
    };
    match palisade_config::parse_duration(text) {
        Some(length) => Some(length.0),
        None => longer().and_then(|length| u64::try_from(length.as_millis()).ok()),
    }
}

/// A length of time in ms, from an argument that must not be zero.
pub(crate) fn parse_duration_ms(text: &str) -> Result<u64, CommandError> {
    length(text).filter(|ms| *ms > 0).ok_or_else(|| {
        CommandError::usage(format!(
            "`{text}` is not a valid length of time. Write a whole number with its unit, such as 30min or 2h"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_length_of_time_is_spelled_as_in_the_configuration() {
        for (text, ms) in
            [("90min", 5_400_000), ("1h 30m", 5_400_000), ("2days", 172_800_000), ("1week", 604_800_000)]
        {
            assert_eq!(length(text), Some(ms), "{text}");
        }
        for text in ["1M", "1h 1M", "5", "soon", ""] {
            assert_eq!(length(text), None, "{text}");
        }
    }
}
