//! Parses points in time as operators type them, or copy them from psql and from logs.
//!
//! The parser never guesses. Text that could mean two different times is an error.

use std::time::SystemTime;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

const EXAMPLES: &str = "Write a time such as \"2026-12-24 15:30\", \"2026-12-24 15:30:01+01\", \"yesterday 18:00\" or \"2h ago\"";
/// The maximum length of the input.
const TEXT_BYTES_MAX: usize = 80;

/// Parses `text`. `zone` is the time zone to assume if the text specifies none.
pub(super) fn parse_in_zone(text: &str, now: SystemTime, zone: &TimeZone) -> Result<SystemTime, String> {
    let invalid =
        || format!("`{}` is not a valid time. {EXAMPLES}", crate::truncate_line(text, TEXT_BYTES_MAX));
    let text = text.trim().trim_matches(['\'', '"']);
    let lowercase = text.to_ascii_lowercase();
    if text.is_empty() || text.len() > TEXT_BYTES_MAX {
        return Err(invalid());
    }
    // Reject an upper-case `M`, which means months to humantime, but would become minutes in lower case.
    if !text.contains('M')
        && let Some(duration) = lowercase.strip_suffix("ago")
    {
        return humantime::parse_duration(duration.trim())
            .ok()
            .and_then(|ago| now.checked_sub(ago))
            .ok_or_else(invalid);
    }
    if lowercase == "now" {
        return Ok(now);
    }

    let today = zone.to_datetime(Timestamp::try_from(now).map_err(|_| invalid())?).date();
    let (date, rest) = split_date(text, today).unwrap_or((today, text));
    let rest = rest.trim_start_matches([' ', 'T', 't']);
    let time_end = rest.find(|character: char| !character.is_ascii_digit() && !":.,".contains(character));
    let (time_text, zone_text) = rest.split_at(time_end.unwrap_or(rest.len()));
    // A date without a time means the end of that day, so that the day's last backup is found.
    let time = if rest.is_empty() { Time::MAX } else { parse_time_of_day(time_text).ok_or_else(invalid)? };
    let instant = SystemTime::try_from(resolve_zone(date.to_datetime(time), zone_text.trim(), zone)?)
        .map_err(|_| invalid())?;
    Ok(if rest.is_empty() && date == today { now } else { instant })
}

/// Splits `text` into the date at its beginning and the rest.
fn split_date(text: &str, today: Date) -> Option<(Date, &str)> {
    for (word, date) in [("today", today), ("yesterday", today.yesterday().ok()?)] {
        if let Some((_, rest)) =
            text.split_at_checked(word.len()).filter(|(first, _)| first.eq_ignore_ascii_case(word))
        {
            return Some((date, rest));
        }
    }
    let (date, rest) = text.split_at_checked("2026-12-24".len())?;
    Some((Date::strptime("%Y-%m-%d", date).ok()?, rest))
}

fn parse_time_of_day(text: &str) -> Option<Time> {
    let (hours, _) = text.split_once(':')?;
    format!("{}{text}", if hours.len() == 1 { "0" } else { "" }).parse().ok()
}

/// Converts a local time into a timestamp. `zone_text` is a UTC offset, the name of a time zone, the
/// abbreviation that `zone` uses at that time, or empty.
fn resolve_zone(time: DateTime, zone_text: &str, zone: &TimeZone) -> Result<Timestamp, String> {
    let out_of_range = |_| format!("{time} is not a valid time. {EXAMPLES}");
    if let Some(offset) = parse_offset(zone_text) {
        return offset.to_timestamp(time).map_err(out_of_range);
    }
    let named_zone = if zone_text.contains('/') { TimeZone::get(zone_text).ok() } else { None };
    let (zone, abbreviation) = match &named_zone {
        Some(named_zone) => (named_zone, ""),
        None => (zone, zone_text),
    };
    let offsets = match zone.to_ambiguous_timestamp(time).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => {
            return Err(format!(
                "the clocks went forward over {time}, so this time does not exist. Write another time"
            ));
        }
    };
    let matches_abbreviation = |instant: &Timestamp| {
        abbreviation.is_empty()
            || zone.to_offset_info(*instant).abbreviation().eq_ignore_ascii_case(abbreviation)
    };
    let instants: Vec<Timestamp> = offsets
        .iter()
        .filter_map(|offset| offset.to_timestamp(time).ok())
        .filter(matches_abbreviation)
        .collect();
    match (instants.as_slice(), offsets.as_slice()) {
        ([instant], _) => Ok(*instant),
        ([_, _], [first, second]) => Err(format!(
            "the clocks went back, so {time} happened twice. Add {first} for the first time, or {second} for the second"
        )),
        _ => Err(format!(
            "`{}` is not this host's time zone at {time}. Write its offset, such as +01:00, or its name, such as Europe/Berlin",
            crate::truncate_line(zone_text, TEXT_BYTES_MAX)
        )),
    }
}

/// Parses a UTC offset such as `Z`, `UTC`, `+01`, `+0100` or `+01:00`.
fn parse_offset(text: &str) -> Option<Offset> {
    if ["z", "utc", "gmt"].iter().any(|name| text.eq_ignore_ascii_case(name)) {
        return Some(Offset::UTC);
    }
    let (sign, digits) = match text.strip_prefix('+') {
        Some(digits) => (1, digits),
        None => (-1, text.strip_prefix('-')?),
    };
    let (hours, minutes) =
        digits.split_once(':').or_else(|| digits.split_at_checked(2)).unwrap_or((digits, ""));
    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = if minutes.is_empty() { 0 } else { minutes.parse().ok()? };
    if hours >= 24 || minutes >= 60 {
        return None;
    }
    let total_minutes = sign * (i64::from(hours) * 60 + i64::from(minutes));
    Offset::try_from(SignedDuration::from_mins(total_minutes)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::{format_utc, parse};

    #[test]
    fn common_formats_are_parsed_and_ambiguous_times_are_rejected() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let to_utc =
            |text: &str| parse_in_zone(text, parse("2026-12-24T20:00Z").unwrap(), &berlin).map(format_utc);
        for text in [
            "2026-12-24T14:30Z",
            "2026-12-24 15:30",
            " '2026-12-24 15:30:00.123456+01' ",
            "2026-12-24T15:30:00+0100",
            "2026-12-24 15:30:00 +01:00",
            "2026-12-24 9:00 -05:30",
            "2026-12-24 14:30:00.481 UTC",
            "2026-12-24 15:30:00,481 CET",
            "15:30",
            "Today 15:30",
            "5h 30min ago",
            "330 minutes ago",
        ] {
            assert_eq!(to_utc(text).as_deref(), Ok("2026-12-24T14:30:00Z"), "{text}");
        }
        for (text, instant) in [
            ("2026-12-23", "2026-12-23T22:59:59Z"),
            ("yesterday", "2026-12-23T22:59:59Z"),
            ("yesterday 18:00", "2026-12-23T17:00:00Z"),
            ("today", "2026-12-24T20:00:00Z"),
            ("2026-10-25 02:30 CEST", "2026-10-25T00:30:00Z"),
            ("2026-10-25 02:30 CET", "2026-10-25T01:30:00Z"),
        ] {
            assert_eq!(to_utc(text).as_deref(), Ok(instant), "{text}");
        }
        for (text, message) in [
            ("2026-10-25 02:30", "happened twice. Add +02 for the first time, or +01 for the second"),
            ("2026-03-29 02:30", "does not exist"),
            ("2026-12-24 15:30 CST", "`CST` is not this host's time zone"),
            ("2026-12-24 15:30 +25:00", "is not this host's time zone"),
            ("01/02/2026 15:30", "is not a valid time"),
            ("24.12.2026", "is not a valid time"),
            ("2026-02-30 10:00", "is not a valid time"),
            ("1M ago", "is not a valid time"),
            ("ä", "is not a valid time"),
            ("", "is not a valid time"),
        ] {
            assert!(to_utc(text).is_err_and(|error| error.contains(message)), "{text}: {:?}", to_utc(text));
        }
    }
}
