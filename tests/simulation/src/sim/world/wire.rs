//! What is between the hosts, the broker and the witness: packets are lost, late and doubled.

use std::sync::Arc;

use palisade_proto::{
    Arbiter, ClockDrift, Duration, Heartbeat, WitnessAnswer, WitnessRequest, WitnessRequestKind,
};

use super::{World, name, names};
use crate::sim::event::Event;
use crate::sim::faults::Weather;
use crate::sim::ms;

impl World {
    pub(in crate::sim) fn send(&mut self, from: usize, heartbeat: &Arc<Heartbeat>) {
        for to in (0..self.machines.len()).filter(|to| *to != from) {
            self.echo(from, Event::Packet { to, heartbeat: Arc::clone(heartbeat) });
            if self.ways[from][to] > 0 || !self.machines[to].up {
                continue;
            }
            let is_far = self.setup.sites.is_some_and(|sites| sites.of(from) != sites.of(to));
            let weather = self.link.filter(|_| is_far).unwrap_or(self.weather);
            self.transmit(weather, || Event::Packet { to, heartbeat: Arc::clone(heartbeat) });
        }
    }

    pub(in crate::sim) fn send_ask(&mut self, from: usize, ask: WitnessRequest) {
        if self.witness_ways[from] == 0 && self.setup.witness {
            let ask = Arc::new(ask);
            self.echo(from, Event::Ask(Arc::clone(&ask)));
            self.through_broker(|| Event::Ask(Arc::clone(&ask)));
        }
    }

    /// The broker passes the word on to each host that reaches it. The witness takes no part.
    pub(in crate::sim) fn relay_left(&mut self, from: usize) {
        let Some(who) = self.machines[from].me else { return };
        for to in 0..self.machines.len() {
            self.echo(from, Event::Left { to, who });
            if self.witness_ways[from] == 0 && self.witness_ways[to] == 0 {
                self.through_broker(|| Event::Left { to, who });
            }
        }
    }

    pub(in crate::sim) fn echo(&mut self, from: usize, event: Event) {
        if let Some((until, late)) = self.machines[from].echo
            && self.now < until
        {
            let late = late + self.rng.below(ms(20));
            self.queue.push(self.now + late, event);
        }
    }

    pub(in crate::sim) fn transmit(&mut self, weather: Weather, mut event: impl FnMut() -> Event) {
        let copies = 1 + u32::from(self.rng.chance(weather.duplicate_permille));
        for _ in 0..copies {
            if self.rng.chance(weather.loss_permille) {
                continue;
            }
            let mut delay = self.rng.range(weather.delay.0, weather.delay.1);
            if self.rng.chance(weather.spike_permille) {
                delay = self.rng.below(weather.spike);
            }
            self.queue.push(self.now + delay, event());
        }
    }

    pub(in crate::sim) fn through_broker(&mut self, mut event: impl FnMut() -> Event) {
        match self.broker_back {
            Some((back, keeps)) if self.now < back => {
                if keeps {
                    let after = self.rng.range(self.broker.delay.0, self.broker.delay.1);
                    self.queue.push(back + after, event());
                }
            }
            Some(_) | None => {
                let broker = self.broker;
                self.transmit(broker, event);
            }
        }
    }

    /// The witness cannot know what it missed (SAFE-11).
    pub(in crate::sim) fn broker_is_back(&mut self) {
        let now = self.witness_clock.time(self.now);
        if self.broker_back.is_some_and(|(back, _)| self.now >= back)
            && let Some(witness) = &mut self.witness
        {
            witness.note_reconnect(now);
        }
    }

    // The witness.

    pub(in crate::sim) fn start_witness(&mut self) {
        self.witness_life += 1;
        self.witness_seq = 0;
        let started = self.witness_clock.time(self.now);
        let drift = ClockDrift { ppm: self.setup.drift_ppm as u32 };
        self.witness = Some(Box::new(Arbiter::new(started, Duration::ms(self.setup.lease), drift)));
        self.trace(|| "witness: starts".to_owned());
    }

    pub(in crate::sim) fn witness_hears(&mut self, ask: &WitnessRequest) {
        let now = self.witness_clock.time(self.now);
        let Some(witness) = &mut self.witness else { return };
        let life = self.witness_life;
        let Ok(verdict) = witness.handle(ask, now) else { return };
        self.trace(|| {
            format!(
                "witness: {:?} of {} for {}: {verdict:?}",
                ask.kind,
                name(ask.from),
                names(ask.view.iter())
            )
        });
        if verdict == palisade_proto::WitnessVerdict::Granted {
            let until = self.witness_clock.when(now.after(self.cluster.timing.voter_lease()));
            let failure = self.truth.witness_granted(ask, self.now, until, life);
            if let Some(failure) = failure.filter(|_| self.clocks_keep_bound()) {
                self.fail(failure);
            }
        }
        if ask.kind != WitnessRequestKind::ColdStartConsent {
            self.truth.note_alive(self.now, life);
        }
        self.witness_seq += 1;
        let answer = WitnessAnswer {
            witness_start_id: self.witness_life.to_be_bytes(),
            seq: self.witness_seq,
            requester: ask.from,
            request_seq: ask.seq,
            verdict,
        };
        let to = ask.from.host.index();
        if self.witness_ways[to] == 0 {
            self.through_broker(|| Event::Answer { to, answer });
        }
    }

    // Faults.
}
