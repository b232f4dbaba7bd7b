//! Simulates a replicated database and its clients.
//!
//! The main invariants (`witness/proto/PROTOCOL.md`) are D1, that a primary never lacks an acknowledged write
//! (SAFE-13), and D2, that there are never two primaries. Each host's *keeper* is the process that manages
//! its replica: it executes the agent's orders and sends reports back. The *sync set* is the stored list of
//! the replicas that have every acknowledged write.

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

/// The replicated workload, in histories that have one.
const REPLICATED_WORKLOAD: WorkloadId = WorkloadId(0);

/// The replica on one host. This state survives a reboot.
#[derive(Debug)]
struct SimReplica {
    writes: Vec<u32>,
    state: ReplicaState,
    sync_set: SyncSet,
    /// The standbys that must confirm each write while this replica is the primary.
    waits_for: Vec<usize>,
    /// The standby hangs until this time.
    hangs_until: Micros,
    /// Set if the disk failed while this replica was the primary, until the replica is rebuilt.
    disk_failure: Option<disks::DiskFailure>,
    /// When this standby last received from the primary.
    last_reached_at: Micros,
    reported_following: Option<bool>,
    /// An unanswered `AwaitCatchUp` order: the standby, the log position that it must reach, and the order
    /// number.
    catch_up_query: Option<(usize, usize, u64)>,
    /// The agent process that is rebuilding this replica.
    rebuilding_process: Option<u64>,
    /// The keeper has reported that this standby cannot follow the primary.
    asks_to_reinitialise: bool,
    /// An operator has ordered a rebuild. Until the rebuild begins, this replica follows no primary.
    is_marked_for_rebuild: bool,
    /// The primary that this standby was told to follow.
    followed_primary: Option<usize>,
    /// The boot in which this standby was opened for an incoming live migration.
    open_in_boot: Option<u64>,
    /// The orders in transit from the agent, and the reports in transit to it. Both are delivered in order.
    orders: VecDeque<InTransit<ReplicaOrder>>,
    reports: VecDeque<InTransit<ReplicaReport>>,
}

#[derive(Debug)]
struct InTransit<T> {
    arrives_at: Micros,
    boot: u64,
    process: u64,
    content: T,
}

/// Removes the next message that has arrived, and returns it with the id of its agent process. Messages from
/// earlier boots are dropped.
fn pop_arrived<T>(messages: &mut VecDeque<InTransit<T>>, boot: u64, now: Micros) -> Option<(u64, T)> {
    while messages.front().is_some_and(|next| next.arrives_at <= now) {
        let next = messages.pop_front()?;
        if next.boot == boot {
            return Some((next.process, next.content));
        }
    }
    None
}

/// All replicas, and the writes that have been acknowledged to clients.
#[derive(Debug)]
pub(super) struct SimDatabase {
    replicas: Vec<SimReplica>,
    acknowledged_writes: Vec<u32>,
    last_write: u32,
    /// The ids of the accepted data losses that a primary has already used.
    used_loss_acceptances: BTreeSet<u64>,
    /// The low 32 bits of the id of each data loss that an operator has accepted.
    loss_acceptances: BTreeSet<u32>,
    /// When a primary could last acknowledge a write.
    last_writable_at: Micros,
    /// The maximum number of writes that a standby receives at once.
    max_batch_size: u64,
    /// The probability that a host loses power soon after an order to a replica.
    power_loss_permille: u64,
    /// Whether no replica may lose its disk, either because this history allows no such loss or because one
    /// has already happened.
    is_disk_loss_ruled_out: bool,
    /// Replication uses a separate network, which never fails.
    has_own_network: bool,
    write_times: BTreeMap<u32, Micros>,
    last_acknowledged_write_at: Micros,
    /// A host that will be lost permanently once the cluster has recovered.
    host_to_lose: Option<usize>,
    /// When the primary was lost permanently.
    primary_lost_at: Option<Micros>,
    generations: generations::GenerationState,
    stats: ReplicationStats,
}

/// Counts replication events, to show what a set of histories has covered.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicationStats {
    /// A host became the primary.
    pub takeovers: u64,
    /// A VM has migrated live from one replica to the other.
    pub migrations: u64,
    /// A replica was rebuilt.
    pub remade: u64,
    /// A primary removed the replica of a live host from the sync set.
    pub left_out: u64,
    /// The disk of a primary failed.
    pub failed_disks: u64,
    /// Writes that were acknowledged.
    pub acknowledged_writes: u64,
    /// Data losses that an operator accepted.
    pub operator_accepted_losses: u64,
    /// Data losses that the `max_loss` setting allowed.
    pub config_allowed_losses: u64,
    /// Restores, rollbacks and setups that were completed.
    pub data_replacements: u64,
    /// A host that had missed a replacement of the data started alone with the older data.
    pub lone_starts: u64,
    /// A primary stopped waiting for a silent standby that was not proven dead.
    pub standby_timeouts: u64,
    /// Hosts that were lost permanently at the end of a history.
    pub lost_hosts: u64,
    /// How many of `lost_hosts` were the primary.
    pub lost_primaries: u64,
    /// The total time without acknowledged writes after the permanent loss of a primary.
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
    /// Creates the database, or returns `None` if the cluster has no replicas.
    pub(super) fn new(setup: &ClusterSetup, rng: &Rng) -> Option<Self> {
        // With periodic replication, only the first replica is in sync.
        let in_sync_count =
            if setup.replication_interval_ms.is_some() { 1 } else { setup.replica_count as u8 };
        let incarnations =
            (0..in_sync_count).filter_map(|host| Some(Incarnation::new(HostId::new(host)?, [0; 8])));
        let sync_set = SyncSet { term: 1, complete_replicas: incarnations.collect(), ..SyncSet::default() };
        let replica = |_| SimReplica {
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
            replicas: (0..setup.replica_count).map(replica).collect(),
            acknowledged_writes: Vec::new(),
            last_write: 0,
            used_loss_acceptances: BTreeSet::new(),
            max_batch_size: rng.pick(&[1, 2, 1000, 1000]),
            loss_acceptances: BTreeSet::new(),
            last_writable_at: 0,
            // Histories that test forecasts must have no unplanned power losses. Only those histories have
            // placement constraints.
            power_loss_permille: rng.pick(&[0, 30, 100, 300]) * u64::from(setup.constraints.is_empty()),
            is_disk_loss_ruled_out: !rng.chance(100),
            has_own_network: rng.chance(400),
            write_times: BTreeMap::new(),
            last_acknowledged_write_at: 0,
            host_to_lose: rng.chance(600).then(|| rng.index(setup.host_count)),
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
    /// Invalidates the number of an unanswered order, because a new agent numbers its orders from 1 again.
    /// The real keeper does the same.
    pub(super) fn forget_replica_orders(&mut self, host: usize) {
        let replica = self.database.as_mut().and_then(|database| database.replicas.get_mut(host));
        if let Some((_, _, order)) = replica.and_then(|replica| replica.catch_up_query.as_mut()) {
            *order = 0;
        }
    }

    /// Reports the replica's on-disk state to the agent.
    pub(super) fn read_replica(&mut self, host: usize) {
        let Some(replica) = self.database.as_ref().and_then(|database| database.replicas.get(host)) else {
            return;
        };
        let found = ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() };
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
        self.trace(|| format!("{}: copy: {}", HOST_NAMES[host], describe_order(&order)));
        self.note_quorum_without_generation();
        self.count_standby_timeouts(host, &order);
        self.lose_power_amid_orders(host);
        let max_delay = if self.rng.chance(50) { ms(1500) } else { ms(3) };
        let at = self.now + self.rng.range(200, max_delay);
        let boot = self.machines[host].boot_count;
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let Some(replica) = self.database.as_mut().and_then(|database| database.replicas.get_mut(host))
        else {
            return;
        };
        let arrives_at = replica.orders.back().map_or(at, |last| last.arrives_at.max(at));
        replica.orders.push_back(InTransit { arrives_at, boot, process, content: order });
        self.queue.push(arrives_at, SimEvent::ReplicaMessage { host });
    }

    /// Sends a report from the keeper to the current agent process, with a random delay of up to `max_delay`.
    fn queue_replica_report(&mut self, host: usize, report: ReplicaReport, max_delay: Micros) {
        let at = self.now + self.rng.range(50, max_delay);
        let boot = self.machines[host].boot_count;
        let Some(process) = self.machines[host].process.as_ref().map(|process| process.id) else { return };
        let Some(replica) = self.database.as_mut().and_then(|database| database.replicas.get_mut(host))
        else {
            return;
        };
        let arrives_at = replica.reports.back().map_or(at, |last| last.arrives_at.max(at));
        replica.reports.push_back(InTransit { arrives_at, boot, process, content: report });
        self.queue.push(arrives_at, SimEvent::ReplicaMessage { host });
    }

    /// Carries out the orders that have arrived, and hands over the reports.
    pub(super) fn step_replica(&mut self, host: usize) {
        let (boot, now) = (self.machines[host].boot_count, self.now);
        while self.machines[host].is_up {
            let Some(replica) = self.database.as_mut().and_then(|database| database.replicas.get_mut(host))
            else {
                return;
            };
            if let Some((process, order)) = pop_arrived(&mut replica.orders, boot, now) {
                if let Some(report) = self.execute_replica_order(host, process, order) {
                    self.queue_replica_report(host, report, 2000);
                }
            } else if let Some((process, report)) = pop_arrived(&mut replica.reports, boot, now) {
                let report = match report {
                    ReplicaReport::LagMeasured { .. } => self.lag_report(host),
                    report => Some(report),
                };
                if let Some(report) = report.filter(|_| self.is_current_process(host, process)) {
                    self.note_sync_set_at_disk_failure(host, &report);
                    self.with_engine(host, |engine, now| {
                        engine.handle_replica_report(REPLICATED_WORKLOAD, report, now)
                    });
                }
            } else {
                return;
            }
        }
    }

    fn execute_replica_order(
        &mut self,
        host: usize,
        process: u64,
        order: ReplicaOrder,
    ) -> Option<ReplicaReport> {
        let is_alive = self.is_current_process(host, process);
        self.check_no_replica_removed(host, &order);
        if order == ReplicaOrder::OpenForMigration {
            return self.open_replica(host);
        }
        let incarnations: Vec<Option<Incarnation>> = self
            .machines
            .iter()
            .map(|machine| machine.live_incarnation().map(|(incarnation, _)| incarnation))
            .collect();
        let database = self.database.as_mut()?;
        let replica = database.replicas.get_mut(host)?;
        match order {
            // The agent ended before it could write the sync set.
            ReplicaOrder::StoreSyncSet(_) if !is_alive => None,
            ReplicaOrder::StoreSyncSet(sync_set) => {
                let left_out = replica
                    .sync_set
                    .complete_replicas
                    .iter()
                    .filter(|incarnation| !sync_set.complete_replicas.contains(incarnation));
                database.stats.left_out +=
                    left_out.filter(|incarnation| incarnations.contains(&Some(**incarnation))).count() as u64;
                replica.sync_set = sync_set.clone();
                Some(ReplicaReport::SyncSetStored(sync_set))
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number } => {
                (replica.open_in_boot, replica.is_marked_for_rebuild) = (None, false);
                replica.waits_for = hosts.iter().map(|host| host.index()).collect();
                Some(ReplicaReport::WaitOrderConfirmed(order_number))
            }
            ReplicaOrder::FollowPrimary(primary) => {
                replica.followed_primary = Some(primary.index());
                None
            }
            ReplicaOrder::StopReplicating => {
                replica.followed_primary = None;
                None
            }
            ReplicaOrder::Rebuild => {
                replica.is_marked_for_rebuild = true;
                None
            }
            // The simulation orders no tasks, and `OpenForMigration` was handled above.
            ReplicaOrder::RunTask(_) | ReplicaOrder::OpenForMigration => None,
            ReplicaOrder::Reinitialise { .. } if !is_alive => None,
            ReplicaOrder::Reinitialise { primary, .. } => {
                replica.followed_primary = Some(primary.index());
                if !std::mem::take(&mut replica.asks_to_reinitialise) {
                    return None;
                }
                (replica.state, replica.disk_failure, replica.is_marked_for_rebuild) =
                    (ReplicaState::Partial, None, false);
                // The sync set is stored with the data, so it is discarded too.
                replica.sync_set = SyncSet::default();
                replica.rebuilding_process = Some(process);
                replica.writes.clear();
                database.stats.remade += 1;
                Some(ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() })
            }
            ReplicaOrder::AwaitCatchUp { host, order_number } => {
                if is_alive {
                    replica.catch_up_query = Some((host.index(), replica.writes.len(), order_number));
                }
                None
            }
        }
    }

    /// Sometimes schedules a power loss, of `host` or of a random host, to coincide with an order to a
    /// replica.
    fn lose_power_amid_orders(&mut self, host: usize) {
        let is_repaired = self.is_repaired();
        let hosts = self.machines.len();
        let Some(power_loss_permille) =
            self.database.as_ref().filter(|_| !is_repaired).map(|database| database.power_loss_permille)
        else {
            return;
        };
        if !self.expects_no_harm && self.rng.chance(power_loss_permille) {
            let lost = if self.rng.chance(500) { host } else { self.rng.index(hosts) };
            let (at, back_after) =
                (self.now + self.rng.log_range(10, ms(200)), ms(self.rng.log_range(50, 20_000)));
            self.queue.push(at, SimEvent::PowerLossAmidOrders { host: lost, back_after });
        }
    }

    /// Gives `host` an empty disk, provided that another host has a usable replica. This happens at most once
    /// per history.
    pub(super) fn lose_replica(&mut self, host: usize) {
        let Some(database) = &mut self.database else { return };
        let has_replica =
            |(other, replica): (usize, &SimReplica)| other != host && replica.state == ReplicaState::Usable;
        if database.is_disk_loss_ruled_out
            || host >= database.replicas.len()
            || !database.replicas.iter().enumerate().any(has_replica)
        {
            return;
        }
        database.is_disk_loss_ruled_out = true;
        let replica = &mut database.replicas[host];
        replica.writes.clear();
        replica.state = ReplicaState::Absent;
        replica.sync_set = SyncSet::default();
        self.trace(|| format!("{}: has an empty disk", HOST_NAMES[host]));
    }

    /// Does what the replication alarms tell an operator to do. If no host can start the database, the
    /// operator chooses the replica with the most writes.
    pub(super) fn operator_repairs_replicas(&mut self) {
        let Some(database) = &self.database else { return };
        if let Some(primary) = (0..database.replicas.len()).find(|host| self.is_primary(*host)) {
            let primary_sync_set = &database.replicas[primary].sync_set;
            let has_diverged = |replica: &SimReplica| !primary_sync_set.descends_from(&replica.sync_set);
            if self.has_diverged_alarm(primary)
                || self.eligible_replicas().any(|(_, replica)| has_diverged(replica))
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
        let longest = self.eligible_replicas().max_by_key(|(_, replica)| replica.writes.len());
        match longest.map(|(host, _)| host) {
            Some(host) => {
                let is_accepted = self.operator_accepts_loss(host);
                if !is_accepted && self.has_diverged_alarm(host) {
                    // The agent has refused, because another host has a replica that is in sync. Try each
                    // host.
                    let _ = (0..self.setup.replica_count).any(|other| self.operator_accepts_loss(other));
                }
            }
            // The only usable replica is on the host that was removed from the configuration, so add that
            // host again.
            None if self.setup.removed_replica_host.take().is_some() => self.change_configuration(),
            None => {}
        }
    }

    /// Returns the usable replicas on hosts that are neither permanently lost nor removed from the
    /// configuration.
    fn eligible_replicas(&self) -> impl Iterator<Item = (usize, &SimReplica)> {
        let may_run =
            |host: usize| !self.machines[host].is_broken && self.setup.removed_replica_host != Some(host);
        let replicas = self.database.iter().flat_map(|database| database.replicas.iter().enumerate());
        replicas.filter(move |(host, replica)| replica.state == ReplicaState::Usable && may_run(*host))
    }

    fn has_diverged_alarm(&self, host: usize) -> bool {
        let machine = &self.machines[host];
        let status =
            machine.process.as_ref().map(|process| process.engine.status(machine.clock.time(self.now)));
        status.is_some_and(|status| status.alarm(AlarmCode::ReplicasDiverged).is_some())
    }

    /// Orders `host` to accept the loss of the writes that its replica lacks. Returns whether the agent
    /// accepted the order.
    pub(super) fn operator_accepts_loss(&mut self, host: usize) -> bool {
        if self.machines[host].is_frozen {
            return false;
        }
        let loss_id = self.rng.next_u64();
        let mut answer = None;
        if let Some(database) = &mut self.database {
            database.loss_acceptances.insert(loss_id as u32);
        }
        self.with_engine(host, |engine, now| {
            let (reason, ordered_by) = ("the other copy is lost".to_owned(), "root".to_owned());
            let order = OrderRequest::AcceptLoss {
                workload: REPLICATED_WORKLOAD,
                generation_nonce: loss_id,
                reason,
                ordered_by,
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
            database.replicas.iter_mut().for_each(|replica| replica.reported_following = None);
        }
        self.check_replicas();
    }

    /// Removes `host` from the replicated workload's host list.
    pub(super) fn remove_replica(&mut self, host: usize) {
        // At least two replicas must remain, because one may be lost permanently later.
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
        if let Some(replica) = self.database.as_mut().and_then(|database| database.replicas.get_mut(host)) {
            replica.hangs_until = until;
        }
    }

    /// Applies the permanent host loss that was drawn for this history, to test D3: a database whose replicas
    /// are all in sync survives the loss of any host. Returns whether a host was lost.
    pub(super) fn lose_host_permanently(&mut self) -> bool {
        let Some(host) = self.database.as_mut().and_then(|database| database.host_to_lose.take()) else {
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

    /// Checks D3: after the last fault, the database acknowledges writes again, and the replicas of all live
    /// hosts are in sync. Returns a description of what is still missing.
    pub(super) fn database_problem(&self, repaired_at: Micros) -> Option<String> {
        let database = self.database.as_ref()?;
        let Some(primary) = (0..database.replicas.len()).find(|host| self.is_primary(*host)) else {
            return Some("the database has no primary".to_owned());
        };
        if database.last_acknowledged_write_at <= repaired_at {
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
        // A workload keeps running on a host that was removed from its host list.
        let is_configured = |host: usize| self.setup.removed_replica_host != Some(host) || host == primary;
        let has_replica = |host: &usize| !self.machines[*host].is_broken && is_configured(*host);
        let live_hosts: Vec<usize> = (0..database.replicas.len()).filter(has_replica).collect();
        let is_in_sync_set = |host: usize| {
            let is_current_incarnation = |incarnation: &Incarnation| {
                incarnation.host.index() == host && self.machines[host].incarnation == Some(*incarnation)
            };
            sync_set.complete_replicas.iter().any(is_current_incarnation)
        };
        if sync_set.complete_replicas.len() > live_hosts.len() {
            return Some("a lost copy still counts".to_owned());
        }
        // A periodic or asynchronous replica is not in the sync set, but must still be usable if the primary
        // is lost.
        let is_healthy = |host: &usize| {
            let (replica, writes) = (&database.replicas[*host], &database.replicas[primary].writes);
            let is_async_remote = |sites: SimSites| {
                sites.has_async_replication && sites.site_of(*host) != sites.site_of(primary)
            };
            match self.setup.replication_interval_ms.is_some()
                || self.setup.sites.is_some_and(is_async_remote)
            {
                true => replica.state == ReplicaState::Usable && writes.starts_with(&replica.writes),
                false => is_in_sync_set(*host),
            }
        };
        let unhealthy_host = live_hosts
            .into_iter()
            .find(|host| !is_healthy(host) || database.replicas[*host].is_marked_for_rebuild);
        unhealthy_host.map(|host| format!("the copy of {} does not count", HOST_NAMES[host]))
    }
}

fn describe_order(order: &ReplicaOrder) -> String {
    match order {
        ReplicaOrder::StoreSyncSet(sync_set) => {
            let author = sync_set.written_by.map(super::world::format_incarnation).unwrap_or_default();
            let complete = super::world::format_incarnations(sync_set.complete_replicas.iter().copied());
            format!("store {}.{} by {author} {complete}", sync_set.term, sync_set.version)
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
        ReplicaOrder::AwaitCatchUp { host, order_number } => {
            format!("has {} caught up? ({order_number})", HOST_NAMES[host.index()])
        }
    }
}
