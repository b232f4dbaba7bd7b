//! Waits for a state that no event announces, by reading it again and again.

use std::time::{Duration, Instant};

/// What one reading says.
#[derive(Debug)]
pub enum PollResult<T> {
    /// The state is reached.
    Done(T),
    /// With the state so far. A reading that has failed is pending too, because the program that answers may be restarting.
    Pending(String),
    /// With the state so far, and the bytes that are still to be done. The time limit begins anew whenever they are fewer than before.
    PendingBytes(String, u64),
    /// The state will not be reached, for this reason.
    Failed(String),
}

/// Why a state was not reached.
#[derive(Debug, PartialEq, Eq)]
pub enum WaitError {
    /// The reason of [`PollResult::Failed`].
    Failed(String),
    /// The time is over. With the last state.
    TimedOut(String),
}

/// Reads at this interval until a state is reached, has failed, or has made no progress for `limit`. It reads at least once.
///
/// # Errors
/// Why the state was not reached.
pub fn until<T>(
    limit: Duration,
    interval: Duration,
    mut read: impl FnMut() -> PollResult<T>,
) -> Result<T, WaitError> {
    let (mut progressed, mut least) = (Instant::now(), u64::MAX);
    loop {
        let state = match read() {
            PollResult::Done(done) => return Ok(done),
            PollResult::Failed(why) => return Err(WaitError::Failed(why)),
            PollResult::PendingBytes(_, bytes) if bytes < least => {
                (least, progressed) = (bytes, Instant::now());
                pause(interval);
                continue;
            }
            PollResult::Pending(state) | PollResult::PendingBytes(state, _) => state,
        };
        if progressed.elapsed() >= limit {
            return Err(WaitError::TimedOut(state));
        }
        pause(interval);
    }
}

/// Whether a condition comes true within `limit`.
pub fn until_true(limit: Duration, interval: Duration, mut is_so: impl FnMut() -> bool) -> bool {
    until(limit, interval, || if is_so() { PollResult::Done(()) } else { PollResult::Pending(String::new()) })
        .is_ok()
}

/// The pause of a loop that works at an interval, or has more than one time limit.
#[expect(clippy::disallowed_methods, reason = "this is the one place")]
pub fn pause(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_extends_the_time() {
        let (behind, pending) = (
            |bytes| PollResult::PendingBytes("behind".to_owned(), bytes),
            || PollResult::Pending("pending".to_owned()),
        );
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
