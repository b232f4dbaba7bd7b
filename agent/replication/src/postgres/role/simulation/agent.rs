//! A fake agent. It follows rules 1 to 6 of "Copies" and "Generations" in PROTOCOL.md, and knows at once what the other host knows, and whether it is off.

use std::collections::VecDeque;

use palisade_client::replication::ReplicaKeeperCommand;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};
use palisade_proto::{HostId, Incarnation, IncarnationId};

use super::{SimulatedCluster, host_id};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    Stopped,
    /// Until the sync set is stored, and the keeper waits for its hosts.
    Claimed,
    Starting,
    Running,
    Stopping,
}

pub(super) struct FakeAgent {
    me: Incarnation,
    workload: Workload,
    commands: VecDeque<ReplicaKeeperCommand>,
    /// The last `FollowPrimary` or `WaitForStandbys`.
    role: Option<ReplicaOrder>,
    /// `None`: the keeper has not reported yet.
    state: Option<ReplicaState>,
    known: SyncSet,
    stored: SyncSet,
    storing: Option<SyncSet>,
    last_order: u64,
    confirmed: Option<u64>,
    /// The keeper's last word about the standby.
    follows: Option<bool>,
    /// The life that is about to count, with the number of the question whether it has caught up.
    joining: Option<(Incarnation, Option<u64>)>,
    cannot_follow: bool,
    /// The sync set that was in force when the last rebuild was ordered.
    rebuilt_under: Option<SyncSet>,
}

impl FakeAgent {
    pub(super) fn new(host: HostId, life: u32) -> Self {
        Self {
            me: Incarnation { host, id: IncarnationId(u64::from(life).to_be_bytes()) },
            workload: Workload::Stopped,
            commands: VecDeque::new(),
            role: None,
            state: None,
            known: SyncSet::default(),
            stored: SyncSet::default(),
            storing: None,
            last_order: 0,
            confirmed: None,
            follows: None,
            joining: None,
            cannot_follow: false,
            rebuilt_under: None,
        }
    }

    pub(super) fn stop_workload(&mut self) {
        if self.workload == Workload::Running {
            self.workload = Workload::Stopping;
            self.commands.push_back(ReplicaKeeperCommand::Demote(0));
        }
    }

    /// Whether this host is the primary, and no order is on its way to the keeper.
    pub(super) fn is_idle_primary(&self) -> bool {
        self.workload == Workload::Running && self.commands.is_empty() && self.storing.is_none()
    }

    pub(super) fn is_idle_standby(&self) -> bool {
        self.workload == Workload::Stopped
            && self.state == Some(ReplicaState::Usable)
            && self.storing.is_none()
    }

    pub(super) fn learn_sync_set(&mut self, sync_set: SyncSet) {
        self.known = sync_set;
        self.role = None;
    }

    pub(super) fn order_rebuild(&mut self) {
        self.order(ReplicaOrder::Rebuild);
    }

    /// The first sync set of a generation that begins on this host. `other` is the sync set on the other host's disk.
    pub(super) fn next_generation(&self, other: &SyncSet, random: u64) -> SyncSet {
        let mut losses =
            if other.is_newer(&self.known) { &other.generations } else { &self.known.generations }.clone();
        let next = SyncSet::next_generation(losses.iter().copied(), random);
        losses.push(next).expect("a history has no more faults than a sync set has generations");
        SyncSet {
            generations: losses,
            written_by: Some(self.me),
            complete_replicas: [self.me].into_iter().collect(),
            ..SyncSet::default()
        }
    }

    /// The workload is stopped, the keeper starts anew, and this life knows `sync_set` if there is one.
    pub(super) fn stop_for_new_data(&mut self, sync_set: Option<&SyncSet>) {
        let known = sync_set.unwrap_or(&self.known).clone();
        *self = Self { me: self.me, known, last_order: self.last_order, ..Self::new(self.me.host, 0) };
    }

    fn order(&mut self, order: ReplicaOrder) {
        if let ReplicaOrder::FollowPrimary(_) | ReplicaOrder::WaitForStandbys { .. } = order {
            self.role = Some(order.clone());
        }
        self.commands.push_back(ReplicaKeeperCommand::Order(order));
    }

    fn store(&mut self, sync_set: SyncSet) {
        self.storing = Some(sync_set.clone());
        self.order(ReplicaOrder::StoreSyncSet(sync_set));
    }

    /// A replica without a sync set beside it counts as absent.
    fn told_state(&self) -> ReplicaState {
        self.state.filter(|_| self.stored != SyncSet::default()).unwrap_or_default()
    }

    fn counts(&self) -> bool {
        self.state == Some(ReplicaState::Usable) && self.known.complete_replicas.contains(&self.me)
    }

    /// Rules 1 and 2.
    fn claim(&mut self, other: Option<&Self>) {
        let newest = other
            .map(|other| &other.known)
            .filter(|theirs| theirs.is_newer(&self.known))
            .unwrap_or(&self.known);
        let is_here = |who: &Incarnation| {
            who.host == self.me.host || other.is_some_and(|other| other.told_state() != ReplicaState::Absent)
        };
        let all_are_here = self.told_state() != ReplicaState::Absent
            && newest.contains_host(self.me.host)
            && newest.complete_replicas.iter().all(is_here);
        let counts = |agent: &Self| agent.counts() && agent.known.descends_from(newest);
        if self.state != Some(ReplicaState::Usable) || !(counts(self) || all_are_here) {
            return;
        }
        let is_complete = |other: &&Self| {
            counts(other)
                || (all_are_here
                    && newest.contains_host(other.me.host)
                    && other.told_state() == ReplicaState::Usable)
        };
        let complete = other.filter(is_complete).map(|other| other.me).into_iter().chain([self.me]).collect();
        self.known = SyncSet {
            term: newest.term + 1,
            version: 0,
            written_by: Some(self.me),
            complete_replicas: complete,
            ..newest.clone()
        };
        (self.workload, self.role, self.follows, self.joining, self.cannot_follow) =
            (Workload::Claimed, None, None, None, false);
    }

    /// Rules 3 and 4. The other host knows the last sync set.
    fn guard(&mut self, other: Option<&Self>) {
        let is_fit = |who: &Incarnation| {
            *who == self.me || (other.is_some_and(|one| one.me == *who) && self.follows != Some(false))
        };
        let complete = self.known.complete_replicas.iter().copied().filter(is_fit).collect();
        let joins = |one: &&Self| {
            self.follows == Some(true)
                && one.told_state() == ReplicaState::Usable
                && !self.known.complete_replicas.contains(&one.me)
        };
        let joins = other.filter(joins).map(|other| other.me);
        self.joining =
            joins.map(|who| self.joining.filter(|(before, _)| *before == who).unwrap_or((who, None)));
        if self.storing.is_none() && self.known != self.stored {
            self.store(self.known.clone());
        } else if self.storing.is_none() && complete != self.known.complete_replicas {
            self.known = SyncSet {
                version: self.known.version + 1,
                complete_replicas: complete,
                ..self.known.clone()
            };
        }
        if self.stored.written_by != Some(self.me) || self.stored.term != self.known.term {
            return;
        }
        let sync_sets = [&self.stored, &self.known].into_iter().chain(&self.storing);
        let waits =
            sync_sets.map(|one| one.complete_replicas.len()).any(|count| count > 1) || self.joining.is_some();
        let hosts = Vec::from_iter(waits.then(|| host_id(1 - self.me.host.index())));
        match &self.role {
            Some(ReplicaOrder::WaitForStandbys { hosts: asked, order_number: order })
                if *asked == hosts && self.confirmed != Some(*order) => {}
            Some(ReplicaOrder::WaitForStandbys { hosts: asked, .. }) if *asked == hosts => self.go_on(),
            Some(_) | None => {
                self.last_order += 1;
                self.order(ReplicaOrder::WaitForStandbys { hosts, order_number: self.last_order });
            }
        }
    }

    /// The keeper waits for the right hosts.
    fn go_on(&mut self) {
        if self.workload == Workload::Claimed {
            self.workload = Workload::Starting;
            self.commands.push_back(ReplicaKeeperCommand::Promote(0));
        } else if let Some((who, asked @ None)) = &mut self.joining {
            self.last_order += 1;
            *asked = Some(self.last_order);
            let host = who.host;
            self.order(ReplicaOrder::AwaitCatchUp { host, order_number: self.last_order });
        }
    }

    /// Rules 5 and 6.
    fn follow(&mut self, primary: &Self) {
        if primary.known.is_newer(&self.known) {
            self.known = primary.known.clone();
        }
        if primary.workload != Workload::Running
            || primary.known != primary.stored
            || self.known != primary.known
        {
            return;
        }
        let from = primary.me.host;
        if self.role != Some(ReplicaOrder::FollowPrimary(from)) {
            self.order(ReplicaOrder::FollowPrimary(from));
        }
        if self.known.contains_host(self.me.host) {
            if self.counts()
                && !self.cannot_follow
                && self.known.supersedes(&self.stored)
                && self.storing.is_none()
            {
                self.store(self.known.clone());
            }
            return;
        }
        if std::mem::take(&mut self.cannot_follow) {
            self.state = Some(ReplicaState::Partial);
            self.rebuilt_under = Some(self.known.clone());
            let was_primary = self.stored.written_by.is_some_and(|by| by.host == self.me.host);
            let keeps_old = was_primary && self.known.supersedes(&self.stored);
            self.order(ReplicaOrder::Reinitialise { primary: from, keeps_old_replica: keeps_old });
        } else if self.state == Some(ReplicaState::Usable)
            && self.stored == SyncSet::default()
            && self.storing.is_none()
        {
            let older = self.rebuilt_under.take().filter(|earlier| self.known.supersedes(earlier));
            self.store(older.unwrap_or_else(|| self.known.clone()));
        }
    }

    pub(super) fn remembers_rebuild(&self) -> bool {
        self.rebuilt_under.is_some()
    }
}

impl SimulatedCluster {
    pub(super) fn run_agent(&mut self, at: usize) {
        let Some(mut agent) = self.hosts[at].agent.take() else { return };
        let is_chosen = self.random_below(3) == 0;
        if is_chosen && agent.workload == Workload::Running && !self.accepts_writes(at) {
            agent.workload = Workload::Stopped;
        }
        let (own, other) = (&self.hosts[at], &self.hosts[1 - at]);
        let is_free = !self.accepts_writes(0) && !self.accepts_writes(1) && own.keeper.is_some();
        let other = other.agent.as_ref();
        match (agent.workload, other) {
            _ if agent.state.is_none() || other.is_some_and(|other| other.state.is_none()) => {}
            (Workload::Stopped, Some(other)) if other.workload != Workload::Stopped => agent.follow(other),
            (Workload::Stopped, _) if is_free && is_chosen && agent.storing.is_none() => agent.claim(other),
            (Workload::Stopped, _) => {}
            (_, Some(other)) if agent.known.is_newer(&other.known) => {}
            (Workload::Claimed | Workload::Starting | Workload::Running | Workload::Stopping, _) => {
                agent.guard(other)
            }
        }
        self.hosts[at].agent = Some(agent);
    }

    pub(super) fn is_in_sync_set(&self, at: usize) -> bool {
        self.hosts[at].agent.as_ref().is_some_and(FakeAgent::counts)
    }

    /// Whether a primary runs, and its commits end with a standby that counts.
    pub(super) fn is_healthy(&self) -> bool {
        let runs = |at: usize| {
            self.hosts[at].agent.as_ref().is_some_and(|agent| agent.workload == Workload::Running)
        };
        let last = |at: usize| {
            self.hosts[at].disk.wal.last().is_some_and(|last| self.acknowledged_writes.contains(&last.number))
        };
        (0..2).any(|at| runs(at) && self.is_in_sync_set(1 - at) && self.is_streaming(1 - at) && last(at))
    }

    pub(super) fn take_command(&mut self, at: usize) -> Option<ReplicaKeeperCommand> {
        self.hosts[at].agent.as_mut()?.commands.pop_front()
    }

    /// A start or a stop has ended, or the primary has. The agent kills a server that is not to run.
    pub(super) fn end_command(&mut self, at: usize, is_primary: bool) {
        let Some(agent) = self.hosts[at].agent.as_mut().filter(|agent| agent.workload != Workload::Claimed)
        else {
            return;
        };
        agent.workload = if is_primary { Workload::Running } else { Workload::Stopped };
        agent.commands.retain(|command| matches!(command, ReplicaKeeperCommand::Order(_)));
        if !is_primary {
            self.hosts[at].server.take_if(|server| server.accepts_writes);
        }
    }

    /// A new keeper gets the open orders again.
    pub(super) fn reconnect(&mut self, at: usize) {
        let runs = self.accepts_writes(at);
        let Some(agent) = &mut self.hosts[at].agent else { return };
        let catch_up = agent.joining.and_then(|(who, order)| {
            Some(ReplicaOrder::AwaitCatchUp { host: who.host, order_number: order? })
        });
        let open = agent
            .storing
            .clone()
            .map(ReplicaOrder::StoreSyncSet)
            .into_iter()
            .chain(agent.role.clone())
            .chain(catch_up);
        agent.commands = open.map(ReplicaKeeperCommand::Order).collect();
        let runs = runs && agent.workload == Workload::Running;
        self.end_command(at, runs);
    }

    pub(super) fn handle_report(&mut self, at: usize, report: ReplicaReport) {
        let Some(agent) = &mut self.hosts[at].agent else { return };
        match report {
            ReplicaReport::FoundOnDisk { state, sync_set } => {
                (agent.state, agent.stored) = (Some(state), sync_set)
            }
            ReplicaReport::SyncSetStored(sync_set) => {
                agent.storing.take_if(|storing| *storing == sync_set);
                agent.stored = sync_set;
            }
            ReplicaReport::CannotFollow => agent.cannot_follow = true,
            ReplicaReport::WaitOrderConfirmed(order) => agent.confirmed = Some(order),
            ReplicaReport::StandbyConnected(_) => agent.follows = Some(true),
            ReplicaReport::StandbyLagging(_) => agent.follows = Some(false),
            ReplicaReport::CaughtUp { order_number: order, .. } => {
                let Some((who, _)) = agent.joining.take_if(|(_, asked)| *asked == Some(order)) else {
                    return;
                };
                if agent.workload == Workload::Running
                    && agent.known == agent.stored
                    && agent.storing.is_none()
                {
                    let complete = [agent.me, who].into_iter().collect();
                    agent.store(SyncSet {
                        version: agent.known.version + 1,
                        complete_replicas: complete,
                        ..agent.known.clone()
                    });
                }
            }
            ReplicaReport::Problem(_)
            | ReplicaReport::OpenForMigration
            | ReplicaReport::DataReplaced
            | ReplicaReport::LagMeasured { .. }
            | ReplicaReport::ReadableWithDelay(_) => {}
        }
        if agent.stored.is_newer(&agent.known) {
            agent.known = agent.stored.clone();
        }
    }
}
