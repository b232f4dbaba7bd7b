//! Simulated time. The simulation counts true time from its start, and each simulated machine has a clock
//! that drifts from true time.

use palisade_proto::Time;

/// True time in microseconds. Only the simulation knows it.
pub type Micros = u64;

/// An upper bound on the rounding error of [`DriftingClock::micros`].
const MAX_ROUNDING_ERROR: Micros = 8;

/// Converts milliseconds to microseconds.
#[must_use]
pub const fn ms(ms: u64) -> Micros {
    ms * 1000
}

/// A monotonic clock that starts at zero at boot, and runs slightly faster or slower than true time.
#[derive(Clone, Copy, Debug)]
pub struct DriftingClock {
    /// The true time of the last change of rate.
    rate_changed_at: Micros,
    /// The clock's reading at `rate_changed_at`, in microseconds.
    reading_at_rate_change: u64,
    /// How much faster than true time this clock runs, in parts per million. Negative for a slow clock.
    pub drift_ppm: i64,
}

impl DriftingClock {
    /// Creates a clock that reads zero at `booted_at`.
    #[must_use]
    pub fn new(booted_at: Micros, ppm: i64) -> Self {
        Self { rate_changed_at: booted_at, reading_at_rate_change: 0, drift_ppm: ppm }
    }

    /// Returns this clock with a different rate from `now` on.
    #[must_use]
    pub fn with_drift(&self, ppm: i64, now: Micros) -> Self {
        Self { rate_changed_at: now, reading_at_rate_change: self.micros(now), drift_ppm: ppm }
    }

    /// Returns the clock's reading at `now`, in microseconds.
    #[must_use]
    pub fn micros(&self, now: Micros) -> u64 {
        let true_elapsed = now.saturating_sub(self.rate_changed_at);
        self.reading_at_rate_change
            + true_elapsed
                .saturating_add_signed((true_elapsed as i64).saturating_mul(self.drift_ppm) / 1_000_000)
    }

    /// Returns the clock's reading at `now` in whole milliseconds, which is the resolution that the code
    /// under test uses.
    #[must_use]
    pub fn time(&self, now: Micros) -> Time {
        Time(self.micros(now) / 1000)
    }

    /// Returns the earliest true time at which the clock reads `time` or later.
    #[must_use]
    pub fn true_time_at(&self, time: Time) -> Micros {
        let local_elapsed = time.0.saturating_mul(1000).saturating_sub(self.reading_at_rate_change);
        let rate_ppm = u64::try_from(1_000_000 + self.drift_ppm).unwrap_or(1);
        let true_elapsed = u128::from(local_elapsed) * 1_000_000 / u128::from(rate_ppm);
        let true_elapsed = u64::try_from(true_elapsed).unwrap_or(u64::MAX);
        let estimate = self.rate_changed_at.saturating_add(true_elapsed);
        // The estimate is subject to rounding, so find the exact time by binary search around it.
        let (mut low, mut high) =
            (estimate.saturating_sub(MAX_ROUNDING_ERROR), estimate.saturating_add(MAX_ROUNDING_ERROR));
        while low < high {
            let middle = low + (high - low) / 2;
            if self.time(middle) < time {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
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
                let earliest = clock.true_time_at(time);
                assert!(
                    earliest <= at && clock.time(earliest) == time && clock.time(earliest - 1) < time,
                    "{ppm} {at}"
                );
            }
        }
    }
}
