//! Tracks which replicas of a workload's data, such as PostgreSQL standbys or DRBD disks, have every
//! acknowledged write (SAFE-13).
//!
//! Only one host runs such a workload (SAFE-1). That host is the *primary*, and the other hosts with a
//! replica are *standbys*. The primary publishes a [`SyncSet`], a versioned list of the replicas that have
//! every acknowledged write. The list identifies hosts by their *incarnation*, which changes when a host
//! reboots or leaves the cluster.
//!
//! A standby can trust the newest sync set that it knows. This is because the primary keeps waiting for a
//! standby until the standby has confirmed its removal from the sync set, is proven dead or has timed out.
//!
//! The replication itself is done by a *backend*, such as PostgreSQL or DRBD. The engine controls the backend
//! through the workload's driver. Each host describes its replica in a *notice* in its heartbeats. A new
//! *generation* of the data begins whenever the data is replaced, as in a restore, or a loss of writes is
//! accepted. See `witness/proto/PROTOCOL.md`, "Copies", for the full rules.
//!
//! - `takeover` decides whether this host may become the primary.
//! - `standbys` decides which replicas the primary waits for, and `standby_timeout` lets it drop a silent
//!   one.
//! - `generation` keeps older data from undoing a restore.
//! - `notices` exchanges the notices between the hosts.
//! - `migration` lets a virtual machine with replicated disks migrate live.
//! - `readers` places the workloads that read from a standby.
//! - `orders` and `tasks` carry out operators' commands.
//! - `status`, `alarms`, `loss` and `records` report to operators.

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
    /// The newest sync set that this incarnation knows. This sync set is saved in `/run`, so that a restart
    /// of the agent does not forget it.
    known_sync_set: SyncSet,
    /// The sync set that is stored on disk with the replica. This is usually the last one under which this
    /// host was the primary.
    stored_sync_set: SyncSet,
    state: ReplicaState,
    /// Whether the driver has reported what is on the disk.
    has_driver_report: bool,
    /// The sync set that the driver is writing to the disk.
    storing_sync_set: Option<SyncSet>,
    /// Set if an operator has accepted a loss of writes for the next takeover. The random number identifies
    /// the loss.
    accepted_loss: Option<u64>,
    /// The claim (the attempt to start the workload here) for which this host has proposed `known_sync_set`.
    proposed_for_claim: Option<Seq>,
    /// The last order that told the backend which standbys to wait for: those standbys, and the order's
    /// number.
    wait_order: Option<(Vec<HostId>, u64)>,
    /// The number of the last `wait_order` that the backend has confirmed.
    confirmed_wait_order: Option<u64>,
    /// The standby that is about to rejoin the sync set, with the number of the order that checks whether it
    /// has caught up.
    catching_up_standby: Option<(Incarnation, Option<u64>)>,
    /// The standbys that are receiving data from this primary.
    connected_standbys: BTreeSet<HostId>,
    /// The standbys that are disconnected, or that have kept this primary waiting for too long.
    lagging_standbys: BTreeSet<HostId>,
    /// The number of the last order to the backend. The backend repeats this number in its confirmation.
    #[serde(rename = "last_order")]
    last_order_number: u64,
    /// The primary that this replica was told to follow.
    followed_primary: Option<HostId>,
    /// Whether this replica has to be rebuilt before it can follow the primary.
    cannot_follow: bool,
    /// The time since which this host has had the only in-sync replica.
    sole_replica_since: Option<Time>,
    /// The time since which writes have waited for a lagging standby.
    stalled_since: Option<Time>,
    /// The time and the value of the driver's last report of this replica's lag.
    reported_lag: Option<(Time, Duration)>,
    /// The other living members with a replica, as of the last update. This is used to detect the death of
    /// such a member.
    other_members: BTreeSet<Incarnation>,
    /// The latest time at which another host may have been the primary without this incarnation's knowledge.
    unknown_primary_until: Option<Time>,
    /// Whether the driver was told to stop replicating to this host.
    #[serde(default)]
    has_stopped_replicating: bool,
    /// The standby that an operator is about to restart, and until when this primary does not wait for it.
    #[serde(default)]
    released_standby: Option<(HostId, Time)>,
    /// The period in which this standby is up to date enough to serve read queries. Each report from the
    /// driver moves the end of the period.
    #[serde(default)]
    readable_period: Option<(Time, Time)>,
    /// Whether this replica is open for writing, so that a virtual machine can migrate here.
    #[serde(default)]
    open_state: StandbyOpenState,
    /// When this primary asked the destination of a live migration to open its replica.
    #[serde(default)]
    migration_invited_at: Option<Time>,
    /// Whether a setup command has chosen this replica as the *origin*, from which all other replicas are
    /// copied. This is reset when the resulting generation begins.
    #[serde(default)]
    is_declared_origin: bool,
    /// The claim during which the driver has reported that the data was replaced.
    #[serde(default)]
    replaced_for_claim: Option<Seq>,
    /// The time since which this process has run the workload as the primary.
    #[serde(default)]
    primary_since: Option<Time>,
    /// The time since which this host has been waiting for another member to report the state of its replica.
    #[serde(default, rename = "keeper_unreported_since")]
    report_awaited_since: Option<Time>,
    /// This standby's promise that it will not take over after it has been without a quorum for a given time.
    /// See `standby_timeout`.
    #[serde(default)]
    standby_promise: Option<StandbyPromiseState>,
    /// The silent standbys that this primary is about to drop from its sync set.
    #[serde(default)]
    silent_standbys: BTreeMap<Incarnation, SilentStandby>,
    /// The sync set that was current when the rebuild of this replica began.
    #[serde(default, rename = "rebuilt_under")]
    sync_set_at_rebuild: Option<SyncSet>,
}

impl LocalReplica {
    /// Forgets all reports and orders, because the configuration now refers to different data, as in a major
    /// upgrade of PostgreSQL. The known sync set and the standby promise remain valid (SAFE-13).
    pub(super) fn reset_for_new_data(&mut self) {
        let promise = self.standby_promise.take();
        *self = Self {
            known_sync_set: self.known_sync_set.clone(),
            last_order_number: self.last_order_number,
            standby_promise: promise,
            ..Self::default()
        };
    }

    /// Returns the state that this host reports to the others. A replica without a stored sync set is
    /// reported as absent. The disk may have been replaced, so this host can no longer tell whether it has
    /// been the primary before.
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
        self.last_order_number += 1;
        self.last_order_number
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
            self.report_replica_problem(id, problem.as_deref());
        }
        let is_planned_handover = self.is_planned_handover(id);
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            match report {
                ReplicaReport::FoundOnDisk { state, sync_set } => {
                    self.has_unsent_changes |= !replica.has_driver_report || replica.state != state;
                    if replica.stored_sync_set != sync_set {
                        replica.is_declared_origin = sync_set == SyncSet::for_origin(me.host);
                    }
                    // SAFE-13: this host may have adopted a peer's sync set before it read its own disk. If
                    // the disk has a generation that the peer's sync set lacks, the stored sync set has to
                    // win. Otherwise, the conflict between the two replicas would go unnoticed.
                    let has_unknown_generation =
                        !replica.has_driver_report && !replica.known_sync_set.descends_from(&sync_set);
                    replica.has_driver_report = true;
                    replica.state = state;
                    replica.stored_sync_set = sync_set;
                    if replica.stored_sync_set.is_newer(&replica.known_sync_set) || has_unknown_generation {
                        replica.known_sync_set = replica.stored_sync_set.clone();
                    }
                }
                ReplicaReport::SyncSetStored(sync_set) => {
                    replica.storing_sync_set.take_if(|storing| *storing == sync_set);
                    replica.is_declared_origin = false;
                    let before = std::mem::replace(&mut replica.stored_sync_set, sync_set);
                    // A sync set that adds a replica is announced to the other hosts only after it has
                    // reached the disk.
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
                // A failover goes ahead without the writes that did not wait for the standby. A planned move
                // must not lose them, so the standby leaves the sync set, and the workload returns here.
                ReplicaReport::StandbyMissedLastWrites(_) if !is_planned_handover => {}
                ReplicaReport::StandbyLagging(host) | ReplicaReport::StandbyMissedLastWrites(host) => {
                    replica.connected_standbys.remove(&host);
                    replica.lagging_standbys.insert(host);
                }
                ReplicaReport::CaughtUp { host, order_number: order } => {
                    if let Some((member, Some(awaited_order))) = replica.catching_up_standby
                        && (member.host, awaited_order) == (host, order)
                    {
                        self.add_to_sync_set(id, member);
                    }
                }
            }
        }
        self.run_state_machines();
    }

    /// Marks the local replica as *disputed*, because the workload has run both here and on another host. A
    /// disputed replica may hold writes that exist nowhere else, so only an operator may discard it
    /// (SAFE-13).
    pub(super) fn mark_replica_disputed(&mut self, id: WorkloadId) {
        let was_primary = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|replica| replica.stored_sync_set.written_by == Some(self.me));
        if was_primary && !mutant::is_active(Mutant::OverwriteReplicaAfterDoubleRun) {
            self.workloads.disputed_workloads.insert(id);
            self.save_state();
        }
    }

    /// Marks each local replica as disputed if it has a generation that the running primary does not know.
    ///
    /// This happens if this host ran the workload during a split brain, and has rebooted since. The replica
    /// may hold writes that the primary lacks, so only an operator may discard it (SAFE-13).
    fn dispute_unknown_generations(&mut self) {
        let unaware_primaries: Vec<(WorkloadId, Incarnation)> = self
            .workloads
            .replicas
            .iter()
            .filter_map(|(id, replica)| Some((*id, self.primary_lacking_local_generation(*id, replica)?)))
            .collect();
        for (id, primary) in unaware_primaries {
            let name = self.named_workload(id);
            let here = self.host_name(self.me.host);
            let there = self.host_name(primary.host);
            let message = format!(
                "workload {name} has run on {here} while it also ran on {there}. Both replicas are kept. Check its data"
            );
            self.report_split_brain(Some(id), &message);
            self.workloads.disputed_workloads.insert(id);
            self.save_state();
        }
    }

    /// Returns the running primary if this replica has a generation that the primary lacks, and is not marked
    /// as disputed yet.
    fn primary_lacking_local_generation(
        &self,
        id: WorkloadId,
        replica: &LocalReplica,
    ) -> Option<Incarnation> {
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

    /// Writes the disputed mark of each replica to the disk, as soon as the workload has stopped on this
    /// host.
    fn store_disputed_marks(&mut self) {
        self.dispute_unknown_generations();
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
                    self.publish_sync_set(id, sync_set.clone());
                    self.store_sync_set(id, sync_set);
                }
                Some(_) | None => self.workloads.disputed_workloads.remove(id),
            }
        }
    }

    /// Whether `member` last reported that its replica is usable and in sync. The report is not verified:
    /// after a split brain, the hosts on both sides report this.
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

    /// Returns the current sync set if this incarnation is its author and has stored it on disk.
    #[must_use]
    pub fn sync_set_in_force(&self, id: WorkloadId) -> Option<&SyncSet> {
        let replica = self.workloads.replicas.get(&id)?;
        (replica.known_sync_set == replica.stored_sync_set
            && replica.known_sync_set.written_by == Some(self.me))
        .then_some(&replica.known_sync_set)
    }

    /// Adopts the newer sync sets that `heartbeat` reports.
    ///
    /// A delayed heartbeat from a dead host is ignored. Nothing is adopted before this host is a member,
    /// because a primary could remove a non-member from the sync set without waiting for its confirmation.
    pub(in crate::engine) fn merge_sync_sets(&mut self, heartbeat: &Heartbeat) {
        let is_member = self.is_admitted() || mutant::is_active(Mutant::AdoptSyncSetBeforeAdmission);
        let is_living = self.electorate.is_living_voter(heartbeat.from)
            || mutant::is_active(Mutant::AcceptSyncSetFromDeadHost);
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
            if replica.open_state == StandbyOpenState::Closed
                || mutant::is_active(Mutant::AdoptSyncSetWhileReplicaOpen)
            {
                let before = std::mem::replace(&mut replica.known_sync_set, notice.sync_set.clone());
                if !before.descends_from(&replica.known_sync_set) {
                    // A new generation has begun, so the measured lag refers to obsolete data. The replica
                    // also has to be told to follow again, even if the primary is the same.
                    replica.reported_lag = None;
                    replica.followed_primary = None;
                }
                self.has_unsent_changes = true;
                if mutant::is_active(Mutant::StoreReceivedSyncSetsWithReplica) {
                    let sync_set = replica.known_sync_set.clone();
                    self.store_sync_set(notice.workload, sync_set);
                }
                self.record_removal_from_sync_set(notice.workload, &before);
            }
        }
    }

    /// Returns the other living members that have a replica or should have one, each with its last notice.
    ///
    /// This includes the members in the sync set, even if the configuration no longer lists them for the
    /// workload. It also includes each *successor* (a host that may take over although it lags), until a
    /// heartbeat shows that the successor has no replica.
    fn other_replica_holders(
        &self,
        id: WorkloadId,
    ) -> impl Iterator<Item = (Incarnation, Option<&ReplicaNotice>)> {
        let hosts = self.cluster.workload(id).map_or(&[][..], |workload| &workload.hosts);
        let replica = self.workloads.replicas.get(&id);
        let is_in_sync_set = move |member: &Incarnation| {
            replica.is_some_and(|replica| {
                replica.stored_sync_set.complete_replicas.contains(member)
                    || replica.known_sync_set.complete_replicas.contains(member)
            })
        };
        // SAFE-13: a missing notice does not prove that the successor has no replica. This agent may have
        // restarted and not heard from the successor since. Also, hosts send no notices while an agent that
        // cannot parse them is present.
        let may_be_successor = move |member: &Incarnation| {
            let lists_as_successor = |sync_set: &SyncSet| sync_set.successors.contains(member.host);
            replica.is_some_and(|replica| {
                lists_as_successor(&replica.stored_sync_set) || lists_as_successor(&replica.known_sync_set)
            }) && (self.heartbeat_of(*member).is_none() || self.hears_older_agent(SUCCESSORS_VERSION))
                && !mutant::is_active(Mutant::DropSuccessorNotHeardSinceRestart)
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
                notice.is_some()
                    || hosts.contains(&member.host)
                    || is_in_sync_set(member)
                    || may_be_successor(member)
            })
    }

    /// Whether a takeover of the workload's data needs an answer from this member.
    pub(super) fn may_have_replica(&self, member: Incarnation, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.is_replicated())
            && self.other_replica_holders(id).any(|(holder, _)| holder == member)
    }

    /// Whether every other living member with a replica has confirmed this host's sync set. If so, none of
    /// them can take over on the basis of an older sync set.
    fn is_sync_set_in_force(&self, id: WorkloadId) -> bool {
        mutant::is_active(Mutant::ApplyUnconfirmedSyncSet)
            || self.members_unaware_of_sync_set(id).next().is_none()
    }

    /// Returns the other living members with a replica that have not confirmed this host's sync set.
    fn members_unaware_of_sync_set(&self, id: WorkloadId) -> impl Iterator<Item = Incarnation> {
        let known = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set);
        let unaware = self
            .other_replica_holders(id)
            .filter(move |(_, notice)| notice.is_none_or(|notice| Some(&notice.sync_set) != known));
        unaware.map(|(member, _)| member)
    }

    /// Replaces the known sync set, which the next heartbeat then announces. The sync set is saved in `/run`
    /// first, but is not stored with the replica yet.
    fn publish_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.known_sync_set = sync_set;
            replica.sync_set_at_rebuild = None;
            self.has_unsent_changes = true;
            self.save_state();
        }
    }

    /// Asks the driver to write `sync_set` to the disk, next to the replica.
    fn store_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.storing_sync_set = Some(sync_set.clone());
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::StoreSyncSet(sync_set) });
        }
    }

    /// Asks the driver to write the known sync set to the disk, if necessary. Returns true once it is stored.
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
