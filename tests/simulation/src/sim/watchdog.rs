//! A model of the hardware watchdog and its feeder, with the latest feeds that PROTOCOL, "The watchdog", allows.

use super::event::Event;
use super::machine::Dog;
use super::world::World;
use super::{Micros, ms};

/// This host keeps the long time-out, as a host with an older agent does.
const UNPROVEN: usize = 2;

impl World {
    pub(super) fn arm_dog(&mut self, host: usize) {
        let timeout = ms(self.setup.watchdog.unwrap_or(60) * 1000);
        self.machines[host].dog.get_or_insert(Dog { timeout, fed: 0, deadline: None, has_feeder: false });
        self.feed_dog(host);
        let now = self.machines[host].clock.time(self.now);
        if let Some(process) = &mut self.machines[host].process {
            process.engine.handle_watchdog_armed(Ok(()), now);
        }
    }

    pub(super) fn agent_feeds(&mut self, host: usize) {
        self.renew_deadline(host);
        match self.machines[host].freezes_at_feed.take() {
            Some(length) => {
                self.freeze(host, length);
                self.machines[host].feeds_at_thaw = self.machines[host].frozen;
            }
            None => self.feed_dog(host),
        }
    }

    fn renew_deadline(&mut self, host: usize) -> Option<()> {
        let short = palisade_proto::Duration::secs(self.setup.device_timeout.filter(|_| host != UNPROVEN)?);
        let machine = &mut self.machines[host];
        let (dog, engine) = (machine.dog.as_mut()?, &mut machine.process.as_mut()?.engine);
        let hold = engine.cluster().watchdog.as_ref()?.feed_window(short, &engine.cluster().timing);
        let was_long = dog.deadline.replace(self.now + ms(hold.0)).is_none();
        dog.timeout = ms(short.0);
        if !engine.is_watchdog_shortened() {
            engine.handle_watchdog_shortened(short, machine.clock.time(self.now));
        }
        if !std::mem::replace(&mut dog.has_feeder, true) {
            self.queue.push(self.now + dog.timeout / 4, Event::Feeder { host, boot: machine.boot });
        }
        was_long.then(|| self.feed_dog(host))
    }

    pub(super) fn wake_feeder(&mut self, host: usize, boot: u64) {
        let machine = &mut self.machines[host];
        let Some(dog) = machine.dog.as_mut().filter(|_| machine.boot == boot) else { return };
        let Some(deadline) = dog.deadline.filter(|deadline| self.now <= *deadline) else { return };
        dog.has_feeder = self.now < deadline;
        if dog.has_feeder {
            self.queue.push(deadline.min(self.now + dog.timeout / 4), Event::Feeder { host, boot });
        }
        // At the deadline, the feeder may hang between its check and its feed, and the close of the device may feed once more.
        let more = if dog.has_feeder { 0 } else { self.rng.below(3) };
        self.feed_late(host, boot, more);
    }

    pub(super) fn feed_late(&mut self, host: usize, boot: u64, more: u64) {
        let machine = &self.machines[host];
        let Some(dog) = machine.dog.as_ref().filter(|_| machine.boot == boot && !machine.frozen) else {
            return;
        };
        if let Some(more) = more.checked_sub(1) {
            let at: Micros = self.now + dog.timeout - ms(self.rng.scale(1, 1000));
            self.queue.push(at, Event::LateFeed { host, boot, more });
        }
        self.feed_dog(host);
    }

    pub(super) fn feed_dog(&mut self, host: usize) {
        let (now, boot) = (self.now, self.machines[host].boot);
        self.next_step += 1;
        let Some(dog) = &mut self.machines[host].dog else { return };
        dog.fed = self.next_step;
        let (at, fed) = (now + dog.timeout, dog.fed);
        self.queue.push(at, Event::DogBites { host, boot, fed });
    }
}
