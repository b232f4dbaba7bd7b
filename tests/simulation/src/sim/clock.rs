//! Simulated time. The simulation counts true time from its start, and each host and the witness have a clock
//! that drifts from true time.

use palisade_proto::Time;

/// True time in microseconds. Only the simulation knows it.
pub type Micros = u64;

/// An upper bound on the rounding error of [`DriftingClock::micros`].
const ROUNDING: Micros = 8;

/// Converts milliseconds to microseconds.
#[must_use]
pub const fn ms(ms: u64) -> Micros {
    ms * 1000
}

/// A monotonic clock that starts at zero at boot, and runs slightly faster or slower than true time.
#[derive(Clone, Copy, Debug)]
pub struct DriftingClock {
    /// The true time of the last change of rate.
    since: Micros,
    /// The clock's reading at `since`, in microseconds.
    reading_at_since: u64,
    /// Parts per million that this clock is fast (or slow, if negative).
    pub drift_ppm: i64,
}

impl DriftingClock {
    /// Creates a clock that reads zero at `booted`.
    #[must_use]
    pub fn new(booted: Micros, ppm: i64) -> Self {
        Self { since: booted, reading_at_since: 0, drift_ppm: ppm }
    }

    /// Returns this clock with a different rate from `now` on.
    #[must_use]
    pub fn with_drift(&self, ppm: i64, now: Micros) -> Self {
        Self { since: now, reading_at_since: self.micros(now), drift_ppm: ppm }
    }

    /// Returns the clock's reading at `now`, in microseconds.
    #[must_use]
    pub fn micros(&self, now: Micros) -> u64 {
        let since = now.saturating_sub(self.since);
        self.reading_at_since
            + since.saturating_add_signed((since as i64).saturating_mul(self.drift_ppm) / 1_000_000)
    }

    /// Returns the clock's reading at `now` in whole milliseconds, as the engine sees it.
    #[must_use]
    pub fn time(&self, now: Micros) -> Time {
        Time(self.micros(now) / 1000)
    }

    /// The first true instant at which the clock reads `time` or later.
    #[must_use]
    pub fn true_time_at(&self, time: Time) -> Micros {
        let local_elapsed = time.0.saturating_mul(1000).saturating_sub(self.reading_at_since);
        let rate = u64::try_from(1_000_000 + self.drift_ppm).unwrap_or(1);
        let since = u128::from(local_elapsed) * 1_000_000 / u128::from(rate);
        let since = u64::try_from(since).unwrap_or(u64::MAX);
        let estimate = self.since.saturating_add(since);
        let (mut early, mut late) = (estimate.saturating_sub(ROUNDING), estimate.saturating_add(ROUNDING));
        while early < late {
            let middle = early + (late - early) / 2;
            if self.time(middle) < time {
                early = middle + 1;
            } else {
                late = middle;
            }
        }
        early
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn true_time_at_is_the_inverse_of_time() {
        for ppm in [-300_000, -24_000, -4_970, 0, 4_970, 24_000, 300_000] {
            let clock = DriftingClock::new(5_000_123, ppm / 3).with_drift(ppm, 5_700_456);
            for at in [6_000_000, 123_456_789, 999_999_999] {
                let time = clock.time(at);
                let when = clock.true_time_at(time);
                assert!(when <= at && clock.time(when) == time && clock.time(when - 1) < time, "{ppm} {at}");
            }
        }
    }
}
