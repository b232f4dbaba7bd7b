//! A fake of Palisade's agent for the simulation. It sends orders to the keeper (the process that manages the
//! local replica), and handles its reports.
//!
//! The fake follows the sections "Copies" (rules 1 to 6) and "Generations" of `witness/proto/PROTOCOL.md`.
//! The rule numbers below refer to "Copies". Unlike the real agent, it sees the other agent's state
//! immediately, and knows whether that host is off. The two hosts have the indexes 0 and 1.
//!
//! A *sync set* lists the replicas that are known to have every acknowledged write. An *incarnation* is one
//! run of a host, from boot to power-off. A new *generation* of the data begins whenever an operator
//! deliberately gives up writes, for example by restoring a backup.

use std::collections::VecDeque;

use palisade_client::replication::ReplicaKeeperCommand;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, IncarnationId};

use super::{SimulatedCluster, host_id};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorkloadState {
    Stopped,
    /// This host is to become the primary, once its sync set is stored and the keeper has confirmed which
    /// standbys to wait for.
    Claimed,
    Starting,
    Running,
    Stopping,
}

pub(super) struct FakeAgent {
    incarnation: Incarnation,
    workload: WorkloadState,
    commands: VecDeque<ReplicaKeeperCommand>,
    /// The last `FollowPrimary` or `WaitForStandbys` order.
    role_order: Option<ReplicaOrder>,
    /// The state of the local replica, or `None` until the keeper has reported it.
    state: Option<ReplicaState>,
    /// The newest sync set that this agent knows.
    known_set: SyncSet,
    /// The sync set in the local replica file.
    stored_set: SyncSet,
    /// The sync set that the keeper is writing to that file.
    set_being_stored: Option<SyncSet>,
    last_order_number: u64,
    confirmed_order_number: Option<u64>,
    /// Whether the standby is following, according to the keeper's last report.
    is_standby_following: Option<bool>,
    /// The incarnation that is about to join the sync set, and the sequence number of the `AwaitCatchUp`
    /// order once it has been sent.
    joining: Option<(Incarnation, Option<u64>)>,
    cannot_follow: bool,
    /// The sync set that was current when the last rebuild was ordered.
    sync_set_at_rebuild: Option<SyncSet>,
}

impl FakeAgent {
    pub(super) fn new(host: HostId, incarnation_number: u32) -> Self {
        Self {
            incarnation: Incarnation { host, id: IncarnationId(u64::from(incarnation_number).to_be_bytes()) },
            workload: WorkloadState::Stopped,
            commands: VecDeque::new(),
            role_order: None,
            state: None,
            known_set: SyncSet::default(),
            stored_set: SyncSet::default(),
            set_being_stored: None,
            last_order_number: 0,
            confirmed_order_number: None,
            is_standby_following: None,
            joining: None,
            cannot_follow: false,
            sync_set_at_rebuild: None,
        }
    }

    pub(super) fn stop_workload(&mut self) {
        if self.workload == WorkloadState::Running {
            self.workload = WorkloadState::Stopping;
            self.commands.push_back(ReplicaKeeperCommand::Demote(0));
        }
    }

    /// Whether this host is the primary, and no order is on its way to the keeper.
    pub(super) fn is_idle_primary(&self) -> bool {
        self.workload == WorkloadState::Running && self.commands.is_empty() && self.set_being_stored.is_none()
    }

    pub(super) fn is_idle_standby(&self) -> bool {
        self.workload == WorkloadState::Stopped
            && self.state == Some(ReplicaState::Usable)
            && self.set_being_stored.is_none()
    }

    pub(super) fn learn_sync_set(&mut self, sync_set: SyncSet) {
        self.known_set = sync_set;
        self.role_order = None;
    }

    pub(super) fn order_rebuild(&mut self) {
        self.order(ReplicaOrder::Rebuild);
    }

    /// Returns the first sync set of a new generation that begins on this host. `other` is the sync set on
    /// the other host's disk.
    pub(super) fn next_generation(&self, other: &SyncSet, random: u64) -> SyncSet {
        let mut generations =
            if other.is_newer(&self.known_set) { &other.generations } else { &self.known_set.generations }
                .clone();
        let next = SyncSet::next_generation(generations.iter().copied(), random);
        generations.push(next).expect("a history has no more faults than a sync set has generations");
        SyncSet {
            generations,
            written_by: Some(self.incarnation),
            complete_replicas: [self.incarnation].into_iter().collect(),
            ..SyncSet::default()
        }
    }

    /// Resets the agent after an operator has replaced the data. The workload is stopped, and `sync_set`, if
    /// given, becomes the known one.
    pub(super) fn stop_for_new_data(&mut self, sync_set: Option<&SyncSet>) {
        let known_set = sync_set.unwrap_or(&self.known_set).clone();
        *self = Self {
            incarnation: self.incarnation,
            known_set,
            last_order_number: self.last_order_number,
            ..Self::new(self.incarnation.host, 0)
        };
    }

    fn order(&mut self, order: ReplicaOrder) {
        if let ReplicaOrder::FollowPrimary(_) | ReplicaOrder::WaitForStandbys { .. } = order {
            self.role_order = Some(order.clone());
        }
        self.commands.push_back(ReplicaKeeperCommand::Order(order));
    }

    fn store(&mut self, sync_set: SyncSet) {
        self.set_being_stored = Some(sync_set.clone());
        self.order(ReplicaOrder::StoreSyncSet(sync_set));
    }

    /// Returns the state that other hosts see. A replica without a stored sync set counts as absent.
    fn advertised_state(&self) -> ReplicaState {
        if self.stored_set == SyncSet::default() {
            ReplicaState::default()
        } else {
            self.state.unwrap_or_default()
        }
    }

    fn is_in_sync(&self) -> bool {
        self.state == Some(ReplicaState::Usable)
            && self.known_set.complete_replicas.contains(&self.incarnation)
    }

    /// Claims the workload if this replica is in the newest sync set, or if all members of that set are
    /// present (rules 1 and 2).
    fn claim(&mut self, other: Option<&Self>) {
        let newest = other
            .map(|other| &other.known_set)
            .filter(|theirs| theirs.is_newer(&self.known_set))
            .unwrap_or(&self.known_set);
        let is_present = |member: &Incarnation| {
            member.host == self.incarnation.host
                || other.is_some_and(|other| other.advertised_state() != ReplicaState::Absent)
        };
        let are_all_present = self.advertised_state() != ReplicaState::Absent
            && newest.contains_host(self.incarnation.host)
            && newest.complete_replicas.iter().all(is_present);

        let is_in_sync = |agent: &Self| agent.is_in_sync() && agent.known_set.descends_from(newest);
        if self.state != Some(ReplicaState::Usable) || !(is_in_sync(self) || are_all_present) {
            return;
        }
        let is_complete = |other: &&Self| {
            is_in_sync(other)
                || (are_all_present
                    && newest.contains_host(other.incarnation.host)
                    && other.advertised_state() == ReplicaState::Usable)
        };

        let complete = other
            .filter(is_complete)
            .map(|other| other.incarnation)
            .into_iter()
            .chain([self.incarnation])
            .collect();
        self.known_set = SyncSet {
            term: newest.term + 1,
            version: 0,
            written_by: Some(self.incarnation),
            complete_replicas: complete,
            ..newest.clone()
        };
        self.workload = WorkloadState::Claimed;
        self.role_order = None;
        self.is_standby_following = None;
        self.joining = None;
        self.cannot_follow = false;
    }

    /// On the primary, keeps the sync set up to date and makes commits wait for its members (rules 3 and 4).
    /// Only called once the other host knows the latest sync set.
    fn maintain_sync_set(&mut self, other: Option<&Self>) {
        let stays_in_sync = |member: &Incarnation| {
            *member == self.incarnation
                || (other.is_some_and(|peer| peer.incarnation == *member)
                    && self.is_standby_following != Some(false))
        };
        let complete = self.known_set.complete_replicas.iter().copied().filter(stays_in_sync).collect();
        let can_join = |peer: &&Self| {
            self.is_standby_following == Some(true)
                && peer.advertised_state() == ReplicaState::Usable
                && !self.known_set.complete_replicas.contains(&peer.incarnation)
        };

        let joining_member = other.filter(can_join).map(|other| other.incarnation);
        self.joining = joining_member
            .map(|member| self.joining.filter(|(previous, _)| *previous == member).unwrap_or((member, None)));

        if self.set_being_stored.is_none() && self.known_set != self.stored_set {
            self.store(self.known_set.clone());
        } else if self.set_being_stored.is_none() && complete != self.known_set.complete_replicas {
            self.known_set = SyncSet {
                version: self.known_set.version + 1,
                complete_replicas: complete,
                ..self.known_set.clone()
            };
        }

        if self.stored_set.written_by != Some(self.incarnation) || self.stored_set.term != self.known_set.term
        {
            return;
        }
        let sync_sets = [&self.stored_set, &self.known_set].into_iter().chain(&self.set_being_stored);
        let needs_standby = sync_sets.map(|sync_set| sync_set.complete_replicas.len()).any(|count| count > 1)
            || self.joining.is_some();
        let hosts = if needs_standby { vec![host_id(1 - self.incarnation.host.index())] } else { Vec::new() };
        match &self.role_order {
            Some(ReplicaOrder::WaitForStandbys { hosts: requested, order_number: order })
                if *requested == hosts && self.confirmed_order_number != Some(*order) => {}
            Some(ReplicaOrder::WaitForStandbys { hosts: requested, .. }) if *requested == hosts => {
                self.handle_confirmed_wait()
            }
            Some(_) | None => {
                self.last_order_number += 1;
                self.order(ReplicaOrder::WaitForStandbys { hosts, order_number: self.last_order_number });
            }
        }
    }

    /// Takes the next step once the keeper has confirmed that commits wait for the right hosts.
    fn handle_confirmed_wait(&mut self) {
        if self.workload == WorkloadState::Claimed {
            self.workload = WorkloadState::Starting;
            self.commands.push_back(ReplicaKeeperCommand::Promote(0));
        } else if let Some((member, requested @ None)) = &mut self.joining {
            self.last_order_number += 1;
            *requested = Some(self.last_order_number);
            let host = member.host;
            self.order(ReplicaOrder::AwaitCatchUp { host, order_number: self.last_order_number });
        }
    }

    /// On a standby, follows the primary, and orders a rebuild if the replica cannot follow (rules 5 and 6).
    fn follow(&mut self, primary: &Self) {
        if primary.known_set.is_newer(&self.known_set) {
            self.known_set = primary.known_set.clone();
        }
        if primary.workload != WorkloadState::Running
            || primary.known_set != primary.stored_set
            || self.known_set != primary.known_set
        {
            return;
        }

        let primary_host = primary.incarnation.host;
        if self.role_order != Some(ReplicaOrder::FollowPrimary(primary_host)) {
            self.order(ReplicaOrder::FollowPrimary(primary_host));
        }

        if self.known_set.contains_host(self.incarnation.host) {
            if self.is_in_sync()
                && !self.cannot_follow
                && self.known_set.supersedes(&self.stored_set)
                && self.set_being_stored.is_none()
            {
                self.store(self.known_set.clone());
            }
            return;
        }

        if std::mem::take(&mut self.cannot_follow) {
            self.state = Some(ReplicaState::Partial);
            self.sync_set_at_rebuild = Some(self.known_set.clone());
            let was_primary =
                self.stored_set.written_by.is_some_and(|writer| writer.host == self.incarnation.host);
            let keeps_old_replica = was_primary && self.known_set.supersedes(&self.stored_set);
            self.order(ReplicaOrder::Reinitialise { primary: primary_host, keeps_old_replica });
        } else if self.state == Some(ReplicaState::Usable)
            && self.stored_set == SyncSet::default()
            && self.set_being_stored.is_none()
        {
            let older = self.sync_set_at_rebuild.take().filter(|earlier| self.known_set.supersedes(earlier));
            self.store(older.unwrap_or_else(|| self.known_set.clone()));
        }
    }

    pub(super) fn has_sync_set_from_rebuild(&self) -> bool {
        self.sync_set_at_rebuild.is_some()
    }
}

impl SimulatedCluster {
    pub(super) fn run_agent(&mut self, index: usize) {
        let Some(mut agent) = self.hosts[index].agent.take() else { return };
        let acts_now = self.random_below(3) == 0;
        if acts_now && agent.workload == WorkloadState::Running && !self.accepts_writes(index) {
            agent.workload = WorkloadState::Stopped;
        }
        let host = &self.hosts[index];
        let other = &self.hosts[1 - index];
        let can_claim = !self.accepts_writes(0) && !self.accepts_writes(1) && host.keeper.is_some();
        let other = other.agent.as_ref();
        match (agent.workload, other) {
            _ if agent.state.is_none() || other.is_some_and(|other| other.state.is_none()) => {}
            (WorkloadState::Stopped, Some(other)) if other.workload != WorkloadState::Stopped => {
                agent.follow(other)
            }
            (WorkloadState::Stopped, _) if can_claim && acts_now && agent.set_being_stored.is_none() => {
                agent.claim(other)
            }
            (WorkloadState::Stopped, _) => {}
            (_, Some(other)) if agent.known_set.is_newer(&other.known_set) => {}
            (
                WorkloadState::Claimed
                | WorkloadState::Starting
                | WorkloadState::Running
                | WorkloadState::Stopping,
                _,
            ) => agent.maintain_sync_set(other),
        }
        self.hosts[index].agent = Some(agent);
    }

    pub(super) fn is_in_sync_set(&self, index: usize) -> bool {
        self.hosts[index].agent.as_ref().is_some_and(FakeAgent::is_in_sync)
    }

    /// Whether a primary is running with a synchronous standby, and its latest write has been acknowledged.
    pub(super) fn is_healthy(&self) -> bool {
        let is_running = |index: usize| {
            self.hosts[index].agent.as_ref().is_some_and(|agent| agent.workload == WorkloadState::Running)
        };
        let is_last_write_acknowledged = |index: usize| {
            self.hosts[index]
                .disk
                .wal
                .last()
                .is_some_and(|record| self.acknowledged_writes.contains(&record.number))
        };
        (0..2).any(|index| {
            is_running(index)
                && self.is_in_sync_set(1 - index)
                && self.is_streaming(1 - index)
                && is_last_write_acknowledged(index)
        })
    }

    pub(super) fn take_command(&mut self, index: usize) -> Option<ReplicaKeeperCommand> {
        self.hosts[index].agent.as_mut()?.commands.pop_front()
    }

    /// Called when a promotion or demotion has finished, or the primary has exited. Kills a server that
    /// accepts writes although it should not.
    pub(super) fn end_command(&mut self, index: usize, is_primary: bool) {
        let Some(agent) =
            self.hosts[index].agent.as_mut().filter(|agent| agent.workload != WorkloadState::Claimed)
        else {
            return;
        };
        agent.workload = if is_primary { WorkloadState::Running } else { WorkloadState::Stopped };
        agent.commands.retain(|command| matches!(command, ReplicaKeeperCommand::Order(_)));
        if !is_primary {
            self.hosts[index].server.take_if(|server| server.accepts_writes);
        }
    }

    /// Sends the unfinished orders again to a keeper that has just started.
    pub(super) fn reconnect(&mut self, index: usize) {
        let is_running = self.accepts_writes(index);
        let Some(agent) = &mut self.hosts[index].agent else { return };
        let catch_up = agent.joining.and_then(|(member, order)| {
            Some(ReplicaOrder::AwaitCatchUp { host: member.host, order_number: order? })
        });
        let unfinished_orders = agent
            .set_being_stored
            .clone()
            .map(ReplicaOrder::StoreSyncSet)
            .into_iter()
            .chain(agent.role_order.clone())
            .chain(catch_up);
        agent.commands = unfinished_orders.map(ReplicaKeeperCommand::Order).collect();
        let is_running = is_running && agent.workload == WorkloadState::Running;
        self.end_command(index, is_running);
    }

    pub(super) fn handle_report(&mut self, index: usize, report: ReplicaReport) {
        let Some(agent) = &mut self.hosts[index].agent else { return };
        match report {
            ReplicaReport::FoundOnDisk { state, sync_set } => {
                agent.state = Some(state);
                agent.stored_set = sync_set;
            }
            ReplicaReport::SyncSetStored(sync_set) => {
                agent.set_being_stored.take_if(|set_being_stored| *set_being_stored == sync_set);
                agent.stored_set = sync_set;
            }
            ReplicaReport::CannotFollow => agent.cannot_follow = true,
            ReplicaReport::WaitOrderConfirmed(order) => agent.confirmed_order_number = Some(order),
            ReplicaReport::StandbyConnected(_) => agent.is_standby_following = Some(true),
            ReplicaReport::StandbyLagging(_) => agent.is_standby_following = Some(false),
            ReplicaReport::CaughtUp { order_number: order, .. } => {
                let Some((member, _)) = agent.joining.take_if(|(_, requested)| *requested == Some(order))
                else {
                    return;
                };
                if agent.workload == WorkloadState::Running
                    && agent.known_set == agent.stored_set
                    && agent.set_being_stored.is_none()
                {
                    let complete = [agent.incarnation, member].into_iter().collect();
                    agent.store(SyncSet {
                        version: agent.known_set.version + 1,
                        complete_replicas: complete,
                        ..agent.known_set.clone()
                    });
                }
            }
            ReplicaReport::Problem(_)
            | ReplicaReport::OpenForMigration
            | ReplicaReport::DataReplaced
            | ReplicaReport::StandbyMissedLastWrites(_)
            | ReplicaReport::LagMeasured { .. }
            | ReplicaReport::ReadableWithDelay(_) => {}
        }
        if agent.stored_set.is_newer(&agent.known_set) {
            agent.known_set = agent.stored_set.clone();
        }
    }
}
