//! A database whose data several hosts copy, its clients, and two rules: D1, a primary never lacks an acknowledged write (SAFE-13), and D2,
//! there are never two primaries. `generations` has the operator's commands that replace the data.

mod acknowledged;
mod disks;
mod generations;
mod migration;
mod replication;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use generations::DataReplacement;
use palisade_core::action::{OrderRequest, ReplicaOrder, ReplicaReport};
use palisade_core::record::AlarmCode;
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::event::SimEvent;
use super::machine::RunPhase;
use super::sites::SimSites;
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// The workload with copies, in each history that has one.
const REPLICATED_WORKLOAD: WorkloadId = WorkloadId(0);

/// One host's copy. All of it outlives a boot.
#[derive(Debug)]
struct SimReplica {
    writes: Vec<u32>,
    state: ReplicaState,
    sync_set: SyncSet,
    /// The hosts that the program on this host waits for as the primary, and the last order about them.
    waits_for: Vec<usize>,
    /// The standby's program stands still until then.
    hangs_until: Micros,
    /// The disk has failed under a primary, and the copy has not been made anew since.
    disk_failure: Option<disks::DiskFailure>,
    /// When the primary has last sent to this copy, and what its agent was told about that.
    last_reached_at: Micros,
    reported_following: Option<bool>,
    /// The last question whether a host has caught up: the host, the position and the number of the order.
    catch_up_query: Option<(usize, usize, u64)>,
    /// The agent that makes the copy anew.
    rebuilding_process: Option<u64>,
    /// The standby's program has reported that it cannot follow the primary.
    asks_to_reinitialise: bool,
    /// An operator wants the copy made anew, so it follows no primary until then.
    is_marked_for_rebuild: bool,
    /// The primary that the standby's program was told to follow.
    followed_primary: Option<usize>,
    /// The boot in which a guest that arrives can open the standby.
    open_in_boot: Option<u64>,
    /// On their way from the agent, and to it. Each is carried out after the one before.
    orders: VecDeque<Sent<ReplicaOrder>>,
    reports: VecDeque<Sent<ReplicaReport>>,
}

#[derive(Debug)]
struct Sent<T> {
    arrives: Micros,
    boot: u64,
    process: u64,
    content: T,
}

/// The next one that has arrived in this boot.
fn arrived<T>(sent: &mut VecDeque<Sent<T>>, boot: u64, now: Micros) -> Option<(u64, T)> {
    while sent.front().is_some_and(|next| next.arrives <= now) {
        let next = sent.pop_front()?;
        if next.boot == boot {
            return Some((next.process, next.content));
        }
    }
    None
}

/// All copies, and the writes that clients know as acknowledged.
#[derive(Debug)]
pub(super) struct SimDatabase {
    replicas: Vec<SimReplica>,
    acknowledged_writes: Vec<u32>,
    last_write: u32,
    /// The accepted losses that a primary has used.
    used_loss_acceptances: BTreeSet<u64>,
    /// The numbers of those that an operator has accepted.
    loss_acceptances: BTreeSet<u32>,
    /// When a primary could last acknowledge a write.
    last_writable_at: Micros,
    /// A standby receives at most so many writes at once.
    max_batch_size: u64,
    /// In so many of 1,000 orders about a copy, a host loses its power soon afterwards.
    power_losses: u64,
    has_lost_a_disk: bool,
    /// The copies have a network of their own, which never fails.
    has_own_network: bool,
    write_times: BTreeMap<u32, Micros>,
    last_acknowledged_write_at: Micros,
    /// This host is lost for good after all is well again.
    lost_for_good: Option<usize>,
    /// When the primary was lost for good.
    primary_lost_at: Option<Micros>,
    generations: generations::GenerationState,
    stats: ReplicationStats,
}

/// How often something happened to copies, to see what many histories have covered.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicationStats {
    /// A host became the primary.
    pub takeovers: u64,
    /// A guest has migrated live from one copy to the other.
    pub migrations: u64,
    /// A copy was made anew.
    pub remade: u64,
    /// A primary went on without the copy of a living host.
    pub left_out: u64,
    /// The disk of a primary failed.
    pub failed_disks: u64,
    /// Writes that were acknowledged.
    pub acknowledged_writes: u64,
    /// Losses that an operator accepted.
    pub operator_accepted_losses: u64,
    /// Losses that the configuration accepted.
    pub config_allowed_losses: u64,
    /// Restores, rollbacks and setups that were completed.
    pub data_replacements: u64,
    /// A host that had missed a generation started alone with older data.
    pub lone_starts: u64,
    /// A primary went on without a living standby that did not know of it.
    pub standby_timeouts: u64,
    /// Hosts that were lost for good at the end, and how many of them were the primary.
    pub lost_hosts: u64,
    /// See above.
    pub lost_primaries: u64,
    /// For how long no write was acknowledged after the primary was lost for good, in ms: all histories together.
    pub total_write_pause_ms: u64,
    /// The longest such time.
    pub longest_write_pause_ms: u64,
}

impl ReplicationStats {
    pub(super) fn add(&mut self, other: &Self) {
        self.takeovers += other.takeovers;
        self.migrations += other.migrations;
        self.remade += other.remade;
        self.left_out += other.left_out;
        self.failed_disks += other.failed_disks;
        self.acknowledged_writes += other.acknowledged_writes;
        self.operator_accepted_losses += other.operator_accepted_losses;
        self.config_allowed_losses += other.config_allowed_losses;
        self.data_replacements += other.data_replacements;
        self.lone_starts += other.lone_starts;
        self.standby_timeouts += other.standby_timeouts;
        self.lost_hosts += other.lost_hosts;
        self.lost_primaries += other.lost_primaries;
        self.total_write_pause_ms += other.total_write_pause_ms;
        self.longest_write_pause_ms = self.longest_write_pause_ms.max(other.longest_write_pause_ms);
    }
}

impl SimDatabase {
    /// `None` in a cluster without copies.
    pub(super) fn new(setup: &ClusterSetup, rng: &Rng) -> Option<Self> {
        // Where data is copied now and then, only the first copy is complete.
        let complete = if setup.replication_interval_ms.is_some() { 1 } else { setup.replica_count as u8 };
        let lives = (0..complete).filter_map(|host| Some(Incarnation::new(HostId::new(host)?, [0; 8])));
        let sync_set = SyncSet { term: 1, complete_replicas: lives.collect(), ..SyncSet::default() };
        let copy = |_| SimReplica {
            writes: Vec::new(),
            state: ReplicaState::Usable,
            sync_set: sync_set.clone(),
            waits_for: Vec::new(),
            hangs_until: 0,
            disk_failure: None,
            last_reached_at: 0,
            reported_following: None,
            catch_up_query: None,
            rebuilding_process: None,
            asks_to_reinitialise: false,
            is_marked_for_rebuild: false,
            followed_primary: None,
            open_in_boot: None,
            orders: VecDeque::new(),
            reports: VecDeque::new(),
        };
        let mut rng = rng.fork(77);
        (setup.replica_count > 0).then(|| Self {
            replicas: (0..setup.replica_count).map(copy).collect(),
            acknowledged_writes: Vec::new(),
            last_write: 0,
            used_loss_acceptances: BTreeSet::new(),
            max_batch_size: rng.pick(&[1, 2, 1000, 1000]),
            loss_acceptances: BTreeSet::new(),
            last_writable_at: 0,
            // The plot `forecast` has no loss but its own.
            power_losses: rng.pick(&[0, 30, 100, 300]) * u64::from(setup.constraints.is_empty()),
            has_lost_a_disk: !rng.chance(100),
            has_own_network: rng.chance(400),
            write_times: BTreeMap::new(),
            last_acknowledged_write_at: 0,
            lost_for_good: rng.chance(600).then(|| rng.index(setup.host_count)),
            primary_lost_at: None,
            generations: generations::GenerationState::default(),
            stats: ReplicationStats::default(),
        })
    }

    pub(super) fn stats(&self) -> ReplicationStats {
        self.stats
    }
}

impl SimWorld {
    /// A new agent numbers its orders from 1 again, so the program that keeps the copy forgets the old numbers (`StoreSyncSet::forget_order_numbers`).
    pub(super) fn forget_replica_orders(&mut self, host: usize) {
        let copy = self.database.as_mut().and_then(|database| database.replicas.get_mut(host));
        if let Some((_, _, order)) = copy.and_then(|copy| copy.catch_up_query.as_mut()) {
            *order = 0;
        }
    }

    /// A new agent reads what is on its disk.
    pub(super) fn read_replica(&mut self, host: usize) {
        let Some(copy) = self.database.as_ref().and_then(|database| database.replicas.get(host)) else {
            return;
        };
        let found = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
        if self.setup.has_late_keepers && self.rng.chance(400) {
            return self.queue_replica_report(host, found, ms(8000));
        }
        for report in
            self.is_replica_open(host).then_some(ReplicaReport::OpenForMigration).into_iter().chain([found])
        {
            self.with_engine(host, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, report, now)
            });
        }
    }

    pub(super) fn queue_replica_order(&mut self, host: usize, order: ReplicaOrder) {
        self.trace(|| format!("{}: copy: {}", HOST_NAMES[host], in_words(&order)));
        self.note_generation_out_of_reach();
        self.count_standby_timeouts(host, &order);
        self.lose_power_amid_orders(host);
        let longest = if self.rng.chance(50) { ms(1500) } else { ms(3) };
        let at = self.now + self.rng.range(200, longest);
        let boot = self.machines[host].boot_count;
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let Some(copy) = self.database.as_mut().and_then(|one| one.replicas.get_mut(host)) else { return };
        let arrives = copy.orders.back().map_or(at, |last| last.arrives.max(at));
        copy.orders.push_back(Sent { arrives, boot, process, content: order });
        self.queue.push(arrives, SimEvent::ReplicaMessage { host });
    }

    /// The program that keeps the copy reports to the agent that runs now.
    fn queue_replica_report(&mut self, host: usize, report: ReplicaReport, longest: Micros) {
        let at = self.now + self.rng.range(50, longest);
        let boot = self.machines[host].boot_count;
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let Some(copy) = self.database.as_mut().and_then(|one| one.replicas.get_mut(host)) else { return };
        let arrives = copy.reports.back().map_or(at, |last| last.arrives.max(at));
        copy.reports.push_back(Sent { arrives, boot, process, content: report });
        self.queue.push(arrives, SimEvent::ReplicaMessage { host });
    }

    /// Carries out the orders that have arrived, and hands over the reports.
    pub(super) fn step_replica(&mut self, host: usize) {
        let (boot, now) = (self.machines[host].boot_count, self.now);
        while self.machines[host].is_up {
            let Some(copy) = self.database.as_mut().and_then(|one| one.replicas.get_mut(host)) else {
                return;
            };
            if let Some((process, order)) = arrived(&mut copy.orders, boot, now) {
                if let Some(report) = self.carry_out_copy_order(host, process, order) {
                    self.queue_replica_report(host, report, 2000);
                }
            } else if let Some((process, report)) = arrived(&mut copy.reports, boot, now) {
                let report = match report {
                    ReplicaReport::LagMeasured { .. } => self.lag_report(host),
                    report => Some(report),
                };
                if let Some(report) = report.filter(|_| self.is_current_process(host, process)) {
                    self.note_needed_replicas(host, &report);
                    self.with_engine(host, |engine, now| {
                        engine.handle_replica_report(REPLICATED_WORKLOAD, report, now)
                    });
                }
            } else {
                return;
            }
        }
    }

    fn carry_out_copy_order(
        &mut self,
        host: usize,
        process: u64,
        order: ReplicaOrder,
    ) -> Option<ReplicaReport> {
        let is_alive = self.is_current_process(host, process);
        self.check_needed_replicas(host, &order);
        if order == ReplicaOrder::OpenForMigration {
            return self.open_replica(host);
        }
        let lives: Vec<Option<Incarnation>> =
            self.machines.iter().map(|machine| machine.live_incarnation().map(|(who, _)| who)).collect();
        let database = self.database.as_mut()?;
        let copy = database.replicas.get_mut(host)?;
        match order {
            // The agent has ended before it could write.
            ReplicaOrder::StoreSyncSet(_) if !is_alive => None,
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let left_out = copy
                    .sync_set
                    .complete_replicas
                    .iter()
                    .filter(|who| !sync_set.complete_replicas.contains(who));
                database.stats.left_out += left_out.filter(|who| lives.contains(&Some(**who))).count() as u64;
                copy.sync_set = sync_set.clone();
                Some(ReplicaReport::SyncSetStored(sync_set))
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } => {
                (copy.open_in_boot, copy.is_marked_for_rebuild) = (None, false);
                copy.waits_for = hosts.iter().map(|host| host.index()).collect();
                Some(ReplicaReport::WaitOrderConfirmed(order))
            }
            ReplicaOrder::FollowPrimary(primary) => {
                copy.followed_primary = Some(primary.index());
                None
            }
            ReplicaOrder::StopReplicating => {
                copy.followed_primary = None;
                None
            }
            ReplicaOrder::Rebuild => {
                copy.is_marked_for_rebuild = true;
                None
            }
            // No operator wants that here.
            ReplicaOrder::RunTask(_) | ReplicaOrder::OpenForMigration => None,
            ReplicaOrder::Reinitialise { .. } if !is_alive => None,
            ReplicaOrder::Reinitialise { primary, .. } => {
                copy.followed_primary = Some(primary.index());
                if !std::mem::take(&mut copy.asks_to_reinitialise) {
                    return None;
                }
                (copy.state, copy.disk_failure, copy.is_marked_for_rebuild) =
                    (ReplicaState::Partial, None, false);
                // The file beside the data is replaced with the data.
                copy.sync_set = SyncSet::default();
                copy.rebuilding_process = Some(process);
                copy.writes.clear();
                database.stats.remade += 1;
                Some(ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() })
            }
            ReplicaOrder::AwaitCatchUp { host, order_number: order } => {
                if is_alive {
                    copy.catch_up_query = Some((host.index(), copy.writes.len(), order));
                }
                None
            }
        }
    }

    /// A host loses its power while an agent is busy with its copy: the agent's own host, or another one.
    fn lose_power_amid_orders(&mut self, host: usize) {
        let is_mended = self.is_repaired();
        let hosts = self.machines.len();
        let Some(power_losses) = self.database.as_ref().filter(|_| !is_mended).map(|one| one.power_losses)
        else {
            return;
        };
        if !self.expects_no_harm && self.rng.chance(power_losses) {
            let lost = if self.rng.chance(500) { host } else { self.rng.index(hosts) };
            let (at, back) = (self.now + self.rng.log_range(10, ms(200)), ms(self.rng.log_range(50, 20_000)));
            self.queue.push(at, SimEvent::PowerLossAmidOrders { host: lost, back_after: back });
        }
    }

    /// A host gets an empty disk, if another host has a copy.
    pub(super) fn lose_replica(&mut self, host: usize) {
        let Some(database) = &mut self.database else { return };
        let has_copy =
            |(other, copy): (usize, &SimReplica)| other != host && copy.state == ReplicaState::Usable;
        if database.has_lost_a_disk
            || host >= database.replicas.len()
            || !database.replicas.iter().enumerate().any(has_copy)
        {
            return;
        }
        database.has_lost_a_disk = true;
        let copy = &mut database.replicas[host];
        copy.writes.clear();
        copy.state = ReplicaState::Absent;
        copy.sync_set = SyncSet::default();
        self.trace(|| format!("{}: has an empty disk", HOST_NAMES[host]));
    }

    /// An operator does what the alarms about copies say. If no host can start the database, the copy with the most writes is chosen.
    pub(super) fn operator_repairs_replicas(&mut self) {
        let Some(database) = &self.database else { return };
        if let Some(primary) = (0..database.replicas.len()).find(|host| self.is_primary(*host)) {
            let own = &database.replicas[primary].sync_set;
            let is_apart = |copy: &SimReplica| !own.descends_from(&copy.sync_set);
            if self.has_diverged_alarm(primary) || self.copies_that_may_run().any(|(_, copy)| is_apart(copy))
            {
                self.operator_sets_desired(primary, usize::from(REPLICATED_WORKLOAD.0), false);
            } else if database.replicas[primary].runs_without_disk() {
                // The other host may be drained, or the workload may have failed there too often.
                self.operator_drains(primary, 1 - primary, false);
                (0..self.setup.replica_count).for_each(|host| {
                    self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), true)
                });
            }
            return;
        }
        let longest = self.copies_that_may_run().max_by_key(|(_, copy)| copy.writes.len());
        match longest.map(|(host, _)| host) {
            Some(host) => {
                let is_accepted = self.operator_accepts_loss(host);
                if !is_accepted && self.has_diverged_alarm(host) {
                    // The agent has named another host whose copy is in sync.
                    let _ = (0..self.setup.replica_count).any(|other| self.operator_accepts_loss(other));
                }
            }
            // The host with the only usable copy is named again.
            None if self.setup.removed_replica_host.take().is_some() => self.change_configuration(),
            None => {}
        }
    }

    /// The usable copies of the hosts that exist, and that the configuration names.
    fn copies_that_may_run(&self) -> impl Iterator<Item = (usize, &SimReplica)> {
        let may_run =
            |host: usize| !self.machines[host].is_broken && self.setup.removed_replica_host != Some(host);
        let copies = self.database.iter().flat_map(|database| database.replicas.iter().enumerate());
        copies.filter(move |(host, copy)| copy.state == ReplicaState::Usable && may_run(*host))
    }

    fn has_diverged_alarm(&self, host: usize) -> bool {
        let machine = &self.machines[host];
        let status =
            machine.process.as_ref().map(|process| process.engine.status(machine.clock.time(self.now)));
        status.is_some_and(|status| status.alarm(AlarmCode::ReplicasDiverged).is_some())
    }

    /// Returns whether the agent has accepted the order.
    pub(super) fn operator_accepts_loss(&mut self, host: usize) -> bool {
        if self.machines[host].is_frozen {
            return false;
        }
        let loss = self.rng.next_u64();
        let mut answer = None;
        if let Some(database) = &mut self.database {
            database.loss_acceptances.insert(loss as u32);
        }
        self.with_engine(host, |engine, now| {
            let (reason, by) = ("the other copy is lost".to_owned(), "root".to_owned());
            let order = OrderRequest::AcceptLoss {
                workload: REPLICATED_WORKLOAD,
                generation_nonce: loss,
                reason,
                ordered_by: by,
            };
            answer = Some(engine.handle_request(order, now));
        });
        self.trace(|| format!("{}: an operator accepts a loss: {answer:?}", HOST_NAMES[host]));
        answer.is_some_and(|answer| answer.is_ok())
    }

    pub(super) fn has_no_primary(&self) -> bool {
        self.database.is_some() && !(0..self.machines.len()).any(|host| self.is_primary(host))
    }

    pub(super) fn is_primary(&self, host: usize) -> bool {
        self.machines[host]
            .workload_runs
            .get(&REPLICATED_WORKLOAD)
            .is_some_and(|run| run.phase == RunPhase::Running && run.has_program)
    }

    pub(super) fn note_takeover(&mut self, id: WorkloadId) {
        if let Some(database) = self.database.as_mut().filter(|_| id == REPLICATED_WORKLOAD) {
            database.stats.takeovers += 1;
            database.replicas.iter_mut().for_each(|copy| copy.reported_following = None);
        }
        self.check_replicas();
    }

    /// The configuration no longer names this host for the workload.
    pub(super) fn remove_replica(&mut self, host: usize) {
        // One copy may be lost for good later.
        if self.setup.replica_count < 3 || self.setup.removed_replica_host.is_some() {
            return;
        }
        self.setup.removed_replica_host = Some(host);
        self.change_configuration();
    }

    pub(super) fn change_configuration(&mut self) {
        self.cluster = self.setup.to_config();
        for host in 0..self.machines.len() {
            let at = self.now + self.rng.below(ms(3000));
            self.queue.push(at, SimEvent::Reload { host });
        }
    }

    pub(super) fn reload(&mut self, host: usize) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        self.with_engine(host, |engine, now| {
            engine.handle_reload(cluster, now).expect("a configuration that every host takes");
        });
    }

    pub(super) fn hang_standby(&mut self, host: usize, length: Micros) {
        let until = self.now + length;
        if let Some(copy) = self.database.as_mut().and_then(|database| database.replicas.get_mut(host)) {
            copy.hangs_until = until;
        }
    }

    /// D3: once all copies count, one host may be lost for good. True if one is.
    pub(super) fn lose_host_permanently(&mut self) -> bool {
        let Some(host) = self.database.as_mut().and_then(|database| database.lost_for_good.take()) else {
            return false;
        };
        self.trace(|| format!("--- {} is lost for good", HOST_NAMES[host]));
        let (was_primary, now) = (self.is_primary(host), self.now);
        if let Some(database) = &mut self.database {
            database.stats.lost_hosts += 1;
            database.primary_lost_at = was_primary.then_some(now);
        }
        self.machines[host].is_broken = true;
        self.lose_power(host, None);
        true
    }

    /// D3: after the last fault, the database acknowledges writes again, and waits for the copies of all living hosts.
    pub(super) fn database_problem(&self, healed: Micros) -> Option<String> {
        let database = self.database.as_ref()?;
        let Some(primary) = (0..database.replicas.len()).find(|host| self.is_primary(*host)) else {
            return Some("the database has no primary".to_owned());
        };
        if database.last_acknowledged_write_at <= healed {
            return Some(format!("{} is primary, and acknowledges no write", HOST_NAMES[primary]));
        }
        if database.replicas[primary].runs_without_disk() {
            return Some(format!("{} is primary without its disk", HOST_NAMES[primary]));
        }
        if let Some(host) = (0..database.replicas.len()).find(|host| self.is_replica_open(*host)) {
            return Some(format!("the copy of {} is still open", HOST_NAMES[host]));
        }
        let process = self.machines[primary].process.as_ref();
        let Some(sync_set) =
            process.and_then(|process| process.engine.sync_set_in_force(REPLICATED_WORKLOAD))
        else {
            return Some("the register is not in force".to_owned());
        };
        // A workload that runs on a host that the configuration no longer names for it goes on there.
        let is_named = |host: usize| self.setup.removed_replica_host != Some(host) || host == primary;
        let has_copy = |host: &usize| !self.machines[*host].is_broken && is_named(*host);
        let living: Vec<usize> = (0..database.replicas.len()).filter(has_copy).collect();
        let counts = |host: usize| {
            let is_this =
                |who: &Incarnation| who.host.index() == host && self.machines[host].incarnation == Some(*who);
            sync_set.complete_replicas.iter().any(is_this)
        };
        if sync_set.complete_replicas.len() > living.len() {
            return Some("a lost copy still counts".to_owned());
        }
        // A copy that is made now and then, or asynchronously, does not count, but it has to be of use when the primary is lost.
        let is_sound = |host: &usize| {
            let (copy, writes) = (&database.replicas[*host], &database.replicas[primary].writes);
            let is_far = |sites: SimSites| {
                sites.has_async_replication && sites.site_of(*host) != sites.site_of(primary)
            };
            match self.setup.replication_interval_ms.is_some() || self.setup.sites.is_some_and(is_far) {
                true => copy.state == ReplicaState::Usable && writes.starts_with(&copy.writes),
                false => counts(*host),
            }
        };
        let lacking =
            living.into_iter().find(|host| !is_sound(host) || database.replicas[*host].is_marked_for_rebuild);
        lacking.map(|host| format!("the copy of {} does not count", HOST_NAMES[host]))
    }
}

fn in_words(order: &ReplicaOrder) -> String {
    match order {
        ReplicaOrder::StoreSyncSet(sync_set) => {
            let by = sync_set.written_by.map(super::world::format_incarnation).unwrap_or_default();
            let complete = super::world::format_incarnations(sync_set.complete_replicas.iter().copied());
            format!("store {}.{} by {by} {complete}", sync_set.term, sync_set.version)
        }
        ReplicaOrder::WaitForStandbys { hosts, .. } => {
            format!("wait for {:?}", hosts.iter().map(|host| HOST_NAMES[host.index()]).collect::<Vec<_>>())
        }
        ReplicaOrder::Rebuild => "stop, so that the copy can be made anew".to_owned(),
        ReplicaOrder::RunTask(task) => format!("{task:?}"),
        ReplicaOrder::OpenForMigration => "open".to_owned(),
        ReplicaOrder::StopReplicating => "end".to_owned(),
        ReplicaOrder::FollowPrimary(host) => format!("follow {}", HOST_NAMES[host.index()]),
        ReplicaOrder::Reinitialise { primary: host, .. } => {
            format!("make it anew from {}", HOST_NAMES[host.index()])
        }
        ReplicaOrder::AwaitCatchUp { host, order_number: order } => {
            format!("has {} caught up? ({order})", HOST_NAMES[host.index()])
        }
    }
}
