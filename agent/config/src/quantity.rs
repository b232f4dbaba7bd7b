//! Parses durations and sizes, such as `10min` and `64MiB`.
//!
//! An ambiguous spelling, such as `1M` or `64GB`, is never guessed. Instead, the error suggests what was
//! probably meant. Durations are in milliseconds and sizes in bytes throughout this module.

use core::ops::RangeInclusive;

use palisade_proto::Duration;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// The approximate length of a month. Months and years vary in length, so they are used only in hints.
const MONTH: u64 = 30 * DAY;
const YEAR: u64 = 365 * DAY;
/// The upper limit for most durations.
const DURATION_MAX: Duration = Duration(DAY);
/// The largest number for which a user might mean `m` as months. Larger numbers are assumed to be minutes.
const MONTHS_MAX: u64 = 24;

/// Units as hints spell them, in ascending order, each with its value in milliseconds or bytes.
type Units = [(&'static str, u64)];
const TIME_UNITS: &Units = &[("ms", 1), ("s", 1000), ("min", MINUTE), ("h", HOUR), ("d", DAY)];
const SIZE_UNITS: &Units = &[("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];

impl ConfigReader<'_> {
    /// Reads a duration of more than zero and at most a day.
    pub(crate) fn read_duration(&self, text: &SpannedText) -> Result<Duration, ConfigError> {
        let written = text.get_ref();
        let help_prefix = "write a whole number with its unit: ms, s, min or h, such as";
        let help = format!("{help_prefix} \"200ms\" or \"10min\"");
        let Some(duration) = parse_duration(written) else {
            let range = 1..=DURATION_MAX.0;
            let example = self.example_at(text.span().start).unwrap_or("10s");
            let unit_hint =
                suggest_unit(written, example, &range).map(|time| format!("{help_prefix} \"{time}\""));
            let help = unit_hint.or_else(|| self.duration_spelling_hint(text, &range)).unwrap_or(help);
            return Err(self.error(
                text.span(),
                format!("`{}` is not a valid time", printable(written)),
                help,
            ));
        };
        if duration == Duration(0) {
            let help = self.never_hint(text).unwrap_or(help);
            return Err(self.error(text.span(), "the time must be more than zero", help));
        }
        if duration > DURATION_MAX {
            return Err(self.error(text.span(), format!("`{written}` is too long"), "write at most \"24h\""));
        }
        Ok(duration)
    }

    /// Like [`Self::read_duration`], but accepts zero.
    pub(crate) fn read_duration_allowing_zero(&self, text: &SpannedText) -> Result<Duration, ConfigError> {
        if parse_duration(text.get_ref()) == Some(Duration(0)) {
            return Ok(Duration(0));
        }
        self.read_duration(text)
    }

    pub(crate) fn read_duration_or(
        &self,
        text: Option<&SpannedText>,
        default: Duration,
    ) -> Result<Duration, ConfigError> {
        text.map_or(Ok(default), |text| self.read_duration(text))
    }

    /// Reads a duration between a minute and ten years. `typical` is the example for error messages.
    pub(crate) fn read_long_duration(
        &self,
        text: &SpannedText,
        typical: Duration,
    ) -> Result<Duration, ConfigError> {
        self.read_duration_within(text, Duration(MINUTE)..=Duration(10 * YEAR), typical)
    }

    /// Reads a duration within `range`. `typical` is the example for error messages. If it is a week or more,
    /// a value such as `3m` is reported, because the user probably meant months.
    pub(crate) fn read_duration_within(
        &self,
        text: &SpannedText,
        range: RangeInclusive<Duration>,
        typical: Duration,
    ) -> Result<Duration, ConfigError> {
        let range = range.start().0..=range.end().0;
        let Some(duration) = parse_duration(text.get_ref()).filter(|duration| range.contains(&duration.0))
        else {
            return Err(self.duration_range_error(text, &range, typical));
        };
        if typical.0 >= WEEK {
            self.check_minutes_meant_as_months(text, &range);
        }
        Ok(duration)
    }

    fn duration_range_error(
        &self,
        text: &SpannedText,
        range: &RangeInclusive<u64>,
        typical: Duration,
    ) -> ConfigError {
        let written = text.get_ref();
        let typical = format_amount(typical.0, TIME_UNITS);
        let example = self.example_at(text.span().start).unwrap_or(&typical);
        let mut suggestions: Vec<String> =
            [example, &typical].iter().filter_map(|example| suggest_unit(written, example, range)).collect();
        suggestions.dedup();
        let such_as = if suggestions.is_empty() { example.to_owned() } else { suggestions.join("\" or \"") };

        let least = format_amount(*range.start(), TIME_UNITS);
        let most = format_amount(*range.end(), TIME_UNITS);
        let help = self
            .duration_spelling_hint(text, range)
            .unwrap_or_else(|| format!("write a time from \"{least}\" to \"{most}\", such as \"{such_as}\""));
        self.error(text.span(), format!("`{}` is not a valid time here", printable(written)), help)
    }

    /// Reports a value such as `3m`, which is three minutes but was probably meant as three months.
    fn check_minutes_meant_as_months(&self, text: &SpannedText, range: &RangeInclusive<u64>) {
        let written = text.get_ref();
        let Some((number @ ..=MONTHS_MAX, "m", "")) = split_quantity(written.trim()) else { return };
        let meaning = format!("`{written}` is {number} minute{}", if number == 1 { "" } else { "s" });
        let most = format_amount(*range.end(), TIME_UNITS);
        let help = minutes_or_months_hint(number, range).unwrap_or_else(|| {
            format!("write \"{number}min\" if you mean minutes. The longest possible time is \"{most}\"")
        });
        let message = format!("{meaning}, and `m` never stands for months");
        self.defer_error(self.error(text.span(), message, help));
    }

    /// Suggests the valid spelling of a duration such as `1.5h`, `3 months` or `daily`, if it is within
    /// `range`.
    fn duration_spelling_hint(&self, text: &SpannedText, range: &RangeInclusive<u64>) -> Option<String> {
        if let Some((number, "M", "")) = split_quantity(text.get_ref().trim()) {
            let are_minutes_allowed = range.contains(&number.checked_mul(MINUTE)?);
            let hint = minutes_or_months_hint(number, range);
            if hint.is_none() && are_minutes_allowed {
                return Some(format!("write \"{number}min\""));
            }
            return hint;
        }
        let written = text.get_ref().trim().to_ascii_lowercase();
        let supports_time_of_day =
            self.setting_at(text.span().start).is_some_and(|setting| setting.description.contains("`at`"));
        if supports_time_of_day && written.contains([':', '*']) {
            return Some(
                "write a time of day as `at`, such as at = \"02:00\", and the weekdays as `days`".to_owned(),
            );
        }

        let length = informal_time_unit(&written).or_else(|| parse_decimal(&written, informal_time_unit));
        if let Some(length) = length
            && range.contains(&length)
        {
            let explanation = if length >= MONTH {
                ". Months and years differ in length, so they are not units"
            } else {
                ""
            };
            return Some(format!("write \"{}\"{explanation}", format_amount(length, TIME_UNITS)));
        }
        self.never_hint(text)
    }

    /// Suggests `"never"` if the value is an attempt to disable a setting that accepts that word.
    fn never_hint(&self, text: &SpannedText) -> Option<String> {
        let written = text.get_ref().trim().to_ascii_lowercase();
        let is_off = ["off", "no", "none", "false", "once", "0"].contains(&&*written)
            || parse_duration(&written) == Some(Duration(0));
        if !is_off {
            return None;
        }
        let setting = self.setting_at(text.span().start)?;
        let accepts_never =
            setting.allowed_values.ends_with("never") || setting.description.contains("`\"never\"`");
        if accepts_never { Some("write \"never\"".to_owned()) } else { None }
    }

    /// Reads a size within `range`, and returns it in bytes.
    pub(crate) fn read_size(
        &self,
        text: &SpannedText,
        range: RangeInclusive<u64>,
    ) -> Result<u64, ConfigError> {
        let written = text.get_ref();
        let problem = match parse_size(written) {
            Some(bytes) if range.contains(&bytes) => return Ok(bytes),
            Some(_) => "is out of range",
            None => "is not a valid size",
        };

        let least = format_amount(*range.start(), SIZE_UNITS);
        let most = format_amount(*range.end(), SIZE_UNITS);
        let help =
            format!("a whole number with its unit, KiB, MiB, GiB or TiB, from \"{least}\" to \"{most}\"");
        let suggestion =
            parse_decimal(written.trim(), informal_size_unit).map(|bytes| bytes.next_multiple_of(1 << 10));
        let suggestion =
            suggestion.filter(|bytes| range.contains(bytes)).map(|bytes| format_amount(bytes, SIZE_UNITS));
        let example = self.example_at(text.span().start).unwrap_or("1GiB");
        let help = match suggestion.or_else(|| suggest_unit(written, example, &range)) {
            Some(suggestion) => format!("write \"{suggestion}\", or {help}"),
            None => format!("write {help}"),
        };
        Err(self.error(text.span(), format!("`{}` {problem}", printable(written)), help))
    }
}

/// Returns a hint that shows how to write `number` minutes and `number` months, if `range` allows that many
/// months.
fn minutes_or_months_hint(number: u64, range: &RangeInclusive<u64>) -> Option<String> {
    let months = number.checked_mul(MONTH).filter(|months| range.contains(months))?;
    Some(format!(
        "write \"{number}min\" for minutes, or \"{}\" for months",
        format_amount(months, TIME_UNITS)
    ))
}

/// Parses a duration such as `200ms`, `10 min`, `1h 30min` or `2 weeks`: whole numbers, each with a unit in
/// upper or lower case. The configuration and the command line both use this syntax. `1M` is rejected,
/// because it could be a minute or a month.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut length = 0u64;
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let (number, unit, after) = split_quantity(rest).filter(|(_, unit, _)| *unit != "M")?;
        length = length.checked_add(number.checked_mul(time_unit(unit)?)?)?;
        rest = after;
    }
    Some(Duration(length))
}

fn time_unit(unit: &str) -> Option<u64> {
    match unit.to_ascii_lowercase().as_str() {
        "ms" | "msec" | "millisecond" | "milliseconds" => Some(1),
        "s" | "sec" | "secs" | "second" | "seconds" => Some(1000),
        "m" | "min" | "mins" | "minute" | "minutes" => Some(MINUTE),
        "h" | "hr" | "hrs" | "hour" | "hours" => Some(HOUR),
        "d" | "day" | "days" => Some(DAY),
        "w" | "wk" | "wks" | "week" | "weeks" => Some(WEEK),
        _ => None,
    }
}

/// Like [`time_unit`], but also knows the words that are recognised only for hints.
fn informal_time_unit(unit: &str) -> Option<u64> {
    match unit {
        "hourly" => Some(HOUR),
        "daily" | "nightly" => Some(DAY),
        "weekly" => Some(WEEK),
        "mo" | "month" | "months" | "monthly" => Some(MONTH),
        "quarterly" => Some(3 * MONTH),
        "y" | "yr" | "year" | "years" | "yearly" | "annually" => Some(YEAR),
        unit => time_unit(unit),
    }
}

/// Guesses the bytes in a unit such as `GB`, `G`, `Gi` or `Mbit`, for hints.
fn informal_size_unit(unit: &str) -> Option<u64> {
    let initial = unit.get(..1)?.to_ascii_uppercase();
    let (_, bytes) = SIZE_UNITS.iter().find(|(name, _)| name.starts_with(&initial))?;
    let counts_bits = unit.to_ascii_lowercase().contains("bit") || unit.ends_with("bps");
    // Bits have decimal prefixes: a megabit is a million bits.
    Some(if counts_bits { 1000_u64.pow(bytes.ilog(1024)) / 8 } else { *bytes })
}

/// Parses a size such as `64MiB`, ignoring case and any space before the unit.
fn parse_size(text: &str) -> Option<u64> {
    let (number, unit, "") = split_quantity(text.trim())? else { return None };
    number.checked_mul(SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?.1)
}

/// Splits `text` into a whole number, its unit, and the rest.
fn split_quantity(text: &str) -> Option<(u64, &str, &str)> {
    let (number, rest) = text.split_at_checked(text.bytes().take_while(u8::is_ascii_digit).count())?;
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at_checked(rest.bytes().take_while(u8::is_ascii_alphabetic).count())?;
    Some((number.parse().ok()?, unit, rest.trim_start()))
}

/// Parses a number such as `2`, `1.5` or `1,5` followed by a unit. Three digits after the `.` or `,` are
/// rejected, because that character may then be a thousands separator.
fn parse_decimal(text: &str, unit_value: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let places = fraction.bytes().take_while(u8::is_ascii_digit).count();
    let digits = format!("{whole}{fraction}");
    let (number, unit, "") = split_quantity(&digits)? else { return None };
    let divisor = [1, 10, 100].get(places)?;
    number
        .checked_mul(unit_value(unit)?)
        .map(|amount| amount / divisor)
        .filter(|amount| *amount <= u64::MAX / 2)
}

/// Formats an amount with the largest unit that divides it.
fn format_amount(amount: u64, units: &Units) -> String {
    let unit = units.iter().rev().find(|(_, factor)| amount.is_multiple_of(*factor));
    unit.map_or_else(|| amount.to_string(), |(name, factor)| format!("{}{name}", amount / factor))
}

/// Lists the units that suit a setting with this example. Returns `None` if the example is neither a duration
/// nor a size.
pub(crate) fn units_for_example(example: &str) -> Option<&'static str> {
    let time_units = |Duration(ms)| if ms < DAY { "ms, s, min or h" } else { "min, h, d or w" };
    parse_duration(example).map(time_units).or_else(|| parse_size(example).map(|_| "KiB, MiB, GiB or TiB"))
}

/// Adds a unit to a bare number. Of the units that put the value within `range`, picks the one that brings it
/// closest to `example`.
pub(crate) fn suggest_unit(number: &str, example: &str, range: &RangeInclusive<u64>) -> Option<String> {
    let number: u64 = number.trim().parse().ok()?;
    let (typical, units) = match parse_duration(example) {
        Some(duration) => (duration.0, TIME_UNITS),
        None => (parse_size(example)?, SIZE_UNITS),
    };
    let amounts = units.iter().filter_map(|(name, factor)| Some((name, number.checked_mul(*factor)?)));
    let ratio = |amount: u64| u128::from(amount.max(typical)) * 100 / u128::from(amount.min(typical).max(1));
    let (name, _) =
        amounts.filter(|(_, amount)| range.contains(amount)).min_by_key(|(_, amount)| ratio(*amount))?;
    Some(format!("{number}{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_whole_numbers_with_units() {
        for (text, ms) in [
            ("200ms", 200),
            ("1s", 1000),
            ("10 min", 600_000),
            ("10m", 600_000),
            ("2h", 7_200_000),
            ("1h 30min", 5_400_000),
            ("1h30m", 5_400_000),
            (" 2 Days ", 172_800_000),
            ("5S", 5000),
            ("0s", 0),
        ] {
            assert_eq!(parse_duration(text), Some(Duration(ms)), "{text}");
        }
        for text in
            ["", " ", "1", "s", "1.5s", "-1s", "1M", "1month", "99999999999999999999s", "1sx", "１s", "1h30"]
        {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_are_whole_numbers_with_a_unit() {
        for (text, bytes) in
            [("1KiB", 1024), ("64MiB", 64 << 20), ("64mib", 64 << 20), ("1 GiB", 1 << 30), ("0MiB", 0)]
        {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "1", "MiB", "64MB", "64M", "1.5MiB", "-1MiB", "1MiB 2MiB", "99999999999999999999GiB"]
        {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
