//! A database that each host copies, and its clients (PROTOCOL, "Copies"). Its program answers an order at once, and copies once a step.

use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, IncarnationId, WorkloadId};
use serde::Serialize;

use super::world::{Input, Way, World};
use crate::sim::NAMES;

/// The workload with copies, in each scene that has one.
pub(super) const DATA: WorkloadId = WorkloadId(0);
/// So many writes are told apart; those that every copy has are forgotten.
const MOST_WRITES: usize = 3;

/// One host's copy. It outlives a boot.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Copy {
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

impl Copy {
    /// Copies that have never been used: all of them count.
    pub(super) fn all(hosts: usize) -> Vec<Self> {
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

impl World {
    /// A new primary reports which copies follow it, and so does one whose agent is new.
    pub(super) fn tell_copies_again(&mut self) {
        self.body.copies.iter_mut().for_each(|copy| copy.told = None);
    }

    /// A new agent reads what is on its disk.
    pub(super) fn look_at_copy(&mut self, host: usize) {
        self.tell_copies_again();
        if self.body.machines[host].is_open {
            self.with_engine(host, |engine, now| {
                engine.handle_replica_report(DATA, ReplicaReport::OpenForMigration, now)
            });
        }
        if let Some(copy) = self.body.copies.get_mut(host) {
            copy.asks_to_reinitialise = false;
            let report = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
            self.with_engine(host, |engine, now| engine.handle_replica_report(DATA, report, now));
        }
    }

    pub(super) fn copy_order(&mut self, host: usize, order: ReplicaOrder) {
        self.tell(|| format!("{}: copy: {order:?}", NAMES[host]));
        let Some(copy) = self.body.copies.get_mut(host) else { return };
        let report = match order {
            ReplicaOrder::StoreSyncSet(sync_set) => {
                copy.sync_set = sync_set.clone();
                ReplicaReport::SyncSetStored(sync_set)
            }
            ReplicaOrder::WaitForStandbys { hosts, order_number: order } => {
                copy.waits_for = hosts;
                self.body.machines[host].is_open = false;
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
            ReplicaOrder::OpenForMigration => return self.open_copy(host),
            ReplicaOrder::Reinitialise { .. }
            | ReplicaOrder::Rebuild
            | ReplicaOrder::StopReplicating
            | ReplicaOrder::RunTask(_) => {
                return;
            }
        };
        self.queue.push_back(Input::Copy { to: host, report });
    }

    /// One step in the life of the database. D1: the primary has every acknowledged write.
    pub(super) fn replicate(&mut self) {
        let runs = |host: &usize| {
            let machine = &self.body.machines[*host];
            machine.up && !machine.frozen && machine.runs.contains(&DATA)
        };
        let Some(primary) = (0..self.body.copies.len()).find(runs) else { return };
        if !self.body.copies[primary].writes.starts_with(&self.body.acknowledged) {
            return self.fail(format!("D1: {} is primary and lacks an acknowledged write", NAMES[primary]));
        }
        let longest = self.body.copies.iter().map(|copy| copy.writes.len()).max().unwrap_or(0);
        if longest < MOST_WRITES {
            let last = self.body.copies.iter().flat_map(|copy| &copy.writes).max().copied().unwrap_or(0);
            self.body.copies[primary].writes.push(last + 1);
        }
        for standby in (0..self.body.copies.len()).filter(|host| *host != primary) {
            self.send_writes(primary, standby);
        }
        let copies = &self.body.copies;
        let has = |host: &HostId| {
            let copy = &copies[host.index()];
            let is_same =
                copy.state == ReplicaState::Usable && copies[primary].writes.starts_with(&copy.writes);
            if is_same { copy.writes.len() } else { 0 }
        };
        let safe = copies[primary].waits_for.iter().map(has).min().unwrap_or(copies[primary].writes.len());
        if safe > self.body.acknowledged.len() {
            self.body.acknowledged = copies[primary].writes[..safe].to_vec();
        }
        if let Some((host, position, order)) = copies[primary].catching_up
            && has(&host) >= position
        {
            self.body.copies[primary].catching_up = None;
            self.queue.push_back(Input::Copy {
                to: primary,
                report: ReplicaReport::CaughtUp { host, order_number: order },
            });
        }
        self.forget_common_writes();
        self.drain_queue();
    }

    pub(super) fn is_linked(&self, one: usize, other: usize) -> bool {
        let is_open = |from: usize, to: usize| self.body.ways[from][to] == Way::Open;
        self.body.groups[one] == self.body.groups[other] && is_open(one, other) && is_open(other, one)
    }

    fn send_writes(&mut self, primary: usize, standby: usize) {
        let id = |host: usize| HostId::new(host as u8).expect("few hosts");
        let (body, machine) = (&self.body, &self.body.machines[standby]);
        let is_linked = self.is_linked(primary, standby);
        let is_reached = is_linked && machine.up && !machine.frozen && !machine.runs.contains(&DATA);
        let from = body.copies[primary].writes.clone();
        let copy = &mut self.body.copies[standby];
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
            self.queue.push_back(Input::Copy { to: primary, report });
        }
        self.queue.extend(report.map(|report| Input::Copy { to: standby, report }));
    }

    /// Writes that are everywhere decide nothing any more, and worlds that differ in them are the same.
    fn forget_common_writes(&mut self) {
        let Some(first) = self.body.copies.first().map(|copy| copy.writes.clone()) else { return };
        let all = self.body.copies.iter().map(|copy| &copy.writes).chain([&self.body.acknowledged]);
        let common =
            all.map(|writes| first.iter().zip(writes).take_while(|(one, other)| one == other).count());
        let common = common.min().unwrap_or(0);
        for copy in &mut self.body.copies {
            copy.writes.drain(..common);
            if let Some((_, position, _)) = &mut copy.catching_up {
                *position = position.saturating_sub(common);
            }
        }
        self.body.acknowledged.drain(..common);
    }

    /// What is not as it should be with the copies once everything is mended.
    pub(super) fn copies_lack(&self) -> Option<String> {
        let all = self.body.copies.len();
        if let Some(host) = (0..all).find(|host| self.body.machines[*host].is_open) {
            return Some(format!("the copy of {} is open", NAMES[host]));
        }
        let primary = (0..all).find(|host| self.body.machines[*host].runs.contains(&DATA))?;
        let sync_set = self.engines[primary].as_ref().and_then(|engine| engine.sync_set_in_force(DATA));
        let complete = sync_set.map_or(0, |sync_set| sync_set.complete_replicas.len());
        (complete != all).then(|| format!("only {complete} of {all} copies count"))
    }
}
