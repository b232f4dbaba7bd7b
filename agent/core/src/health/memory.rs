//! Corrected memory errors: a few are usual, a module that wears out makes more and more.

use palisade_proto::{Duration, Time};

const DAY: Duration = Duration::secs(24 * 3600);
const HOUR: Duration = Duration::secs(3600);
/// As many a day are told: `ce-error-threshold` of a module in mcelog's default configuration.
const TOO_MANY: u64 = 10;

/// The count of each hour of the last day.
#[derive(Clone, Debug, Default)]
pub struct CorrectedMemoryErrors {
    hours: Vec<(Time, u64)>,
}

impl CorrectedMemoryErrors {
    /// Takes the count since the boot in; how many came within a day, if that is too many.
    pub fn observe(&mut self, now: Time, count: u64) -> Option<u64> {
        self.hours.retain(|(at, before)| now.since(*at) <= DAY && *before <= count);
        if self.hours.last().is_none_or(|(at, _)| now.since(*at) >= HOUR) {
            self.hours.push((now, count));
        }
        let more = count - self.hours.first().map_or(count, |(_, before)| *before);
        (more >= TOO_MANY).then_some(more)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_within_a_day_are_told_and_old_ones_or_a_few_are_not() {
        let mut errors = CorrectedMemoryErrors::default();
        let hour = |hours: u64| Time(hours * HOUR.0);
        assert_eq!(errors.observe(hour(0), 500), None, "from before anybody looked");
        assert_eq!(errors.observe(hour(1), 509), None);
        assert_eq!(errors.observe(hour(2), 510), Some(10));
        assert_eq!(errors.observe(hour(24), 510), Some(10));
        assert_eq!(errors.observe(hour(26), 510), None, "a day ago");
        for at in 27..200 {
            assert_eq!(errors.observe(hour(at), 507 + at / 9), None);
            assert!(errors.hours.len() <= 25);
        }
        assert_eq!(errors.observe(hour(200), 3), None, "somebody has reset the counter");
    }
}
