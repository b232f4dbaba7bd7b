//! Tracks which replicas of a workload's data, such as PostgreSQL standbys or DRBD disks, have every
//! acknowledged write (SAFE-13).
//!
//! Only one host runs such a workload (SAFE-1), and that host is the *primary*. A [`SyncSet`] names the
//! incarnations whose replicas are complete. An incarnation that is named in the newest sync set that it
//! knows can rely on that, because a primary goes on without a replica only after the replica's incarnation
//! has confirmed the newer sync set, or is proven dead.
//!
//! The *data program* is the software that replicates, such as PostgreSQL. The engine controls it through the
//! workload's driver, whose *keeper* looks after the replica on each host.
//!
//! `takeover` decides whether this host may become the primary, and `standbys` decides which replicas a
//! primary waits for. `generation` keeps older data from undoing a restore, and `standby_timeout` lets a
//! primary go on without a silent standby. `notices` exchanges the sync sets, and `migration` lets a guest
//! migrate live. `status`, `alarms`, `loss` and `records` report to operators.

mod alarms;
mod generation;
mod loss;
mod migration;
mod notices;
mod orders;
mod readers;
mod records;
mod standby_timeout;
mod standbys;
mod status;
mod table;
mod takeover;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use migration::ReceiverDisks;
use migration::StandbyOpenState;
pub(super) use notices::ReplicaNoticeRotation;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::wire::SUCCESSORS_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Seq, Time, WorkloadId};
use serde::{Deserialize, Serialize};
use standby_timeout::{SilentStandby, StandbyPromiseState};

pub(super) use table::{DisputedWorkloads, ReplicaTable};

use super::workloads::WorkloadPhase;
use crate::action::{EngineAction, ReplicaOrder, ReplicaReport};
use crate::engine::Engine;

/// This host's replica of one workload's data.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LocalReplica {
    /// The newest sync set that this incarnation knows. It is saved in `/run`, so that a restart of the agent
    /// does not forget it.
    known_sync_set: SyncSet,
    /// The sync set beside the replica on the disk: the last one under which this host was the primary.
    stored_sync_set: SyncSet,
    state: ReplicaState,
    /// Whether the driver has reported what is on the disk.
    has_driver_report: bool,
    /// The sync set that the driver is writing to the disk.
    storing_sync_set: Option<SyncSet>,
    /// Set if an operator has accepted a loss of writes for the next takeover. The random number identifies
    /// the loss.
    accepted_loss: Option<u64>,
    /// The claim for which `known_sync_set` was written.
    proposed_for_claim: Option<Seq>,
    /// The hosts that the data program was told to wait for, with the number of that order.
    wait_order: Option<(Vec<HostId>, u64)>,
    /// The last such order that the data program has confirmed.
    confirmed_wait_order: Option<u64>,
    /// The standby that is about to rejoin the sync set, with the number of the order that checks whether it
    /// has caught up.
    catching_up_standby: Option<(Incarnation, Option<u64>)>,
    /// The standbys that the data program sends to.
    connected_standbys: BTreeSet<HostId>,
    /// The standbys that the data program waits for in vain.
    lagging_standbys: BTreeSet<HostId>,
    last_order: u64,
    /// The primary that this replica was told to follow.
    followed_primary: Option<HostId>,
    /// Whether this replica cannot follow the primary as it is.
    cannot_follow: bool,
    /// Since when only this host has had all data.
    sole_replica_since: Option<Time>,
    /// Since when writes have waited for a standby that does not follow.
    stalled_since: Option<Time>,
    /// The time and the value of the driver's last report of this replica's lag.
    reported_lag: Option<(Time, Duration)>,
    /// The other living members with a replica.
    other_members: BTreeSet<Incarnation>,
    /// The latest time at which another host may have been the primary without this incarnation's knowledge.
    unknown_primary_until: Option<Time>,
    /// The driver was told that this host no longer keeps the replica.
    #[serde(default)]
    has_stopped_replicating: bool,
    /// The standby that an operator is about to restart, and until when this primary does not wait for it.
    #[serde(default)]
    released_standby: Option<(HostId, Time)>,
    /// Since when this standby has been recent enough for readers, and until when it stays so without another
    /// report.
    #[serde(default)]
    readable_period: Option<(Time, Time)>,
    /// Whether this standby is open for a guest that arrives.
    #[serde(default)]
    open_state: StandbyOpenState,
    /// Since when this primary waits for the other host to open its replica.
    #[serde(default)]
    migration_invited_at: Option<Time>,
    /// A command has declared this replica the origin of all replicas, and its generation has not begun yet.
    #[serde(default)]
    is_declared_origin: bool,
    /// The claim during which the driver has reported that the data was replaced.
    #[serde(default)]
    replaced_for_claim: Option<Seq>,
    /// Since when this process has run the workload as the primary.
    #[serde(default)]
    primary_since: Option<Time>,
    /// Since when the keeper of a member has not reported.
    #[serde(default)]
    keeper_unreported_since: Option<Time>,
    /// What this incarnation has promised for the time in which it is a standby.
    #[serde(default)]
    standby_promise: Option<StandbyPromiseState>,
    /// The silent standbys that this primary is about to go on without.
    #[serde(default)]
    silent_standbys: BTreeMap<Incarnation, SilentStandby>,
    /// The sync set that was in force when this replica was ordered to be rebuilt.
    #[serde(default)]
    rebuilt_under: Option<SyncSet>,
}

impl LocalReplica {
    /// Forgets all reports and orders, because the configuration now names other data, as in a major upgrade
    /// of PostgreSQL. The known sync set and the standby promise remain valid (SAFE-13).
    pub(super) fn reset_for_other_data(&mut self) {
        let promise = self.standby_promise.take();
        *self = Self {
            known_sync_set: self.known_sync_set.clone(),
            last_order: self.last_order,
            standby_promise: promise,
            ..Self::default()
        };
    }

    /// Returns the state that this host reports to the others. A replica without a stored sync set counts as
    /// absent: its disk was replaced or rebuilt, so it does not show which sync sets its host wrote before.
    fn advertised_state(&self) -> ReplicaState {
        if self.stored_sync_set == SyncSet::default() { ReplicaState::Absent } else { self.state }
    }

    /// Whether a primary's replica has become unusable since its start.
    fn has_failed_disk(&self) -> bool {
        self.state == ReplicaState::Partial
    }

    fn lag_at(&self, now: Time) -> Option<Duration> {
        self.reported_lag.map(|(reported_at, lag)| Duration(lag.0.saturating_add(now.since(reported_at).0)))
    }

    fn next_order_number(&mut self) -> u64 {
        self.last_order += 1;
        self.last_order
    }
}

impl Engine {
    pub(in crate::engine) fn is_replicated_workload(&self, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.is_replicated())
    }

    /// Handles a driver's report about this host's replica of a workload's data.
    pub fn handle_replica_report(&mut self, id: WorkloadId, report: ReplicaReport, now: Time) {
        self.begin_input(now);
        let me = self.me;
        if let ReplicaReport::Problem(problem) = &report {
            self.report_keeper_problem(id, problem.as_deref());
        }
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            match report {
                ReplicaReport::FoundOnDisk { state, sync_set } => {
                    self.has_unsent_changes |= !replica.has_driver_report || replica.state != state;
                    if replica.stored_sync_set != sync_set {
                        replica.is_declared_origin = sync_set == SyncSet::for_origin(me.host);
                    }
                    // SAFE-13: a generation that this incarnation has learned before the first report must
                    // not hide an independent one.
                    let is_hidden =
                        !replica.has_driver_report && !replica.known_sync_set.descends_from(&sync_set);
                    replica.has_driver_report = true;
                    replica.state = state;
                    replica.stored_sync_set = sync_set;
                    if replica.stored_sync_set.is_newer(&replica.known_sync_set) || is_hidden {
                        replica.known_sync_set = replica.stored_sync_set.clone();
                    }
                }
                ReplicaReport::SyncSetStored(sync_set) => {
                    replica.storing_sync_set.take_if(|storing| *storing == sync_set);
                    replica.is_declared_origin = false;
                    let before = std::mem::replace(&mut replica.stored_sync_set, sync_set);
                    // The other hosts learn only now which replica counts again.
                    if replica.stored_sync_set.is_newer(&replica.known_sync_set)
                        && replica.stored_sync_set.written_by == Some(me)
                    {
                        replica.known_sync_set = replica.stored_sync_set.clone();
                    }
                    self.has_unsent_changes = true;
                    self.record_sync_set(id, &before);
                }
                ReplicaReport::CannotFollow => replica.cannot_follow = true,
                ReplicaReport::Problem(_) => {}
                ReplicaReport::DataReplaced => self.begin_generation_for_start(id),
                ReplicaReport::OpenForMigration => {
                    replica.open_state = StandbyOpenState::Open;
                    self.has_unsent_changes = true;
                }
                ReplicaReport::LagMeasured { lag_ms } => {
                    replica.reported_lag = Some((self.now, Duration(lag_ms)))
                }
                ReplicaReport::ReadableWithDelay(delay_ms) => {
                    replica.note_apply_delay(me, delay_ms, self.now)
                }
                ReplicaReport::WaitOrderConfirmed(order) => replica.confirmed_wait_order = Some(order),
                ReplicaReport::StandbyConnected(host) => {
                    replica.lagging_standbys.remove(&host);
                    replica.connected_standbys.insert(host);
                }
                ReplicaReport::StandbyLagging(host) => {
                    replica.connected_standbys.remove(&host);
                    replica.lagging_standbys.insert(host);
                }
                ReplicaReport::CaughtUp { host, order_number: order } => {
                    if let Some((member, Some(awaited_order))) = replica.catching_up_standby
                        && (member.host, awaited_order) == (host, order)
                    {
                        self.count_replica_in_sync(id, member);
                    }
                }
            }
        }
        self.run_state_machines();
    }

    /// Marks the replica as disputed because the workload has also run on another host. Only an operator may
    /// then discard what this incarnation has written (SAFE-13).
    pub(super) fn mark_replica_disputed(&mut self, id: WorkloadId) {
        let was_primary = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|replica| replica.stored_sync_set.written_by == Some(self.me));
        if was_primary && !mutant::is_active(Mutant::TwiceOverwrites) {
            self.workloads.disputed_workloads.insert(id);
            self.save_state();
        }
    }

    /// Marks each replica as disputed that went on alone after a loss of which the running primary has never
    /// heard. This happens when a reboot has ended a split brain. Only an operator may discard such a replica
    /// (SAFE-13).
    fn dispute_unheard_losses(&mut self) {
        let unaware_primaries: Vec<(WorkloadId, Incarnation)> = self
            .workloads
            .replicas
            .iter()
            .filter_map(|(id, replica)| Some((*id, self.primary_unaware_of_loss(*id, replica)?)))
            .collect();
        for (id, primary) in unaware_primaries {
            let name = self.named_workload(id);
            let here = self.host_name(self.me.host);
            let there = self.host_name(primary.host);
            let message = format!(
                "workload {name} has run on {here} while {there} went on with it. Both replicas are kept. Check its data"
            );
            self.report_split_brain(Some(id), &message);
            self.workloads.disputed_workloads.insert(id);
            self.save_state();
        }
    }

    /// Returns the running primary if this replica has a generation that the primary lacks, and is not marked
    /// as disputed yet.
    fn primary_unaware_of_loss(&self, id: WorkloadId, replica: &LocalReplica) -> Option<Incarnation> {
        let stored = &replica.stored_sync_set;
        let has_undisputed_generation = replica.has_driver_report
            && !stored.generations.is_empty()
            && !stored.is_disputed()
            && !self.workloads.disputed_workloads.contains(id);
        if !has_undisputed_generation {
            return None;
        }
        let primary = self.living_member_running(id)?;
        let reported = &self.last_replica_notice(self.heartbeat_of(primary)?, id)?.sync_set;
        let is_unaware = reported.written_by == Some(primary)
            && stored.descends_from(reported)
            && !reported.descends_from(stored);
        if is_unaware { Some(primary) } else { None }
    }

    /// Stores the dispute beside each disputed replica, as soon as its workload has ended on this host.
    fn store_disputed_marks(&mut self) {
        self.dispute_unheard_losses();
        for id in self
            .workloads
            .disputed_workloads
            .iter()
            .filter(|id| !self.workloads.local_phases().contains_key(id))
            .collect::<Vec<_>>()
        {
            match self.workloads.replicas.get(&id) {
                Some(replica) if !replica.has_driver_report || replica.storing_sync_set.is_some() => {}
                Some(replica) if !replica.stored_sync_set.is_disputed() => {
                    let sync_set = replica.stored_sync_set.to_disputed(u64::from_le_bytes(self.me.id.0));
                    self.write_sync_set(id, sync_set.clone());
                    self.store_sync_set(id, sync_set);
                }
                Some(_) | None => self.workloads.disputed_workloads.remove(id),
            }
        }
    }

    /// Whether a member last reported that it could take over without a loss. After a split brain, both sides
    /// report this.
    pub(in crate::engine) fn reports_replica_in_sync(&self, member: Incarnation, id: WorkloadId) -> bool {
        if member == self.me && self.has_expired_as_standby(id) {
            return false;
        }
        let reported = if member == self.me {
            self.workloads
                .replicas
                .get(&id)
                .map(|replica| (replica.advertised_state(), &replica.known_sync_set))
        } else {
            let notice =
                self.heartbeat_of(member).and_then(|heartbeat| self.last_replica_notice(heartbeat, id));
            notice.map(|notice| (notice.state, &notice.sync_set))
        };
        reported.is_some_and(|(state, sync_set)| {
            state == ReplicaState::Usable && sync_set.complete_replicas.contains(&member)
        })
    }

    /// The sync set under which this incarnation is the primary.
    #[must_use]
    pub fn sync_set_in_force(&self, id: WorkloadId) -> Option<&SyncSet> {
        let replica = self.workloads.replicas.get(&id)?;
        (replica.known_sync_set == replica.stored_sync_set
            && replica.known_sync_set.written_by == Some(self.me))
        .then_some(&replica.known_sync_set)
    }

    /// Adopts the newer sync sets from a member that wrote them, or that knows a newer generation. A delayed
    /// heartbeat from a dead host is ignored. A host that is not a member yet adopts nothing, because the
    /// members do not wait for its confirmation.
    pub(in crate::engine) fn merge_sync_sets(&mut self, heartbeat: &Heartbeat) {
        let is_member = self.is_admitted() || mutant::is_active(Mutant::CopyNewcomerTakes);
        let is_living =
            self.electorate.is_living_voter(heartbeat.from) || mutant::is_active(Mutant::CopyDeadSpeak);
        if !is_member || !is_living || heartbeat.lineage != self.membership.cold_start_id() {
            return;
        }
        for notice in &self.notices_with_newer_sync_set(heartbeat) {
            let is_active_here = matches!(
                self.workloads.local_phases().get(&notice.workload),
                Some(phase) if !matches!(phase, WorkloadPhase::Claimed(_) | WorkloadPhase::AwaitingJournal(..))
            );
            if is_active_here {
                continue;
            }
            let Some(replica) = self.workloads.replicas.get_mut(&notice.workload) else {
                continue;
            };
            if replica.open_state == StandbyOpenState::Closed || mutant::is_active(Mutant::CopyOpenLearns) {
                let before = std::mem::replace(&mut replica.known_sync_set, notice.sync_set.clone());
                if !before.descends_from(&replica.known_sync_set) {
                    // The age of the old data says nothing about the new data, which has to be copied even
                    // from the same primary.
                    replica.reported_lag = None;
                    replica.followed_primary = None;
                }
                self.has_unsent_changes = true;
                if mutant::is_active(Mutant::CopyMembersStore) {
                    let sync_set = replica.known_sync_set.clone();
                    self.store_sync_set(notice.workload, sync_set);
                }
                self.record_left_out_of_sync_set(notice.workload, &before);
            }
        }
    }

    /// The other living members that have a replica or should have one, each with its last notice about it. A
    /// host that a sync set names counts too, even if the configuration no longer has it. A successor counts
    /// until its heartbeat shows that it has no replica.
    fn other_replica_holders(
        &self,
        id: WorkloadId,
    ) -> impl Iterator<Item = (Incarnation, Option<&ReplicaNotice>)> {
        let hosts = self.cluster.workload(id).map_or(&[][..], |workload| &workload.hosts);
        let replica = self.workloads.replicas.get(&id);
        let is_named = move |member: &Incarnation| {
            replica.is_some_and(|replica| {
                replica.stored_sync_set.complete_replicas.contains(member)
                    || replica.known_sync_set.complete_replicas.contains(member)
            })
        };
        // SAFE-13: a successor without a notice may still have its replica. A restarted agent has no
        // heartbeat from a host that is cut off, and no host sends notices while it hears an older agent.
        let may_succeed = move |member: &Incarnation| {
            let names = |sync_set: &SyncSet| sync_set.successors.contains(member.host);
            replica.is_some_and(|replica| names(&replica.stored_sync_set) || names(&replica.known_sync_set))
                && (self.heartbeat_of(*member).is_none() || self.hears_older_agent(SUCCESSORS_VERSION))
                && !mutant::is_active(Mutant::CopySuccessorUnheard)
        };
        let others = self.electorate.living_voters().filter(|member| *member != self.me);
        others
            .map(move |member| {
                (
                    member,
                    self.heartbeat_of(member).and_then(|heartbeat| self.last_replica_notice(heartbeat, id)),
                )
            })
            .filter(move |(member, notice)| {
                notice.is_some() || hosts.contains(&member.host) || is_named(member) || may_succeed(member)
            })
    }

    /// Whether a takeover of the workload's data needs an answer from this member.
    pub(super) fn may_have_replica(&self, member: Incarnation, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.is_replicated())
            && self.other_replica_holders(id).any(|(holder, _)| holder == member)
    }

    /// Whether every other living member with a replica knows exactly this sync set. Then none of them can go
    /// on from an older one.
    fn is_sync_set_in_force(&self, id: WorkloadId) -> bool {
        mutant::is_active(Mutant::CopyUnconfirmed) || self.members_unaware_of_sync_set(id).next().is_none()
    }

    /// The other living members with a replica that do not report exactly the sync set that this incarnation
    /// knows.
    fn members_unaware_of_sync_set(&self, id: WorkloadId) -> impl Iterator<Item = Incarnation> {
        let known = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set);
        let unaware = self
            .other_replica_holders(id)
            .filter(move |(_, notice)| notice.is_none_or(|notice| Some(&notice.sync_set) != known));
        unaware.map(|(member, _)| member)
    }

    /// Sets a new sync set, and saves it in `/run` before the next heartbeat announces it.
    fn write_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.known_sync_set = sync_set;
            replica.rebuilt_under = None;
            self.has_unsent_changes = true;
            self.save_state();
        }
    }

    fn store_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.storing_sync_set = Some(sync_set.clone());
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::StoreSyncSet(sync_set) });
        }
    }

    /// Stores the known sync set beside the replica. Returns true once it is on the disk.
    fn store_known_sync_set(&mut self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return true };
        if replica.known_sync_set != replica.stored_sync_set && replica.storing_sync_set.is_none() {
            let sync_set = replica.known_sync_set.clone();
            self.store_sync_set(id, sync_set);
            return false;
        }
        replica.known_sync_set == replica.stored_sync_set
    }
}
