//! Simulates the network between the hosts, the MQTT broker and the witness, where packets can be lost,
//! delayed or duplicated. The witness process is driven from here too.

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
            let is_cross_site =
                self.setup.sites.is_some_and(|sites| sites.site_of(from) != sites.site_of(to));
            let conditions = self.site_network.filter(|_| is_cross_site).unwrap_or(self.network);
            self.transmit(conditions, || SimEvent::Packet { to, heartbeat: Arc::clone(heartbeat) });
        }
    }

    pub(in crate::sim) fn send_witness_request(&mut self, from: usize, request: WitnessRequest) {
        if self.witness_link_cuts[from] == 0 && self.setup.has_witness {
            let request = Arc::new(request);
            self.echo(from, SimEvent::WitnessRequest(Arc::clone(&request)));
            self.send_via_broker(|| SimEvent::WitnessRequest(Arc::clone(&request)));
        }
    }

    /// Tells every host that can reach the broker that `from` has left the cluster. The witness is not
    /// involved.
    pub(in crate::sim) fn relay_leave_notice(&mut self, from: usize) {
        let Some(incarnation) = self.machines[from].incarnation else { return };
        for to in 0..self.machines.len() {
            self.echo(from, SimEvent::LeaveNotice { to, incarnation });
            if self.witness_link_cuts[from] == 0 && self.witness_link_cuts[to] == 0 {
                self.send_via_broker(|| SimEvent::LeaveNotice { to, incarnation });
            }
        }
    }

    /// Delivers a late duplicate of a packet, if a `HeartbeatEcho` fault is active on its sender.
    pub(in crate::sim) fn echo(&mut self, from: usize, event: SimEvent) {
        if let Some((until, delay)) = self.machines[from].heartbeat_echo
            && self.now < until
        {
            let delay = delay + self.rng.below(ms(20));
            self.queue.push(self.now + delay, event);
        }
    }

    pub(in crate::sim) fn transmit(
        &mut self,
        conditions: NetworkConditions,
        mut event: impl FnMut() -> SimEvent,
    ) {
        let packet_count = 1 + u32::from(self.rng.chance(conditions.duplicate_permille));
        for _ in 0..packet_count {
            if self.rng.chance(conditions.loss_permille) {
                continue;
            }
            let mut delay = self.rng.range(conditions.delay_range.0, conditions.delay_range.1);
            if self.rng.chance(conditions.spike_permille) {
                delay = self.rng.below(conditions.max_spike);
            }
            self.queue.push(self.now + delay, event());
        }
    }

    pub(in crate::sim) fn send_via_broker(&mut self, mut event: impl FnMut() -> SimEvent) {
        match self.broker_outage {
            Some((outage_end, keeps_unsent)) if self.now < outage_end => {
                if keeps_unsent {
                    let after =
                        self.rng.range(self.broker_network.delay_range.0, self.broker_network.delay_range.1);
                    self.queue.push(outage_end + after, event());
                }
            }
            Some(_) | None => {
                let broker = self.broker_network;
                self.transmit(broker, event);
            }
        }
    }

    /// Tells the witness that it has reconnected to the broker, and may therefore have missed messages
    /// (SAFE-11 in `agent/ARCHITECTURE.md`).
    pub(in crate::sim) fn restore_broker(&mut self) {
        let now = self.witness_clock.time(self.now);
        if self.broker_outage.is_some_and(|(outage_end, _)| self.now >= outage_end)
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

    pub(in crate::sim) fn deliver_to_witness(&mut self, request: &WitnessRequest) {
        let now = self.witness_clock.time(self.now);
        let Some(witness) = &mut self.witness else { return };
        let witness_incarnation = self.witness_incarnation;
        let Ok(verdict) = witness.handle(request, now) else { return };
        self.trace(|| {
            format!(
                "witness: {:?} of {} for {}: {verdict:?}",
                request.kind,
                format_incarnation(request.from),
                format_incarnations(request.view.iter())
            )
        });
        if verdict == palisade_proto::WitnessVerdict::Granted {
            let until = self.witness_clock.true_time_at(now.after(self.cluster.timing.voter_lease()));
            let failure = self.truth.check_witness_grant(request, self.now, until, witness_incarnation);
            if let Some(failure) = failure.filter(|_| self.is_drift_within_bound()) {
                self.fail(failure);
            }
        }
        if request.kind != WitnessRequestKind::ColdStartConsent {
            self.truth.note_electorate_alive(self.now, witness_incarnation);
        }
        self.witness_seq += 1;
        let answer = WitnessAnswer {
            witness_start_id: self.witness_incarnation.to_be_bytes(),
            seq: self.witness_seq,
            requester: request.from,
            request_seq: request.seq,
            verdict,
        };
        let to = request.from.host.index();
        if self.witness_link_cuts[to] == 0 {
            self.send_via_broker(|| SimEvent::WitnessAnswer { to, answer });
        }
    }
}
