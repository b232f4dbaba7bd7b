//! Integer time types for code that must not read a clock itself.
//!
//! A [`Time`] counts whole milliseconds from an arbitrary start. The programs read it from
//! `CLOCK_MONOTONIC_RAW`, which NTP does not adjust, and handle a system suspend separately.
//!
//! A vote is valid for a fixed time, called a lease, which the voter and the vote's holder each measure on
//! their own clock. The holder's lease must end first, so all rounding errs in that direction. The holder
//! counts from before it built its request. The voter uses [`voter_lease`], which adds a margin for clock
//! drift and for the truncation to milliseconds.

use core::fmt;

use serde::{Deserialize, Serialize};

/// An instant, in milliseconds since an arbitrary start. Instants from different hosts cannot be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Time(pub u64);

/// A length of time, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Duration(pub u64);

impl Time {
    /// Adds `length` to this instant, saturating on overflow.
    #[must_use]
    pub const fn after(self, length: Duration) -> Self {
        Self(self.0.saturating_add(length.0))
    }

    /// Returns the time that has passed since `earlier`, or zero if `earlier` is in the future.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration(self.0.saturating_sub(earlier.0))
    }
}

impl Duration {
    /// Creates a duration from milliseconds.
    #[must_use]
    pub const fn ms(ms: u64) -> Self {
        Self(ms)
    }

    /// Creates a duration from seconds.
    #[must_use]
    pub const fn secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1000))
    }

    /// Multiplies the duration by `factor`, saturating on overflow.
    #[must_use]
    pub const fn times(self, factor: u64) -> Self {
        Self(self.0.saturating_mul(factor))
    }
}

/// Parses a whole number with a unit, such as `200ms`, `1s`, `10 min` or `2h`.
impl core::str::FromStr for Duration {
    type Err = NotADuration;

    fn from_str(text: &str) -> Result<Self, NotADuration> {
        let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at_checked(digit_count).ok_or(NotADuration)?;
        let ms_per_unit = match unit.strip_prefix(' ').unwrap_or(unit) {
            "ms" => 1,
            "s" => 1000,
            "min" => 60_000,
            "h" => 3_600_000,
            _ => return Err(NotADuration),
        };
        let number: u64 = number.parse().map_err(|_| NotADuration)?;
        number.checked_mul(ms_per_unit).map(Self).ok_or(NotADuration)
    }
}

/// The error for a string that is not a valid [`Duration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotADuration;

impl fmt::Display for NotADuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration must be a whole number with a unit (ms, s, min or h), such as \"200ms\"")
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            ms @ 3_600_000.. if ms.is_multiple_of(3_600_000) => write!(f, "{} h", ms / 3_600_000),
            ms @ 120_000.. if ms.is_multiple_of(60_000) => write!(f, "{} min", ms / 60_000),
            ms @ 1000.. if ms.is_multiple_of(1000) => write!(f, "{} s", ms / 1000),
            ms @ 10_000.. if ms.is_multiple_of(100) => write!(f, "{}.{} s", ms / 1000, ms % 1000 / 100),
            ms => write!(f, "{ms} ms"),
        }
    }
}

/// The maximum difference between the rates of two clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClockDrift {
    /// The difference in parts per million. 1 % is 10,000.
    pub ppm: u32,
}

impl ClockDrift {
    /// Returns `length * (1 + drift)`, rounded up.
    #[must_use]
    pub const fn add_margin(self, length: Duration) -> Duration {
        let scaled = length.0 as u128 * (1_000_000 + self.ppm as u128);
        let ms = scaled.div_ceil(1_000_000);
        Duration(if ms > u64::MAX as u128 { u64::MAX } else { ms as u64 })
    }
}

/// Parses a percentage such as `1%` or `0.5%`. At most four decimal places are allowed, so that the result is
/// a whole number of ppm.
impl core::str::FromStr for ClockDrift {
    type Err = NotADrift;

    fn from_str(text: &str) -> Result<Self, NotADrift> {
        let number = text.strip_suffix('%').ok_or(NotADrift)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let ppm = percent_to_ppm(whole, fraction).ok_or(NotADrift)?;
        Ok(Self { ppm })
    }
}

/// Converts the digits before and after the decimal point of a percentage to parts per million.
fn percent_to_ppm(whole: &str, fraction: &str) -> Option<u32> {
    const PPM_PER_PERCENT: u32 = 10_000;
    const MAX_DECIMAL_PLACES: u32 = 4;

    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let decimal_places = u32::try_from(fraction.len()).ok()?;
    let fraction_scale = 10_u32.pow(MAX_DECIMAL_PLACES.checked_sub(decimal_places)?);
    let fraction_ppm = fraction.parse::<u32>().ok()?.checked_mul(fraction_scale)?;
    let whole_ppm = whole.parse::<u32>().ok()?.checked_mul(PPM_PER_PERCENT)?;
    whole_ppm.checked_add(fraction_ppm)
}

/// The error for a string that is not a valid [`ClockDrift`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotADrift;

impl fmt::Display for NotADrift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a drift must be a percentage, such as \"1%\" or \"0.5%\"")
    }
}

/// Returns how long a voter must honour a vote that its holder relies on for `lease`.
///
/// This is `lease * (1 + drift)`, rounded up, plus one millisecond for the truncation of the voter's clock.
#[must_use]
pub const fn voter_lease(lease: Duration, drift: ClockDrift) -> Duration {
    Duration(drift.add_margin(lease).0.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_lease_rounds_up_and_covers_truncation() {
        let one_percent = ClockDrift { ppm: 10_000 };
        assert_eq!(voter_lease(Duration::ms(1000), one_percent), Duration::ms(1011));
        assert_eq!(voter_lease(Duration::ms(250), one_percent), Duration::ms(254));
        assert_eq!(voter_lease(Duration::ms(1000), ClockDrift { ppm: 0 }), Duration::ms(1001));
        assert_eq!(ClockDrift { ppm: u32::MAX }.add_margin(Duration(u64::MAX)), Duration(u64::MAX));
    }

    #[test]
    fn durations_are_displayed_exactly_in_a_suitable_unit() {
        for (ms, text) in [
            (0, "0 ms"),
            (1020, "1020 ms"),
            (32_300, "32.3 s"),
            (60_000, "60 s"),
            (5_400_000, "90 min"),
            (14_400_000, "4 h"),
        ] {
            assert_eq!(std::format!("{}", Duration(ms)), text);
        }
    }

    #[test]
    fn durations_and_drifts_are_parsed_strictly() {
        for (text, ms) in [("200ms", 200), ("1s", 1000), ("10 min", 600_000), ("2h", 7_200_000), ("0s", 0)] {
            assert_eq!(text.parse(), Ok(Duration(ms)), "{text}");
        }
        for text in ["", "1", "s", "1.5s", "-1s", "1  s", "1S", "99999999999999999999s", "1sx"] {
            assert_eq!(text.parse::<Duration>(), Err(NotADuration), "{text}");
        }
        for (text, ppm) in [("1%", 10_000), ("0.5%", 5000), ("0.0001%", 1), ("20%", 200_000)] {
            assert_eq!(text.parse(), Ok(ClockDrift { ppm }), "{text}");
        }
        for text in ["", "%", "1", ".5%", "1.%", "0.00001%", "-1%", "1e2%", "999999%"] {
            assert_eq!(text.parse::<ClockDrift>(), Err(NotADrift), "{text}");
        }
    }
}
