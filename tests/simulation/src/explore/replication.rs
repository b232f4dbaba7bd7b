//! A database that each host copies, and its clients (PROTOCOL, "Copies"). Its program answers an order at once, and copies once a step.

use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, IncarnationId, WorkloadId};
use serde::Serialize;

use super::world::{LinkState, ModelWorld, NodeInput};
use crate::sim::HOST_NAMES;

/// The workload with copies, in each scene that has one.
pub(super) const REPLICATED_WORKLOAD: WorkloadId = WorkloadId(0);
/// So many writes are told apart; those that every copy has are forgotten.
const MOST_WRITES: usize = 3;

/// One host's copy. It outlives a boot.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ModelReplica {
    pub(super) writes: Vec<u8>,
    pub(super) state: ReplicaState,
    sync_set: SyncSet,
    pub(super) waits_for: Vec<HostId>,
    /// The primary that it was told to follow.
    pub(super) follows: Option<HostId>,
    asks_to_reinitialise: bool,
    /// The host, the position, and the number of the order.
    catching_up: Option<(HostId, usize, u64)>,
    /// What the primary's agent was told last: whether the copy follows.
    told: Option<bool>,
}

impl ModelReplica {
    /// Copies that have never been used: all of them count.
    pub(super) fn initial_replicas(hosts: usize) -> Vec<Self> {
        let host = |id: usize| HostId::new(id as u8).expect("few hosts");
        let complete = (0..hosts).map(|id| Incarnation { host: host(id), id: IncarnationId([0; 8]) });
        let sync_set = SyncSet { term: 1, complete_replicas: complete.collect(), ..SyncSet::default() };
        let copy = Self {
            writes: Vec::new(),
            state: ReplicaState::Usable,
            sync_set,
            waits_for: Vec::new(),
            follows: None,
            asks_to_reinitialise: false,
            catching_up: None,
            told: None,
        };
        vec![copy; hosts]
    }
}

impl ModelWorld {
    /// A new primary reports which copies follow it, and so does one whose agent is new.
    pub(super) fn resend_replica_reports(&mut self) {
        self.state.replicas.iter_mut().for_each(|copy| copy.told = None);
    }

    /// A new agent reads what is on its disk.
    pub(super) fn read_replica(&mut self, host: usize) {
        self.resend_replica_reports();
        if self.state.machines[host].is_replica_open {
            self.with_engine(host, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, ReplicaReport::OpenForMigration, now)
            });
        }
        if let Some(copy) = self.state.replicas.get_mut(host) {
            copy.asks_to_reinitialise = false;
            let report = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
            self.with_engine(host, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, report, now)
            });
        }
    }

    pub(super) fn handle_replica_order(&mut self, host: usize, order: ReplicaOrder) {
        self.trace(|| format!("{}: copy: {order:?}", HOST_NAMES[host]));
        let Some(copy) = self.state.replicas.get_mut(host) else { return };
        let report = match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                copy.sync_set = sync_set.clone();
                ReplicaReport::SyncSetStored(sync_set)
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } => {
                copy.waits_for = hosts;
                self.state.machines[host].is_replica_open = false;
                ReplicaReport::WaitOrderConfirmed(order)
            }
            ReplicaOrder::AwaitCatchUp { host, order_number: order } => {
                copy.catching_up = Some((host, copy.writes.len(), order));
                return;
            }
            ReplicaOrder::FollowPrimary(primary) => {
                copy.follows = Some(primary);
                return;
            }
            ReplicaOrder::Reinitialise { primary: from, .. }
                if std::mem::take(&mut copy.asks_to_reinitialise) =>
            {
                copy.follows = Some(from);
                copy.state = ReplicaState::Partial;
                copy.sync_set = SyncSet::default();
                copy.writes.clear();
                ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() }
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

    /// One step in the life of the database. D1: the primary has every acknowledged write.
    pub(super) fn replicate(&mut self) {
        let runs = |host: &usize| {
            let machine = &self.state.machines[*host];
            machine.is_up && !machine.is_frozen && machine.running_workloads.contains(&REPLICATED_WORKLOAD)
        };
        let Some(primary) = (0..self.state.replicas.len()).find(runs) else { return };
        if !self.state.replicas[primary].writes.starts_with(&self.state.acknowledged_writes) {
            return self
                .fail(format!("D1: {} is primary and lacks an acknowledged write", HOST_NAMES[primary]));
        }
        let longest = self.state.replicas.iter().map(|copy| copy.writes.len()).max().unwrap_or(0);
        if longest < MOST_WRITES {
            let last = self.state.replicas.iter().flat_map(|copy| &copy.writes).max().copied().unwrap_or(0);
            self.state.replicas[primary].writes.push(last + 1);
        }
        for standby in (0..self.state.replicas.len()).filter(|host| *host != primary) {
            self.send_writes(primary, standby);
        }
        let copies = &self.state.replicas;
        let has = |host: &HostId| {
            let copy = &copies[host.index()];
            let is_same =
                copy.state == ReplicaState::Usable && copies[primary].writes.starts_with(&copy.writes);
            if is_same { copy.writes.len() } else { 0 }
        };
        let safe = copies[primary].waits_for.iter().map(has).min().unwrap_or(copies[primary].writes.len());
        if safe > self.state.acknowledged_writes.len() {
            self.state.acknowledged_writes = copies[primary].writes[..safe].to_vec();
        }
        if let Some((host, position, order)) = copies[primary].catching_up
            && has(&host) >= position
        {
            self.state.replicas[primary].catching_up = None;
            self.queue.push_back(NodeInput::ReplicaReport {
                to: primary,
                report: ReplicaReport::CaughtUp { host, order_number: order },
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
        let (body, machine) = (&self.state, &self.state.machines[standby]);
        let is_linked = self.is_linked(primary, standby);
        let is_reached = is_linked
            && machine.is_up
            && !machine.is_frozen
            && !machine.running_workloads.contains(&REPLICATED_WORKLOAD);
        let from = body.replicas[primary].writes.clone();
        let copy = &mut self.state.replicas[standby];
        let is_told = copy.follows == Some(id(primary));
        let follows =
            is_reached && is_told && copy.state == ReplicaState::Usable && from.starts_with(&copy.writes);
        let mut report = None;
        if follows {
            copy.writes = from;
        } else if is_reached && is_told && copy.state == ReplicaState::Partial && !copy.asks_to_reinitialise {
            copy.writes = from;
            copy.state = ReplicaState::Usable;
            report = Some(ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() });
        } else if is_reached && is_told && !copy.asks_to_reinitialise {
            copy.asks_to_reinitialise = true;
            report = Some(ReplicaReport::CannotFollow);
        }
        if copy.told != Some(follows) {
            copy.told = Some(follows);
            let report = if follows {
                ReplicaReport::StandbyConnected(id(standby))
            } else {
                ReplicaReport::StandbyLagging(id(standby))
            };
            self.queue.push_back(NodeInput::ReplicaReport { to: primary, report });
        }
        self.queue.extend(report.map(|report| NodeInput::ReplicaReport { to: standby, report }));
    }

    /// Writes that are everywhere decide nothing any more, and worlds that differ in them are the same.
    fn forget_common_writes(&mut self) {
        let Some(first) = self.state.replicas.first().map(|copy| copy.writes.clone()) else { return };
        let all =
            self.state.replicas.iter().map(|copy| &copy.writes).chain([&self.state.acknowledged_writes]);
        let common =
            all.map(|writes| first.iter().zip(writes).take_while(|(one, other)| one == other).count());
        let common = common.min().unwrap_or(0);
        for copy in &mut self.state.replicas {
            copy.writes.drain(..common);
            if let Some((_, position, _)) = &mut copy.catching_up {
                *position = position.saturating_sub(common);
            }
        }
        self.state.acknowledged_writes.drain(..common);
    }

    /// What is not as it should be with the copies once everything is mended.
    pub(super) fn replication_problem(&self) -> Option<String> {
        let all = self.state.replicas.len();
        if let Some(host) = (0..all).find(|host| self.state.machines[*host].is_replica_open) {
            return Some(format!("the copy of {} is open", HOST_NAMES[host]));
        }
        let primary = (0..all)
            .find(|host| self.state.machines[*host].running_workloads.contains(&REPLICATED_WORKLOAD))?;
        let sync_set =
            self.engines[primary].as_ref().and_then(|engine| engine.sync_set_in_force(REPLICATED_WORKLOAD));
        let complete = sync_set.map_or(0, |sync_set| sync_set.complete_replicas.len());
        (complete != all).then(|| format!("only {complete} of {all} copies count"))
    }
}
