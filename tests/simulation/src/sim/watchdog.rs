//! A model of the hardware watchdog and its feeder, with the latest feeds that PROTOCOL, "The watchdog", allows.

use super::event::SimEvent;
use super::machine::SimWatchdog;
use super::world::SimWorld;
use super::{Micros, ms};

/// This host keeps the long time-out, as a host with an older agent does.
const UNPROVEN: usize = 2;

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
        let now = self.machines[host].clock.time(self.now);
        if let Some(process) = &mut self.machines[host].process {
            process.engine.handle_watchdog_armed(Ok(()), now);
        }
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

    fn renew_deadline(&mut self, host: usize) -> Option<()> {
        let short =
            palisade_proto::Duration::secs(self.setup.short_watchdog_timeout_s.filter(|_| host != UNPROVEN)?);
        let machine = &mut self.machines[host];
        let (dog, engine) = (machine.watchdog.as_mut()?, &mut machine.process.as_mut()?.engine);
        let hold = engine.cluster().watchdog.as_ref()?.feed_window(short, &engine.cluster().timing);
        let was_long = dog.deadline.replace(self.now + ms(hold.0)).is_none();
        dog.timeout = ms(short.0);
        if !engine.is_watchdog_shortened() {
            engine.handle_watchdog_shortened(short, machine.clock.time(self.now));
        }
        if !std::mem::replace(&mut dog.has_feeder, true) {
            self.queue
                .push(self.now + dog.timeout / 4, SimEvent::FeederWakes { host, boot: machine.boot_count });
        }
        was_long.then(|| self.feed_watchdog(host))
    }

    pub(super) fn wake_feeder(&mut self, host: usize, boot: u64) {
        let machine = &mut self.machines[host];
        let Some(dog) = machine.watchdog.as_mut().filter(|_| machine.boot_count == boot) else { return };
        let Some(deadline) = dog.deadline.filter(|deadline| self.now <= *deadline) else { return };
        dog.has_feeder = self.now < deadline;
        if dog.has_feeder {
            self.queue.push(deadline.min(self.now + dog.timeout / 4), SimEvent::FeederWakes { host, boot });
        }
        // At the deadline, the feeder may hang between its check and its feed, and the close of the device may feed once more.
        let more = if dog.has_feeder { 0 } else { self.rng.below(3) };
        self.feed_late(host, boot, more);
    }

    pub(super) fn feed_late(&mut self, host: usize, boot: u64, more: u64) {
        let machine = &self.machines[host];
        let Some(dog) =
            machine.watchdog.as_ref().filter(|_| machine.boot_count == boot && !machine.is_frozen)
        else {
            return;
        };
        if let Some(more) = more.checked_sub(1) {
            let at: Micros = self.now + dog.timeout - ms(self.rng.log_range(1, 1000));
            self.queue.push(at, SimEvent::LateWatchdogFeed { host, boot, extra_feeds: more });
        }
        self.feed_watchdog(host);
    }

    pub(super) fn feed_watchdog(&mut self, host: usize) {
        let (now, boot) = (self.now, self.machines[host].boot_count);
        self.next_step += 1;
        let Some(dog) = &mut self.machines[host].watchdog else { return };
        dog.last_feed_id = self.next_step;
        let (at, fed) = (now + dog.timeout, dog.last_feed_id);
        self.queue.push(at, SimEvent::WatchdogExpires { host, boot, feed_id: fed });
    }
}
