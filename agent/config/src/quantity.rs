//! Lengths of time and sizes, as people write them. A spelling with two meanings is never guessed: the message offers what was probably meant.

use core::ops::RangeInclusive;

use palisade_proto::Duration;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// Months and years differ in length, so only hints use these.
const MONTH: u64 = 30 * DAY;
const YEAR: u64 = 365 * DAY;
/// The longest time that most settings may name.
const DURATION_MAX: Duration = Duration(DAY);
/// People count up to two years in months. A larger number with `m` is minutes.
const MONTHS_MAX: u64 = 24;

/// Units as hints write them, ascending, each with its length in the first one.
type Units = [(&'static str, u64)];
const TIMES: &Units = &[("ms", 1), ("s", 1000), ("min", MINUTE), ("h", HOUR), ("d", DAY)];
const SIZES: &Units = &[("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];

impl ConfigReader<'_> {
    /// A time of up to a day.
    pub(crate) fn read_duration(&self, text: &SpannedText) -> Result<Duration, ConfigError> {
        let written = text.get_ref();
        let units = "write a whole number with its unit: ms, s, min or h, such as";
        let help = format!("{units} \"200ms\" or \"10min\"");
        let Some(length) = parse_duration(written) else {
            let range = 1..=DURATION_MAX.0;
            let example = self.example_at(text.span().start).unwrap_or("10s");
            let number = suggest_unit(written, example, &range).map(|time| format!("{units} \"{time}\""));
            let help = number.or_else(|| self.meant_time(text, &range)).unwrap_or(help);
            return Err(self.error(
                text.span(),
                format!("`{}` is not a valid time", printable(written)),
                help,
            ));
        };
        if length == Duration(0) {
            let help = self.never(text).unwrap_or(help);
            return Err(self.error(text.span(), "the time must be more than zero", help));
        }
        if length > DURATION_MAX {
            return Err(self.error(text.span(), format!("`{written}` is too long"), "write at most \"24h\""));
        }
        Ok(length)
    }

    pub(crate) fn read_duration_or(
        &self,
        text: Option<&SpannedText>,
        default: Duration,
    ) -> Result<Duration, ConfigError> {
        text.map_or(Ok(default), |text| self.read_duration(text))
    }

    /// A time of up to ten years. `usual` is a typical value.
    pub(crate) fn read_long_duration(
        &self,
        text: &SpannedText,
        usual: Duration,
    ) -> Result<Duration, ConfigError> {
        self.read_duration_within(text, Duration(MINUTE)..=Duration(10 * YEAR), usual)
    }

    /// A time that may be longer than a day. `usual` is a typical value.
    pub(crate) fn read_duration_within(
        &self,
        text: &SpannedText,
        range: RangeInclusive<Duration>,
        usual: Duration,
    ) -> Result<Duration, ConfigError> {
        let (written, range) = (text.get_ref(), range.start().0..=range.end().0);
        let (least, most) = (spelled(*range.start(), TIMES), spelled(*range.end(), TIMES));
        let Some(length) = parse_duration(written).filter(|length| range.contains(&length.0)) else {
            let usual = spelled(usual.0, TIMES);
            let example = self.example_at(text.span().start).unwrap_or(&usual);
            let mut likely: Vec<String> =
                [example, &usual].iter().filter_map(|near| suggest_unit(written, near, &range)).collect();
            likely.dedup();
            let such_as = if likely.is_empty() { example.to_owned() } else { likely.join("\" or \"") };
            let help = self.meant_time(text, &range).unwrap_or_else(|| {
                format!("write a time from \"{least}\" to \"{most}\", such as \"{such_as}\"")
            });
            return Err(self.error(
                text.span(),
                format!("`{}` is not a valid time here", printable(written)),
                help,
            ));
        };
        if let Some((number @ ..=MONTHS_MAX, "m", "")) = quantity(written.trim()).filter(|_| usual.0 >= WEEK)
        {
            let what = format!("`{written}` is {number} minute{}", if number == 1 { "" } else { "s" });
            let help = minutes_or_months(number, &range).unwrap_or_else(|| {
                format!("write \"{number}min\" if you mean minutes. The longest possible time is \"{most}\"")
            });
            self.defer_error(self.error(
                text.span(),
                format!("{what}, and `m` never stands for months"),
                help,
            ));
        }
        Ok(length)
    }

    /// The hint for a time in another spelling, such as `1.5h`, `3 months` or `daily`, if that time is within the range.
    fn meant_time(&self, text: &SpannedText, range: &RangeInclusive<u64>) -> Option<String> {
        if let Some((number, "M", "")) = quantity(text.get_ref().trim()) {
            let minutes = range.contains(&number.checked_mul(MINUTE)?);
            return minutes_or_months(number, range)
                .or_else(|| minutes.then(|| format!("write \"{number}min\"")));
        }
        let written = text.get_ref().trim().to_ascii_lowercase();
        let has_at = self.setting_at(text.span().start).is_some_and(|one| one.description.contains("`at`"));
        if has_at && written.contains([':', '*']) {
            return Some(
                "write a time of day as `at`, such as at = \"02:00\", and the weekdays as `days`".to_owned(),
            );
        }
        let factor = |unit: &str| match unit {
            "hourly" => Some(HOUR),
            "daily" | "nightly" => Some(DAY),
            "weekly" => Some(WEEK),
            "mo" | "month" | "months" | "monthly" => Some(MONTH),
            "quarterly" => Some(3 * MONTH),
            "y" | "yr" | "year" | "years" | "yearly" | "annually" => Some(YEAR),
            unit => time_unit(unit),
        };
        let length = factor(&written).or_else(|| decimal(&written, factor));
        let hint = length.filter(|length| range.contains(length)).map(|length| {
            let why = if length >= MONTH {
                ". Months and years differ in length, so they are not units"
            } else {
                ""
            };
            format!("write \"{}\"{why}", spelled(length, TIMES))
        });
        hint.or_else(|| self.never(text))
    }

    /// The hint for a value that is meant to switch off a setting that has a word for this.
    fn never(&self, text: &SpannedText) -> Option<String> {
        let written = text.get_ref().trim().to_ascii_lowercase();
        let is_off = ["off", "no", "none", "false", "once", "0"].contains(&&*written)
            || parse_duration(&written) == Some(Duration(0));
        let setting = self.setting_at(text.span().start).filter(|_| is_off)?;
        (setting.allowed_values.ends_with("never") || setting.description.contains("`\"never\"`"))
            .then(|| "write \"never\"".to_owned())
    }

    /// A size within a range, in bytes.
    pub(crate) fn read_size(
        &self,
        text: &SpannedText,
        range: RangeInclusive<u64>,
    ) -> Result<u64, ConfigError> {
        let written = text.get_ref();
        let what = match size(written) {
            Some(bytes) if range.contains(&bytes) => return Ok(bytes),
            Some(_) => "is out of range",
            None => "is not a valid size",
        };
        let (least, most) = (spelled(*range.start(), SIZES), spelled(*range.end(), SIZES));
        let help =
            format!("a whole number with its unit, KiB, MiB, GiB or TiB, from \"{least}\" to \"{most}\"");
        // `64GB`, `64G`, `64 Gi`, `1.5TiB` and `100Mbit`.
        let factor = |unit: &str| {
            let first = unit.get(..1)?.to_ascii_uppercase();
            let (_, factor) = SIZES.iter().find(|(name, _)| name.starts_with(&first))?;
            let counts_bits = unit.to_ascii_lowercase().contains("bit") || unit.ends_with("bps");
            // A megabit is a million bits.
            Some(if counts_bits { 1000_u64.pow(factor.ilog(1024)) / 8 } else { *factor })
        };
        let near = decimal(written.trim(), factor).map(|bytes| bytes.next_multiple_of(1 << 10));
        let near = near.filter(|bytes| range.contains(bytes)).map(|bytes| spelled(bytes, SIZES));
        let example = self.example_at(text.span().start).unwrap_or("1GiB");
        let help = match near.or_else(|| suggest_unit(written, example, &range)) {
            Some(near) => format!("write \"{near}\", or {help}"),
            None => format!("write {help}"),
        };
        Err(self.error(text.span(), format!("`{}` {what}", printable(written)), help))
    }
}

/// Both meanings of a number with `m`, if the setting allows so many months.
fn minutes_or_months(number: u64, range: &RangeInclusive<u64>) -> Option<String> {
    let months = number.checked_mul(MONTH).filter(|months| range.contains(months))?;
    Some(format!("write \"{number}min\" for minutes, or \"{}\" for months", spelled(months, TIMES)))
}

/// `200ms`, `10 min`, `1h 30min`, `2 weeks`: whole numbers, each with its unit, in upper or lower case. The configuration and the command line
/// take the same. `1M` may be a minute or a month, so it is neither.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut length = 0u64;
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let (number, unit, after) = quantity(rest).filter(|(_, unit, _)| *unit != "M")?;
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

/// `64MiB`; also in another case, and with a space before the unit.
fn size(text: &str) -> Option<u64> {
    let (number, unit, "") = quantity(text.trim())? else { return None };
    number.checked_mul(SIZES.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?.1)
}

/// A whole number, the unit after it, and what follows.
fn quantity(text: &str) -> Option<(u64, &str, &str)> {
    let (number, rest) = text.split_at_checked(text.bytes().take_while(u8::is_ascii_digit).count())?;
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at_checked(rest.bytes().take_while(u8::is_ascii_alphabetic).count())?;
    Some((number.parse().ok()?, unit, rest.trim_start()))
}

/// `2`, `1.5` or `1,5` with one unit. Three digits after the mark may be thousands, so they are not read.
fn decimal(text: &str, factor: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    let (whole, part) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let places = part.bytes().take_while(u8::is_ascii_digit).count();
    let digits = format!("{whole}{part}");
    let (number, unit, "") = quantity(&digits)? else { return None };
    let divisor = [1, 10, 100].get(places)?;
    number.checked_mul(factor(unit)?).map(|all| all / divisor).filter(|all| *all <= u64::MAX / 2)
}

/// An amount in its largest whole unit, as it is written in the file.
fn spelled(amount: u64, units: &Units) -> String {
    let unit = units.iter().rev().find(|(_, factor)| amount.is_multiple_of(*factor));
    unit.map_or_else(|| amount.to_string(), |(name, factor)| format!("{}{name}", amount / factor))
}

/// The units that suit a setting with this example, for people. `None`: the example is neither a time nor a size.
pub(crate) fn units_for_example(example: &str) -> Option<&'static str> {
    let of_time = |Duration(ms)| if ms < DAY { "ms, s, min or h" } else { "min, h, d or w" };
    parse_duration(example).map(of_time).or_else(|| size(example).map(|_| "KiB, MiB, GiB or TiB"))
}

/// A bare number with the unit that brings it closest to the setting's example, within a range.
pub(crate) fn suggest_unit(number: &str, example: &str, range: &RangeInclusive<u64>) -> Option<String> {
    let number: u64 = number.trim().parse().ok()?;
    let (usual, units) =
        parse_duration(example).map(|usual| (usual.0, TIMES)).or_else(|| Some((size(example)?, SIZES)))?;
    let amounts = units.iter().filter_map(|(name, factor)| Some((name, number.checked_mul(*factor)?)));
    let ratio = |amount: u64| u128::from(amount.max(usual)) * 100 / u128::from(amount.min(usual).max(1));
    let (name, _) =
        amounts.filter(|(_, amount)| range.contains(amount)).min_by_key(|(_, amount)| ratio(*amount))?;
    Some(format!("{number}{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_length_of_time_is_whole_numbers_with_their_units() {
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
    fn a_size_is_a_whole_number_with_its_unit() {
        for (text, bytes) in
            [("1KiB", 1024), ("64MiB", 64 << 20), ("64mib", 64 << 20), ("1 GiB", 1 << 30), ("0MiB", 0)]
        {
            assert_eq!(size(text), Some(bytes), "{text}");
        }
        for text in ["", "1", "MiB", "64MB", "64M", "1.5MiB", "-1MiB", "1MiB 2MiB", "99999999999999999999GiB"]
        {
            assert_eq!(size(text), None, "{text}");
        }
    }
}
