//! The hours of the week within which a drill or a failback may begin.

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
    /// In minutes since midnight.
    pub(crate) start_minute: u16,
    /// The first minute after them. If it is not later than `start_minute`, they end on the next day.
    pub(crate) end_minute: u16,
    /// Monday is 0. Empty: every day.
    pub(crate) weekdays: Vec<u8>,
}

impl TimeWindow {
    /// Whether they include this minute since midnight, on this day of the week (Monday is 0).
    #[must_use]
    pub fn contains(&self, day: u8, minute: u16) -> bool {
        let began_on = |day: u8| self.weekdays.is_empty() || self.weekdays.contains(&(day % 7));
        if self.start_minute < self.end_minute {
            return began_on(day) && (self.start_minute..self.end_minute).contains(&minute);
        }
        (began_on(day) && minute >= self.start_minute)
            || (began_on(day.saturating_add(6)) && minute < self.end_minute)
    }
}

impl fmt::Display for TimeWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { start_minute: from, end_minute: until, weekdays: days } = self;
        let until = if *until == 0 { MINUTES_PER_DAY } else { *until };
        write!(f, "{:02}:{:02} to {:02}:{:02}", from / 60, from % 60, until / 60, until % 60)?;
        let days: Vec<&str> =
            DAYS.iter().filter(|(_, day)| days.contains(day)).map(|(name, _)| *name).collect();
        if days.is_empty() { Ok(()) } else { write!(f, " on {}", days.join(", ")) }
    }
}

impl ConfigReader<'_> {
    /// Without either setting, it is any time.
    pub(crate) fn read_time_window(
        &self,
        range: Option<&SpannedText>,
        days: Option<&Spanned<Vec<SpannedText>>>,
    ) -> Result<TimeWindow, ConfigError> {
        let (from, until) = range.map_or(Ok((0, 0)), |text| {
            hours(text.get_ref()).ok_or_else(|| {
                let what = format!("`{}` is not a valid range of hours", printable(text.get_ref()));
                self.error(
                    text.span(),
                    what,
                    "write two different times of day, such as \"02:00-04:00\" or \"22:00-06:00\"",
                )
            })
        })?;
        Ok(TimeWindow {
            start_minute: from,
            end_minute: until,
            weekdays: days.map(|days| self.read_weekdays(days)).transpose()?.unwrap_or_default(),
        })
    }
}

/// `02:00-04:00` in minutes since midnight.
fn hours(text: &str) -> Option<(u16, u16)> {
    let minutes = |time: &str| {
        let (hour, minute) = time.trim().split_once(':')?;
        let (hour, minute) = (u16::from(hour.parse::<u8>().ok()?), u16::from(minute.parse::<u8>().ok()?));
        Some(hour * 60 + minute).filter(|all| minute < 60 && *all <= MINUTES_PER_DAY)
    };
    let (from, until) = text.split_once(['-', '\u{2013}']).or_else(|| text.split_once(" to "))?;
    let (from, until) = (minutes(from)?, minutes(until)?);
    (from != until && from < MINUTES_PER_DAY).then_some((from, until % MINUTES_PER_DAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_belong_to_the_day_on_which_they_begin() {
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
            let (from, until) = hours(text).unwrap();
            assert_eq!(
                TimeWindow { start_minute: from, end_minute: until, weekdays: vec![6] }.contains(day, minute),
                within,
                "{text} {day} {minute}"
            );
        }
        for text in
            ["", "2-4", "02:00", "02:00-02:00", "02:60-04:00", "24:00-01:00", "02:00-25:00", "300:00-1:00"]
        {
            assert_eq!(hours(text), None, "{text}");
        }
    }
}
