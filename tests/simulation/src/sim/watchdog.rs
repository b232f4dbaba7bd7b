//! Models the hardware watchdog, which resets its host unless it is fed in time.
//!
//! With a short timeout, a separate *feeder* feeds the watchdog until a deadline that the agent keeps
//! renewing. The model feeds the watchdog as late as the protocol allows (`witness/proto/PROTOCOL.md`, "The
//! watchdog").

use super::event::SimEvent;
use super::machine::SimWatchdog;
use super::world::SimWorld;
use super::{Micros, ms};

/// The index of the host that keeps the long timeout, as a host with an older agent does.
const LONG_TIMEOUT_HOST: usize = 2;

impl SimWorld {
    pub(super) fn arm_watchdog(&mut self, host: usize) {
        let timeout = ms(self.setup.watchdog_timeout_s.unwrap_or(60) * 1000);
        self.machines[host].watchdog.get_or_insert(SimWatchdog {
            timeout,
            last_feed_id: 0,
            deadline: None,
            has_feeder: false,
        });
        self.feed_watchdog(host);
        self.answer_action(host, |engine, now| engine.handle_watchdog_armed(Ok(()), now));
    }

    pub(super) fn feed_from_agent(&mut self, host: usize) {
        self.renew_deadline(host);
        match self.machines[host].freezes_at_feed.take() {
            Some(length) => {
                self.freeze(host, length);
                self.machines[host].feeds_at_thaw = self.machines[host].is_frozen;
            }
            None => self.feed_watchdog(host),
        }
    }

    /// Extends the feeder's deadline. Does nothing if `host` has no watchdog with a short timeout.
    fn renew_deadline(&mut self, host: usize) -> Option<()> {
        let short_timeout = palisade_proto::Duration::secs(
            self.setup.short_watchdog_timeout_s.filter(|_| host != LONG_TIMEOUT_HOST)?,
        );
        let machine = &mut self.machines[host];
        let (watchdog, engine) = (machine.watchdog.as_mut()?, &machine.process.as_ref()?.engine);
        let feed_window =
            engine.cluster().watchdog.as_ref()?.feed_window(short_timeout, &engine.cluster().timing);
        let had_long_timeout = watchdog.deadline.replace(self.now + ms(feed_window.0)).is_none();
        watchdog.timeout = ms(short_timeout.0);
        let is_shortened = engine.is_watchdog_shortened();
        if !std::mem::replace(&mut watchdog.has_feeder, true) {
            self.queue.push(
                self.now + watchdog.timeout / 4,
                SimEvent::FeederWakes { host, boot: machine.boot_count },
            );
        }
        if !is_shortened {
            self.answer_action(host, |engine, now| engine.handle_watchdog_shortened(short_timeout, now));
        }
        had_long_timeout.then(|| self.feed_watchdog(host))
    }

    pub(super) fn wake_feeder(&mut self, host: usize, boot: u64) {
        let machine = &mut self.machines[host];
        let Some(watchdog) = machine.watchdog.as_mut().filter(|_| machine.boot_count == boot) else { return };
        let Some(deadline) = watchdog.deadline.filter(|deadline| self.now <= *deadline) else { return };
        watchdog.has_feeder = self.now < deadline;
        if watchdog.has_feeder {
            self.queue
                .push(deadline.min(self.now + watchdog.timeout / 4), SimEvent::FeederWakes { host, boot });
        }
        // Up to two feeds can follow the deadline: the feeder may stall between checking the deadline and
        // feeding, and closing the device may feed the watchdog once more.
        let extra_feeds = if watchdog.has_feeder { 0 } else { self.rng.below(3) };
        self.feed_late(host, boot, extra_feeds);
    }

    pub(super) fn feed_late(&mut self, host: usize, boot: u64, extra_feeds: u64) {
        let machine = &self.machines[host];
        let Some(watchdog) =
            machine.watchdog.as_ref().filter(|_| machine.boot_count == boot && !machine.is_frozen)
        else {
            return;
        };
        if let Some(extra_feeds) = extra_feeds.checked_sub(1) {
            let at: Micros = self.now + watchdog.timeout - ms(self.rng.log_range(1, 1000));
            self.queue.push(at, SimEvent::LateWatchdogFeed { host, boot, extra_feeds });
        }
        self.feed_watchdog(host);
    }

    pub(super) fn feed_watchdog(&mut self, host: usize) {
        let (now, boot) = (self.now, self.machines[host].boot_count);
        self.next_step += 1;
        let Some(watchdog) = &mut self.machines[host].watchdog else { return };
        watchdog.last_feed_id = self.next_step;
        let (at, feed_id) = (now + watchdog.timeout, watchdog.last_feed_id);
        self.queue.push(at, SimEvent::WatchdogExpires { host, boot, feed_id });
    }
}
