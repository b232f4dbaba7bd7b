//! Checks the protocol's invariants against the true state of the model.
//!
//! Tags such as I1, P and S2 refer to `witness/proto/PROTOCOL.md`, and SAFE tags to `agent/ARCHITECTURE.md`.
//! An *incarnation* is one run of a host. A member's *electorate* is the set of incarnations whose votes it
//! counts, and its *view* is the subset that it is currently in contact with. The *witness* is a tie-breaking
//! voter, and a *cold start* forms a cluster while none is running.

use palisade_core::action::DeviceOrder;
use palisade_core::persisted::PersistedState;
use palisade_ladder::DeviceCommand;
use palisade_proto::{Incarnation, Time, WitnessRequest, WitnessRequestKind, WorkloadId};
use serde::Serialize;

use super::world::{ModelWorld, format_incarnation, format_incarnations};
use crate::sim::HOST_NAMES;

/// A vote that the witness has granted. This record survives restarts of the witness.
#[derive(Clone, Debug, Serialize)]
pub(super) struct WitnessLease {
    holder: Incarnation,
    view: Vec<Incarnation>,
    until: Time,
}

impl ModelWorld {
    /// I1: if two hosts have a quorum at the same time, each is in the other's view.
    pub(super) fn check_quorum_exclusion(&mut self, host: usize) {
        let now = self.state.now;
        let quorate_view = |host_index: usize| {
            let engine = self.engines[host_index].as_ref()?;
            engine.quorum_until().filter(|until| *until > now)?;
            Some((engine.me(), engine.view()))
        };
        let Some((me, view)) = quorate_view(host) else { return };
        let violation = (0..self.host_count()).filter(|other| *other != host).find_map(|other| {
            let (peer, their_view) = quorate_view(other)?;
            (!view.contains(&peer) || !their_view.contains(&me)).then(|| {
                let (mine, theirs) = (
                    format_incarnations(view.iter().copied()),
                    format_incarnations(their_view.iter().copied()),
                );
                format!(
                    "I1: {} is quorate with {mine} while {} is with {theirs}",
                    format_incarnation(me),
                    format_incarnation(peer)
                )
            })
        });
        if let Some(violation) = violation {
            self.fail(violation);
        }
    }

    /// Returns the incarnation of `host` and its saved state, unless the host is down or has left the
    /// cluster.
    fn live_incarnation(&self, host: usize) -> Option<(Incarnation, &PersistedState)> {
        let machine = &self.state.machines[host];
        let saved = machine.saved_state.as_ref().filter(|saved| machine.is_up && !saved.has_left)?;
        Some((machine.incarnation?, saved))
    }

    /// Whether `host` is alive and has `incarnation` in its electorate.
    fn has_in_electorate(&self, host: usize, incarnation: Incarnation) -> bool {
        match (&self.engines[host], self.live_incarnation(host)) {
            (Some(engine), _) => engine.voters().contains(&incarnation),
            (None, Some((_, saved))) => saved.electorate.contains(&incarnation),
            (None, None) => false,
        }
    }

    fn is_admitted(&self, host: usize) -> bool {
        let admitted = self.engines[host].as_ref().map(palisade_core::Engine::admitted);
        self.live_incarnation(host).is_some_and(|(_, saved)| admitted.unwrap_or(saved.admitted))
    }

    /// Whether `host` is a member and is in the view of every member whose agent runs.
    pub(super) fn is_stable_member(&self, host: usize) -> bool {
        let me = self.state.machines[host].incarnation;
        let mut members = self.engines.iter().flatten().filter(|engine| engine.admitted());
        self.is_admitted(host) && members.all(|engine| me.is_some_and(|me| engine.view().contains(&me)))
    }

    /// Whether the agent on `host` runs but has not been admitted yet.
    pub(super) fn is_joining(&self, host: usize) -> bool {
        self.engines[host].is_some() && !self.is_admitted(host)
    }

    /// S2: as long as any member can count a vote, the voter must be in the electorate of every member.
    /// Returns a description of the violation, if any.
    fn find_vote_outside_electorate(&self) -> Option<String> {
        let members = || self.engines.iter().flatten().filter(|engine| engine.admitted());
        members().find_map(|engine| {
            let votes = engine.votes().filter(|(_, until)| self.state.now < *until);
            votes.filter_map(|(voter, _)| voter).find_map(|voter| {
                let others = || members().filter(|other| other.cold_start_id() == engine.cold_start_id());
                let other = others().find(|other| !other.voters().contains(&voter))?;
                let (counting_host, voter, other_host) = (
                    format_incarnation(engine.me()),
                    format_incarnation(voter),
                    format_incarnation(other.me()),
                );
                Some(format!(
                    "S2: {counting_host} counts the vote of {voter}, whom {other_host} does not count"
                ))
            })
        })
    }

    /// Checks I0, P and S2, which only have to hold between steps.
    pub(super) fn check_between_steps(&mut self) {
        let live_incarnations: Vec<Option<Incarnation>> =
            (0..self.host_count()).map(|host| self.live_incarnation(host).map(|(me, _)| me)).collect();
        let mut violation = self.find_vote_outside_electorate();
        for host in 0..self.host_count() {
            let Some(me) = live_incarnations[host] else { continue };
            // P: no host holds a proof of death for a live incarnation.
            let proof_holder = self
                .engines
                .iter()
                .flatten()
                .find(|engine| engine.dead_incarnations().any(|incarnation| incarnation == me));
            if let Some(proof_holder) = proof_holder {
                violation = Some(format!(
                    "P: {} holds a proof that {} is dead, and it lives",
                    format_incarnation(proof_holder.me()),
                    format_incarnation(me)
                ));
            }
            // I0: every live member is in the electorate of every other live member.
            for other in (0..self.host_count()).filter(|other| *other != host) {
                let Some(peer) = live_incarnations[other] else { continue };
                if self.is_admitted(host) && self.is_admitted(other) && !self.has_in_electorate(host, peer) {
                    violation = Some(format!(
                        "I0: {} does not count {}, and both live and are admitted",
                        format_incarnation(me),
                        format_incarnation(peer)
                    ));
                }
            }
        }
        if let Some(violation) = violation {
            self.fail(violation);
        }
    }

    /// I3: the witness never has two conflicting unexpired grants, even across its restarts.
    pub(super) fn check_witness_grant(&mut self, request: &WitnessRequest) {
        let now = self.state.now;
        if request.kind == WitnessRequestKind::Beacon {
            return;
        }
        self.state.witness_leases.retain(|lease| lease.until > now && lease.holder != request.from);
        let conflict = self
            .state
            .witness_leases
            .iter()
            .find(|lease| !(request.view.contains(lease.holder) && lease.view.contains(&request.from)))
            .map(|lease| lease.holder);
        let until = now.after(self.cluster.timing.voter_lease());
        let view = request.view.iter().collect();
        self.state.witness_leases.push(WitnessLease { holder: request.from, view, until });
        if let Some(holder) = conflict {
            let violation = format!(
                "I3: the witness supports {} while it supports {}",
                format_incarnation(request.from),
                format_incarnation(holder)
            );
            self.fail(violation);
        }
    }

    /// Checks that a workload is started only if it runs nowhere (I2), and only by a member (SAFE-9).
    pub(super) fn check_start(&mut self, host: usize, id: WorkloadId) {
        if let Some(other) =
            (0..self.host_count()).find(|other| self.state.machines[*other].running_workloads.contains(&id))
        {
            self.fail(format!(
                "I2: {} starts w{id} while it runs on {}",
                HOST_NAMES[host], HOST_NAMES[other]
            ));
        }
        if !self.is_admitted(host) {
            self.fail(format!("SAFE-9: {} starts w{id} before it is admitted", HOST_NAMES[host]));
        }
    }

    /// I5: the agents' own orders never leave a cluster without a powered host.
    pub(super) fn check_one_stays_on(&mut self) {
        if self.state.machines.iter().all(|machine| machine.is_off_by_order) {
            self.fail("I5: the hosts have powered each other off".to_owned());
        }
    }

    /// SAFE-2: only the coordinator of a view with a quorum may power off a member.
    ///
    /// A cold start may also power off a host that reads `on`, but only after a wait that is longer than any
    /// modelled history.
    pub(super) fn check_fence_order(&mut self, sender: usize, order: &DeviceOrder) {
        let now = self.state.now;
        // A power-off order for a non-member only confirms that the host is off, and needs no quorum.
        let is_confirmation = !self.is_admitted(order.host.index());
        let allowed =
            is_confirmation || self.engines[sender].as_ref().is_some_and(|engine| engine.is_coordinator(now));
        if order.command == DeviceCommand::Off && !allowed {
            let victim = HOST_NAMES[order.host.index()];
            self.fail(format!("SAFE-2: {} orders {victim} off without the standing to", HOST_NAMES[sender]));
        }
    }

    /// I4 and I9: describes what has failed to recover after all faults were repaired, or returns `None` if
    /// the cluster is healthy.
    pub(super) fn liveness_problem(&self) -> Option<String> {
        let mut members = Vec::new();
        for (host, engine) in self.engines.iter().enumerate() {
            if self.state.machines[host].stays_off {
                continue;
            }
            let Some(engine) = engine else { return Some(format!("no agent runs on {}", HOST_NAMES[host])) };
            if !engine.admitted() {
                return Some(format!("{} is not admitted", format_incarnation(engine.me())));
            }
            members.push(engine.me());
        }
        for engine in self.engines.iter().flatten() {
            if !engine.is_quorate(self.state.now) {
                return Some(format!("{} is not quorate", format_incarnation(engine.me())));
            }
            let (view, voters) = (engine.view().iter().copied(), engine.voters().iter().copied());
            if !view.clone().eq(members.iter().copied()) || !voters.clone().eq(members.iter().copied()) {
                return Some(format!(
                    "{} stands with {} and counts {}",
                    format_incarnation(engine.me()),
                    format_incarnations(view),
                    format_incarnations(voters)
                ));
            }
        }
        let instance_count = |id: &WorkloadId| {
            self.state.machines.iter().filter(|machine| machine.running_workloads.contains(id)).count()
        };
        let missing = self.cluster.workloads.iter().find(|workload| instance_count(&workload.id) != 1);
        missing.map(|missing| format!("{} runs nowhere", missing.name)).or_else(|| self.replication_problem())
    }
}
