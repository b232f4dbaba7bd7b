//! Moments as people type them, or copy them from psql and from logs. It never guesses: a text that could be two moments is an error.

use std::time::SystemTime;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

const EXAMPLES: &str = "Write a time such as \"2026-12-24 15:30\", \"2026-12-24 15:30:01+01\", \"yesterday 18:00\" or \"2h ago\"";
/// The most bytes of a moment.
const TEXT_MAX: usize = 80;

/// `zone` is the time zone of a text that names none.
pub(super) fn parse_in_zone(text: &str, now: SystemTime, zone: &TimeZone) -> Result<SystemTime, String> {
    let wrong = || format!("`{}` is not a valid time. {EXAMPLES}", crate::truncate_line(text, TEXT_MAX));
    let text = text.trim().trim_matches(['\'', '"']);
    let lower = text.to_ascii_lowercase();
    if text.is_empty() || text.len() > TEXT_MAX {
        return Err(wrong());
    }
    // To humantime, `M` is a month.
    if let Some(length) = lower.strip_suffix("ago").filter(|_| !text.contains('M')) {
        return humantime::parse_duration(length.trim())
            .ok()
            .and_then(|ago| now.checked_sub(ago))
            .ok_or_else(wrong);
    }
    if lower == "now" {
        return Ok(now);
    }
    let today = zone.to_datetime(Timestamp::try_from(now).map_err(|_| wrong())?).date();
    let (date, rest) = day(text, today).unwrap_or((today, text));
    let rest = rest.trim_start_matches([' ', 'T', 't']);
    let (time, named) =
        rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(rest.len()));
    // A day alone is its end, so that the last backup of that day is found.
    let time = if rest.is_empty() { Time::MAX } else { time_of_day(time).ok_or_else(wrong)? };
    let moment =
        SystemTime::try_from(in_zone(date.to_datetime(time), named.trim(), zone)?).map_err(|_| wrong())?;
    Ok(if rest.is_empty() && date == today { now } else { moment })
}

/// The day at the begin of a text, and the rest of the text.
fn day(text: &str, today: Date) -> Option<(Date, &str)> {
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

fn time_of_day(text: &str) -> Option<Time> {
    let (hours, _) = text.split_once(':')?;
    format!("{}{text}", if hours.len() == 1 { "0" } else { "" }).parse().ok()
}

/// `named` is an offset, the name of a time zone, the abbreviation that `zone` has at that time, or nothing.
fn in_zone(time: DateTime, named: &str, zone: &TimeZone) -> Result<Timestamp, String> {
    let out_of_range = |_| format!("{time} is not a valid time. {EXAMPLES}");
    if let Some(offset) = offset(named) {
        return offset.to_timestamp(time).map_err(out_of_range);
    }
    let other = named.contains('/').then(|| TimeZone::get(named).ok()).flatten();
    let (zone, abbreviation) = other.as_ref().map_or((zone, named), |other| (other, ""));
    let offsets = match zone.to_ambiguous_timestamp(time).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => {
            return Err(format!(
                "the clocks went forward over {time}, so this time does not exist. Write another time"
            ));
        }
    };
    let fits = |moment: &Timestamp| {
        abbreviation.is_empty()
            || zone.to_offset_info(*moment).abbreviation().eq_ignore_ascii_case(abbreviation)
    };
    let moments: Vec<Timestamp> =
        offsets.iter().filter_map(|offset| offset.to_timestamp(time).ok()).filter(fits).collect();
    match (moments.as_slice(), offsets.as_slice()) {
        ([moment], _) => Ok(*moment),
        ([_, _], [first, second]) => Err(format!(
            "the clocks went back, so {time} happened twice. Add {first} for the first time, or {second} for the second"
        )),
        _ => Err(format!(
            "`{}` is not this host's time zone at {time}. Write its offset, such as +01:00, or its name, such as Europe/Berlin",
            crate::truncate_line(named, TEXT_MAX)
        )),
    }
}

/// `Z`, `UTC`, `+01`, `+0100` or `+01:00`.
fn offset(text: &str) -> Option<Offset> {
    if ["z", "utc", "gmt"].iter().any(|name| text.eq_ignore_ascii_case(name)) {
        return Some(Offset::UTC);
    }
    let (sign, digits) =
        text.strip_prefix('+').map(|rest| (1, rest)).or_else(|| Some((-1, text.strip_prefix('-')?)))?;
    let (hours, minutes) =
        digits.split_once(':').or_else(|| digits.split_at_checked(2)).unwrap_or((digits, ""));
    let (hours, minutes) =
        (hours.parse::<u8>().ok()?, if minutes.is_empty() { 0 } else { minutes.parse::<u8>().ok()? });
    let ahead = SignedDuration::from_mins(sign * (i64::from(hours) * 60 + i64::from(minutes)));
    Offset::try_from(ahead).ok().filter(|_| hours < 24 && minutes < 60)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::{format_utc, parse};

    #[test]
    fn a_moment_is_read_as_people_and_programs_write_it_and_never_guessed() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let at =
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
            assert_eq!(at(text).as_deref(), Ok("2026-12-24T14:30:00Z"), "{text}");
        }
        for (text, moment) in [
            ("2026-12-23", "2026-12-23T22:59:59Z"),
            ("yesterday", "2026-12-23T22:59:59Z"),
            ("yesterday 18:00", "2026-12-23T17:00:00Z"),
            ("today", "2026-12-24T20:00:00Z"),
            ("2026-10-25 02:30 CEST", "2026-10-25T00:30:00Z"),
            ("2026-10-25 02:30 CET", "2026-10-25T01:30:00Z"),
        ] {
            assert_eq!(at(text).as_deref(), Ok(moment), "{text}");
        }
        for (text, why) in [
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
            assert!(at(text).is_err_and(|said| said.contains(why)), "{text}: {:?}", at(text));
        }
    }
}
