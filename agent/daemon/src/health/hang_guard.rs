//! Runs what may never return, because a dead NFS server or a hung path holds whoever asks it for as long as it likes: a blocking
//! call on a thread of its own, a program as a process. At most one look hangs for each thing that is looked at, also over reloads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palisade_core::health::ProbeSample;
use palisade_os::time::duration_ms;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};

use crate::identity::boottime_ms;
use crate::realtime::THREAD_STACK_BYTES;

/// One thing that is looked at.
#[derive(Clone, Debug, Default)]
pub(crate) struct HangGuard {
    turns: Arc<Mutex<()>>,
    /// When the look that has not returned began (CLOCK_BOOTTIME ms, never 0); 0 if there is none.
    since: Arc<AtomicU64>,
}

/// The right to look. Whatever may hang keeps it to its end.
#[derive(Debug)]
pub(crate) struct Turn {
    since: Arc<AtomicU64>,
    _turn: OwnedMutexGuard<()>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.since.store(0, Ordering::Release);
    }
}

impl HangGuard {
    /// The turn to look; or for how long an earlier look hangs. One that is still within its `timeout` is waited for: a reload
    /// finds it under way.
    pub(crate) async fn acquire(&self, timeout: Duration) -> Result<Turn, ProbeSample> {
        let for_ms = || match self.since.load(Ordering::Acquire) {
            0 => 0,
            since => boottime_ms().saturating_sub(since),
        };
        let patience = timeout.saturating_sub(Duration::from_millis(for_ms()));
        match tokio::time::timeout(patience, self.turns.clone().lock_owned()).await {
            Ok(turn) => {
                self.since.store(boottime_ms().max(1), Ordering::Release);
                Ok(Turn { since: self.since.clone(), _turn: turn })
            }
            Err(_) => Err(ProbeSample::Hung { duration_ms: for_ms() }),
        }
    }

    /// Looks by blocking calls, and says what came within `timeout`.
    pub(crate) async fn sample(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> ProbeSample + Send + 'static,
    ) -> ProbeSample {
        self.run(timeout, work).await.unwrap_or_else(|failure| failure)
    }

    /// Runs blocking calls on a thread of their own. The error says why no result came within `timeout`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ProbeSample> {
        let turn = self.acquire(timeout).await?;
        let (answer, answered) = oneshot::channel();
        let work = move || {
            let result = work();
            drop(turn);
            // Nobody waits any more after a time-out.
            drop(answer.send(result));
        };
        let builder = std::thread::Builder::new().name("palisade-look".into()).stack_size(THREAD_STACK_BYTES);
        if let Err(error) = builder.spawn(work) {
            return Err(ProbeSample::NotMeasurable(format!("cannot start a thread for the check: {error}")));
        }
        match tokio::time::timeout(timeout, answered).await {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(_)) => Err(ProbeSample::NotMeasurable("the check ended without a result".to_owned())),
            Err(_) => Err(ProbeSample::Hung { duration_ms: duration_ms(timeout) }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::testing::run_async;

    #[test]
    fn a_hung_look_is_told_and_does_not_pile_up() {
        let guard = HangGuard::default();
        let (let_go, hangs) = mpsc::channel::<()>();
        run_async(async {
            let short = Duration::from_millis(20);
            let first = guard.sample(short, move || {
                let _ = hangs.recv();
                ProbeSample::ProcessCount(1)
            });
            assert_eq!(first.await, ProbeSample::Hung { duration_ms: 20 });
            for _ in 0..3 {
                let next = guard.sample(short, || panic!("a second thread was made")).await;
                assert!(matches!(next, ProbeSample::Hung { .. }), "{next:?}");
            }
            let_go.send(()).unwrap();
            while guard.since.load(Ordering::Acquire) != 0 {
                tokio::task::yield_now().await;
            }
            let after = guard.sample(Duration::from_secs(20), || ProbeSample::ProcessCount(2)).await;
            assert_eq!(after, ProbeSample::ProcessCount(2));
        });
    }
}
