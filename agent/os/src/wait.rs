//! Waits for a condition by polling, for cases where there is no event to wait on.

use std::time::{Duration, Instant};

/// The result of one poll.
#[derive(Debug)]
pub enum PollResult<T> {
    /// The state is reached.
    Done(T),
    /// The state is not reached yet. Contains a description of the current state. A failed poll also counts
    /// as pending, because the polled program may be restarting.
    Pending(String),
    /// Like `Pending`, with the number of bytes that remain. Each new minimum restarts the time limit.
    PendingBytes(String, u64),
    /// The state will not be reached, for this reason.
    Failed(String),
}

/// Why a state was not reached.
#[derive(Debug, PartialEq, Eq)]
pub enum WaitError {
    /// The reason of [`PollResult::Failed`].
    Failed(String),
    /// The time limit has passed. Contains the description of the last state.
    TimedOut(String),
}

/// Calls `poll` every `interval` until it succeeds, fails, or has made no progress for `limit`. `poll` is
/// called at least once.
///
/// # Errors
/// Why the state was not reached.
pub fn until<T>(
    limit: Duration,
    interval: Duration,
    mut poll: impl FnMut() -> PollResult<T>,
) -> Result<T, WaitError> {
    let mut last_progress = Instant::now();
    let mut fewest_bytes = u64::MAX;
    loop {
        let state = match poll() {
            PollResult::Done(done) => return Ok(done),
            PollResult::Failed(reason) => return Err(WaitError::Failed(reason)),
            PollResult::PendingBytes(_, bytes) if bytes < fewest_bytes => {
                fewest_bytes = bytes;
                last_progress = Instant::now();
                pause(interval);
                continue;
            }
            PollResult::Pending(state) | PollResult::PendingBytes(state, _) => state,
        };
        if last_progress.elapsed() >= limit {
            return Err(WaitError::TimedOut(state));
        }
        pause(interval);
    }
}

/// Whether a condition comes true within `limit`.
pub fn until_true(limit: Duration, interval: Duration, mut condition: impl FnMut() -> bool) -> bool {
    until(limit, interval, || {
        if condition() { PollResult::Done(()) } else { PollResult::Pending(String::new()) }
    })
    .is_ok()
}

/// Sleeps. This is for loops that [`until`] does not fit, such as periodic work or several time limits.
#[expect(clippy::disallowed_methods, reason = "this is the one place")]
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_restarts_the_time_limit() {
        let behind = |bytes| PollResult::PendingBytes("behind".to_owned(), bytes);
        let pending = || PollResult::Pending("pending".to_owned());
        for (limit, readings, expected) in [
            (Duration::ZERO, vec![PollResult::Done(())], Ok(())),
            (
                Duration::ZERO,
                vec![pending(), PollResult::Done(())],
                Err(WaitError::TimedOut("pending".to_owned())),
            ),
            (Duration::ZERO, vec![behind(9), behind(8), PollResult::Done(())], Ok(())),
            (
                Duration::ZERO,
                vec![behind(9), behind(9), PollResult::Done(())],
                Err(WaitError::TimedOut("behind".to_owned())),
            ),
            (
                Duration::MAX,
                vec![pending(), PollResult::Failed("lost".to_owned())],
                Err(WaitError::Failed("lost".to_owned())),
            ),
        ] {
            let mut readings = readings.into_iter();
            assert_eq!(until(limit, Duration::ZERO, || readings.next().unwrap()), expected);
        }
    }
}
