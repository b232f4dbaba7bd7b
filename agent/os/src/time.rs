//! Reads the wall clock, and converts between [`SystemTime`] and Unix timestamps.
//!
//! A time before 1970 counts as the epoch itself. Use the `checked_` functions where that case must be
//! noticed, or where a timestamp comes from outside and may be out of range.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The current Unix time.
#[must_use]
pub fn unix_now() -> Duration {
    since_epoch(SystemTime::now())
}

/// The current Unix time in milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    duration_ms(unix_now())
}

/// The time from the epoch to `time`.
#[must_use]
pub fn since_epoch(time: SystemTime) -> Duration {
    checked_since_epoch(time).unwrap_or_default()
}

/// The time from the epoch to `time`, or `None` if `time` is before 1970.
#[must_use]
pub fn checked_since_epoch(time: SystemTime) -> Option<Duration> {
    time.duration_since(UNIX_EPOCH).ok()
}

/// Converts `time` to a Unix timestamp in seconds.
#[must_use]
pub fn unix_seconds(time: SystemTime) -> u64 {
    since_epoch(time).as_secs()
}

/// Converts `time` to a Unix timestamp in milliseconds.
#[must_use]
pub fn unix_ms(time: SystemTime) -> u64 {
    duration_ms(since_epoch(time))
}

/// Converts `time` to a Unix timestamp in milliseconds, or `None` if it is before 1970 or does not fit.
#[must_use]
pub fn checked_unix_ms(time: SystemTime) -> Option<u64> {
    checked_since_epoch(time)?.as_millis().try_into().ok()
}

/// Converts a Unix timestamp in milliseconds. On Linux, every such timestamp fits into a [`SystemTime`].
#[must_use]
pub fn from_unix_ms(timestamp_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(timestamp_ms)
}

/// Converts a Unix timestamp in seconds.
///
/// # Panics
/// If the timestamp exceeds `i64::MAX`. Use [`checked_from_unix_seconds`] for unchecked input.
#[must_use]
pub fn from_unix_seconds(timestamp_s: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(timestamp_s)
}

/// Converts a Unix timestamp in seconds, or returns `None` if it is out of range.
#[must_use]
pub fn checked_from_unix_seconds(timestamp_s: u64) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_secs(timestamp_s))
}

/// Converts a Unix timestamp in nanoseconds, which is negative before 1970, as file times can be.
#[must_use]
pub fn from_unix_ns(timestamp_ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(timestamp_ns.unsigned_abs());
    if timestamp_ns < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

/// Rounds `time` down to a whole second.
#[must_use]
pub fn truncate_to_seconds(time: SystemTime) -> SystemTime {
    from_unix_seconds(unix_seconds(time))
}

/// Converts `duration` to whole milliseconds, saturating at `u64::MAX`.
#[must_use]
pub fn duration_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_before_1970_is_the_epoch_unless_checked() {
        let before = from_unix_ns(-1);
        assert_eq!(unix_ms(before), 0);
        assert_eq!(checked_unix_ms(before), None);
        assert_eq!(truncate_to_seconds(before), UNIX_EPOCH);
    }

    #[test]
    fn the_largest_timestamps_do_not_panic() {
        assert_eq!(unix_ms(from_unix_ms(u64::MAX)), u64::MAX);
        assert_eq!(checked_from_unix_seconds(u64::MAX), None);
        assert_eq!(duration_ms(Duration::MAX), u64::MAX);
    }
}
