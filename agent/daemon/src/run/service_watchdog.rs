//! Decides when to feed systemd's service watchdog (`WatchdogSec=`), which restarts an agent that hangs.
//!
//! The main thread's run loop does the feeding, because it has real-time priority. The I/O thread can be
//! delayed for seconds by a busy CPU or a slow disk, and a restart would not help with that. So the loop
//! keeps feeding the watchdog unless the I/O thread has been stuck for [`MAX_IO_THREAD_STALL`].

use palisade_os::time::duration_ms;
use palisade_proto::{Duration, Time};
use tokio::sync::mpsc;

/// If the I/O thread is stuck for this long, the feeding stops, and systemd restarts the agent.
const MAX_IO_THREAD_STALL: Duration = Duration::secs(30);

/// The schedule for feeding systemd's service watchdog.
pub(super) struct ServiceWatchdog {
    /// The time between feeds, or `None` if systemd does not watch this process.
    interval: Option<Duration>,
    next_feed_at: Time,
    io_thread_seen_at: Time,
}

impl ServiceWatchdog {
    pub(super) fn new(interval: Option<std::time::Duration>, now: Time) -> Self {
        let interval = interval.map(|interval| Duration(duration_ms(interval)));
        Self { interval, next_feed_at: now, io_thread_seen_at: now }
    }

    /// Whether the caller should feed the watchdog now. Must be called in each iteration of the run loop. The
    /// I/O thread refills `signs_of_life` whenever it gets to run.
    pub(super) fn is_feed_due(&mut self, now: Time, signs_of_life: &mut mpsc::Receiver<()>) -> bool {
        let Some(interval) = self.interval else { return false };
        if now < self.next_feed_at {
            return false;
        }
        self.next_feed_at = now.after(interval);
        if signs_of_life.try_recv().is_ok() {
            self.io_thread_seen_at = now;
        }
        now.since(self.io_thread_seen_at) < MAX_IO_THREAD_STALL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feeding_stops_once_the_io_thread_has_been_stuck_for_30_seconds() {
        let (io_thread, mut signs_of_life) = mpsc::channel(1);
        let mut watchdog = ServiceWatchdog::new(Some(std::time::Duration::from_secs(1)), Time(0));
        let feed_times_ms: Vec<u64> = (0..70_000)
            .step_by(200)
            .filter(|ms| {
                if !(10_001..60_000).contains(ms) {
                    let _ = io_thread.try_send(());
                }
                watchdog.is_feed_due(Time(*ms), &mut signs_of_life)
            })
            .collect();
        assert_eq!(feed_times_ms, (0..40).chain(60..70).map(|second| second * 1000).collect::<Vec<_>>());
    }
}
