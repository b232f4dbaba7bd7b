//! The schedule of a job: either an interval (`every`), or times of day (`at`) on some weekdays (`days`).

use std::fmt;

use palisade_proto::Duration;
use serde::Deserialize;
use serde::de::{Deserializer, Error, SeqAccess, Visitor};
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

const MINUTE_MS: u64 = 60_000;
const MINUTES_PER_DAY: u64 = 24 * 60;
const DAY_MS: u64 = MINUTES_PER_DAY * MINUTE_MS;
/// The maximum number of times in `at`. A more frequent job should use an interval.
const TIMES_MAX: usize = 48;
const DAY_NAMES: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// When a job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// At this interval, counted from the start of the last run.
    Every(Duration),
    /// At times of day, in the host's time zone.
    At(WeeklyTimes),
}

/// The times of the week at which a job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WeeklyTimes {
    /// Minutes since midnight, in ascending order. Never empty.
    pub minutes_of_day: Vec<u16>,
    /// Days of the week in ascending order, with Monday as 0. Never empty.
    pub weekdays: Vec<u8>,
    /// Scheduled times are skipped until about this long after the last run. Always more than a day.
    pub min_interval: Option<Duration>,
}

impl Schedule {
    /// The longest time from one run to the next.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        let WeeklyTimes { minutes_of_day, weekdays, min_interval } = match self {
            Self::Every(interval) => return *interval,
            Self::At(times) => times,
        };
        let runs_on_day = |day: &u8| {
            let midnight = u64::from(*day) * MINUTES_PER_DAY;
            minutes_of_day.iter().map(move |minute| midnight + u64::from(*minute))
        };
        let runs: Vec<u64> = weekdays.iter().flat_map(runs_on_day).collect();
        let next_runs =
            runs.iter().skip(1).copied().chain(runs.first().map(|first| first + 7 * MINUTES_PER_DAY));
        let gap = runs.iter().zip(next_runs).map(|(run, next_run)| next_run - run).max().unwrap_or_default()
            * MINUTE_MS;
        Duration(gap + min_interval.map_or(0, |interval| interval.0.saturating_sub(DAY_MS)))
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WeeklyTimes { minutes_of_day, weekdays, min_interval } = match self {
            Self::Every(interval) => return write!(f, "every {}", format_interval(*interval)),
            Self::At(times) => times,
        };
        let times: Vec<String> =
            minutes_of_day.iter().map(|minute| format!("{:02}:{:02}", minute / 60, minute % 60)).collect();
        let names: Vec<&str> =
            weekdays.iter().filter_map(|day| DAY_NAMES.get(usize::from(*day)).copied()).collect();
        match (min_interval, names.len() == DAY_NAMES.len()) {
            (None, true) => f.write_str("every day")?,
            (None, false) => write!(f, "every {}", names.join(", "))?,
            (Some(interval), true) => write!(f, "every {}", format_interval(*interval))?,
            (Some(interval), false) => {
                write!(f, "every {} on {}", format_interval(*interval), names.join(", "))?
            }
        }
        write!(f, " at {}", times.join(", "))
    }
}

/// Formats an interval so that it can follow the word "every": `hour`, `90 minutes`, `7 days`.
#[must_use]
pub fn format_interval(time: Duration) -> String {
    let units = [(DAY_MS, "day"), (60 * MINUTE_MS, "hour"), (MINUTE_MS, "minute"), (1000, "second")];
    match units.into_iter().find(|(unit, _)| time.0.is_multiple_of(*unit)) {
        Some((unit, name)) if time.0 == unit => name.to_owned(),
        Some((unit, name)) => format!("{} {name}s", time.0 / unit),
        None => time.to_string(),
    }
}

/// The value of `at`, which is one time of day or a list of them.
pub(crate) struct RawTimes(Vec<String>);

impl<'de> Deserialize<'de> for RawTimes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OneOrMore;
        impl<'de> Visitor<'de> for OneOrMore {
            type Value = RawTimes;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a time of day in quotes")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<RawTimes, E> {
                Ok(RawTimes(vec![text.to_owned()]))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<RawTimes, A::Error> {
                std::iter::from_fn(|| list.next_element().transpose()).collect::<Result<_, _>>().map(RawTimes)
            }
        }
        deserializer.deserialize_any(OneOrMore)
    }
}

impl ConfigReader<'_> {
    /// Builds a schedule from `every`, which is already validated, `at` and `days`. If all are absent, the
    /// job runs at `default_interval`.
    pub(crate) fn read_schedule(
        &self,
        every: Option<Spanned<Duration>>,
        at: Option<&Spanned<RawTimes>>,
        days: Option<&Spanned<Vec<SpannedText>>>,
        default_interval: Duration,
    ) -> Result<Schedule, ConfigError> {
        let Some(at) = at else {
            return match days {
                Some(days) => Err(self.error(
                    days.span(),
                    "`days` needs a time of day",
                    "add `at`, such as at = \"02:00\"",
                )),
                None => Ok(Schedule::Every(every.map_or(default_interval, Spanned::into_inner))),
            };
        };
        let minutes_of_day = self.read_times_of_day(at)?;
        if let Some(every) = &every
            && !every.get_ref().0.is_multiple_of(DAY_MS)
        {
            let help = "remove `every`, or write whole days, such as every = \"28d\". For several runs a day, write a list of times in `at`";
            return Err(self.error(every.span(), "with `at`, `every` must be whole days", help));
        }
        let weekdays = match days {
            Some(days) => self.read_weekdays(days)?,
            None => (0..7).collect(),
        };
        let min_interval = every.map(Spanned::into_inner).filter(|interval| interval.0 > DAY_MS);
        Ok(Schedule::At(WeeklyTimes { minutes_of_day, weekdays, min_interval }))
    }

    /// Reads `at` as minutes since midnight, in ascending order.
    fn read_times_of_day(&self, at: &Spanned<RawTimes>) -> Result<Vec<u16>, ConfigError> {
        let RawTimes(times) = at.get_ref();
        if !(1..=TIMES_MAX).contains(&times.len()) {
            let help = format!("write 1 to {TIMES_MAX} times, or write `every` instead of `at`");
            return Err(self.error(at.span(), format!("`at` has {} times", times.len()), help));
        }
        let mut minutes = Vec::new();
        for time in times {
            let Some(minute) = parse_time_of_day(time) else {
                let message = format!("`{}` is not a valid time of day", printable(time));
                let help = "write hours and minutes from \"00:00\" to \"23:59\", or a list such as [\"02:00\", \"14:00\"]";
                return Err(self.error(at.span(), message, help));
            };
            minutes.push(minute);
        }
        minutes.sort_unstable();
        minutes.dedup();
        Ok(minutes)
    }

    /// Reads days such as `mon`, `Tues.` or `Mondays`, and returns them in ascending order, with Monday as 0.
    pub(crate) fn read_weekdays(&self, list: &Spanned<Vec<SpannedText>>) -> Result<Vec<u8>, ConfigError> {
        const SHORT_NAMES: [(&str, u8); 7] =
            [("mon", 0), ("tue", 1), ("wed", 2), ("thu", 3), ("fri", 4), ("sat", 5), ("sun", 6)];
        let abbreviate = |text: &SpannedText| {
            let lowercase = text.get_ref().trim().to_ascii_lowercase();
            let stem = lowercase.trim_end_matches(['s', '.']);
            let is_day = DAY_NAMES.iter().any(|day| day.to_ascii_lowercase().starts_with(stem));
            let name = if is_day { stem.get(..3).unwrap_or(&lowercase) } else { &lowercase };
            Spanned::new(text.span(), name.to_owned())
        };
        let list = Spanned::new(list.span(), list.get_ref().iter().map(abbreviate).collect());
        let mut days = self.read_choices(&list, "day", &SHORT_NAMES)?;
        days.sort_unstable();
        days.dedup();
        Ok(days)
    }
}

/// Parses `02:00`, `2:00` or `02:00:00` into minutes since midnight.
fn parse_time_of_day(text: &str) -> Option<u16> {
    let (hours, rest) = text.trim().split_once(':')?;
    let minutes = rest.strip_suffix(":00").unwrap_or(rest);
    if minutes.len() != 2 {
        return None;
    }
    let hours: u16 = hours.parse().ok()?;
    let minutes: u16 = minutes.parse().ok()?;
    if hours < 24 && minutes < 60 { Some(hours * 60 + minutes) } else { None }
}
