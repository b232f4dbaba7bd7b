//! Helpers that wait for a condition until a deadline. Outside benchmarks, deadlines are generous, so that a
//! busy machine does not fail a test.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use std::os::fd::AsFd;

use super::error::{Context, Result};

/// The polling interval for cheap checks, such as a cgroup's state or another process's socket.
const QUICK_POLL_INTERVAL_MS: u16 = 2;
/// The polling interval for expensive checks, such as those inside an emulated machine.
const SLOW_POLL_INTERVAL_MS: u16 = 200;
/// The polling interval while no file changes, because an agent's API can report a new state without writing
/// a file.
const WATCH_INTERVAL_MS: u16 = 25;
/// The pause after a check is this many times as long as the check took, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// Whether `PALISADE_TIMED=1` is set. Each wait then fails as soon as its expected time has passed, which
/// requires an idle machine and release binaries.
#[must_use]
pub fn is_benchmark() -> bool {
    std::env::var_os("PALISADE_TIMED").is_some_and(|timed| timed == "1")
}

/// Returns the timeout for something that should take `expected`. Outside benchmarks, the timeout is long
/// enough to catch only hangs.
#[must_use]
pub fn timeout(expected: Duration) -> Duration {
    if is_benchmark() { expected } else { expected * 2 + Duration::from_secs(60) }
}

/// Returns the time at which a [`timeout`] that starts now expires.
#[must_use]
pub fn deadline(expected: Duration) -> Instant {
    Instant::now() + timeout(expected)
}

/// Checks `condition` every 2 ms. Returns whether it became true before the deadline.
pub fn poll_quickly(deadline: Instant, condition: impl FnMut() -> bool) -> bool {
    poll_until(deadline, QUICK_POLL_INTERVAL_MS.into(), condition)
}

/// Like [`poll_quickly`], but checks every 200 ms, for a condition that is expensive or disturbs what it
/// observes.
pub fn poll_slowly(deadline: Instant, condition: impl FnMut() -> bool) -> bool {
    poll_until(deadline, SLOW_POLL_INTERVAL_MS.into(), condition)
}

fn poll_until(deadline: Instant, interval: PollTimeout, mut condition: impl FnMut() -> bool) -> bool {
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        let _ = poll(&mut [], interval);
    }
}

/// Sleeps for `duration`. Use this only where the delay itself matters, as for a slow BMC, and never to wait
/// for a condition.
pub fn pause(duration: Duration) {
    let end = Instant::now() + duration;
    while let Some(remaining) =
        end.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero())
    {
        let remaining_ms = u16::try_from(remaining.as_millis()).unwrap_or(u16::MAX).max(1);
        let _ = poll(&mut [], remaining_ms);
    }
}

/// Sleeps in proportion to `check_time`, the duration of the last check, so that polling uses little CPU
/// time.
pub fn pause_after_poll(check_time: Duration, deadline: Instant) {
    pause((check_time * PAUSE_FACTOR).min(MAX_PAUSE).min(deadline.saturating_duration_since(Instant::now())));
}

/// Wakes a waiting thread when a host writes to its journal or a workload to its log, and at least every 25
/// ms.
#[derive(Debug)]
pub struct ChangeWatcher(Inotify);

impl ChangeWatcher {
    /// Watches these directories.
    ///
    /// # Errors
    /// A directory does not exist.
    pub fn new<'a>(directories: impl IntoIterator<Item = &'a Path>) -> Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).context("inotify")?;
        for directory in directories {
            let mask = AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CREATE;
            inotify.add_watch(directory, mask).context(directory.display())?;
        }
        Ok(Self(inotify))
    }

    /// Waits for the next change, for at most 25 ms and not beyond `deadline`.
    pub fn wait(&self, deadline: Instant) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let interval = remaining.min(Duration::from_millis(u64::from(WATCH_INTERVAL_MS)));
        let interval_ms = u16::try_from(interval.as_millis()).unwrap_or(WATCH_INTERVAL_MS).max(1);
        let mut watched = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut watched, PollTimeout::from(interval_ms));
        // What changed does not matter; the queue only has to be empty for the next wait.
        let _ = self.0.read_events();
    }
}
