//! A weekly time window, such as 22:00 to 06:00 on weekends, within which a drill or a failback may begin. A
//! window that crosses midnight belongs to the day on which it starts.

use std::fmt;

use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

pub(crate) const MINUTES_PER_DAY: u16 = 24 * 60;
pub(crate) const DAYS: [(&str, u8); 7] =
    [("mon", 0), ("tue", 1), ("wed", 2), ("thu", 3), ("fri", 4), ("sat", 5), ("sun", 6)];

/// The times of the week at which something may begin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeWindow {
    /// The start of the window, in minutes since midnight.
    pub(crate) start_minute: u16,
    /// The first minute after the window. If this is not later than `start_minute`, the window ends on the
    /// next day.
    pub(crate) end_minute: u16,
    /// The days on which the window starts, with Monday as 0. Empty means every day.
    pub(crate) weekdays: Vec<u8>,
}

impl TimeWindow {
    /// Whether the window includes this minute since midnight, on this day of the week (Monday is 0).
    #[must_use]
    pub fn contains(&self, day: u8, minute: u16) -> bool {
        let starts_on = |day: u8| self.weekdays.is_empty() || self.weekdays.contains(&(day % 7));
        if self.start_minute < self.end_minute {
            return starts_on(day) && (self.start_minute..self.end_minute).contains(&minute);
        }
        let previous_day = day.saturating_add(6);
        (starts_on(day) && minute >= self.start_minute)
            || (starts_on(previous_day) && minute < self.end_minute)
    }
}

impl fmt::Display for TimeWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { start_minute, end_minute, weekdays } = self;
        let end_minute = if *end_minute == 0 { MINUTES_PER_DAY } else { *end_minute };
        write!(
            f,
            "{:02}:{:02} to {:02}:{:02}",
            start_minute / 60,
            start_minute % 60,
            end_minute / 60,
            end_minute % 60
        )?;
        let days: Vec<&str> =
            DAYS.iter().filter(|(_, day)| weekdays.contains(day)).map(|(name, _)| *name).collect();
        if days.is_empty() { Ok(()) } else { write!(f, " on {}", days.join(", ")) }
    }
}

impl ConfigReader<'_> {
    /// Reads a range of hours and a list of days. If both are absent, the window is always open.
    pub(crate) fn read_time_window(
        &self,
        range: Option<&SpannedText>,
        days: Option<&Spanned<Vec<SpannedText>>>,
    ) -> Result<TimeWindow, ConfigError> {
        let (start_minute, end_minute) = match range {
            Some(text) => parse_hour_range(text.get_ref()).ok_or_else(|| {
                let message = format!("`{}` is not a valid range of hours", printable(text.get_ref()));
                let help = "write two different times of day, such as \"02:00-04:00\" or \"22:00-06:00\"";
                self.error(text.span(), message, help)
            })?,
            None => (0, 0),
        };
        Ok(TimeWindow {
            start_minute,
            end_minute,
            weekdays: days.map(|days| self.read_weekdays(days)).transpose()?.unwrap_or_default(),
        })
    }
}

/// Parses a range such as `02:00-04:00` into its start and end, in minutes since midnight.
fn parse_hour_range(text: &str) -> Option<(u16, u16)> {
    let (start, end) = text.split_once(['-', '\u{2013}']).or_else(|| text.split_once(" to "))?;
    let start = parse_minute_of_day(start)?;
    let end = parse_minute_of_day(end)?;
    if start == end || start >= MINUTES_PER_DAY {
        return None;
    }
    Some((start, end % MINUTES_PER_DAY))
}

/// Parses a time from `0:00` to `24:00`.
fn parse_minute_of_day(text: &str) -> Option<u16> {
    let (hour, minute) = text.trim().split_once(':')?;
    let hour = u16::from(hour.parse::<u8>().ok()?);
    let minute = u16::from(minute.parse::<u8>().ok()?);
    let total = hour * 60 + minute;
    if minute < 60 && total <= MINUTES_PER_DAY { Some(total) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_belongs_to_the_day_on_which_it_starts() {
        for (text, day, minute, within) in [
            ("02:00-04:00", 6, 120, true),
            ("2:00 - 4:00", 6, 239, true),
            ("02:00-04:00", 6, 240, false),
            ("02:00-04:00", 5, 120, false),
            ("22:00-06:00", 6, 1380, true),
            ("22:00-06:00", 0, 300, true),
            ("22:00-06:00", 6, 300, false),
            ("00:00-24:00", 6, 1439, true),
            ("00:00-24:00", 0, 0, false),
        ] {
            let (start_minute, end_minute) = parse_hour_range(text).unwrap();
            assert_eq!(
                TimeWindow { start_minute, end_minute, weekdays: vec![6] }.contains(day, minute),
                within,
                "{text} {day} {minute}"
            );
        }
        for text in
            ["", "2-4", "02:00", "02:00-02:00", "02:60-04:00", "24:00-01:00", "02:00-25:00", "300:00-1:00"]
        {
            assert_eq!(parse_hour_range(text), None, "{text}");
        }
    }
}
