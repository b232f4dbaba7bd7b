//! Decides how often the agent is polled: several times a second while there is *demand*, and rarely
//! otherwise.
//!
//! Demand comes from users' requests, from orders in progress and from new journal records. Polling happens
//! in *rounds*: the main task starts a round, which wakes all other polling tasks.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use palisade_os::sync::lock;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two rounds while there is demand.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two rounds while there is no demand. Polling never stops completely, because a host's
/// journal can no longer be read once the host has failed.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Fast polling continues for this long after the last demand.
const FAST_POLLING_PERIOD: Duration = Duration::from_secs(10);
/// How long the first request after an idle pause waits for fresh data. This is shorter than the lifetime of
/// a host's status report, so reports that arrive early in the wait are still fresh at its end.
const FRESH_DATA_TIMEOUT: Duration = Duration::from_secs(2);
const FRESH_DATA_CHECK_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(crate) struct PollPacer {
    last_demand_at: Mutex<Option<Instant>>,
    /// Set at the start of an idle pause, and cleared once a request has waited for fresh data.
    is_outdated: AtomicBool,
    demand: Notify,
    round_started: Notify,
    queries_in_flight: AtomicUsize,
}

/// Counts a query as in flight until the guard is dropped.
pub(super) struct QueryGuard<'a>(&'a AtomicUsize);

impl Drop for QueryGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl PollPacer {
    /// Signals demand, which ends an idle pause.
    pub(crate) fn request_fast_polling(&self) {
        *lock(&self.last_demand_at) = Some(Instant::now());
        self.demand.notify_waiters();
    }

    /// Signals demand. If polling was idle, also waits until the resulting round has finished.
    pub(crate) async fn await_fresh_data(&self) {
        self.request_fast_polling();
        let round_finished = async {
            // One response can wake tasks that send further queries, and for a moment no query is in flight.
            // So the round counts as finished only after two consecutive checks have found none.
            let mut idle_checks = 0;
            while self.is_outdated.load(Relaxed) && idle_checks < 2 {
                sleep(FRESH_DATA_CHECK_INTERVAL).await;
                idle_checks = if self.queries_in_flight.load(Relaxed) == 0 { idle_checks + 1 } else { 0 };
            }
        };
        // After a timeout the request goes ahead, and shows stale reports as unknown.
        drop(timeout(FRESH_DATA_TIMEOUT, round_finished).await);
        self.is_outdated.store(false, Relaxed);
    }

    /// Waits for demand, but no longer than [`IDLE_POLL_INTERVAL`]. Returns at once if there was demand
    /// recently.
    pub(crate) async fn await_demand(&self) {
        if !self.has_recent_demand() {
            drop(timeout(IDLE_POLL_INTERVAL, self.demand.notified()).await);
        }
    }

    fn has_recent_demand(&self) -> bool {
        lock(&self.last_demand_at).is_some_and(|time| time.elapsed() < FAST_POLLING_PERIOD)
    }

    pub(super) fn begin_query(&self) -> QueryGuard<'_> {
        self.queries_in_flight.fetch_add(1, Relaxed);
        QueryGuard(&self.queries_in_flight)
    }

    /// Starts a round by waking the other polling tasks, and then waits until the next round is due.
    pub(super) async fn start_round_and_wait(&self) {
        self.round_started.notify_waiters();
        if self.has_recent_demand() {
            sleep(POLL_INTERVAL).await;
            return;
        }
        self.is_outdated.store(true, Relaxed);
        self.await_demand().await;
    }

    pub(super) async fn await_next_round(&self) {
        self.round_started.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_ends_the_idle_pause_and_waits_for_a_new_round() {
        let pacer = PollPacer::default();
        let answers = AtomicUsize::new(0);
        let polling = async {
            loop {
                pacer.start_round_and_wait().await;
                let _query_guard = pacer.begin_query();
                sleep(FRESH_DATA_CHECK_INTERVAL * 10).await;
                answers.fetch_add(1, Relaxed);
            }
        };
        tokio::select! {
            biased;
            () = polling => {}
            () = pacer.await_fresh_data() => assert_ne!(answers.load(Relaxed), 0),
        }
    }
}
