//! Checks the cluster's forecasts, which predict whether it would survive the loss of some hosts.
//!
//! Before each injected loss, every member is asked for its forecast. A "yes" is a *promise* that, within
//! [`PROMISE_DEADLINE`], each remaining host has a quorum without restarting, the lost hosts are proven dead
//! or isolated, and every workload runs elsewhere. A promise is not checked in two cases, which
//! [`ForecastStats`] counts:
//! - *Unknowable*: the hosts cannot have noticed an earlier fault yet ([`SimWorld::detection_delay`]).
//! - *Voided*: another fault is injected before the promise is fulfilled, or a lost host was just joining,
//!   or has returned with writes that it cannot use.

use palisade_core::status::{DepartureKind, Forecast, Status, VoteSufficiency, WorkloadFate};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::event::SimEvent;
use super::faults::{BmcMode, Fault};
use super::hosts::MAX_FIRST_POLL_DELAY;
use super::machine::RunPhase;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, ms};

/// Long enough for the slowest proof of death, which is by watchdog, and the subsequent start of all
/// workloads.
const PROMISE_DEADLINE: Micros = ms(60_000);
/// How often an open promise is compared with the world.
const COMPARE_INTERVAL: Micros = ms(100);
/// The interval at which a host contacts the witness while it does not need the witness's vote.
const BEACON_INTERVAL_MS: u64 = 5000;
/// The end of the message for a workload that has not moved. Workloads are the last part of a promise to be
/// checked.
const WORKLOAD_NOT_MOVED: &str = "does not run on another host";

/// Counts the outcomes of forecasts, over one or more histories.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForecastStats {
    /// The losses before which the members were asked.
    pub asked: u64,
    /// The losses for which at least one member said "yes".
    pub yes: u64,
    /// The losses for which one member said "yes" and another said "no", because a heartbeat was in flight.
    pub disputed: u64,
    /// The promises that were made after a fault that no host could have noticed.
    pub unknowable: u64,
    /// The promises that were voided by a later fault, or because a lost host was joining.
    pub voided: u64,
    /// The promises that came true.
    pub fulfilled: u64,
    /// The workloads that moved to another host under fulfilled promises.
    pub moved: u64,
    /// The moved workloads whose predicted destination was checked too.
    pub new_host_compared: u64,
}

impl ForecastStats {
    pub(super) fn add(&mut self, other: &Self) {
        self.asked += other.asked;
        self.yes += other.yes;
        self.disputed += other.disputed;
        self.unknowable += other.unknowable;
        self.voided += other.voided;
        self.fulfilled += other.fulfilled;
        self.moved += other.moved;
        self.new_host_compared += other.new_host_compared;
    }
}

/// The state of the comparison in one history.
#[derive(Debug, Default)]
pub(super) struct ForecastComparison {
    /// The time by which the hosts can have noticed all faults so far.
    all_faults_known_at: Micros,
    pending_promise: Option<Promise>,
    /// Set by [`Fault::FinalHostLoss`]. The history ends as soon as no promise is pending.
    pub(super) is_last_loss: bool,
}

#[derive(Debug)]
struct Promise {
    forecast: Forecast,
    due: Micros,
    lost: Vec<Incarnation>,
    survivors: Vec<Incarnation>,
    /// The workloads that are to run.
    desired: Vec<WorkloadId>,
    /// Whether the predicted destinations are free of races, so that they can be checked too.
    has_exact_destinations: bool,
}

impl ForecastComparison {
    pub(super) fn new(setup: &ClusterSetup) -> Self {
        // No real driver combines periodic replication with `replication = "async"`.
        let is_unrealistic = setup.replication_interval_ms.is_some()
            && setup.sites.is_some_and(|sites| sites.has_async_replication);
        Self {
            all_faults_known_at: if setup.exceeds_drift_bound || is_unrealistic { Micros::MAX } else { 0 },
            ..Self::default()
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_last_loss && self.pending_promise.is_none()
    }

    /// Records a fault that the hosts can notice at `known_at`. Returns whether this voids a pending promise.
    fn note_fault(&mut self, known_at: Micros) -> bool {
        self.all_faults_known_at = self.all_faults_known_at.max(known_at);
        self.pending_promise.take().is_some()
    }
}

impl SimWorld {
    /// Injects a fault. If the fault is a loss of hosts, the members are first asked for their forecasts.
    pub(super) fn inject(&mut self, fault: Fault) {
        let is_knowable =
            self.now >= self.forecast_comparison.all_faults_known_at && !self.has_unnoticed_journal_fault();
        let known_at =
            Self::detection_delay(&self.setup, &fault).map_or(Micros::MAX, |after| self.now + after);
        self.report.forecasts.voided += u64::from(self.forecast_comparison.note_fault(known_at));
        let promise =
            self.host_loss_of(&fault).and_then(|(hosts, departure)| self.ask_members(&hosts, departure));
        self.libvirt.note_disturbance();
        self.apply_fault(fault);
        match promise {
            Some(promise) if is_knowable && self.has_loss_begun(&promise) => {
                self.trace(|| format!("forecast: yes: {:?}", promise.forecast));
                self.forecast_comparison.pending_promise = Some(promise);
                self.queue.push(self.now + COMPARE_INTERVAL, SimEvent::CompareForecast);
            }
            Some(_) => self.report.forecasts.unknowable += 1,
            None => {}
        }
    }

    /// Returns how long the hosts need to notice `fault`, or `None` if they may never notice it, as with a
    /// lying BMC or a start that is going to fail.
    pub(super) fn detection_delay(setup: &ClusterSetup, fault: &Fault) -> Option<Micros> {
        let silence = setup.suspect_ms + 2 * setup.heartbeat_ms;
        Some(ms(match fault {
            Fault::BmcRejectsRedundantSwitch { .. } | Fault::BmcLinkCut { .. } => 0,
            Fault::Leave { .. }
            | Fault::AgentRestart { .. }
            | Fault::JournalFails { .. }
            | Fault::OperatorDrains { .. }
            | Fault::OperatorSetsMaintenance { .. }
            | Fault::OperatorOrdersSite { .. }
            | Fault::OperatorSetsDesired { .. }
            | Fault::OperatorDisarms { .. } => 2 * setup.heartbeat_ms,
            Fault::PowerLoss { .. } => silence,
            Fault::WitnessLinkCut { .. } => BEACON_INTERVAL_MS + 2 * setup.lease_ms,
            // Probe 1 is excluded because it makes its host fence itself, which is a further loss.
            Fault::ProbeFails { probe: 0, .. } => 10 * super::probe_failures::PROBE_INTERVAL_MS,
            Fault::StandbyHangs { .. } if setup.sites.is_none_or(|sites| !sites.has_async_replication) => {
                1000 + silence
            }
            _ => return None,
        }))
    }

    /// Whether a host has a failing journal whose effects are not visible yet. Either its agent has not
    /// written to the journal so far, or the agent is waiting for the disk in order to restart.
    fn has_unnoticed_journal_fault(&self) -> bool {
        self.machines.iter().filter(|machine| machine.journal_fails).any(|machine| {
            let engine = machine.process.as_ref().map(|process| &process.engine);
            engine.is_none_or(|engine| {
                engine.is_restart_pending() || engine.status(machine.clock.time(self.now)).journal.is_writable
            })
        })
    }

    /// Applies a [`Fault::FinalHostLoss`].
    pub(super) fn lose_hosts(&mut self, hosts: &[usize], departure: DepartureKind, hangs: bool) {
        self.forecast_comparison.is_last_loss = true;
        let can_order = |host: &usize| {
            let machine = &self.machines[*host];
            let now = machine.clock.time(self.now);
            !machine.journal_fails
                && machine.process.as_ref().is_some_and(|process| process.engine.is_quorate(now))
        };
        let issued_on = (0..self.machines.len()).find(can_order).unwrap_or(0);
        match (departure, self.setup.sites, hosts) {
            (DepartureKind::Drain, Some(sites), [first, _, ..]) => {
                self.operator_orders_site(issued_on, sites.site_of(*first), true)
            }
            (DepartureKind::Drain, ..) => {
                hosts.iter().for_each(|host| self.operator_drains(issued_on, *host, true))
            }
            (DepartureKind::Leave, ..) => hosts.iter().for_each(|host| self.request_leave(*host, None)),
            (DepartureKind::Crash | DepartureKind::Drill, ..) if hangs => {
                hosts.iter().for_each(|host| self.freeze(*host, 2 * PROMISE_DEADLINE));
            }
            (DepartureKind::Crash | DepartureKind::Drill, ..) => {
                hosts.iter().for_each(|host| self.lose_power(*host, None))
            }
            (DepartureKind::PowerOutage, ..) => {
                for host in hosts {
                    self.machines[*host].bmc.mode = BmcMode::Dead;
                    self.machines[*host].isolation_device.mode = BmcMode::Dead;
                    self.lose_power(*host, None);
                }
            }
        }
    }

    fn host_loss_of(&self, fault: &Fault) -> Option<(Vec<usize>, DepartureKind)> {
        Some(match fault {
            Fault::FinalHostLoss { hosts, departure, .. } => (hosts.clone(), *departure),
            Fault::PowerLoss { host, .. } => (vec![*host], DepartureKind::Crash),
            Fault::Leave { host, .. } | Fault::OperatorSetsMaintenance { host, begins: true, .. } => {
                (vec![*host], DepartureKind::Leave)
            }
            Fault::OperatorDrains { host, drain: true, .. } => (vec![*host], DepartureKind::Drain),
            Fault::OperatorOrdersSite { site, is_away: true, .. } => {
                (self.setup.sites?.hosts_at(*site, self.setup.host_count).collect(), DepartureKind::Drain)
            }
            _ => return None,
        })
    }

    /// Asks all members for a forecast, and returns the promise of the first member that says "yes".
    fn ask_members(&mut self, hosts: &[usize], departure: DepartureKind) -> Option<Promise> {
        let ids: Vec<HostId> = hosts.iter().filter_map(|host| HostId::new(*host as u8)).collect();
        let agents = || {
            let unfrozen = self.machines.iter().filter(|machine| !machine.is_frozen);
            unfrozen
                .filter_map(|machine| Some((&machine.process.as_ref()?.engine, machine.clock.time(self.now))))
        };
        let reports: Vec<Status> =
            agents().map(|(engine, now)| with_own_replica_answered(engine.status(now))).collect();
        let members = agents().filter(|(engine, now)| engine.is_quorate(*now));
        let answers: Vec<_> =
            members.map(|(engine, now)| (engine, engine.forecast(&ids, departure, &reports, now))).collect();
        // A forecast about a host that is already out of the cluster promises nothing.
        let first_yes = answers
            .iter()
            .find(|(_, forecast)| forecast.is_safe() && forecast.quorum.votes != VoteSufficiency::Unaffected);
        let is_disputed = first_yes.is_some() && answers.iter().any(|(_, forecast)| !forecast.is_safe());
        let has_competing_async_standbys =
            self.setup.replica_count > 2 && self.setup.sites.is_some_and(|sites| sites.has_async_replication);
        let promise = first_yes.map(|(engine, forecast)| {
            let lost = engine.voters().iter().copied().filter(|incarnation| ids.contains(&incarnation.host)).collect();
            let survivors = engine.view().iter().copied().filter(|incarnation| !ids.contains(&incarnation.host)).collect();
            let is_stopped = |id: &WorkloadId| {
                let saved = self.machines[engine.me().host.index()].saved_state.as_ref();
                saved.is_some_and(|saved| saved.stopped_by_operator.contains(id))
            };
            let desired =
                self.cluster.workloads.iter().map(|workload| workload.id).filter(|id| !is_stopped(id)).collect();
            // The destinations are unpredictable if several workloads stop and are placed one by one, if
            // drained hosts or lagging replicas compete for a workload, or if probes change the health of
            // hosts.
            let has_exact_destinations = (forecast.workloads.len() == 1
                || (hosts.len() == 1 && !departure.is_planned()))
                && engine.admin_state().drained_host_mask == 0
                && !self.setup.has_probes
                // In a planned move, the first asynchronous standby that catches up takes over.
                && !(departure.is_planned() && has_competing_async_standbys)
                // A workload that is still stopping may free up a host that is a better destination.
                && self.machines.iter().all(|machine| !machine.workload_runs.keys().any(is_stopped))
                // A restarted agent may make its host the best destination once it has read the state of its
                // replicas.
                && self.machines.iter().all(|machine| machine.process_ended_at == 0 || self.now > machine.process_ended_at + MAX_FIRST_POLL_DELAY)
                && forecast.workloads.iter().all(|workload| workload.fate == WorkloadFate::Starts)
                && engine.view().len() == reports.len()
                && answers.iter().all(|(_, other)| other.workloads == forecast.workloads);
            Promise {
                forecast: forecast.clone(),
                due: self.now + PROMISE_DEADLINE,
                lost,
                survivors,
                desired,
                has_exact_destinations,
            }
        });
        let counts = &mut self.report.forecasts;
        counts.asked += 1;
        counts.yes += u64::from(promise.is_some());
        counts.disputed += u64::from(is_disputed);
        promise
    }

    /// Whether the predicted loss is really happening. An order for a drain or a maintenance may have been
    /// refused.
    fn has_loss_begun(&self, promise: &Promise) -> bool {
        let engines = || self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.engine));
        promise.lost.iter().all(|incarnation| match promise.forecast.departure {
            DepartureKind::Drain => engines()
                .any(|engine| engine.admin_state().drained_host_mask >> incarnation.host.index() & 1 == 1),
            DepartureKind::Leave => engines().any(|engine| {
                engine.admin_state().maintenance_until.contains_key(&incarnation.host)
                    || (engine.me() == *incarnation && engine.is_leaving())
            }),
            DepartureKind::Crash | DepartureKind::Drill | DepartureKind::PowerOutage => true,
        })
    }

    pub(super) fn compare_forecast(&mut self) {
        let Some(promise) = self.forecast_comparison.pending_promise.take() else { return };
        match self.first_unfulfilled_part(&promise) {
            Some(problem)
                if self.now >= promise.due
                    && problem.ends_with(WORKLOAD_NOT_MOVED)
                    && (self.has_joined_after_its_loss(&promise)
                        || self.has_returned_with_unusable_writes(&promise)) =>
            {
                self.report.forecasts.voided += 1
            }
            Some(problem) if self.now >= promise.due => {
                self.fail(format!("forecast: {problem}, after {:?}", promise.forecast))
            }
            Some(_) => {
                self.forecast_comparison.pending_promise = Some(promise);
                self.queue.push(self.now + COMPARE_INTERVAL, SimEvent::CompareForecast);
            }
            None => self.compare_destinations(&promise),
        }
    }

    /// Whether a lost host became a voter after it was lost. This can happen until the other hosts notice
    /// that its heartbeats have stopped. Such a host has no watchdog yet, so only its BMC could prove that it
    /// is off. `PROTOCOL.md` lists this under "Known races".
    fn has_joined_after_its_loss(&self, promise: &Promise) -> bool {
        let engines = self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.engine));
        let mut voters = engines
            .filter(|engine| promise.survivors.contains(&engine.me()))
            .flat_map(|engine| engine.voters());
        let is_lost = |incarnation: &Incarnation| {
            promise.forecast.departing_hosts.iter().any(|name| name == HOST_NAMES[incarnation.host.index()])
        };
        let lacks_bmc = |incarnation: &Incarnation| {
            promise.forecast.departure == DepartureKind::PowerOutage
                || self
                    .machines
                    .iter()
                    .any(|machine| machine.unreachable_bmcs.contains(&incarnation.host.index()))
        };
        voters.any(|voter| is_lost(voter) && lacks_bmc(voter) && !promise.lost.contains(voter))
    }

    /// Whether a takeover with a loss of writes was predicted, but the lost host is back and has a failing
    /// journal. It then cannot start the workload, and only an operator may give up its newer writes.
    fn has_returned_with_unusable_writes(&self, promise: &Promise) -> bool {
        let workloads = &promise.forecast.workloads;
        workloads.iter().any(|workload| matches!(workload.fate, WorkloadFate::StartsWithLoss(_)))
            && promise.lost.iter().any(|lost| {
                let machine = &self.machines[lost.host.index()];
                machine.journal_fails && machine.incarnation.is_some_and(|current| current != *lost)
            })
    }

    /// Describes the first part of `promise` that has not come true yet.
    fn first_unfulfilled_part(&self, promise: &Promise) -> Option<String> {
        let is_drain = promise.forecast.departure == DepartureKind::Drain;
        for incarnation in &promise.survivors {
            let (machine, name) =
                (&self.machines[incarnation.host.index()], HOST_NAMES[incarnation.host.index()]);
            let engine = machine
                .process
                .as_ref()
                .map(|process| &process.engine)
                .filter(|engine| engine.me() == *incarnation);
            let Some(engine) = engine.filter(|engine| engine.is_quorate(machine.clock.time(self.now))) else {
                return Some(format!("{name} has no quorum in the life that it had"));
            };
            let is_proven = |lost: &Incarnation| {
                !engine.voters().contains(lost)
                    || engine
                        .dead_incarnations()
                        .chain(engine.isolated_incarnations())
                        .any(|proven| proven == *lost)
            };
            if !is_drain && !promise.lost.iter().all(is_proven) {
                return Some(format!("{name} has no proof"));
            }
        }
        let not_moved = promise.desired.iter().find(|id| self.new_host(promise, **id).is_none());
        not_moved.map(|id| format!("w{id} {WORKLOAD_NOT_MOVED}"))
    }

    /// Returns the host that runs the workload, ignoring the incarnations that `promise` expects to be lost.
    fn new_host(&self, promise: &Promise, id: WorkloadId) -> Option<usize> {
        self.machines.iter().position(|machine| {
            machine.incarnation.is_some_and(|me| !promise.lost.contains(&me))
                && machine.workload_runs.get(&id).is_some_and(|run| run.phase == RunPhase::Running)
        })
    }

    fn compare_destinations(&mut self, promise: &Promise) {
        self.report.forecasts.fulfilled += 1;
        self.report.forecasts.moved += promise.forecast.workloads.len() as u64;
        // Only compare after a permanent loss. Otherwise the lost host may return and take its workloads
        // back.
        let is_compared = promise.has_exact_destinations && self.forecast_comparison.is_last_loss;
        for workload in promise.forecast.workloads.iter().filter(|_| is_compared) {
            let id = self.cluster.workload_named(&workload.name).expect("configured").id;
            let actual_host = self.new_host(promise, id).map(|host| HOST_NAMES[host]);
            // A fenced host may be back before the workload has started.
            if self.new_host(promise, id).is_some_and(|host| {
                !promise
                    .survivors
                    .iter()
                    .any(|incarnation| Some(*incarnation) == self.machines[host].incarnation)
            }) {
                continue;
            }
            self.report.forecasts.new_host_compared += 1;
            if actual_host != workload.starts_on.as_deref() {
                self.fail(format!("forecast: w{id} runs on {actual_host:?}, after {:?}", promise.forecast));
            }
        }
    }

    /// Records a power loss that is not part of the timeline.
    pub(super) fn note_unplanned_loss(&mut self) {
        let known_at = self.now + ms(self.setup.suspect_ms + 2 * self.setup.heartbeat_ms);
        self.report.forecasts.voided += u64::from(self.forecast_comparison.note_fault(known_at));
    }
}

/// Marks the host's own replica as having answered, as the real agent does before it returns a status.
fn with_own_replica_answered(mut status: Status) -> Status {
    let replicas = status.workloads.iter_mut().filter_map(|workload| workload.replication.as_mut());
    replicas
        .flat_map(|replicas| &mut replicas.replicas)
        .for_each(|replica| replica.has_host_answered = replica.host == status.host);
    status
}
