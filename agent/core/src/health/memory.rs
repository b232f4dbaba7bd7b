//! Detects a failing memory module from the rate of corrected (ECC) errors.
//!
//! Occasional corrected errors are normal, but a module that is wearing out produces them at a growing rate.

use palisade_proto::{Duration, Time};

const DAY: Duration = Duration::secs(24 * 3600);
const HOUR: Duration = Duration::secs(3600);
/// The number of errors per day at which a warning is raised. This is mcelog's default `ce-error-threshold`
/// for a module.
const DAILY_ERROR_THRESHOLD: u64 = 10;

/// The history of the corrected-error counter over the last day.
#[derive(Clone, Debug, Default)]
pub struct CorrectedMemoryErrors {
    /// The time and value of one reading per hour, oldest first.
    hourly_counts: Vec<(Time, u64)>,
}

impl CorrectedMemoryErrors {
    /// Records the number of errors since boot. Returns the number of errors within the last day if it has
    /// reached the threshold.
    pub fn observe(&mut self, now: Time, count: u64) -> Option<u64> {
        // An earlier reading above the current one means that the counter has been reset.
        self.hourly_counts
            .retain(|(read_at, earlier_count)| now.since(*read_at) <= DAY && *earlier_count <= count);
        if self.hourly_counts.last().is_none_or(|(read_at, _)| now.since(*read_at) >= HOUR) {
            self.hourly_counts.push((now, count));
        }
        let oldest_count = self.hourly_counts.first().map_or(count, |(_, earlier_count)| *earlier_count);
        let recent_errors = count - oldest_count;
        if recent_errors >= DAILY_ERROR_THRESHOLD { Some(recent_errors) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_reported_only_if_ten_occur_within_a_day() {
        let mut errors = CorrectedMemoryErrors::default();
        let hour = |hours: u64| Time(hours * HOUR.0);
        assert_eq!(
            errors.observe(hour(0), 500),
            None,
            "errors from before the first observation are ignored"
        );
        assert_eq!(errors.observe(hour(1), 509), None);
        assert_eq!(errors.observe(hour(2), 510), Some(10));
        assert_eq!(errors.observe(hour(24), 510), Some(10));
        assert_eq!(errors.observe(hour(26), 510), None, "errors older than a day are ignored");
        for hours in 27..200 {
            assert_eq!(errors.observe(hour(hours), 507 + hours / 9), None);
            assert!(errors.hourly_counts.len() <= 25);
        }
        assert_eq!(errors.observe(hour(200), 3), None, "the counter was reset");
    }
}
