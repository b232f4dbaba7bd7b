//! The clock on which the *engine*, the agent's decision logic, measures time, and the timer that wakes it.
//!
//! A host's quorum is a lease that has to expire on time. So the clock must not be slewed by NTP, and must
//! keep counting while the host is suspended. No Linux clock does both. This one is `CLOCK_MONOTONIC_RAW`
//! plus the time spent in suspend, which is `CLOCK_BOOTTIME` minus `CLOCK_MONOTONIC`. The result never runs
//! backwards, and is the same for all processes of one boot.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use palisade_proto::Time;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::identity;

/// The shortest increase in suspended time that counts as a suspend. `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC`
/// cannot be read at the same instant, so their difference jitters slightly. A real suspend lasts longer than
/// this, and ignoring an error of this size is safe even with the shortest lease.
const MIN_SLEEP_US: u64 = 2_000;
/// The longest delay for which the timer is set. The engine normally asks to be woken much sooner.
const MAX_TIMER_DELAY_US: u64 = 60_000_000;
/// If reading the clocks takes this long, the thread has been preempted, and reads them again.
const MAX_READ_DURATION_US: u64 = 1000;
const MAX_READ_ATTEMPTS: usize = 4;

/// Converts microseconds to the engine's time, which counts whole milliseconds.
pub(super) fn time_from_us(us: u64) -> Time {
    Time(us / 1000)
}

pub(super) fn time_to_us(time: Time) -> u64 {
    time.0.saturating_mul(1000)
}

/// The engine's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EngineClock {
    /// The total time that the host has been suspended since it booted.
    slept_us: u64,
    /// Whether a suspend has been detected since the last call of [`Self::take_sleep_flag`].
    has_slept: bool,
}

impl EngineClock {
    /// Creates a clock. All instances show the same time.
    pub(crate) fn new() -> Self {
        Self { slept_us: read_slept_us(), has_slept: false }
    }

    /// Returns the current time in microseconds.
    pub(crate) fn now_us(&mut self) -> u64 {
        let slept = read_slept_us();
        if slept > self.slept_us.saturating_add(MIN_SLEEP_US) {
            self.slept_us = slept;
            self.has_slept = true;
        }
        identity::monotonic_raw_us().saturating_add(self.slept_us)
    }

    /// Returns whether the host has been suspended since the last call.
    pub(crate) fn take_sleep_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_slept)
    }

    /// Returns the current time, truncated to milliseconds.
    pub(crate) fn now(&mut self) -> Time {
        time_from_us(self.now_us())
    }
}

/// Returns a time in microseconds that is never earlier than that of [`EngineClock`], even if the thread is
/// preempted between the reads. A deadline that is compared with this time may therefore expire early, but
/// never late. The function has no state, so any thread can call it.
pub(crate) fn now_upper_bound_us() -> u64 {
    let awake = identity::monotonic_us();
    // The extra microsecond makes up for the truncation of the readings.
    let slept = identity::boottime_us().saturating_add(1).saturating_sub(awake);
    identity::monotonic_raw_us().saturating_add(slept)
}

/// Returns how long the host has been suspended since it booted. `CLOCK_MONOTONIC` is read before and after
/// `CLOCK_BOOTTIME`, to detect a preemption that would distort the result.
fn read_slept_us() -> u64 {
    let mut slept = 0;
    for _ in 0..MAX_READ_ATTEMPTS {
        let before = identity::monotonic_us();
        let boot = identity::boottime_us();
        let after = identity::monotonic_us();
        slept = boot.saturating_sub(after);
        if after.saturating_sub(before) < MAX_READ_DURATION_US {
            break;
        }
    }
    slept
}

/// The timer that wakes the agent's main loop. This is a timerfd on `CLOCK_BOOTTIME`, which is more precise
/// than tokio's timers, and fires immediately after a suspend.
pub(crate) struct WakeTimer {
    timer: AsyncFd<Timer>,
    due_us: Option<u64>,
}

struct Timer(TimerFd);

impl AsRawFd for Timer {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl WakeTimer {
    /// Creates a timer that is not set. Must be called within a tokio runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)?;
        // SAFETY: the `AsyncFd` owns the timer, so the descriptor stays open for as long as it is registered.
        let timer = unsafe { AsyncFd::register_with_interest(Timer(timer), Interest::READABLE) };
        Ok(Self { timer: timer.map_err(io::Error::from)?, due_us: None })
    }

    /// Sets the timer to fire at `wake_at`, unless it is already set for that time. A time in the past fires
    /// immediately.
    pub(crate) fn set(&mut self, wake_at: Time, now_us: u64) -> io::Result<()> {
        let due_us = time_to_us(wake_at);
        if self.due_us == Some(due_us) {
            return Ok(());
        }
        let delay = due_us.saturating_sub(now_us).clamp(1, MAX_TIMER_DELAY_US);
        let delay = TimeSpec::from_duration(std::time::Duration::from_micros(delay));
        self.timer.get_ref().0.set(Expiration::OneShot(delay), TimerSetTimeFlags::empty())?;
        self.due_us = Some(due_us);
        Ok(())
    }

    /// Waits until the timer fires. Cancel safe.
    ///
    /// The timer does not run on the engine's clock, so it can fire slightly early. The caller has to check
    /// the time, and set the timer again if necessary.
    pub(crate) async fn wait(&mut self) -> io::Result<()> {
        loop {
            let mut guard = self.timer.readable().await?;
            // Reading the number of expirations resets the timer's readiness. The number itself is not
            // needed.
            match guard.try_io(|timer| {
                let mut count = [0; 8];
                nix::unistd::read(timer.get_ref().0.as_fd(), &mut count).map_err(io::Error::from)
            }) {
                Ok(result) => {
                    result?;
                    self.due_us = None;
                    return Ok(());
                }
                Err(_would_block) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_never_runs_backwards() {
        let mut clock = EngineClock::new();
        let mut last = clock.now_us();
        for _ in 0..10_000 {
            let now = clock.now_us();
            assert!(now >= last);
            last = now;
        }
    }

    #[test]
    fn the_upper_bound_is_never_behind_the_clock() {
        let mut clock = EngineClock::new();
        for _ in 0..10_000 {
            let now = clock.now_us();
            assert!(now_upper_bound_us() >= now);
        }
    }

    #[test]
    fn the_timer_fires_for_future_and_past_deadlines() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut clock = EngineClock::new();
            let mut timer = WakeTimer::new().unwrap();
            let start = clock.now_us();
            timer.set(Time(start / 1000 + 30), start).unwrap();
            tokio::time::timeout(std::time::Duration::from_secs(5), timer.wait()).await.unwrap().unwrap();
            let elapsed_us = clock.now_us() - start;
            assert!((28_000..2_000_000).contains(&elapsed_us), "the timer fired after {elapsed_us} us");
            timer.set(Time(0), clock.now_us()).unwrap();
            tokio::time::timeout(std::time::Duration::from_secs(5), timer.wait()).await.unwrap().unwrap();
        });
    }
}
