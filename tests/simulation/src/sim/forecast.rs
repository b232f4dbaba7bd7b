//! Before each injected loss, every member is asked for its forecast. A "yes" of any member is then compared with what happens.
//!
//! A "yes" promises that, within [`KEPT_WITHIN`], each host that stays has a quorum in the same life, the lost hosts are dead or isolated,
//! and every workload runs without them. Two rules excuse a "yes" from the comparison, and [`ForecastStats`] counts both:
//! - *Unknowable*: an earlier fault is one that no host can have noticed yet ([`SimWorld::detection_delay`]).
//! - *Voided*: another fault is injected before the promise is kept, or a lost host was just joining.

use palisade_core::status::{DepartureKind, Forecast, Status, VoteSufficiency, WorkloadFate};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::event::SimEvent;
use super::faults::{BmcMode, Fault};
use super::hosts::MAX_FIRST_POLL_DELAY;
use super::machine::RunPhase;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, ms};

/// Longer than the slowest proof, which is a watchdog's, with the starts of all workloads after it.
const KEPT_WITHIN: Micros = ms(60_000);
/// How often an open promise is compared with the world.
const COMPARE_EVERY: Micros = ms(100);
/// A host asks the witness so often while it does not need its vote.
const BEACON_EVERY: u64 = 5000;
/// The last part of a promise that is compared.
const DOWN: &str = "does not run on another host";

/// What became of the forecasts of one history, or of many.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForecastStats {
    /// The losses before which the members were asked.
    pub asked: u64,
    /// Those for which a member said yes.
    pub yes: u64,
    /// Those for which another member with a quorum said no, because a heartbeat was on its way.
    pub disputed: u64,
    /// A "yes" after a fault that no host could know.
    pub unknowable: u64,
    /// A "yes" that a later fault, or the join of a lost host, has overtaken.
    pub voided: u64,
    /// A "yes" that came true.
    pub fulfilled: u64,
    /// The workloads that have moved to another host in these.
    pub moved: u64,
    /// Those of them whose new host was compared too.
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
    /// From when on the hosts can know every fault so far.
    known_from: Micros,
    open: Option<Promise>,
    /// The history ends with its first [`Fault::FinalHostLoss`], or with the promise about it.
    pub(super) is_last_loss: bool,
}

#[derive(Debug)]
struct Promise {
    prediction: Forecast,
    due: Micros,
    lost: Vec<Incarnation>,
    survivors: Vec<Incarnation>,
    /// The workloads that are to run.
    desired: Vec<WorkloadId>,
    /// Whether the new hosts depend on no race.
    names_hosts: bool,
}

impl ForecastComparison {
    pub(super) fn new(setup: &ClusterSetup) -> Self {
        // No driver of data that is copied now and then accepts `replication = "async"`.
        let is_unreal = setup.replication_interval_ms.is_some()
            && setup.sites.is_some_and(|sites| sites.has_async_replication);
        Self {
            known_from: if setup.exceeds_drift_bound || is_unreal { Micros::MAX } else { 0 },
            ..Self::default()
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_last_loss && self.open.is_none()
    }

    /// A fault happens, of which the hosts know from `known` on. True if that voids a promise.
    fn disturb(&mut self, known: Micros) -> bool {
        self.known_from = self.known_from.max(known);
        self.open.take().is_some()
    }
}

impl SimWorld {
    /// Injects a fault. Before a loss, the members are asked.
    pub(super) fn inject(&mut self, fault: Fault) {
        let is_knowable = self.now >= self.forecast_comparison.known_from && !self.hides_a_fault();
        let known = Self::detection_delay(&self.setup, &fault).map_or(Micros::MAX, |after| self.now + after);
        self.report.forecasts.voided += u64::from(self.forecast_comparison.disturb(known));
        let promise = self.loss_in(&fault).and_then(|(hosts, departure)| self.ask_members(&hosts, departure));
        self.libvirt.note_disturbance();
        self.apply_fault(fault);
        match promise {
            Some(promise) if is_knowable && self.has_begun(&promise) => {
                self.trace(|| format!("forecast: yes: {:?}", promise.prediction));
                self.forecast_comparison.open = Some(promise);
                self.queue.push(self.now + COMPARE_EVERY, SimEvent::CompareForecast);
            }
            Some(_) => self.report.forecasts.unknowable += 1,
            None => {}
        }
    }

    /// After how long the hosts know of a fault. `None`: no host ever reports it, as with a BMC that lies, or a start that will fail.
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
            Fault::WitnessLinkCut { .. } => BEACON_EVERY + 2 * setup.lease_ms,
            // The other probe has its host fence itself, which is a further loss.
            Fault::ProbeFails { probe: 0, .. } => 10 * super::probe_failures::PROBE_INTERVAL_MS,
            Fault::StandbyHangs { .. } if setup.sites.is_none_or(|sites| !sites.has_async_replication) => {
                1000 + silence
            }
            _ => return None,
        }))
    }

    /// A new agent has not written to its broken journal yet, or an agent is going to restart when its disk has answered.
    fn hides_a_fault(&self) -> bool {
        self.machines.iter().filter(|machine| machine.journal_fails).any(|machine| {
            let engine = machine.process.as_ref().map(|process| &process.engine);
            engine.is_none_or(|engine| {
                engine.is_restart_pending() || engine.status(machine.clock.time(self.now)).journal.is_writable
            })
        })
    }

    /// The hosts of a [`Fault::FinalHostLoss`] go.
    pub(super) fn lose_hosts(&mut self, hosts: &[usize], departure: DepartureKind, hangs: bool) {
        self.forecast_comparison.is_last_loss = true;
        let can_order = |host: &usize| {
            let machine = &self.machines[*host];
            let now = machine.clock.time(self.now);
            !machine.journal_fails
                && machine.process.as_ref().is_some_and(|process| process.engine.is_quorate(now))
        };
        let on = (0..self.machines.len()).find(can_order).unwrap_or(0);
        match (departure, self.setup.sites, hosts) {
            (DepartureKind::Drain, Some(sites), [first, _, ..]) => {
                self.operator_orders_site(on, sites.site_of(*first), true)
            }
            (DepartureKind::Drain, ..) => hosts.iter().for_each(|host| self.operator_drains(on, *host, true)),
            (DepartureKind::Leave, ..) => hosts.iter().for_each(|host| self.request_leave(*host, None)),
            (DepartureKind::Crash | DepartureKind::Drill, ..) if hangs => {
                hosts.iter().for_each(|host| self.freeze(*host, 2 * KEPT_WITHIN));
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

    fn loss_in(&self, fault: &Fault) -> Option<(Vec<usize>, DepartureKind)> {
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

    /// The first "yes" of a member, if there is one.
    fn ask_members(&mut self, hosts: &[usize], departure: DepartureKind) -> Option<Promise> {
        let ids: Vec<HostId> = hosts.iter().filter_map(|host| HostId::new(*host as u8)).collect();
        let agents = || {
            let awake = self.machines.iter().filter(|machine| !machine.is_frozen);
            awake
                .filter_map(|machine| Some((&machine.process.as_ref()?.engine, machine.clock.time(self.now))))
        };
        let reports: Vec<Status> = agents().map(|(engine, now)| with_keeper(engine.status(now))).collect();
        let members = agents().filter(|(engine, now)| engine.is_quorate(*now));
        let answers: Vec<_> =
            members.map(|(engine, now)| (engine, engine.forecast(&ids, departure, &reports, now))).collect();
        // A host that is out already cannot be lost.
        let yes = answers.iter().find(|(_, prediction)| {
            prediction.is_safe() && prediction.quorum.votes != VoteSufficiency::Unaffected
        });
        let is_disputed = yes.is_some() && answers.iter().any(|(_, prediction)| !prediction.is_safe());
        let promise = yes.map(|(engine, prediction)| {
            let lost = engine.voters().iter().copied().filter(|who| ids.contains(&who.host)).collect();
            let survivors = engine.view().iter().copied().filter(|who| !ids.contains(&who.host)).collect();
            let stopped = |id: &WorkloadId| {
                let saved = self.machines[engine.me().host.index()].saved_state.as_ref();
                saved.is_some_and(|saved| saved.stopped_by_operator.contains(id))
            };
            let desired =
                self.cluster.workloads.iter().map(|workload| workload.id).filter(|id| !stopped(id)).collect();
            // Workloads that stop one by one are placed one by one. Drained hosts, and copies within `max_loss`, race each other. Probes
            // change the health of hosts meanwhile.
            let names_hosts = (prediction.workloads.len() == 1
                || (hosts.len() == 1 && !departure.is_planned()))
                && engine.admin_state().drained_host_mask == 0
                && !self.setup.has_probes
                // A workload that still stops may free a better host.
                && self.machines.iter().all(|machine| !machine.workload_runs.keys().any(stopped))
                // A restarted agent may be the better host once it has read the state of its replicas.
                && self.machines.iter().all(|machine| machine.process_ended_at == 0 || self.now > machine.process_ended_at + MAX_FIRST_POLL_DELAY)
                && prediction.workloads.iter().all(|workload| workload.fate == WorkloadFate::Starts)
                && engine.view().len() == reports.len()
                && answers.iter().all(|(_, other)| other.workloads == prediction.workloads);
            Promise {
                prediction: prediction.clone(),
                due: self.now + KEPT_WITHIN,
                lost,
                survivors,
                desired,
                names_hosts,
            }
        });
        let counts = &mut self.report.forecasts;
        counts.asked += 1;
        counts.yes += u64::from(promise.is_some());
        counts.disputed += u64::from(is_disputed);
        promise
    }

    /// An order for a drain or a maintenance may have been refused.
    fn has_begun(&self, promise: &Promise) -> bool {
        let engines = || self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.engine));
        promise.lost.iter().all(|who| match promise.prediction.departure {
            DepartureKind::Drain => {
                engines().any(|engine| engine.admin_state().drained_host_mask >> who.host.index() & 1 == 1)
            }
            DepartureKind::Leave => engines().any(|engine| {
                engine.admin_state().maintenance_until.contains_key(&who.host)
                    || (engine.me() == *who && engine.is_leaving())
            }),
            DepartureKind::Crash | DepartureKind::Drill | DepartureKind::PowerOutage => true,
        })
    }

    pub(super) fn compare_forecast(&mut self) {
        let Some(promise) = self.forecast_comparison.open.take() else { return };
        match self.unkept(&promise) {
            Some(what)
                if self.now >= promise.due
                    && what.ends_with(DOWN)
                    && self.has_joined_after_its_loss(&promise) =>
            {
                self.report.forecasts.voided += 1
            }
            Some(what) if self.now >= promise.due => {
                self.fail(format!("forecast: {what}, after {:?}", promise.prediction))
            }
            Some(_) => {
                self.forecast_comparison.open = Some(promise);
                self.queue.push(self.now + COMPARE_EVERY, SimEvent::CompareForecast);
            }
            None => self.compare_hosts(&promise),
        }
    }

    /// A host can be added to the voters for `suspect` after its last heartbeat. It has no watchdog yet, so nothing proves it off without its
    /// BMC. `limits.md` lists this gap.
    fn has_joined_after_its_loss(&self, promise: &Promise) -> bool {
        let engines = self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.engine));
        let mut voters = engines
            .filter(|engine| promise.survivors.contains(&engine.me()))
            .flat_map(|engine| engine.voters());
        let is_lost = |who: &Incarnation| {
            promise.prediction.departing_hosts.iter().any(|name| name == HOST_NAMES[who.host.index()])
        };
        promise.prediction.departure == DepartureKind::PowerOutage
            && voters.any(|who| is_lost(who) && !promise.lost.contains(who))
    }

    /// The first part of a promise that has not come true so far.
    fn unkept(&self, promise: &Promise) -> Option<String> {
        let is_drain = promise.prediction.departure == DepartureKind::Drain;
        for who in &promise.survivors {
            let (machine, name) = (&self.machines[who.host.index()], HOST_NAMES[who.host.index()]);
            let engine =
                machine.process.as_ref().map(|process| &process.engine).filter(|engine| engine.me() == *who);
            let Some(engine) = engine.filter(|engine| engine.is_quorate(machine.clock.time(self.now))) else {
                return Some(format!("{name} has no quorum in the life that it had"));
            };
            let is_proven = |lost: &Incarnation| {
                !engine.voters().contains(lost)
                    || engine
                        .dead_incarnations()
                        .chain(engine.isolated_incarnations())
                        .any(|one| one == *lost)
            };
            if !is_drain && !promise.lost.iter().all(is_proven) {
                return Some(format!("{name} has no proof"));
            }
        }
        let down = promise.desired.iter().find(|id| self.new_host(promise, **id).is_none());
        down.map(|id| format!("w{id} {DOWN}"))
    }

    /// The host on which a workload runs, unless that is a life which was to go.
    fn new_host(&self, promise: &Promise, id: WorkloadId) -> Option<usize> {
        self.machines.iter().position(|machine| {
            machine.incarnation.is_some_and(|me| !promise.lost.contains(&me))
                && machine.workload_runs.get(&id).is_some_and(|run| run.phase == RunPhase::Running)
        })
    }

    fn compare_hosts(&mut self, promise: &Promise) {
        self.report.forecasts.fulfilled += 1;
        self.report.forecasts.moved += promise.prediction.workloads.len() as u64;
        // In the other plots, a lost host may return before its workloads have started.
        let is_compared = promise.names_hosts && self.forecast_comparison.is_last_loss;
        for workload in promise.prediction.workloads.iter().filter(|_| is_compared) {
            let id = self.cluster.workload_named(&workload.name).expect("configured").id;
            let on = self.new_host(promise, id).map(|host| HOST_NAMES[host]);
            // A fenced host may be back before the workload has started.
            if self.new_host(promise, id).is_some_and(|host| {
                !promise.survivors.iter().any(|who| Some(*who) == self.machines[host].incarnation)
            }) {
                continue;
            }
            self.report.forecasts.new_host_compared += 1;
            if on != workload.starts_on.as_deref() {
                self.fail(format!("forecast: w{id} runs on {on:?}, after {:?}", promise.prediction));
            }
        }
    }

    /// A host loses its power apart from the timeline.
    pub(super) fn note_unplanned_loss(&mut self) {
        let known = self.now + ms(self.setup.suspect_ms + 2 * self.setup.heartbeat_ms);
        self.report.forecasts.voided += u64::from(self.forecast_comparison.disturb(known));
    }
}

/// An agent adds to its status that the program which keeps its copy has answered.
fn with_keeper(mut status: Status) -> Status {
    let copies = status.workloads.iter_mut().filter_map(|workload| workload.replication.as_mut());
    copies
        .flat_map(|copies| &mut copies.replicas)
        .for_each(|copy| copy.has_host_answered = copy.host == status.host);
    status
}
