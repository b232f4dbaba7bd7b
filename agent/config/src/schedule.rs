//! When a job runs: `every` so often, or `at` times of day on some `days`.

use std::fmt;

use palisade_proto::Duration;
use serde::Deserialize;
use serde::de::{Deserializer, Error, SeqAccess, Visitor};
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;

const MINUTE_MS: u64 = 60_000;
const DAY_MIN: u64 = 24 * 60;
const DAY_MS: u64 = DAY_MIN * MINUTE_MS;
/// The most times of one day: more are an interval.
const TIMES_MAX: usize = 48;
const DAYS: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// When a job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// So long after the begin of its last run.
    Every(Duration),
    /// At times of day, in the host's time zone.
    At(WeeklyTimes),
}

/// The times of the week at which a job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WeeklyTimes {
    /// Since midnight, ascending. Never empty.
    pub minutes_of_day: Vec<u16>,
    /// Monday is 0, ascending. Never empty.
    pub weekdays: Vec<u8>,
    /// A time is left out until about so long has passed since the last run. At least a day.
    pub min_interval: Option<Duration>,
}

impl Schedule {
    /// The longest time from one run to the next.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        let WeeklyTimes { minutes_of_day: minutes, weekdays: days, min_interval: every } = match self {
            Self::Every(every) => return *every,
            Self::At(times) => times,
        };
        let of_day = |day: &u8| {
            let midnight = u64::from(*day) * DAY_MIN;
            minutes.iter().map(move |minute| midnight + u64::from(*minute))
        };
        let week: Vec<u64> = days.iter().flat_map(of_day).collect();
        let next = week.iter().skip(1).copied().chain(week.first().map(|first| first + 7 * DAY_MIN));
        let gap = week.iter().zip(next).map(|(one, next)| next - one).max().unwrap_or_default() * MINUTE_MS;
        Duration(gap + every.map_or(0, |every| every.0.saturating_sub(DAY_MS)))
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WeeklyTimes { minutes_of_day: minutes, weekdays: days, min_interval: every } = match self {
            Self::Every(every) => return write!(f, "every {}", format_interval(*every)),
            Self::At(times) => times,
        };
        let times: Vec<String> = minutes.iter().map(|at| format!("{:02}:{:02}", at / 60, at % 60)).collect();
        let names: Vec<&str> = days.iter().filter_map(|day| DAYS.get(usize::from(*day)).copied()).collect();
        match (every, names.len() == DAYS.len()) {
            (None, true) => f.write_str("every day")?,
            (None, false) => write!(f, "every {}", names.join(", "))?,
            (Some(every), true) => write!(f, "every {}", format_interval(*every))?,
            (Some(every), false) => write!(f, "every {} on {}", format_interval(*every), names.join(", "))?,
        }
        write!(f, " at {}", times.join(", "))
    }
}

/// A time in its largest whole unit, as it follows "every": `hour`, `90 minutes`, `7 days`.
#[must_use]
pub fn format_interval(time: Duration) -> String {
    let units = [(DAY_MS, "day"), (60 * MINUTE_MS, "hour"), (MINUTE_MS, "minute"), (1000, "second")];
    match units.into_iter().find(|(unit, _)| time.0.is_multiple_of(*unit)) {
        Some((unit, name)) if time.0 == unit => name.to_owned(),
        Some((unit, name)) => format!("{} {name}s", time.0 / unit),
        None => time.to_string(),
    }
}

/// `at`: one time of day, or a list of them.
pub(crate) struct RawTimes(Vec<String>);

impl<'de> Deserialize<'de> for RawTimes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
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
        from.deserialize_any(OneOrMore)
    }
}

impl ConfigReader<'_> {
    /// `every` is the checked value of the setting, with its place. Without any setting, the job runs every `usual`.
    pub(crate) fn read_schedule(
        &self,
        every: Option<Spanned<Duration>>,
        at: Option<&Spanned<RawTimes>>,
        days: Option<&Spanned<Vec<SpannedText>>>,
        usual: Duration,
    ) -> Result<Schedule, ConfigError> {
        let Some(at) = at else {
            return match days {
                Some(days) => Err(self.error(
                    days.span(),
                    "`days` needs a time of day",
                    "add `at`, such as at = \"02:00\"",
                )),
                None => Ok(Schedule::Every(every.map_or(usual, Spanned::into_inner))),
            };
        };
        let help =
            "write hours and minutes from \"00:00\" to \"23:59\", or a list such as [\"02:00\", \"14:00\"]";
        let RawTimes(written) = at.get_ref();
        if !(1..=TIMES_MAX).contains(&written.len()) {
            let help = format!("write 1 to {TIMES_MAX} times, or write `every` in place of `at`");
            return Err(self.error(at.span(), format!("`at` has {} times", written.len()), help));
        }
        let minute = |text: &String| {
            let wrong =
                || self.error(at.span(), format!("`{}` is not a valid time of day", printable(text)), help);
            minute_of_day(text).ok_or_else(wrong)
        };
        let mut minutes = written.iter().map(minute).collect::<Result<Vec<_>, _>>()?;
        minutes.sort_unstable();
        minutes.dedup();
        if let Some(every) = every.as_ref().filter(|every| !every.get_ref().0.is_multiple_of(DAY_MS)) {
            let help = "remove `every`, or write whole days, such as every = \"28d\". For several runs a day, write a list of times in `at`";
            return Err(self.error(every.span(), "with `at`, `every` must be whole days", help));
        }
        let days = days.map_or_else(|| Ok((0..7).collect()), |days| self.read_weekdays(days))?;
        let every = every.map(Spanned::into_inner).filter(|every| every.0 > DAY_MS);
        Ok(Schedule::At(WeeklyTimes { minutes_of_day: minutes, weekdays: days, min_interval: every }))
    }

    /// Days of the week, such as `mon` or `Monday`, ascending. Monday is 0.
    pub(crate) fn read_weekdays(&self, list: &Spanned<Vec<SpannedText>>) -> Result<Vec<u8>, ConfigError> {
        const SHORT: [(&str, u8); 7] =
            [("mon", 0), ("tue", 1), ("wed", 2), ("thu", 3), ("fri", 4), ("sat", 5), ("sun", 6)];
        let short = |text: &SpannedText| {
            let lower = text.get_ref().trim().to_ascii_lowercase();
            let begun = lower.trim_end_matches(['s', '.']);
            let is_day = DAYS.iter().any(|day| day.to_ascii_lowercase().starts_with(begun));
            Spanned::new(text.span(), begun.get(..3).filter(|_| is_day).unwrap_or(&lower).to_owned())
        };
        let list = Spanned::new(list.span(), list.get_ref().iter().map(short).collect());
        let mut days = self.read_choices(&list, "day", &SHORT)?;
        days.sort_unstable();
        days.dedup();
        Ok(days)
    }
}

/// `02:00`, `2:00` or `02:00:00`.
fn minute_of_day(text: &str) -> Option<u16> {
    let (hours, rest) = text.trim().split_once(':')?;
    let minutes = rest.strip_suffix(":00").unwrap_or(rest);
    let (hours, minutes) =
        (hours.parse::<u16>().ok()?, minutes.parse::<u16>().ok().filter(|_| minutes.len() == 2)?);
    (hours < 24 && minutes < 60).then(|| hours * 60 + minutes)
}
