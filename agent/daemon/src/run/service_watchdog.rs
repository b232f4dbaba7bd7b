//! systemd's watchdog of the service (`WatchdogSec=`). The run loop feeds it, because the second thread has no real-time priority and waits
//! for the start of each program. A busy processor or a slow disk can hold that thread up for seconds, and a restart would not help.

use palisade_os::time::duration_ms;
use palisade_proto::{Duration, Time};
use tokio::sync::mpsc;

/// After the second thread has stood still for so long, systemd is left to restart the agent.
const SECOND_THREAD_PATIENCE: Duration = Duration::secs(30);

/// Says when to feed.
pub(super) struct ServiceWatchdog {
    /// `None`: systemd does not watch this process.
    interval: Option<Duration>,
    next: Time,
    second_thread_seen: Time,
}

impl ServiceWatchdog {
    pub(super) fn new(interval: Option<std::time::Duration>, now: Time) -> Self {
        let interval = interval.map(|every| Duration(duration_ms(every)));
        Self { interval, next: now, second_thread_seen: now }
    }

    /// Call it in each turn. The second thread keeps `signs_of_life` full.
    pub(super) fn is_feed_due(&mut self, now: Time, signs_of_life: &mut mpsc::Receiver<()>) -> bool {
        let Some(interval) = self.interval.filter(|_| now >= self.next) else { return false };
        self.next = now.after(interval);
        if signs_of_life.try_recv().is_ok() {
            self.second_thread_seen = now;
        }
        now.since(self.second_thread_seen) < SECOND_THREAD_PATIENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_fed_until_the_second_thread_has_stood_still_for_half_a_minute() {
        let (second_thread, mut signs) = mpsc::channel(1);
        let mut watchdog = ServiceWatchdog::new(Some(std::time::Duration::from_secs(1)), Time(0));
        let fed: Vec<u64> = (0..70_000)
            .step_by(200)
            .filter(|ms| {
                if !(10_001..60_000).contains(ms) {
                    let _ = second_thread.try_send(());
                }
                watchdog.is_feed_due(Time(*ms), &mut signs)
            })
            .collect();
        assert_eq!(fed, (0..40).chain(60..70).map(|second| second * 1000).collect::<Vec<_>>());
    }
}
