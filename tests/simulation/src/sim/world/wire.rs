//! What is between the hosts, the broker and the witness: packets are lost, late and doubled.

use std::sync::Arc;

use palisade_proto::{
    Arbiter, ClockDrift, Duration, Heartbeat, WitnessAnswer, WitnessRequest, WitnessRequestKind,
};

use super::{SimWorld, format_incarnation, format_incarnations};
use crate::sim::event::SimEvent;
use crate::sim::faults::NetworkConditions;
use crate::sim::ms;

impl SimWorld {
    pub(in crate::sim) fn send(&mut self, from: usize, heartbeat: &Arc<Heartbeat>) {
        for to in (0..self.machines.len()).filter(|to| *to != from) {
            self.echo(from, SimEvent::Packet { to, heartbeat: Arc::clone(heartbeat) });
            if self.link_cuts[from][to] > 0 || !self.machines[to].is_up {
                continue;
            }
            let is_far = self.setup.sites.is_some_and(|sites| sites.site_of(from) != sites.site_of(to));
            let weather = self.site_network.filter(|_| is_far).unwrap_or(self.network);
            self.transmit(weather, || SimEvent::Packet { to, heartbeat: Arc::clone(heartbeat) });
        }
    }

    pub(in crate::sim) fn send_witness_request(&mut self, from: usize, ask: WitnessRequest) {
        if self.witness_link_cuts[from] == 0 && self.setup.has_witness {
            let ask = Arc::new(ask);
            self.echo(from, SimEvent::WitnessRequest(Arc::clone(&ask)));
            self.through_broker(|| SimEvent::WitnessRequest(Arc::clone(&ask)));
        }
    }

    /// The broker passes the word on to each host that reaches it. The witness takes no part.
    pub(in crate::sim) fn relay_leave_notice(&mut self, from: usize) {
        let Some(who) = self.machines[from].incarnation else { return };
        for to in 0..self.machines.len() {
            self.echo(from, SimEvent::LeaveNotice { to, incarnation: who });
            if self.witness_link_cuts[from] == 0 && self.witness_link_cuts[to] == 0 {
                self.through_broker(|| SimEvent::LeaveNotice { to, incarnation: who });
            }
        }
    }

    pub(in crate::sim) fn echo(&mut self, from: usize, event: SimEvent) {
        if let Some((until, late)) = self.machines[from].heartbeat_echo
            && self.now < until
        {
            let late = late + self.rng.below(ms(20));
            self.queue.push(self.now + late, event);
        }
    }

    pub(in crate::sim) fn transmit(
        &mut self,
        weather: NetworkConditions,
        mut event: impl FnMut() -> SimEvent,
    ) {
        let copies = 1 + u32::from(self.rng.chance(weather.duplicate_permille));
        for _ in 0..copies {
            if self.rng.chance(weather.loss_permille) {
                continue;
            }
            let mut delay = self.rng.range(weather.delay_range.0, weather.delay_range.1);
            if self.rng.chance(weather.spike_permille) {
                delay = self.rng.below(weather.max_spike);
            }
            self.queue.push(self.now + delay, event());
        }
    }

    pub(in crate::sim) fn through_broker(&mut self, mut event: impl FnMut() -> SimEvent) {
        match self.broker_outage {
            Some((back, keeps)) if self.now < back => {
                if keeps {
                    let after =
                        self.rng.range(self.broker_network.delay_range.0, self.broker_network.delay_range.1);
                    self.queue.push(back + after, event());
                }
            }
            Some(_) | None => {
                let broker = self.broker_network;
                self.transmit(broker, event);
            }
        }
    }

    /// The witness cannot know what it missed (SAFE-11).
    pub(in crate::sim) fn restore_broker(&mut self) {
        let now = self.witness_clock.time(self.now);
        if self.broker_outage.is_some_and(|(back, _)| self.now >= back)
            && let Some(witness) = &mut self.witness
        {
            witness.note_reconnect(now);
        }
    }

    // The witness.

    pub(in crate::sim) fn start_witness(&mut self) {
        self.witness_incarnation += 1;
        self.witness_seq = 0;
        let started = self.witness_clock.time(self.now);
        let drift = ClockDrift { ppm: self.setup.drift_ppm as u32 };
        self.witness = Some(Box::new(Arbiter::new(started, Duration::ms(self.setup.lease_ms), drift)));
        self.trace(|| "witness: starts".to_owned());
    }

    pub(in crate::sim) fn deliver_to_witness(&mut self, ask: &WitnessRequest) {
        let now = self.witness_clock.time(self.now);
        let Some(witness) = &mut self.witness else { return };
        let life = self.witness_incarnation;
        let Ok(verdict) = witness.handle(ask, now) else { return };
        self.trace(|| {
            format!(
                "witness: {:?} of {} for {}: {verdict:?}",
                ask.kind,
                format_incarnation(ask.from),
                format_incarnations(ask.view.iter())
            )
        });
        if verdict == palisade_proto::WitnessVerdict::Granted {
            let until = self.witness_clock.true_time_at(now.after(self.cluster.timing.voter_lease()));
            let failure = self.truth.check_witness_grant(ask, self.now, until, life);
            if let Some(failure) = failure.filter(|_| self.is_drift_within_bound()) {
                self.fail(failure);
            }
        }
        if ask.kind != WitnessRequestKind::ColdStartConsent {
            self.truth.note_electorate_alive(self.now, life);
        }
        self.witness_seq += 1;
        let answer = WitnessAnswer {
            witness_start_id: self.witness_incarnation.to_be_bytes(),
            seq: self.witness_seq,
            requester: ask.from,
            request_seq: ask.seq,
            verdict,
        };
        let to = ask.from.host.index();
        if self.witness_link_cuts[to] == 0 {
            self.through_broker(|| SimEvent::WitnessAnswer { to, answer });
        }
    }

    // Faults.
}
