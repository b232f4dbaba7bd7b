//! Waiting: always for something, always with a deadline.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use std::os::fd::AsFd;

use super::error::{Context, Result};

/// Between two looks at something that announces nothing (a cgroup's state, another process's socket).
const QUICK_TICK_MS: u16 = 2;
/// Between two looks at an emulated machine.
const SLOW_TICK_MS: u16 = 200;
/// Between two looks when no file changed: what is asked over the API changes without a file.
const TICK_MS: u16 = 25;
/// The pause after a look is so many times as long as the look, and at most this long.
const REST_FACTOR: u32 = 9;
const REST_MAX: Duration = Duration::from_millis(300);

/// Whether `PALISADE_TIMED=1` asks for a benchmark: each wait then fails at the time that it names. That needs an idle machine, and the
/// programs of a release.
#[must_use]
pub fn is_benchmark() -> bool {
    std::env::var_os("PALISADE_TIMED").is_some_and(|timed| timed == "1")
}

/// After how long something hangs that is expected within this time. Only a benchmark fails sooner.
#[must_use]
pub fn timeout(expected: Duration) -> Duration {
    if is_benchmark() { expected } else { expected * 2 + Duration::from_secs(60) }
}

/// The end of the [`timeout`] that begins now.
#[must_use]
pub fn deadline(expected: Duration) -> Instant {
    Instant::now() + timeout(expected)
}

/// Looks every 2 ms until `there` or the deadline; says whether it came.
pub fn poll_quickly(deadline: Instant, there: impl FnMut() -> bool) -> bool {
    until(deadline, QUICK_TICK_MS.into(), there)
}

/// Waits by a question that is costly, or would disturb what it asks about.
pub fn poll_slowly(deadline: Instant, there: impl FnMut() -> bool) -> bool {
    until(deadline, SLOW_TICK_MS.into(), there)
}

fn until(deadline: Instant, tick: PollTimeout, mut there: impl FnMut() -> bool) -> bool {
    loop {
        if there() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        let _ = poll(&mut [], tick);
    }
}

/// Lets time pass where time itself is the thing (a workload's pace, a BMC's slowness), never to wait for something.
pub fn pause(time: Duration) {
    let end = Instant::now() + time;
    while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
        let left_ms = u16::try_from(left.as_millis()).unwrap_or(u16::MAX).max(1);
        let _ = poll(&mut [], left_ms);
    }
}

/// Pauses after a look that has taken this time, so that looking uses a small share of a processor.
pub fn pause_after_poll(look: Duration, deadline: Instant) {
    pause((look * REST_FACTOR).min(REST_MAX).min(deadline.saturating_duration_since(Instant::now())));
}

/// Wakes when a host wrote to its journal or a workload to its log, and at least every 25 ms.
#[derive(Debug)]
pub struct ChangeWatcher(Inotify);

impl ChangeWatcher {
    /// Watches these directories.
    ///
    /// # Errors
    /// One of them is not there.
    pub fn new<'a>(directories: impl IntoIterator<Item = &'a Path>) -> Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).context("inotify")?;
        for directory in directories {
            let mask = AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CREATE;
            inotify.add_watch(directory, mask).context(directory.display())?;
        }
        Ok(Self(inotify))
    }

    /// Waits for the next change, the next tick or `deadline`, whichever comes first.
    pub fn wait(&self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        let tick = left.min(Duration::from_millis(u64::from(TICK_MS)));
        let tick_ms = u16::try_from(tick.as_millis()).unwrap_or(TICK_MS).max(1);
        let mut watched = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut watched, PollTimeout::from(tick_ms));
        // What changed does not matter; the queue only has to be empty for the next wait.
        let _ = self.0.read_events();
    }
}
