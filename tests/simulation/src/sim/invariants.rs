//! What is really so, and the invariants that are held against it after every event (PROTOCOL, "Invariants").

use std::collections::BTreeSet;

use palisade_config::OnQuorumLoss;
use palisade_core::action::DeviceOrder;
use palisade_core::record::{NamedIncarnation, ProofBasis};
use palisade_ladder::DeviceCommand;
use palisade_proto::arbiter::BEACON_TTL;
use palisade_proto::{Incarnation, WitnessRequest, WitnessRequestKind, WorkloadId};

use super::event::{OrderContext, SimEvent};
use super::lemmas::CountedVotes;
use super::machine::{JournaledIntent, RunPhase};
use super::world::{SimWorld, format_incarnation, format_incarnations};
use super::{HOST_NAMES, IsolatedFrom, Micros, ms};

/// How much longer than `grace` a host may take to order its kills: a heartbeat may be between two looks at the clock.
const GRACE_SLACK: Micros = ms(300);

/// A quorum as a host holds it.
struct Quorum {
    me: Incarnation,
    view: BTreeSet<Incarnation>,
    /// It holds before this instant.
    until: Micros,
}

struct WitnessLease {
    holder: Incarnation,
    view: Vec<Incarnation>,
    until: Micros,
    /// A cold start's consent rather than a vote.
    cold: bool,
}

/// A fence that cut power: which boot of which host, by whom, when it was ordered.
struct Cut {
    host: usize,
    boot: u64,
    victim: Option<Incarnation>,
    by: usize,
    by_boot: u64,
    at: Micros,
    with_its_site: bool,
    /// Each host with each other one that it had lost by then.
    lost: Vec<(usize, usize)>,
}

/// What the world remembers in order to judge.
pub(super) struct GroundTruth {
    quorums: Vec<Option<Quorum>>,
    /// What each host counts.
    pub(super) counted_votes: Vec<CountedVotes>,
    /// Who was ever counted by an admitted host.
    pub(super) ever_counted: BTreeSet<Incarnation>,
    /// Deaths that were already judged, by the host that holds them.
    judged: Vec<BTreeSet<Incarnation>>,
    witness_leases: Vec<WitnessLease>,
    by_operator: BTreeSet<usize>,
    /// Automatic fences that cut power.
    cuts: Vec<Cut>,
    /// When the witness last heard that an electorate lives, and in which of its lives.
    alive: Option<(Micros, u64)>,
    well_since: Option<(Micros, u64)>,
    /// Workloads that ran on the first machine to lose power, in a measured history.
    pub(super) lost_workloads: BTreeSet<WorkloadId>,
    pub(super) lost_at: Option<Micros>,
}

impl GroundTruth {
    pub(super) fn new(hosts: usize) -> Self {
        Self {
            quorums: (0..hosts).map(|_| None).collect(),
            counted_votes: (0..hosts).map(|_| CountedVotes::default()).collect(),
            ever_counted: BTreeSet::new(),
            judged: vec![BTreeSet::new(); hosts],
            witness_leases: Vec::new(),
            by_operator: BTreeSet::new(),
            cuts: Vec::new(),
            alive: None,
            well_since: None,
            lost_workloads: BTreeSet::new(),
            lost_at: None,
        }
    }

    /// The machine lost everything.
    pub(super) fn note_machine_lost(&mut self, host: usize) {
        self.note_process_ended(host);
        self.judged[host].clear();
    }

    pub(super) fn note_process_ended(&mut self, host: usize) {
        self.quorums[host] = None;
        self.counted_votes[host] = CountedVotes::default();
    }

    pub(super) fn note_operator_fence(&mut self, host: usize) {
        self.by_operator.insert(host);
    }

    pub(super) fn was_fenced_by_operator(&self, host: usize) -> bool {
        self.by_operator.contains(&host)
    }

    /// I3: the witness never has two conflicting unexpired grants, restarts included.
    pub(super) fn check_witness_grant(
        &mut self,
        ask: &WitnessRequest,
        now: Micros,
        until: Micros,
        life: u64,
    ) -> Option<String> {
        let cold = ask.kind == WitnessRequestKind::ColdStartConsent;
        if let Some((heard, in_life)) = self.alive
            && cold
            && in_life == life
            && now < heard + ms(BEACON_TTL.0) * 9 / 10
        {
            let ago = (now - heard) / 1000;
            return Some(format!(
                "SAFE-2: the witness consents to a cold start, {ago} ms after it heard that an electorate lives"
            ));
        }
        self.witness_leases.retain(|lease| lease.until > now && lease.holder != ask.from);
        let conflict = self.witness_leases.iter().find(|lease| {
            !(ask.view.contains(lease.holder) && lease.view.contains(&ask.from))
                && ask.kind != WitnessRequestKind::Beacon
        });
        let failure = conflict.map(|lease| {
            format!(
                "I3: the witness supports {} for {} while it supports {}",
                format_incarnation(ask.from),
                format_incarnations(ask.view.iter()),
                format_incarnation(lease.holder)
            )
        });
        self.witness_leases.push(WitnessLease {
            holder: ask.from,
            view: ask.view.iter().collect(),
            until,
            cold,
        });
        failure
    }

    /// What the witness is bound to towards `holder`, whichever of its processes granted it, and until when.
    pub(super) fn witness_lease_of(&self, holder: Incarnation) -> Option<(&[Incarnation], Micros)> {
        let lease = self.witness_leases.iter().find(|lease| lease.holder == holder)?;
        Some((&lease.view, lease.until))
    }

    /// Whether the witness is bound to nobody.
    pub(super) fn is_witness_free(&self, now: Micros) -> bool {
        self.witness_leases.iter().all(|lease| lease.until <= now)
    }

    /// The witness heard that an electorate lives.
    pub(super) fn note_electorate_alive(&mut self, now: Micros, life: u64) {
        self.alive = Some((now, life));
    }

    /// The witness's clock has been beyond its bound since it last heard of an electorate, so its wait may be too short.
    pub(super) fn forget_electorate_alive(&mut self) {
        self.alive = None;
    }

    /// Whether the witness consents to what this host does in a cold start.
    fn consents(&self, who: Incarnation, now: Micros) -> bool {
        self.witness_leases.iter().any(|lease| lease.cold && lease.holder == who && now < lease.until)
    }

    /// Since when all has been well.
    pub(super) fn healthy_since(&self) -> Option<Micros> {
        self.well_since.map(|(since, _)| since)
    }

    /// Since when all has been well, without a further cut.
    pub(super) fn note_health(&mut self, well: bool, cuts: u64, now: Micros) -> Option<Micros> {
        match (well, self.well_since) {
            (false, _) => self.well_since = None,
            (true, Some((_, before))) if before == cuts => {}
            (true, Some(_) | None) => self.well_since = Some((now, cuts)),
        }
        self.well_since.map(|(since, _)| since)
    }
}

impl SimWorld {
    /// After each input of a host: its new state against everybody's.
    pub(super) fn check_after_input(&mut self, host: usize) {
        let clock = self.machines[host].clock;
        let Some(process) = &mut self.machines[host].process else { return };
        let engine = &process.engine;
        let me = engine.me();
        let wake = clock.true_time_at(engine.next_wakeup());
        let process_id = process.id;
        if wake < process.next_tick_at {
            process.next_tick_at = wake;
            self.queue.push(wake.max(self.now), SimEvent::Tick { host, process: process_id });
        }
        let until = engine.quorum_until().map(|until| clock.true_time_at(until));
        let quorum = until.filter(|until| *until > self.now).map(|until| Quorum {
            me,
            view: engine.view().clone(),
            until,
        });
        let admitted = engine.admitted();
        process.admitted_at = admitted.then(|| process.admitted_at.unwrap_or(self.now));
        self.check_exclusion(host, quorum);
        if admitted {
            self.check_electorates(host, me);
        }
        self.check_votes(host);
        self.check_deaths(host);
        self.check_grace(host);
        self.check_quorum_unbroken(host);
    }

    /// Whether what rests on the drift bound can be expected: clocks that keep none take quorum, leases and grace with them.
    pub(super) fn is_drift_within_bound(&self) -> bool {
        let settled = ms(self.setup.lease_ms * 20);
        !self.setup.exceeds_drift_bound || self.is_repaired_for(settled)
    }

    /// I1: never are h and g both quorate at the same real time with g not in V(h).
    fn check_exclusion(&mut self, host: usize, quorum: Option<Quorum>) {
        if let Some(mine) = quorum.as_ref().filter(|_| self.is_drift_within_bound()) {
            let now = self.now;
            let clash = self.truth.quorums.iter().enumerate().filter(|(other, _)| *other != host).find_map(
                |(_, theirs)| {
                    let theirs = theirs.as_ref().filter(|theirs| theirs.until > now)?;
                    (!mine.view.contains(&theirs.me) || !theirs.view.contains(&mine.me)).then(|| {
                        let (left, right) = (
                            format_incarnations(mine.view.iter().copied()),
                            format_incarnations(theirs.view.iter().copied()),
                        );
                        format!(
                            "I1: {} is quorate with {left} while {} is with {right}",
                            format_incarnation(mine.me),
                            format_incarnation(theirs.me)
                        )
                    })
                },
            );
            if let Some(clash) = clash {
                self.fail(clash);
            }
        }
        if let Some(process) = &mut self.machines[host].process
            && (quorum.is_some() || self.truth.quorums[host].is_some())
        {
            process.unquorate_since = quorum.as_ref().map_or(self.now, |quorum| quorum.until);
        }
        self.truth.quorums[host] = quorum;
    }

    /// I0: every live admitted incarnation is in E of every other live admitted incarnation.
    fn check_electorates(&mut self, host: usize, me: Incarnation) {
        let mut broken = None;
        for other in (0..self.machines.len()).filter(|other| *other != host) {
            let machine = &self.machines[other];
            let Some((them, saved)) = machine.live_incarnation() else { continue };
            let engine = machine.process.as_ref().map(|process| &process.engine);
            if !engine.map_or(saved.admitted, |engine| engine.admitted()) {
                continue;
            }
            let they_count =
                engine.map_or_else(|| saved.electorate.contains(&me), |engine| engine.voters().contains(&me));
            let we_count = self.machines[host]
                .process
                .as_ref()
                .is_some_and(|process| process.engine.voters().contains(&them));
            if !they_count || !we_count {
                let (counter, left_out) = if they_count { (me, them) } else { (them, me) };
                broken = Some(format!(
                    "I0: {} does not count {}, and both live and are admitted",
                    format_incarnation(counter),
                    format_incarnation(left_out)
                ));
            }
        }
        if let Some(broken) = broken {
            self.fail(broken);
        }
    }

    /// P: a proof of death is never about a live incarnation.
    fn check_deaths(&mut self, host: usize) {
        let Some(process) = &self.machines[host].process else { return };
        let new: Vec<Incarnation> =
            process.engine.dead_incarnations().filter(|who| !self.truth.judged[host].contains(who)).collect();
        for who in new {
            self.truth.judged[host].insert(who);
            let other = &self.machines[who.host.index()];
            if other.live_incarnation().is_some_and(|(them, _)| them == who) {
                self.fail(format!(
                    "P: {} holds a proof that {} is dead, and it lives",
                    HOST_NAMES[host],
                    format_incarnation(who)
                ));
            }
        }
    }

    /// SAFE-3: a host that is not quorate kills its workloads within `grace`.
    fn check_grace(&mut self, host: usize) {
        let machine = &self.machines[host];
        let Some(process) = &machine.process else { return };
        let quorate = self.truth.quorums[host].as_ref().is_some_and(|quorum| quorum.until > self.now);
        let cluster = process.engine.cluster();
        if cluster.on_quorum_loss == OnQuorumLoss::Keep {
            return;
        }
        if let Some(until) = process.engine.admin_state().disarmed_until {
            self.machines[host].disarmed_at = machine.clock.true_time_at(until).max(self.now);
            return;
        }
        // Its own clock may be slow by half of the drift bound.
        let grace = ms(cluster.timing.quorum_loss_grace.0) * (1_000_000 + self.setup.drift_ppm) / 1_000_000
            + GRACE_SLACK;
        let Some(since) = process.admitted_at.map(|at| at.max(process.unquorate_since)) else { return };
        // A watchdog that `disarm` has stopped is armed again only with a quorum.
        if cluster.stop_implied_by_watchdog && machine.watchdog.is_none() && machine.disarmed_at > 0 {
            return;
        }
        let late = !quorate && self.now > since.max(machine.disarmed_at) + grace;
        let killed = |phase: RunPhase| matches!(phase, RunPhase::CleaningUp | RunPhase::Killing);
        let runs = machine.workload_runs.values().any(|run| !killed(run.phase));
        if late && runs && self.is_drift_within_bound() {
            self.fail(format!(
                "SAFE-3: {} has had no quorum for {} ms and does not kill a workload",
                HOST_NAMES[host],
                (self.now - since) / 1000
            ));
        }
    }

    /// Whether a workload runs on a machine that can reach its shared state, or clients reach its address there (PROTOCOL, "Isolation").
    fn can_harm(&self, host: usize, id: WorkloadId) -> bool {
        let machine = &self.machines[host];
        let reaches = self.reaches_shared(host) || !self.setup.is_isolatable(usize::from(id.0));
        let runs = machine.workload_runs.get(&id).is_some_and(|run| run.has_program && !run.is_stray);
        (reaches && runs) || (self.serves_clients(host, id) && !self.may_share_address(host, id))
    }

    /// Whether shared state is open to a host: by the device that cuts it off, or by any other member that does not keep it out.
    fn reaches_shared(&self, host: usize) -> bool {
        if self.setup.isolated_from != IsolatedFrom::Hosts {
            return self.machines[host].is_isolation_path_open;
        }
        let mut members = self.machines.iter().enumerate().filter(|(other, machine)| {
            *other != host && machine.live_incarnation().is_some_and(|(_, saved)| saved.admitted)
        });
        members.any(|(_, machine)| !machine.firewalled_hosts.contains(&host))
    }

    /// I2: a path that is opened lets nothing loose that runs elsewhere.
    pub(super) fn check_opened_path(&mut self, host: usize) {
        let ids: Vec<WorkloadId> = self.machines[host].workload_runs.keys().copied().collect();
        for id in ids.into_iter().filter(|id| self.can_harm(host, *id)).collect::<Vec<_>>() {
            let other = (0..self.machines.len()).find(|other| *other != host && self.can_harm(*other, id));
            if let Some(other) = other {
                let (host, other) = (HOST_NAMES[host], HOST_NAMES[other]);
                self.fail(format!(
                    "I2: w{id} runs on {other}, and a path of {host} is opened, which runs it"
                ));
            }
        }
    }

    /// P, for isolation: whoever proves that a life is cut off, and does not know it from others only, is right.
    pub(super) fn check_isolation(
        &mut self,
        by: usize,
        victim: &NamedIncarnation,
        basis: Option<&ProofBasis>,
    ) {
        let Some(host) = HOST_NAMES.iter().position(|name| *name == victim.host) else { return };
        let machine = &self.machines[host];
        let lives = machine.live_incarnation().is_some_and(|(who, _)| who.id.to_string() == victim.life);
        if !matches!(basis, Some(ProofBasis::ReportedByPeer { .. })) && lives && self.reaches_shared(host) {
            self.fail(format!(
                "P: {} holds a proof that {} is cut off, and it is not",
                HOST_NAMES[by], HOST_NAMES[host]
            ));
        }
    }

    /// I2: a host begins to run a workload, or to serve its clients.
    pub(super) fn check_sole_runner(&mut self, host: usize, id: WorkloadId) {
        let elsewhere = (0..self.machines.len()).find(|other| *other != host && self.can_harm(*other, id));
        if let Some(other) = elsewhere {
            let how = if self.serves_clients(other, id) { "clients reach its address" } else { "it runs" };
            self.fail(format!("I2: {} starts w{id} while {how} on {}", HOST_NAMES[host], HOST_NAMES[other]));
        }
    }

    /// I2, SAFE-1, SAFE-9: before a start.
    pub(super) fn check_start(&mut self, host: usize, id: WorkloadId) {
        self.check_intended(host, id);
        if self.machines[host].workload_runs.get(&id).is_some_and(|run| !self.is_partial(id, run)) {
            self.fail(format!("SAFE-1: {} starts w{id} though it runs there already", HOST_NAMES[host]));
        }
    }

    /// What hangs is ended first, and starts again in place as by any other start.
    pub(super) fn check_restart(&mut self, host: usize, id: WorkloadId) {
        self.check_intended(host, id);
        // The quorum before this input counts: the same input may let a host join, whose vote is then lacking for a moment.
        if self.truth.quorums[host].as_ref().is_none_or(|quorum| quorum.until <= self.now) {
            self.fail(format!("SAFE-3: {} starts w{id} again without a quorum", HOST_NAMES[host]));
        }
    }

    fn check_intended(&mut self, host: usize, id: WorkloadId) {
        self.check_sole_runner(host, id);
        let process = self.machines[host].process.as_ref();
        let admitted = process.is_some_and(|process| process.engine.admitted());
        let intended =
            process.is_some_and(|process| process.durable_intent == Some(JournaledIntent::StartWorkload(id)));
        if !admitted {
            self.fail(format!("SAFE-9: {} starts w{id} before it is admitted", HOST_NAMES[host]));
        }
        if !intended {
            self.fail(format!(
                "SAFE-5: {} starts w{id}, and the intent is not on its disk",
                HOST_NAMES[host]
            ));
        }
    }

    /// SAFE-9: a life that is not admitted speaks only when every workload was looked at and what ran is dead.
    pub(super) fn check_first_heartbeat(&mut self, host: usize) {
        let machine = &self.machines[host];
        let joins = machine
            .process
            .as_ref()
            .is_some_and(|process| !process.engine.admitted() && !process.engine.is_leaving());
        if let Some(id) = machine.workload_runs.keys().next().filter(|_| joins) {
            self.fail(format!("SAFE-9: {} speaks un-admitted while w{id} runs on it", HOST_NAMES[host]));
        }
    }

    /// SAFE-8: so many victims within the window, and no more, of the fences that a host ordered in this boot and of those that
    /// it was told of. A fence that nobody is left to tell of cannot be counted; operators' orders and a cold start's are not.
    /// One victim is one life as the orderer counts it: an off that a device executes twice is one fence, and one that was sent
    /// to a host without power and executes after its next boot is none.
    pub(super) fn check_power_cut(&mut self, host: usize, by: usize, given: OrderContext) {
        if self.is_healthy_since(given.issued_at) && !self.truth.by_operator.contains(&host) {
            self.fail(format!(
                "I4: {} was fenced by {} though all was well",
                HOST_NAMES[host], HOST_NAMES[by]
            ));
        }
        let machine = &self.machines[by];
        if !given.is_from_member || machine.process.as_ref().is_none_or(|process| !process.engine.admitted())
        {
            return;
        }
        if self.truth.by_operator.contains(&host) || machine.boot_count != given.sender_boot {
            return;
        }
        let Some(boot) = given.victim_boot else { return };
        let (victim, at) = (given.victim, given.issued_at);
        let same =
            |cut: &Cut| (cut.host, cut.boot) == (host, boot) || (cut.victim == victim && victim.is_some());
        let with_its_site = given.is_site_lost;
        if !self.truth.cuts.iter().any(same) {
            let (by_boot, lost) = (given.sender_boot, self.lost_across_sites());
            self.truth.cuts.push(Cut { host, boot, victim, by, by_boot, at, with_its_site, lost });
        }
        // Another host may have fenced the first host of a site that this one had already lost.
        let sites = self.setup.sites.filter(|_| with_its_site);
        for cut in self.truth.cuts.iter_mut().filter(|cut| cut.lost.contains(&(by, host))) {
            cut.with_its_site |= sites.is_some_and(|sites| sites.site_of(cut.host) == sites.site_of(host));
        }
        // A little less than the hosts' window, whose clocks drift.
        let window = ms(self.setup.budget_window_ms) * 9 / 10;
        let counted = self.truth.cuts.iter().filter(|cut| {
            let known = (cut.by == by && cut.by_boot == machine.boot_count)
                || cut
                    .victim
                    .is_some_and(|victim| machine.known_fenced_incarnations.contains(&victim.id.to_string()));
            known && cut.at + window > at && cut.at <= at
        });
        // PROTOCOL, "Sites", rule 6.
        let (of_sites, of_hosts): (Vec<&Cut>, Vec<&Cut>) = counted.partition(|cut| cut.with_its_site);
        let (counted, budget) = (of_hosts.len() + of_sites.len().min(1), self.setup.fence_budget as usize);
        if counted > budget && self.is_drift_within_bound() {
            self.fail(format!(
                "SAFE-8: {counted} hosts were fenced within {} s, the budget is {budget}",
                window / 1_000_000
            ));
        }
    }

    /// SAFE-2: an automatic fence command is sent only by the coordinator of a quorate view, or in a cold start.
    pub(super) fn check_fence_order(&mut self, by: usize, order: &DeviceOrder) {
        if !matches!(order.command, DeviceCommand::Off | DeviceCommand::On) {
            return;
        }
        let intent = JournaledIntent::FenceOrder(order.command, HOST_NAMES[order.host.index()].to_owned());
        if self.machines[by]
            .process
            .as_ref()
            .is_none_or(|process| process.durable_intent.as_ref() != Some(&intent))
        {
            self.fail(format!("SAFE-5: {} sends {intent:?}, which is not on its disk", HOST_NAMES[by]));
        }
        if order.command != DeviceCommand::Off || !self.is_drift_within_bound() {
            return;
        }
        let now = self.machines[by].clock.time(self.now);
        let Some(process) = &self.machines[by].process else { return };
        let engine = &process.engine;
        let victim = order.host.index();
        // The order that confirms two readings of `off` is for a host that was off when the first of them was taken.
        let machine = &self.machines[victim];
        let readings_take = ms(self.setup.rejoin_hold_ms + 2 * self.setup.bmc_deadline_ms + 2000);
        let was_off =
            !machine.has_power || (machine.power_since > 0 && self.now < machine.power_since + readings_take);
        let allowed = if self.is_local_firewall_order(order) {
            // Whoever is not a member yet follows; a member takes the victim for lost, or knows it for cut.
            let lost = engine.is_quorate(now) && engine.view().iter().all(|who| who.host != order.host);
            !engine.admitted() || lost || engine.isolated_incarnations().any(|who| who.host == order.host)
        } else if !engine.admitted() {
            was_off || self.truth.consents(engine.me(), self.now)
        } else if !engine.is_quorate(now) {
            was_off && !self.is_isolation_order(order)
        } else if self.truth.by_operator.contains(&victim) {
            engine.is_quorate(now)
        } else if self.setup.sites.is_some_and(|sites| sites.has_site_local_bmcs)
            && !self.is_isolation_order(order)
        {
            let first_there =
                engine.view().iter().find(|who| !self.cluster.are_at_different_sites(who.host, order.host));
            engine.is_quorate(now) && first_there == Some(&engine.me())
        } else {
            engine.is_coordinator(now)
        };
        if !allowed {
            self.fail(format!(
                "SAFE-2: {} orders {} off without the standing to",
                HOST_NAMES[by], HOST_NAMES[victim]
            ));
        }
    }

    /// PROTOCOL, "Sites", rule 6: a fence that still lacks its proof when the whole site is lost is a fence of that site.
    pub(super) fn note_lost_site(&mut self, by: usize) {
        let is_open = |cut: &Cut| {
            self.has_lost_site_of(by, cut.host) && self.counted_incarnation(by, cut.host) == cut.victim
        };
        let open: Vec<bool> = self.truth.cuts.iter().map(is_open).collect();
        self.truth.cuts.iter_mut().zip(open).for_each(|(cut, is_open)| cut.with_its_site |= is_open);
    }

    pub(super) fn note_recovery(&mut self, id: WorkloadId) {
        if let Some(lost_at) = self.truth.lost_at
            && self.truth.lost_workloads.remove(&id)
            && self.truth.lost_workloads.is_empty()
        {
            self.report.recovery_time = Some(self.now - lost_at);
        }
    }
}
