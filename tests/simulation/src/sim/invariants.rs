//! Checks the protocol's invariants against the true state of the simulation, after every event.
//!
//! Tags such as I1 and P refer to `witness/proto/PROTOCOL.md`, "Invariants", and SAFE tags to
//! `agent/ARCHITECTURE.md`. An *incarnation* is one run of a host. A member's *electorate* is the set of
//! incarnations whose votes it counts, and its *view* is the subset that it is currently in contact with.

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

/// How much longer than `grace` a host may take to kill its workloads. The engine may read its clock only
/// once per heartbeat interval.
const GRACE_SLACK: Micros = ms(300);

/// The quorum that one host currently believes it has.
struct Quorum {
    me: Incarnation,
    view: BTreeSet<Incarnation>,
    /// The true time at which the quorum expires.
    until: Micros,
}

struct WitnessLease {
    holder: Incarnation,
    view: Vec<Incarnation>,
    until: Micros,
    /// Whether this is the consent to a cold start rather than a vote.
    is_cold_start_consent: bool,
}

/// An automatic fence that powered a host off, recorded in order to check the fence budget.
struct PowerCut {
    host: usize,
    boot: u64,
    victim: Option<Incarnation>,
    sender: usize,
    sender_boot: u64,
    at: Micros,
    is_site_fence: bool,
    /// The pairs `(a, b)` of hosts at different sites where `b` was missing from the view of `a` at that
    /// time.
    lost_contacts: Vec<(usize, usize)>,
}

/// The facts that the simulation records in order to check the invariants.
pub(super) struct GroundTruth {
    quorums: Vec<Option<Quorum>>,
    /// The votes that each host counts.
    pub(super) counted_votes: Vec<CountedVotes>,
    /// Every incarnation that has ever been in the electorate of a member.
    pub(super) all_past_voters: BTreeSet<Incarnation>,
    /// For each host, the proofs of death that have already been checked.
    checked_deaths: Vec<BTreeSet<Incarnation>>,
    witness_leases: Vec<WitnessLease>,
    fenced_by_operator: BTreeSet<usize>,
    /// Automatic fences that cut power.
    cuts: Vec<PowerCut>,
    /// When the witness last heard from a running cluster, and the witness's own incarnation at that time.
    electorate_last_heard: Option<(Micros, u64)>,
    healthy_since: Option<(Micros, u64)>,
    /// Workloads that ran on the first machine to lose power, in a measured history.
    pub(super) lost_workloads: BTreeSet<WorkloadId>,
    pub(super) lost_at: Option<Micros>,
}

impl GroundTruth {
    pub(super) fn new(hosts: usize) -> Self {
        Self {
            quorums: (0..hosts).map(|_| None).collect(),
            counted_votes: (0..hosts).map(|_| CountedVotes::default()).collect(),
            all_past_voters: BTreeSet::new(),
            checked_deaths: vec![BTreeSet::new(); hosts],
            witness_leases: Vec::new(),
            fenced_by_operator: BTreeSet::new(),
            cuts: Vec::new(),
            electorate_last_heard: None,
            healthy_since: None,
            lost_workloads: BTreeSet::new(),
            lost_at: None,
        }
    }

    /// Records that `host` has lost all its volatile state.
    pub(super) fn note_machine_lost(&mut self, host: usize) {
        self.note_process_ended(host);
        self.checked_deaths[host].clear();
    }

    pub(super) fn note_process_ended(&mut self, host: usize) {
        self.quorums[host] = None;
        self.counted_votes[host] = CountedVotes::default();
    }

    pub(super) fn note_operator_fence(&mut self, host: usize) {
        self.fenced_by_operator.insert(host);
    }

    pub(super) fn was_fenced_by_operator(&self, host: usize) -> bool {
        self.fenced_by_operator.contains(&host)
    }

    /// I3: the witness never has two conflicting unexpired grants, even across its restarts. Records the
    /// grant, and returns a description of any violation.
    pub(super) fn check_witness_grant(
        &mut self,
        request: &WitnessRequest,
        now: Micros,
        until: Micros,
        witness_incarnation: u64,
    ) -> Option<String> {
        let is_cold_start_consent = request.kind == WitnessRequestKind::ColdStartConsent;
        if let Some((heard_at, heard_in_incarnation)) = self.electorate_last_heard
            && is_cold_start_consent
            && heard_in_incarnation == witness_incarnation
            && now < heard_at + ms(BEACON_TTL.0) * 9 / 10
        {
            let ago = (now - heard_at) / 1000;
            return Some(format!(
                "SAFE-2: the witness consents to a cold start, {ago} ms after it heard that an electorate lives"
            ));
        }
        self.witness_leases.retain(|lease| lease.until > now && lease.holder != request.from);
        let conflict = self.witness_leases.iter().find(|lease| {
            !(request.view.contains(lease.holder) && lease.view.contains(&request.from))
                && request.kind != WitnessRequestKind::Beacon
        });
        let failure = conflict.map(|lease| {
            format!(
                "I3: the witness supports {} for {} while it supports {}",
                format_incarnation(request.from),
                format_incarnations(request.view.iter()),
                format_incarnation(lease.holder)
            )
        });
        self.witness_leases.push(WitnessLease {
            holder: request.from,
            view: request.view.iter().collect(),
            until,
            is_cold_start_consent,
        });
        failure
    }

    /// Returns the view and expiry time of the witness's grant to `holder`, even if the witness has restarted
    /// since.
    pub(super) fn witness_lease_of(&self, holder: Incarnation) -> Option<(&[Incarnation], Micros)> {
        let lease = self.witness_leases.iter().find(|lease| lease.holder == holder)?;
        Some((&lease.view, lease.until))
    }

    /// Whether all grants of the witness have expired.
    pub(super) fn is_witness_free(&self, now: Micros) -> bool {
        self.witness_leases.iter().all(|lease| lease.until <= now)
    }

    /// Records that the witness has heard from a running cluster.
    pub(super) fn note_electorate_alive(&mut self, now: Micros, witness_incarnation: u64) {
        self.electorate_last_heard = Some((now, witness_incarnation));
    }

    /// Disables the check of the witness's wait before it consents to a cold start. This is needed after its
    /// clock has exceeded the drift bound, because the wait may then be too short.
    pub(super) fn forget_electorate_alive(&mut self) {
        self.electorate_last_heard = None;
    }

    /// Whether `incarnation` holds the witness's unexpired consent to a cold start.
    fn has_cold_start_consent(&self, incarnation: Incarnation, now: Micros) -> bool {
        self.witness_leases
            .iter()
            .any(|lease| lease.is_cold_start_consent && lease.holder == incarnation && now < lease.until)
    }

    /// Returns the time since which the cluster has been healthy.
    pub(super) fn healthy_since(&self) -> Option<Micros> {
        self.healthy_since.map(|(since, _)| since)
    }

    /// Records the current health, and returns the time since which the cluster has been healthy without a
    /// new power cut.
    pub(super) fn note_health(&mut self, is_healthy: bool, power_cuts: u64, now: Micros) -> Option<Micros> {
        match (is_healthy, self.healthy_since) {
            (false, _) => self.healthy_since = None,
            (true, Some((_, previous_power_cuts))) if previous_power_cuts == power_cuts => {}
            (true, Some(_) | None) => self.healthy_since = Some((now, power_cuts)),
        }
        self.healthy_since.map(|(since, _)| since)
    }
}

impl SimWorld {
    /// Schedules the next tick of `host`, and checks its new state against that of all other hosts.
    pub(super) fn check_after_input(&mut self, host: usize) {
        let clock = self.machines[host].clock;
        let Some(process) = &mut self.machines[host].process else { return };
        let engine = &process.engine;
        let me = engine.me();
        let wakeup_at = clock.true_time_at(engine.next_wakeup());
        let process_id = process.id;
        if wakeup_at < process.next_tick_at {
            process.next_tick_at = wakeup_at;
            self.queue.push(wakeup_at.max(self.now), SimEvent::Tick { host, process: process_id });
        }
        let admitted = engine.admitted();
        process.admitted_at = admitted.then(|| process.admitted_at.unwrap_or(self.now));
        self.observe_quorum(host);
        if admitted {
            self.check_electorates(host, me);
        }
        self.check_votes(host);
        self.check_deaths(host);
        self.check_grace(host);
        self.check_quorum_unbroken(host);
    }

    /// Records whether `host` has a quorum. This must happen between any two inputs of an engine, because the
    /// second input can end a quorum that the first one has established.
    pub(super) fn observe_quorum(&mut self, host: usize) {
        let machine = &self.machines[host];
        let Some(process) = &machine.process else { return };
        let engine = &process.engine;
        let until = engine.quorum_until().map(|until| machine.clock.true_time_at(until));
        let quorum = until.filter(|until| *until > self.now).map(|until| Quorum {
            me: engine.me(),
            view: engine.view().clone(),
            until,
        });
        self.check_exclusion(host, quorum);
    }

    /// Whether the clocks obey the drift bound. If they do not, the guarantees about quorum, leases and
    /// `grace` do not apply.
    pub(super) fn is_drift_within_bound(&self) -> bool {
        let settling_time = ms(self.setup.lease_ms * 20);
        !self.setup.exceeds_drift_bound || self.is_repaired_for(settling_time)
    }

    /// I1: if two hosts have a quorum at the same true time, each is in the other's view.
    fn check_exclusion(&mut self, host: usize, quorum: Option<Quorum>) {
        if let Some(mine) = quorum.as_ref().filter(|_| self.is_drift_within_bound()) {
            let now = self.now;
            let violation =
                self.truth.quorums.iter().enumerate().filter(|(other, _)| *other != host).find_map(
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
            if let Some(violation) = violation {
                self.fail(violation);
            }
        }
        if let Some(process) = &mut self.machines[host].process
            && (quorum.is_some() || self.truth.quorums[host].is_some())
        {
            process.unquorate_since = quorum.as_ref().map_or(self.now, |quorum| quorum.until);
        }
        self.truth.quorums[host] = quorum;
    }

    /// I0: every live member is in the electorate of every other live member.
    fn check_electorates(&mut self, host: usize, me: Incarnation) {
        let mut violation = None;
        for other in (0..self.machines.len()).filter(|other| *other != host) {
            let machine = &self.machines[other];
            let Some((peer, saved)) = machine.live_incarnation() else { continue };
            let engine = machine.process.as_ref().map(|process| &process.engine);
            if !engine.map_or(saved.admitted, |engine| engine.admitted()) {
                continue;
            }
            let peer_has_us_as_voter =
                engine.map_or_else(|| saved.electorate.contains(&me), |engine| engine.voters().contains(&me));
            let we_have_peer_as_voter = self.machines[host]
                .process
                .as_ref()
                .is_some_and(|process| process.engine.voters().contains(&peer));
            if !peer_has_us_as_voter || !we_have_peer_as_voter {
                let (member, left_out) = if peer_has_us_as_voter { (me, peer) } else { (peer, me) };
                violation = Some(format!(
                    "I0: {} does not count {}, and both live and are admitted",
                    format_incarnation(member),
                    format_incarnation(left_out)
                ));
            }
        }
        if let Some(violation) = violation {
            self.fail(violation);
        }
    }

    /// P: a proof of death is never about a live incarnation.
    fn check_deaths(&mut self, host: usize) {
        let Some(process) = &self.machines[host].process else { return };
        let new_deaths: Vec<Incarnation> = process
            .engine
            .dead_incarnations()
            .filter(|incarnation| !self.truth.checked_deaths[host].contains(incarnation))
            .collect();
        for incarnation in new_deaths {
            self.truth.checked_deaths[host].insert(incarnation);
            let other = &self.machines[incarnation.host.index()];
            if other.live_incarnation().is_some_and(|(peer, _)| peer == incarnation) {
                self.fail(format!(
                    "P: {} holds a proof that {} is dead, and it lives",
                    HOST_NAMES[host],
                    format_incarnation(incarnation)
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
        if let Some(until) = process.engine.admin_state().known_disarm_end() {
            self.machines[host].last_disarmed_until = machine.clock.true_time_at(until).max(self.now);
            return;
        }
        // The host's clock may be slow by half of the drift bound.
        let grace = ms(cluster.timing.quorum_loss_grace.0) * (1_000_000 + self.setup.drift_ppm) / 1_000_000
            + GRACE_SLACK;
        let Some(since) = process.admitted_at.map(|at| at.max(process.unquorate_since)) else { return };
        // The host relies on its watchdog to end its workloads. If an operator has disarmed fencing, that
        // watchdog was stopped, and it is only armed again once the host has a quorum.
        if cluster.stop_implied_by_watchdog && machine.watchdog.is_none() && machine.last_disarmed_until > 0 {
            return;
        }
        let is_overdue = !quorate && self.now > since.max(machine.last_disarmed_until) + grace;
        let is_being_killed = |phase: RunPhase| matches!(phase, RunPhase::CleaningUp | RunPhase::Killing);
        let has_running_workload = machine.workload_runs.values().any(|run| !is_being_killed(run.phase));
        if is_overdue && has_running_workload && self.is_drift_within_bound() {
            self.fail(format!(
                "SAFE-3: {} has had no quorum for {} ms and does not kill a workload",
                HOST_NAMES[host],
                (self.now - since) / 1000
            ));
        }
    }

    /// Whether the workload on `host` could conflict with a second instance, because it can reach shared
    /// state or because clients reach its virtual IP. See `witness/proto/PROTOCOL.md`, "Isolation".
    fn can_harm(&self, host: usize, id: WorkloadId) -> bool {
        let machine = &self.machines[host];
        let reaches_shared_state =
            self.reaches_shared_state(host) || !self.setup.is_isolatable(usize::from(id.0));
        let is_running = machine.workload_runs.get(&id).is_some_and(|run| run.has_program && !run.is_stray);
        (reaches_shared_state && is_running)
            || (self.serves_clients(host, id) && !self.may_share_address(host, id))
    }

    /// Whether `host` can reach shared state. With isolation by firewalls, one member that does not block the
    /// host is enough.
    fn reaches_shared_state(&self, host: usize) -> bool {
        if self.setup.isolated_from != IsolatedFrom::Hosts {
            return self.machines[host].is_isolation_path_open;
        }
        let mut members = self.machines.iter().enumerate().filter(|(other, machine)| {
            *other != host && machine.live_incarnation().is_some_and(|(_, saved)| saved.admitted)
        });
        members.any(|(_, machine)| !machine.firewalled_hosts.contains(&host))
    }

    /// I2: ending the isolation of `host` must not reconnect a workload that also runs elsewhere.
    pub(super) fn check_isolation_may_end(&mut self, host: usize) {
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

    /// P, for isolation: when a host proves by itself that a live incarnation is isolated, that must be true.
    pub(super) fn check_isolation(
        &mut self,
        sender: usize,
        victim: &NamedIncarnation,
        basis: Option<&ProofBasis>,
    ) {
        let Some(host) = HOST_NAMES.iter().position(|name| *name == victim.host) else { return };
        let machine = &self.machines[host];
        let is_alive = machine
            .live_incarnation()
            .is_some_and(|(incarnation, _)| incarnation.id.to_string() == victim.life);
        if !matches!(basis, Some(ProofBasis::ReportedByPeer { .. }))
            && is_alive
            && self.reaches_shared_state(host)
        {
            self.fail(format!(
                "P: {} holds a proof that {} is cut off, and it is not",
                HOST_NAMES[sender], HOST_NAMES[host]
            ));
        }
    }

    /// I2: when `host` starts a workload or takes its virtual IP, no conflicting instance may exist
    /// elsewhere.
    pub(super) fn check_no_other_instance(&mut self, host: usize, id: WorkloadId) {
        let elsewhere = (0..self.machines.len()).find(|other| *other != host && self.can_harm(*other, id));
        if let Some(other) = elsewhere {
            let conflict =
                if self.serves_clients(other, id) { "clients reach its address" } else { "it runs" };
            self.fail(format!(
                "I2: {} starts w{id} while {conflict} on {}",
                HOST_NAMES[host], HOST_NAMES[other]
            ));
        }
    }

    /// Checks I2, SAFE-1 and SAFE-9 before a workload starts.
    pub(super) fn check_start(&mut self, host: usize, id: WorkloadId) {
        self.check_start_preconditions(host, id);
        if self.machines[host].workload_runs.get(&id).is_some_and(|run| !self.is_partial(id, run)) {
            self.fail(format!("SAFE-1: {} starts w{id} though it runs there already", HOST_NAMES[host]));
        }
    }

    /// Checks the restart of an unresponsive workload, which needs a quorum as well as the preconditions of
    /// any start.
    pub(super) fn check_restart(&mut self, host: usize, id: WorkloadId) {
        self.check_start_preconditions(host, id);
        // Use the quorum from before this input. The input may also have admitted a new member, and the
        // quorum then lapses briefly until that member has voted.
        if self.truth.quorums[host].as_ref().is_none_or(|quorum| quorum.until <= self.now) {
            self.fail(format!("SAFE-3: {} starts w{id} again without a quorum", HOST_NAMES[host]));
        }
    }

    fn check_start_preconditions(&mut self, host: usize, id: WorkloadId) {
        self.check_no_other_instance(host, id);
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

    /// SAFE-9: a host that is not yet a member must not send heartbeats while any workload still runs on it.
    /// If it has tried in vain to kill the workload, it may instead report that workload as busy.
    pub(super) fn check_first_heartbeat(&mut self, host: usize, heartbeat: &palisade_proto::Heartbeat) {
        /// The agent's 10 s, less a margin for a fast clock.
        const MIN_KILL_ATTEMPT_MS: u64 = 9_000;

        let machine = &self.machines[host];
        let Some(process) = &machine.process else { return };
        if process.engine.admitted() || process.engine.is_leaving() {
            return;
        }
        let has_given_up = self.now >= process.started_at + ms(MIN_KILL_ATTEMPT_MS);
        let is_excused = |id: WorkloadId| has_given_up && heartbeat.busy_workloads.contains(id);
        if let Some(id) = machine.workload_runs.keys().find(|id| !is_excused(**id)) {
            self.fail(format!("SAFE-9: {} speaks un-admitted while w{id} runs on it", HOST_NAMES[host]));
        }
    }

    /// Checks a power cut. No host may be fenced in a healthy cluster (I4), and no host may exceed the fence
    /// budget, the limit on fences per period (SAFE-8).
    ///
    /// The budget covers the fences that `sender` has ordered since its boot or has heard about. Fences by an
    /// operator or during a cold start are exempt. Each victim incarnation counts once, even if the device
    /// executes the order twice. An order that was sent while the victim was off does not count.
    pub(super) fn check_power_cut(&mut self, host: usize, sender: usize, context: OrderContext) {
        if self.is_healthy_since(context.issued_at) && !self.truth.fenced_by_operator.contains(&host) {
            self.fail(format!(
                "I4: {} was fenced by {} though all was well",
                HOST_NAMES[host], HOST_NAMES[sender]
            ));
        }
        let machine = &self.machines[sender];
        if !context.is_from_member
            || machine.process.as_ref().is_none_or(|process| !process.engine.admitted())
        {
            return;
        }
        if self.truth.fenced_by_operator.contains(&host) || machine.boot_count != context.sender_boot {
            return;
        }
        let Some(boot) = context.victim_boot else { return };
        let (victim, at) = (context.victim, context.issued_at);
        let is_same_fence = |cut: &PowerCut| {
            (cut.host, cut.boot) == (host, boot) || (cut.victim == victim && victim.is_some())
        };
        let is_site_fence = context.is_site_lost;
        if !self.truth.cuts.iter().any(is_same_fence) {
            let (sender_boot, lost_contacts) = (context.sender_boot, self.lost_cross_site_contacts());
            self.truth.cuts.push(PowerCut {
                host,
                boot,
                victim,
                sender,
                sender_boot,
                at,
                is_site_fence,
                lost_contacts,
            });
        }
        // Another host may have fenced a host at the victim's site while `sender` had already lost contact
        // with the victim. That earlier fence also belongs to the loss of the whole site.
        let sites = self.setup.sites.filter(|_| is_site_fence);
        for cut in self.truth.cuts.iter_mut().filter(|cut| cut.lost_contacts.contains(&(sender, host))) {
            cut.is_site_fence |= sites.is_some_and(|sites| sites.site_of(cut.host) == sites.site_of(host));
        }
        // Use a slightly shorter window than the hosts do, because their clocks drift.
        let window = ms(self.setup.budget_window_ms) * 9 / 10;
        let cuts_in_window = self.truth.cuts.iter().filter(|cut| {
            let is_known_to_sender = (cut.sender == sender && cut.sender_boot == machine.boot_count)
                || cut
                    .victim
                    .is_some_and(|victim| machine.known_fenced_incarnations.contains(&victim.id.to_string()));
            is_known_to_sender && cut.at + window > at && cut.at <= at
        });
        // All fences of one lost site count as a single fence. See `witness/proto/PROTOCOL.md`, "Sites", rule
        // 6.
        let (site_fences, host_fences): (Vec<&PowerCut>, Vec<&PowerCut>) =
            cuts_in_window.partition(|cut| cut.is_site_fence);
        let (counted, budget) =
            (host_fences.len() + site_fences.len().min(1), self.setup.fence_budget as usize);
        if counted > budget && self.is_drift_within_bound() {
            self.fail(format!(
                "SAFE-8: {counted} hosts were fenced within {} s, the budget is {budget}",
                window / 1_000_000
            ));
        }
    }

    /// SAFE-2: an automatic fence command is sent only by the coordinator of a quorate view, or in a cold
    /// start.
    pub(super) fn check_fence_order(&mut self, sender: usize, order: &DeviceOrder) {
        if !matches!(order.command, DeviceCommand::Off | DeviceCommand::On) {
            return;
        }
        let intent = JournaledIntent::FenceOrder(order.command, HOST_NAMES[order.host.index()].to_owned());
        if self.machines[sender]
            .process
            .as_ref()
            .is_none_or(|process| process.durable_intent.as_ref() != Some(&intent))
        {
            self.fail(format!("SAFE-5: {} sends {intent:?}, which is not on its disk", HOST_NAMES[sender]));
        }
        if order.command != DeviceCommand::Off || !self.is_drift_within_bound() {
            return;
        }
        let now = self.machines[sender].clock.time(self.now);
        let Some(process) = &self.machines[sender].process else { return };
        let engine = &process.engine;
        let victim = order.host.index();
        // After two `off` readings, an agent sends a power-off order as a precaution. That order is allowed
        // if the host really was off at the first reading.
        let machine = &self.machines[victim];
        let readings_duration = ms(self.setup.rejoin_hold_ms + 2 * self.setup.bmc_deadline_ms + 2000);
        let was_off = !machine.has_power
            || (machine.power_since > 0 && self.now < machine.power_since + readings_duration);
        let allowed = if self.is_local_firewall_order(order) {
            // A joining host copies the members' firewall blocks. A member may block a host that is missing
            // from its view or is known to be isolated.
            let is_victim_unreachable = engine.is_quorate(now)
                && engine.view().iter().all(|incarnation| incarnation.host != order.host);
            !engine.admitted()
                || is_victim_unreachable
                || engine.isolated_incarnations().any(|incarnation| incarnation.host == order.host)
        } else if !engine.admitted() {
            was_off
                || (!self.setup.has_witness && !machine.is_isolation_path_open)
                || self.truth.has_cold_start_consent(engine.me(), self.now)
        } else if !engine.is_quorate(now) {
            was_off && !self.is_isolation_order(order)
        } else if self.truth.fenced_by_operator.contains(&victim) {
            engine.is_quorate(now)
        } else if self.setup.sites.is_some_and(|sites| sites.has_site_local_bmcs)
            && !self.is_isolation_order(order)
        {
            let first_at_victim_site = engine
                .view()
                .iter()
                .find(|incarnation| !self.cluster.are_at_different_sites(incarnation.host, order.host));
            engine.is_quorate(now) && first_at_victim_site == Some(&engine.me())
        } else {
            engine.is_coordinator(now)
        };
        if !allowed {
            self.fail(format!(
                "SAFE-2: {} orders {} off without the standing to",
                HOST_NAMES[sender], HOST_NAMES[victim]
            ));
        }
    }

    /// Marks the unfinished fences at a site that `sender` has lost entirely, so that they count as one fence
    /// of that site. See `witness/proto/PROTOCOL.md`, "Sites", rule 6.
    pub(super) fn note_lost_site(&mut self, sender: usize) {
        let is_unfinished = |cut: &PowerCut| {
            self.has_lost_site_of(sender, cut.host) && self.voting_incarnation(sender, cut.host) == cut.victim
        };
        let unfinished: Vec<bool> = self.truth.cuts.iter().map(is_unfinished).collect();
        self.truth
            .cuts
            .iter_mut()
            .zip(unfinished)
            .for_each(|(cut, is_unfinished)| cut.is_site_fence |= is_unfinished);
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
