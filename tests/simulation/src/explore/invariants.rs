//! What is really so, and the invariants held against it (PROTOCOL, "Invariants").

use palisade_core::action::DeviceOrder;
use palisade_core::persisted::PersistedState;
use palisade_ladder::DeviceCommand;
use palisade_proto::{Incarnation, Time, WitnessRequest, WitnessRequestKind, WorkloadId};
use serde::Serialize;

use super::world::{ModelWorld, format_incarnation, format_incarnations};
use crate::sim::HOST_NAMES;

/// A grant that the witness gave, in whichever of its lives.
#[derive(Clone, Debug, Serialize)]
pub(super) struct WitnessLease {
    holder: Incarnation,
    view: Vec<Incarnation>,
    until: Time,
}

impl ModelWorld {
    /// I1: never are h and g both quorate at the same real time with g not in V(h).
    pub(super) fn check_quorum_exclusion(&mut self, host: usize) {
        let now = self.state.now;
        let quorate = |at: usize| {
            let engine = self.engines[at].as_ref()?;
            engine.quorum_until().filter(|until| *until > now)?;
            Some((engine.me(), engine.view()))
        };
        let Some((me, view)) = quorate(host) else { return };
        let clash = (0..self.host_count()).filter(|other| *other != host).find_map(|other| {
            let (them, their_view) = quorate(other)?;
            (!view.contains(&them) || !their_view.contains(&me)).then(|| {
                let (mine, theirs) = (
                    format_incarnations(view.iter().copied()),
                    format_incarnations(their_view.iter().copied()),
                );
                format!(
                    "I1: {} is quorate with {mine} while {} is with {theirs}",
                    format_incarnation(me),
                    format_incarnation(them)
                )
            })
        });
        if let Some(clash) = clash {
            self.fail(clash);
        }
    }

    /// The incarnation of a host that can still do something, if any, and what it keeps.
    fn living(&self, host: usize) -> Option<(Incarnation, &PersistedState)> {
        let machine = &self.state.machines[host];
        let saved = machine.saved_state.as_ref().filter(|saved| machine.is_up && !saved.has_left)?;
        Some((machine.incarnation?, saved))
    }

    /// Whether a living host counts that incarnation.
    fn counts(&self, host: usize, who: Incarnation) -> bool {
        match (&self.engines[host], self.living(host)) {
            (Some(engine), _) => engine.voters().contains(&who),
            (None, Some((_, saved))) => saved.electorate.contains(&who),
            (None, None) => false,
        }
    }

    fn is_admitted(&self, host: usize) -> bool {
        let admitted = self.engines[host].as_ref().map(palisade_core::Engine::admitted);
        self.living(host).is_some_and(|(_, saved)| admitted.unwrap_or(saved.admitted))
    }

    /// Whether a host is a member that every running agent of a member stands with.
    pub(super) fn is_stable_member(&self, host: usize) -> bool {
        let me = self.state.machines[host].incarnation;
        let mut members = self.engines.iter().flatten().filter(|engine| engine.admitted());
        self.is_admitted(host) && members.all(|engine| me.is_some_and(|me| engine.view().contains(&me)))
    }

    /// Whether a host runs and is no member yet.
    pub(super) fn is_joining(&self, host: usize) -> bool {
        self.engines[host].is_some() && !self.is_admitted(host)
    }

    /// S2: "as long as any host can still count the vote of a voter, this voter is in the electorate of every host."
    fn vote_of_the_uncounted(&self) -> Option<String> {
        let members = || self.engines.iter().flatten().filter(|engine| engine.admitted());
        members().find_map(|engine| {
            let votes = engine.votes().filter(|(_, until)| self.state.now < *until);
            votes.filter_map(|(of, _)| of).find_map(|of| {
                let others = || members().filter(|other| other.cold_start_id() == engine.cold_start_id());
                let other = others().find(|other| !other.voters().contains(&of))?;
                let (by, of, me) =
                    (format_incarnation(engine.me()), format_incarnation(of), format_incarnation(other.me()));
                Some(format!("S2: {by} counts the vote of {of}, whom {me} does not count"))
            })
        })
    }

    /// What can be seen between two steps: I0, P and S2.
    pub(super) fn check_between_steps(&mut self) {
        let living: Vec<Option<Incarnation>> =
            (0..self.host_count()).map(|host| self.living(host).map(|(me, _)| me)).collect();
        let mut broken = self.vote_of_the_uncounted();
        for host in 0..self.host_count() {
            let Some(me) = living[host] else { continue };
            // P: a proof of death is never about a live incarnation.
            let believer =
                self.engines.iter().flatten().find(|engine| engine.dead_incarnations().any(|who| who == me));
            if let Some(believer) = believer {
                broken = Some(format!(
                    "P: {} holds a proof that {} is dead, and it lives",
                    format_incarnation(believer.me()),
                    format_incarnation(me)
                ));
            }
            // I0: every live admitted incarnation is in E of every other live admitted incarnation.
            for other in (0..self.host_count()).filter(|other| *other != host) {
                let Some(them) = living[other] else { continue };
                if self.is_admitted(host) && self.is_admitted(other) && !self.counts(host, them) {
                    broken = Some(format!(
                        "I0: {} does not count {}, and both live and are admitted",
                        format_incarnation(me),
                        format_incarnation(them)
                    ));
                }
            }
        }
        if let Some(broken) = broken {
            self.fail(broken);
        }
    }

    /// I3: the witness never has two conflicting unexpired grants, restarts included.
    pub(super) fn check_witness_grant(&mut self, ask: &WitnessRequest) {
        let now = self.state.now;
        if ask.kind == WitnessRequestKind::Beacon {
            return;
        }
        self.state.witness_leases.retain(|lease| lease.until > now && lease.holder != ask.from);
        let conflict = self
            .state
            .witness_leases
            .iter()
            .find(|lease| !(ask.view.contains(lease.holder) && lease.view.contains(&ask.from)))
            .map(|lease| lease.holder);
        let until = now.after(self.cluster.timing.voter_lease());
        let view = ask.view.iter().collect();
        self.state.witness_leases.push(WitnessLease { holder: ask.from, view, until });
        if let Some(holder) = conflict {
            let what = format!(
                "I3: the witness supports {} while it supports {}",
                format_incarnation(ask.from),
                format_incarnation(holder)
            );
            self.fail(what);
        }
    }

    /// I2, SAFE-9: before a start.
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

    /// SAFE-2: an automatic fence command is sent only by the coordinator of a quorate view, or by a cold start to a host that is no
    /// member (no scene waits long enough for a cold start's off to a host that reads `on`).
    pub(super) fn check_fence_order(&mut self, by: usize, order: &DeviceOrder) {
        let now = self.state.now;
        // The order that confirms a host off needs no quorum, and must not meet a member.
        let confirms = !self.is_admitted(order.host.index());
        let allowed = confirms || self.engines[by].as_ref().is_some_and(|engine| engine.is_coordinator(now));
        if order.command == DeviceCommand::Off && !allowed {
            let victim = HOST_NAMES[order.host.index()];
            self.fail(format!("SAFE-2: {} orders {victim} off without the standing to", HOST_NAMES[by]));
        }
    }

    /// I4 and I9: what is not as it should be once everything is mended; `None`: all is well.
    pub(super) fn liveness_problem(&self) -> Option<String> {
        let mut all = Vec::new();
        for (host, engine) in self.engines.iter().enumerate() {
            if self.state.machines[host].stays_off {
                continue;
            }
            let Some(engine) = engine else { return Some(format!("no agent runs on {}", HOST_NAMES[host])) };
            if !engine.admitted() {
                return Some(format!("{} is not admitted", format_incarnation(engine.me())));
            }
            all.push(engine.me());
        }
        for engine in self.engines.iter().flatten() {
            if !engine.is_quorate(self.state.now) {
                return Some(format!("{} is not quorate", format_incarnation(engine.me())));
            }
            let (view, counted) = (engine.view().iter().copied(), engine.voters().iter().copied());
            if !view.clone().eq(all.iter().copied()) || !counted.clone().eq(all.iter().copied()) {
                return Some(format!(
                    "{} stands with {} and counts {}",
                    format_incarnation(engine.me()),
                    format_incarnations(view),
                    format_incarnations(counted)
                ));
            }
        }
        let runs = |id: &WorkloadId| {
            self.state.machines.iter().filter(|machine| machine.running_workloads.contains(id)).count()
        };
        let lost = self.cluster.workloads.iter().find(|workload| runs(&workload.id) != 1);
        lost.map(|lost| format!("{} runs nowhere", lost.name)).or_else(|| self.replication_problem())
    }
}
