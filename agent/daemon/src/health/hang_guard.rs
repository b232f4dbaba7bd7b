//! Limits the damage of health checks that may never return.
//!
//! A dead NFS server or a failed storage path can block a system call indefinitely. Such calls therefore run
//! on a separate thread or in a child process, and a [`HangGuard`] allows only one of them at a time for each
//! checked resource. While a check hangs, later checks report the hang instead of piling up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palisade_core::health::ProbeSample;
use palisade_os::time::duration_ms;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};

use crate::identity::boottime_ms;
use crate::realtime::THREAD_STACK_BYTES;

/// The value of `started_at_ms` while no check is running. The field is atomic, so it cannot be an `Option`.
const NOT_RUNNING: u64 = 0;

/// Allows one running check at a time for one resource. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct HangGuard {
    lock: Arc<Mutex<()>>,
    /// The start of the running check in milliseconds of `CLOCK_BOOTTIME`, or [`NOT_RUNNING`].
    started_at_ms: Arc<AtomicU64>,
}

/// The permission to run a check. The thread or task that may hang holds the permit until it finishes.
#[derive(Debug)]
pub(crate) struct CheckPermit {
    started_at_ms: Arc<AtomicU64>,
    _guard: OwnedMutexGuard<()>,
}

impl Drop for CheckPermit {
    fn drop(&mut self) {
        self.started_at_ms.store(NOT_RUNNING, Ordering::Release);
    }
}

impl HangGuard {
    /// Waits until the previous check has finished. If that check runs for longer than `timeout` in total,
    /// the error is a sample that reports how long it has been hanging.
    ///
    /// Waiting is useful after a configuration reload, which restarts all probes while their previous checks
    /// may still be running normally.
    pub(crate) async fn acquire(&self, timeout: Duration) -> Result<CheckPermit, ProbeSample> {
        let remaining = timeout.saturating_sub(Duration::from_millis(self.running_for_ms()));
        match tokio::time::timeout(remaining, self.lock.clone().lock_owned()).await {
            Ok(guard) => {
                self.started_at_ms.store(boottime_ms().max(NOT_RUNNING + 1), Ordering::Release);
                Ok(CheckPermit { started_at_ms: self.started_at_ms.clone(), _guard: guard })
            }
            Err(_) => Err(ProbeSample::Hung { duration_ms: self.running_for_ms() }),
        }
    }

    fn running_for_ms(&self) -> u64 {
        match self.started_at_ms.load(Ordering::Acquire) {
            NOT_RUNNING => 0,
            started_at_ms => boottime_ms().saturating_sub(started_at_ms),
        }
    }

    /// Like [`Self::run`], for `work` that returns a sample. A timeout is reported as a sample too.
    pub(crate) async fn sample(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> ProbeSample + Send + 'static,
    ) -> ProbeSample {
        self.run(timeout, work).await.unwrap_or_else(|failure| failure)
    }

    /// Runs the blocking function `work` on a new thread. If there is no result within `timeout`, the error
    /// is a sample that gives the reason.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ProbeSample> {
        let permit = self.acquire(timeout).await?;
        let (result_sender, result_receiver) = oneshot::channel();
        let work = move || {
            let result = work();
            drop(permit);
            // After a timeout, the receiver no longer exists.
            drop(result_sender.send(result));
        };
        let builder = std::thread::Builder::new().name("palisade-look".into()).stack_size(THREAD_STACK_BYTES);
        if let Err(error) = builder.spawn(work) {
            return Err(ProbeSample::NotMeasurable(format!("cannot start a thread for the check: {error}")));
        }
        match tokio::time::timeout(timeout, result_receiver).await {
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
    fn a_hung_check_is_reported_and_no_second_thread_is_started() {
        let guard = HangGuard::default();
        let (release, released) = mpsc::channel::<()>();
        run_async(async {
            let short_timeout = Duration::from_millis(20);
            let first = guard.sample(short_timeout, move || {
                let _ = released.recv();
                ProbeSample::ProcessCount(1)
            });
            assert_eq!(first.await, ProbeSample::Hung { duration_ms: 20 });
            for _ in 0..3 {
                let next = guard.sample(short_timeout, || panic!("a second thread was started")).await;
                assert!(matches!(next, ProbeSample::Hung { .. }), "{next:?}");
            }
            release.send(()).unwrap();
            while guard.started_at_ms.load(Ordering::Acquire) != NOT_RUNNING {
                tokio::task::yield_now().await;
            }
            let after = guard.sample(Duration::from_secs(20), || ProbeSample::ProcessCount(2)).await;
            assert_eq!(after, ProbeSample::ProcessCount(2));
        });
    }
}
