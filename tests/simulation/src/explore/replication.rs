//! Models a database with one replica per host, and the clients that write to it. See
//! `witness/proto/PROTOCOL.md`, "Copies".
//!
//! The modelled database executes the agent's orders at once, and replicates once per step. The *sync set* is
//! the stored list of the replicas that have every acknowledged write.

use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, IncarnationId, WorkloadId};
use serde::Serialize;

use super::world::{LinkState, ModelWorld, NodeInput};
use crate::sim::HOST_NAMES;

/// The replicated workload, in scenes that have one.
pub(super) const REPLICATED_WORKLOAD: WorkloadId = WorkloadId(0);
/// The maximum length of a replica's log, which keeps the state space finite. Writes that all replicas have
/// are removed from the logs.
const MAX_WRITES: usize = 3;

/// The replica on one host. This state survives a reboot.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ModelReplica {
    pub(super) writes: Vec<u8>,
    pub(super) state: ReplicaState,
    sync_set: SyncSet,
    pub(super) waits_for: Vec<HostId>,
    /// The primary that this replica was told to follow.
    pub(super) follows: Option<HostId>,
    asks_to_reinitialise: bool,
    /// An unanswered `AwaitCatchUp` order: the standby, the log position that it must reach, and the order
    /// number.
    catching_up: Option<(HostId, usize, u64)>,
    /// The last report to the primary's agent on whether this replica is following.
    reported_following: Option<bool>,
}

impl ModelReplica {
    /// Creates empty replicas that are all in sync.
    pub(super) fn initial_replicas(hosts: usize) -> Vec<Self> {
        let host = |id: usize| HostId::new(id as u8).expect("few hosts");
        let complete = (0..hosts).map(|id| Incarnation { host: host(id), id: IncarnationId([0; 8]) });
        let sync_set = SyncSet { term: 1, complete_replicas: complete.collect(), ..SyncSet::default() };
        let replica = Self {
            writes: Vec::new(),
            state: ReplicaState::Usable,
            sync_set,
            waits_for: Vec::new(),
            follows: None,
            asks_to_reinitialise: false,
            catching_up: None,
            reported_following: None,
        };
        vec![replica; hosts]
    }
}

impl ModelWorld {
    /// Makes the primary report the state of each standby again, as it does after a promotion or an agent
    /// restart.
    pub(super) fn resend_replica_reports(&mut self) {
        self.state.replicas.iter_mut().for_each(|replica| replica.reported_following = None);
    }

    /// Reports the replica's on-disk state to a newly started agent.
    pub(super) fn read_replica(&mut self, host: usize) {
        self.resend_replica_reports();
        if self.state.machines[host].is_replica_open {
            self.with_engine(host, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, ReplicaReport::OpenForMigration, now)
            });
        }
        if let Some(replica) = self.state.replicas.get_mut(host) {
            replica.asks_to_reinitialise = false;
            let report =
                ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() };
            self.with_engine(host, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, report, now)
            });
        }
    }

    pub(super) fn handle_replica_order(&mut self, host: usize, order: ReplicaOrder) {
        self.trace(|| format!("{}: copy: {order:?}", HOST_NAMES[host]));
        let Some(replica) = self.state.replicas.get_mut(host) else { return };
        let report = match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                replica.sync_set = sync_set.clone();
                ReplicaReport::SyncSetStored(sync_set)
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number } => {
                replica.waits_for = hosts;
                self.state.machines[host].is_replica_open = false;
                ReplicaReport::WaitOrderConfirmed(order_number)
            }
            ReplicaOrder::AwaitCatchUp { host, order_number } => {
                replica.catching_up = Some((host, replica.writes.len(), order_number));
                return;
            }
            ReplicaOrder::FollowPrimary(primary) => {
                replica.follows = Some(primary);
                return;
            }
            ReplicaOrder::Reinitialise { primary: from, .. }
                if std::mem::take(&mut replica.asks_to_reinitialise) =>
            {
                replica.follows = Some(from);
                replica.state = ReplicaState::Partial;
                replica.sync_set = SyncSet::default();
                replica.writes.clear();
                ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() }
            }
            ReplicaOrder::OpenForMigration => return self.open_replica(host),
            ReplicaOrder::Reinitialise { .. }
            | ReplicaOrder::Rebuild
            | ReplicaOrder::StopReplicating
            | ReplicaOrder::RunTask(_) => {
                return;
            }
        };
        self.queue.push_back(NodeInput::ReplicaReport { to: host, report });
    }

    /// Advances the database by one step: a client writes, the standbys receive, and writes are acknowledged.
    /// Also checks invariant D1: the primary has every acknowledged write.
    pub(super) fn replicate(&mut self) {
        let is_active_primary = |host: &usize| {
            let machine = &self.state.machines[*host];
            machine.is_up && !machine.is_frozen && machine.running_workloads.contains(&REPLICATED_WORKLOAD)
        };
        let Some(primary) = (0..self.state.replicas.len()).find(is_active_primary) else { return };
        if !self.state.replicas[primary].writes.starts_with(&self.state.acknowledged_writes) {
            return self
                .fail(format!("D1: {} is primary and lacks an acknowledged write", HOST_NAMES[primary]));
        }
        let longest_log_len =
            self.state.replicas.iter().map(|replica| replica.writes.len()).max().unwrap_or(0);
        if longest_log_len < MAX_WRITES {
            let last_write =
                self.state.replicas.iter().flat_map(|replica| &replica.writes).max().copied().unwrap_or(0);
            self.state.replicas[primary].writes.push(last_write + 1);
        }
        for standby in (0..self.state.replicas.len()).filter(|host| *host != primary) {
            self.send_writes(primary, standby);
        }
        let replicas = &self.state.replicas;
        let replicated_count = |host: &HostId| {
            let replica = &replicas[host.index()];
            let is_prefix = replica.state == ReplicaState::Usable
                && replicas[primary].writes.starts_with(&replica.writes);
            if is_prefix { replica.writes.len() } else { 0 }
        };
        let acknowledged_count = replicas[primary]
            .waits_for
            .iter()
            .map(replicated_count)
            .min()
            .unwrap_or(replicas[primary].writes.len());
        if acknowledged_count > self.state.acknowledged_writes.len() {
            self.state.acknowledged_writes = replicas[primary].writes[..acknowledged_count].to_vec();
        }
        if let Some((host, position, order_number)) = replicas[primary].catching_up
            && replicated_count(&host) >= position
        {
            self.state.replicas[primary].catching_up = None;
            self.queue.push_back(NodeInput::ReplicaReport {
                to: primary,
                report: ReplicaReport::CaughtUp { host, order_number },
            });
        }
        self.forget_common_writes();
        self.drain_queue();
    }

    pub(super) fn is_linked(&self, one: usize, other: usize) -> bool {
        let is_open = |from: usize, to: usize| self.state.links[from][to] == LinkState::Open;
        self.state.partition_groups[one] == self.state.partition_groups[other]
            && is_open(one, other)
            && is_open(other, one)
    }

    fn send_writes(&mut self, primary: usize, standby: usize) {
        let id = |host: usize| HostId::new(host as u8).expect("few hosts");
        let (state, machine) = (&self.state, &self.state.machines[standby]);
        let is_linked = self.is_linked(primary, standby);
        let is_reachable = is_linked
            && machine.is_up
            && !machine.is_frozen
            && !machine.running_workloads.contains(&REPLICATED_WORKLOAD);
        let primary_writes = state.replicas[primary].writes.clone();
        let replica = &mut self.state.replicas[standby];
        let is_told_to_follow = replica.follows == Some(id(primary));
        let is_following = is_reachable
            && is_told_to_follow
            && replica.state == ReplicaState::Usable
            && primary_writes.starts_with(&replica.writes);
        let mut report = None;
        if is_following {
            replica.writes = primary_writes;
        } else if is_reachable
            && is_told_to_follow
            && replica.state == ReplicaState::Partial
            && !replica.asks_to_reinitialise
        {
            replica.writes = primary_writes;
            replica.state = ReplicaState::Usable;
            report =
                Some(ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() });
        } else if is_reachable && is_told_to_follow && !replica.asks_to_reinitialise {
            replica.asks_to_reinitialise = true;
            report = Some(ReplicaReport::CannotFollow);
        }
        if replica.reported_following != Some(is_following) {
            replica.reported_following = Some(is_following);
            let report = if is_following {
                ReplicaReport::StandbyConnected(id(standby))
            } else {
                ReplicaReport::StandbyLagging(id(standby))
            };
            self.queue.push_back(NodeInput::ReplicaReport { to: primary, report });
        }
        self.queue.extend(report.map(|report| NodeInput::ReplicaReport { to: standby, report }));
    }

    /// Removes the writes that all replicas have. These no longer affect anything, and would make equivalent
    /// states look different.
    fn forget_common_writes(&mut self) {
        let Some(first_log) = self.state.replicas.first().map(|replica| replica.writes.clone()) else {
            return;
        };
        let all_logs = self
            .state
            .replicas
            .iter()
            .map(|replica| &replica.writes)
            .chain([&self.state.acknowledged_writes]);
        let common = all_logs
            .map(|writes| first_log.iter().zip(writes).take_while(|(one, other)| one == other).count());
        let common = common.min().unwrap_or(0);
        for replica in &mut self.state.replicas {
            replica.writes.drain(..common);
            if let Some((_, position, _)) = &mut replica.catching_up {
                *position = position.saturating_sub(common);
            }
        }
        self.state.acknowledged_writes.drain(..common);
    }

    /// Describes how replication has failed to recover after all faults were repaired, or returns `None` if
    /// it is healthy.
    pub(super) fn replication_problem(&self) -> Option<String> {
        let replica_count = self.state.replicas.len();
        if let Some(host) = (0..replica_count).find(|host| self.state.machines[*host].is_replica_open) {
            return Some(format!("the copy of {} is open", HOST_NAMES[host]));
        }
        let primary = (0..replica_count)
            .find(|host| self.state.machines[*host].running_workloads.contains(&REPLICATED_WORKLOAD))?;
        let sync_set =
            self.engines[primary].as_ref().and_then(|engine| engine.sync_set_in_force(REPLICATED_WORKLOAD));
        let complete = sync_set.map_or(0, |sync_set| sync_set.complete_replicas.len());
        (complete != replica_count).then(|| format!("only {complete} of {replica_count} copies count"))
    }
}
