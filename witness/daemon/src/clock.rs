//! The clock that measures how long votes are valid, and the detection of a system suspend.
//!
//! Votes are timed with `CLOCK_MONOTONIC_RAW`, because NTP may adjust the other clocks by more than the
//! protocol tolerates. That clock stands still while the machine is suspended. A suspend shows as a growing
//! difference between `CLOCK_BOOTTIME`, which keeps running, and `CLOCK_MONOTONIC`.

use nix::time::{ClockId, clock_gettime};
use palisade_proto::Time;

/// How much the difference between the two clocks must grow to count as a suspend. This is more than the
/// usual jitter between two clock reads, and less than any real suspend.
const SUSPEND_THRESHOLD_MS: u64 = 20;
/// The number of samples from which the initial difference is taken. The largest one is used, because
/// preemption can only make a sample too small.
const INITIAL_SAMPLES: usize = 8;

#[derive(Debug)]
pub(crate) struct LeaseClock {
    /// The total time for which the machine is known to have been suspended since its boot.
    suspended_ms: u64,
}

impl LeaseClock {
    pub(crate) fn start() -> nix::Result<Self> {
        // Fail now if the clock is unavailable, because `now` cannot report an error.
        read_clock_ms(ClockId::CLOCK_MONOTONIC_RAW)?;
        let mut suspended_ms = 0;
        for _ in 0..INITIAL_SAMPLES {
            suspended_ms = suspended_ms.max(read_suspended_ms()?);
        }
        Ok(Self { suspended_ms })
    }

    pub(crate) fn now(&self) -> Time {
        // Zero is a safe fallback. The caller sees a time before the start of the process, at which it
        // neither grants a vote nor lets one expire.
        Time(read_clock_ms(ClockId::CLOCK_MONOTONIC_RAW).unwrap_or(0))
    }

    /// Returns whether the machine has been suspended since the previous call.
    pub(crate) fn detect_suspend(&mut self) -> bool {
        let suspended_ms = read_suspended_ms().unwrap_or(self.suspended_ms);
        let was_suspended = suspended_ms > self.suspended_ms.saturating_add(SUSPEND_THRESHOLD_MS);
        if was_suspended {
            self.suspended_ms = suspended_ms;
        }
        was_suspended
    }
}

/// Returns the total time for which the machine has been suspended. Reads `CLOCK_BOOTTIME` first, so that a
/// delay between the two reads makes the result smaller and never fakes a suspend.
fn read_suspended_ms() -> nix::Result<u64> {
    let boottime = read_clock_ms(ClockId::CLOCK_BOOTTIME)?;
    Ok(boottime.saturating_sub(read_clock_ms(ClockId::CLOCK_MONOTONIC)?))
}

fn read_clock_ms(clock: ClockId) -> nix::Result<u64> {
    let time = clock_gettime(clock)?;
    let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
    let milliseconds = u64::try_from(time.tv_nsec()).unwrap_or(0) / 1_000_000;
    Ok(seconds.saturating_mul(1000).saturating_add(milliseconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_suspend_is_reported_and_only_once() {
        let mut clock = LeaseClock::start().unwrap();
        for _ in 0..1000 {
            assert!(!clock.detect_suspend());
        }
        let actual_suspended_ms = clock.suspended_ms;
        if actual_suspended_ms > SUSPEND_THRESHOLD_MS {
            clock.suspended_ms = actual_suspended_ms - SUSPEND_THRESHOLD_MS - 1;
            assert!(clock.detect_suspend());
            assert!(!clock.detect_suspend());
        }
    }
}
