//! How often the agent is asked: several times a second for a visitor, and rarely without one.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use palisade_os::sync::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two rounds of questions for a visitor.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause without one. The rounds go on, because the records of a host cannot be read after its loss.
const REST: Duration = Duration::from_secs(30);
/// For so long after a visit, the next one is expected.
const VISIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The first visitor after a rest waits for new answers at most so long, which is less than they stay fresh.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_POLL: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(crate) struct PollPacer {
    needed: Mutex<Option<Instant>>,
    /// From the beginning of a rest until a visitor has got new answers.
    is_outdated: AtomicBool,
    wake: Notify,
    round: Notify,
    questions: AtomicUsize,
}

/// A question that is under way until this is dropped.
pub(super) struct Question<'a>(&'a AtomicUsize);

impl Drop for Question<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl PollPacer {
    /// Has the agent asked often for a while.
    pub(crate) fn request_fast_polling(&self) {
        *lock(&self.needed) = Some(Instant::now());
        self.wake.notify_waiters();
    }

    /// Returns when the answers are as new as if the visitor had been there all the time.
    pub(crate) async fn await_fresh_data(&self) {
        self.request_fast_polling();
        let answered = async {
            // One answer wakes the tasks with the next questions, so a single look could come between the two.
            let mut quiet_looks = 0;
            while self.is_outdated.load(Relaxed) && quiet_looks < 2 {
                sleep(ROUND_POLL).await;
                quiet_looks = if self.questions.load(Relaxed) == 0 { quiet_looks + 1 } else { 0 };
            }
        };
        // Old answers then read as unknown.
        drop(timeout(ROUND_TIMEOUT, answered).await);
        self.is_outdated.store(false, Relaxed);
    }

    /// Returns at once while a visitor is expected.
    pub(crate) async fn await_demand(&self) {
        if !self.is_needed() {
            drop(timeout(REST, self.wake.notified()).await);
        }
    }

    fn is_needed(&self) -> bool {
        lock(&self.needed).is_some_and(|at| at.elapsed() < VISIT_TIMEOUT)
    }

    pub(super) fn begin_query(&self) -> Question<'_> {
        self.questions.fetch_add(1, Relaxed);
        Question(&self.questions)
    }

    /// Lets all other tasks ask their questions, and waits until the next round is due.
    pub(super) async fn lead_round(&self) {
        self.round.notify_waiters();
        if self.is_needed() {
            return sleep(POLL_INTERVAL).await;
        }
        self.is_outdated.store(true, Relaxed);
        self.await_demand().await;
    }

    pub(super) async fn await_next_round(&self) {
        self.round.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_visitor_ends_the_rest_and_gets_the_answers_of_a_new_round() {
        let (pace, answers) = (PollPacer::default(), AtomicUsize::new(0));
        let asking = async {
            loop {
                pace.lead_round().await;
                let _question = pace.begin_query();
                sleep(ROUND_POLL * 10).await;
                answers.fetch_add(1, Relaxed);
            }
        };
        tokio::select! {
            biased;
            () = asking => {}
            () = pace.await_fresh_data() => assert_ne!(answers.load(Relaxed), 0),
        }
    }
}
