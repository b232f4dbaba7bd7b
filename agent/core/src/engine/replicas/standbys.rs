//! Keeps a primary's sync set up to date, and makes standbys follow their primary.
//!
//! The *sync set* lists the replicas that have every acknowledged write. The primary acknowledges a write
//! only when all of these replicas have it. To stay available, the primary removes replicas that are lost or
//! lagging, and adds them again when they have caught up. The steps are ordered so that the primary always
//! waits for every replica that any host considers in sync (SAFE-13).
//!
//! - The *backend* is the software that replicates the data, such as PostgreSQL or DRBD.
//! - An *incarnation* is one membership of a host, which ends when the host reboots or leaves.
//! - A *successor* is a host that the sync set allows to take over although its replica lags.
//! - A new *generation* of the data begins whenever the data is replaced, as in a restore.
//! - A sync set is *in force* once all other members with a replica have confirmed it.
//!
//! See `witness/proto/PROTOCOL.md`, "Copies", for the full rules.

use std::collections::BTreeSet;

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{MAX_REPLICAS, ReplicaNotice, ReplicaState, SuccessorSet, SyncSet};
use palisade_proto::wire::SUCCESSORS_VERSION;
use palisade_proto::{Duration, HostId, Incarnation, WorkloadId};

use super::LocalReplica;
use crate::action::{EngineAction, ReplicaOrder};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::{ReplicaChange, WorkloadChangeReason};

impl Engine {
    /// Advances the replication state of every replica on this host.
    pub(in crate::engine) fn run_replication(&mut self) {
        self.store_disputed_marks();
        self.run_generations();
        self.run_standby_promises();
        self.update_unknown_primary_times();
        self.run_replica_migrations();

        let phases = self.workloads.local_phases();
        // A workload also writes while it starts or stops. The sync set has to be maintained in these phases
        // too, or a lost replica would block them.
        let may_write = |id: &&WorkloadId| match phases.get(*id) {
            Some(
                WorkloadPhase::Starting
                | WorkloadPhase::Running
                | WorkloadPhase::Stopping { .. }
                | WorkloadPhase::PartRestartPending(_),
            ) => true,
            Some(
                WorkloadPhase::NotCheckedYet | WorkloadPhase::Claimed(_) | WorkloadPhase::AwaitingJournal(..),
            )
            | None => false,
        };
        let is_replicated =
            |id: &&WorkloadId| self.cluster.workload(**id).is_some_and(|workload| workload.is_replicated());
        let primary_workloads: Vec<WorkloadId> =
            self.workloads.replicas.keys().filter(may_write).filter(is_replicated).copied().collect();
        for id in primary_workloads {
            if self.has_current_replica_notices(id) && !self.is_guest_in_handover(id) {
                self.maintain_sync_set(id);
            }
            self.evacuate_if_disk_failed(id);
        }

        if self.is_admitted() {
            let is_standby = |id: &&WorkloadId| {
                !self.workloads.local_phases().contains_key(*id)
                    && !self.workloads.disputed_workloads.contains(**id)
            };
            let standby_workloads: Vec<WorkloadId> =
                self.workloads.replicas.keys().filter(is_standby).copied().collect();
            for id in standby_workloads {
                if self.stop_standby_unless_needed(id) && self.has_current_replica_notices(id) {
                    self.follow_primary(id);
                }
            }
        }
        self.watch_replicas();
    }

    /// Stops the local standby if the configuration no longer lists this host, as soon as the primary has
    /// dropped the standby from the sync set. The host keeps reporting the replica in its heartbeats. Returns
    /// true if the standby keeps replicating.
    fn stop_standby_unless_needed(&mut self, id: WorkloadId) -> bool {
        let workload = self.cluster.workload(id).filter(|workload| workload.is_replicated());
        let is_configured_host = workload.map(|workload| workload.hosts.contains(&self.me.host));
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return false };
        // A replica in the sync set keeps replicating, because it may be the last one that has all writes.
        let is_in_sync_set = replica.known_sync_set.contains_host(self.me.host);
        let should_stop = is_configured_host.is_none_or(|is_configured_host| {
            !is_configured_host && (!is_in_sync_set || replica.has_stopped_replicating)
        });
        if should_stop && !replica.has_stopped_replicating {
            replica.followed_primary = None;
            replica.reported_lag = None;
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::StopReplicating });
        }
        replica.has_stopped_replicating = should_stop;
        !should_stop
    }

    /// Makes this standby follow the running primary. A replica that cannot follow is rebuilt, but only after
    /// the primary has dropped it from the sync set.
    fn follow_primary(&mut self, id: WorkloadId) {
        let me = self.me.host;
        let Some(replica) = self.workloads.replicas.get(&id) else { return };
        let primary = replica
            .known_sync_set
            .written_by
            .filter(|writer| *writer != self.me)
            .and_then(|writer| self.recent_heartbeat_of(writer));
        let Some(notice) = primary
            .and_then(|heartbeat| self.last_replica_notice(heartbeat, id))
            .filter(|notice| notice.is_in_force)
        else {
            return;
        };
        // Once the primary has dropped this replica, no host relies on its data, so it is safe to overwrite.
        let is_dropped =
            !replica.known_sync_set.contains_host(self.me.host) && notice.sync_set == replica.known_sync_set;
        let may_reinitialise = is_dropped || mutant::is_active(Mutant::RebuildReplicaWhileInSyncSet);
        let Some(host) = replica.known_sync_set.written_by.map(|writer| writer.host) else { return };
        // A rebuilt replica has no stored sync set, and is reported as absent until it gets one. Storing the
        // current sync set here is safe. The primary has already stored the same sync set, so even a power
        // failure cannot bring back an older version.
        let needs_sync_set = replica.state == ReplicaState::Usable
            && replica.advertised_state() == ReplicaState::Absent
            && is_dropped;
        // The primary lists a replica in the sync set only after the replica has received data of the current
        // generation. So a listed replica can record that generation on its own disk.
        let has_received_current_generation = notice.sync_set == replica.known_sync_set
            && !replica.stored_sync_set.descends_from(&replica.known_sync_set)
            && replica.state == ReplicaState::Usable
            && !replica.cannot_follow
            && (replica.known_sync_set.complete_replicas.contains(&self.me)
                || replica.known_sync_set.successors.contains(me));

        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        // Another host is the primary now, so discard any permission from an operator to start here with
        // missing writes. Otherwise, a later failover could use that permission to lose different writes.
        replica.accepted_loss = None;
        if replica.followed_primary != Some(host) {
            replica.followed_primary = Some(host);
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::FollowPrimary(host) });
        }
        if replica.cannot_follow && may_reinitialise {
            replica.cannot_follow = false;
            // Report the replica as unusable right away, so that no host relies on it during the rebuild.
            replica.state = ReplicaState::Partial;
            replica.reported_lag = None;
            self.has_unsent_changes = true;
            let was_primary = replica.stored_sync_set.written_by.is_some_and(|writer| writer.host == me);
            let keeps_old_replica = (was_primary
                && !replica.stored_sync_set.descends_from(&replica.known_sync_set))
                || replica.stored_sync_set == SyncSet::for_origin(me);
            let order = ReplicaOrder::Reinitialise { primary: host, keeps_old_replica };
            let known = replica.known_sync_set.clone();
            replica.sync_set_at_rebuild = Some(known.clone());
            self.actions.push_back(EngineAction::Replica { id, order });
            self.record_replica_change(id, ReplicaChange::Rebuilding, me, &known);
        }
        if has_received_current_generation {
            self.store_known_sync_set(id);
        } else if needs_sync_set {
            self.store_after_rebuild(id);
        }
    }

    /// Stores a sync set on the disk of a rebuilt replica. If a new generation began during the rebuild, the
    /// replica may hold the older data. In that case, the sync set from the start of the rebuild is stored.
    fn store_after_rebuild(&mut self, id: WorkloadId) {
        let Some(replica) =
            self.workloads.replicas.get(&id).filter(|replica| replica.storing_sync_set.is_none())
        else {
            return;
        };
        let older =
            replica.sync_set_at_rebuild.as_ref().filter(|earlier| replica.known_sync_set.supersedes(earlier));
        let sync_set = older.unwrap_or(&replica.known_sync_set).clone();
        self.store_sync_set(id, sync_set);
    }

    /// Lets the primary remove lost and lagging replicas from its sync set, update the successors, or add a
    /// replica that has caught up.
    fn maintain_sync_set(&mut self, id: WorkloadId) {
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        if !replica.has_driver_report
            || replica.storing_sync_set.is_some()
            || replica.known_sync_set.written_by != Some(self.me)
        {
            return;
        }
        replica.primary_since.get_or_insert(self.now);
        let Some(replica) = self.workloads.replicas.get(&id) else { return };
        if replica.known_sync_set == replica.stored_sync_set {
            // If the primary's own disk has failed, all I/O goes to the standbys, so none of them may be
            // removed. The primary may then remove only an outdated entry: an old incarnation of a host whose
            // new incarnation is listed too.
            let depends_on_standbys =
                replica.has_failed_disk() && !mutant::is_active(Mutant::DropStandbyDespiteFailedDisk);
            let is_replaced = |old: &Incarnation| {
                let mut listed = replica.known_sync_set.complete_replicas.iter();
                listed.any(|new| new.host == old.host && new != old && self.electorate.is_living_voter(*new))
            };
            let stays_in_sync_set = |member: &Incarnation| {
                let is_healthy = self.electorate.is_living_voter(*member)
                    && !replica.lagging_standbys.contains(&member.host);
                *member == self.me
                    || (is_healthy && self.should_wait_for_replica(id, member.host))
                    || (depends_on_standbys && !is_replaced(member))
            };
            let remaining_replicas: heapless::Vec<_, _> =
                replica.known_sync_set.complete_replicas.iter().copied().filter(stays_in_sync_set).collect();
            let next_sync_set =
                SyncSet { version: replica.known_sync_set.version + 1, ..replica.known_sync_set.clone() };
            let configured_successors = self.configured_successors(id);
            let current_successors = next_sync_set.successors;
            let remaining_successors =
                current_successors.iter().filter(|host| configured_successors.contains(*host)).collect();
            let is_eligible =
                |host: &HostId| current_successors.contains(*host) || self.has_current_generation(id, *host);
            let eligible_successors: SuccessorSet =
                configured_successors.iter().filter(is_eligible).collect();
            if remaining_replicas != next_sync_set.complete_replicas
                || remaining_successors != current_successors
            {
                self.publish_sync_set(
                    id,
                    SyncSet {
                        complete_replicas: remaining_replicas,
                        successors: remaining_successors,
                        ..next_sync_set
                    },
                );
            } else if eligible_successors != current_successors && !self.hears_older_agent(SUCCESSORS_VERSION)
            {
                // Store the sync set before announcing it. After a power failure, this host has to know of
                // every successor that may have taken over.
                self.store_sync_set(id, SyncSet { successors: eligible_successors, ..next_sync_set });
            } else {
                self.admit_next_standby(id);
            }
        }
        // Writes keep waiting for a removed replica until the new sync set is in force and on the disk.
        self.watch_silent_standbys(id);
        if self.is_sync_set_in_force(id)
            || self.have_unaware_members_expired(id)
            || mutant::is_active(Mutant::SaveReplicaRemovalBeforeConfirmation)
        {
            self.store_known_sync_set(id);
        }
        self.ensure_waiting_for_standbys(id);
    }

    /// Hands the workload to a host with a complete replica if the primary's disk has failed.
    fn evacuate_if_disk_failed(&mut self, id: WorkloadId) {
        let has_failed = self.workloads.replicas.get(&id).is_some_and(LocalReplica::has_failed_disk);
        if has_failed
            && self.is_local_primary(id)
            && self.is_quorate(self.now)
            && self.cluster.workload(id).is_some_and(|workload| self.has_destination(workload))
            && !mutant::is_active(Mutant::KeepWorkloadDespiteFailedDisk)
        {
            let reason = format!("the disk with its data has failed on {}", self.host_name(self.me.host));
            self.stop_workload(id, WorkloadChangeReason::Evacuated { reason, drained: false });
        }
    }

    /// Whether the configuration wants writes to wait for the replica on `host`.
    ///
    /// With `replication = "async"`, writes normally do not wait for a replica at the other site. They do
    /// wait before a planned move, so that the move loses nothing: when the workload belongs at the other
    /// site, or when this host is about to shut down.
    fn should_wait_for_replica(&self, id: WorkloadId, host: HostId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| {
            let is_powering_down =
                self.is_powering_down() && !mutant::is_active(Mutant::SkipReplicaCatchUpInPowerDown);
            let is_async_remote =
                workload.replicates_async && self.cluster.are_at_different_sites(self.me.host, host);
            workload.hosts.contains(&host)
                && !self.is_standby_released(id, host)
                && (!is_async_remote || self.is_at_preferred_site(workload, host) || is_powering_down)
        })
    }

    /// Whether a replica at the other site is catching up with this primary, and is not in the sync set yet.
    pub(in crate::engine) fn awaits_other_site_replica(&self, id: WorkloadId) -> bool {
        if !self.is_local_primary(id) {
            return false;
        }
        let replica = self.workloads.replicas.get(&id);
        replica.is_some_and(|replica| {
            let mut remote_members = self
                .quorum
                .view()
                .iter()
                .filter(|member| self.cluster.are_at_different_sites(self.me.host, member.host));
            remote_members.any(|member| {
                replica.connected_standbys.contains(&member.host)
                    && self.should_wait_for_replica(id, member.host)
                    && !self.reports_replica_in_sync(*member, id)
            })
        })
    }

    /// Returns the hosts that the configuration allows to take over with a loss.
    fn configured_successors(&self, id: WorkloadId) -> SuccessorSet {
        let workload = self.cluster.workload(id).filter(|workload| workload.max_data_loss > Duration(0));
        workload.into_iter().flat_map(|workload| workload.hosts.iter().copied()).collect()
    }

    /// Adds standbys to the sync set, one at a time, in these steps:
    ///
    /// 1. The backend begins to wait for the standby on every write.
    /// 2. The backend confirms that the standby has also received all earlier writes.
    /// 3. The new sync set is stored on the disk, and only then announced to the other hosts.
    fn admit_next_standby(&mut self, id: WorkloadId) {
        let Some(replica) = self.workloads.replicas.get(&id) else { return };
        let is_candidate = |(member, notice): &(Incarnation, Option<&ReplicaNotice>)| {
            self.heartbeat_of(*member).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Admitted)
                && notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
                && replica.connected_standbys.contains(&member.host)
                && self.should_wait_for_replica(id, member.host)
                && !replica.known_sync_set.complete_replicas.contains(member)
        };
        let candidates: Vec<Incarnation> =
            self.other_replica_holders(id).filter(is_candidate).map(|(member, _)| member).collect();
        let joining = replica.catching_up_standby.filter(|(member, _)| candidates.contains(member));
        let joining = joining.or_else(|| candidates.first().map(|member| (*member, None)));
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.catching_up_standby = joining;
        }
        let is_waiting = self.ensure_waiting_for_standbys(id)
            || mutant::is_active(Mutant::AddReplicaBeforePrimaryWaitsForIt);
        if is_waiting
            && let Some((member, None)) = joining
            && let Some(replica) = self.workloads.replicas.get_mut(&id)
        {
            let order_number = replica.next_order_number();
            replica.catching_up_standby = Some((member, Some(order_number)));
            let order = ReplicaOrder::AwaitCatchUp { host: member.host, order_number };
            self.actions.push_back(EngineAction::Replica { id, order });
            if mutant::is_active(Mutant::AddLaggingReplicaToSyncSet) {
                self.add_to_sync_set(id, member);
            }
        }
    }

    /// Adds a member whose replica has caught up to the sync set.
    pub(super) fn add_to_sync_set(&mut self, id: WorkloadId, member: Incarnation) {
        let is_running = self.workloads.local_phases().get(&id) == Some(&WorkloadPhase::Running);
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        // If another change is in progress, the catch-up check is repeated afterwards.
        replica.catching_up_standby = Some((member, None));
        if !is_running
            || replica.known_sync_set.complete_replicas.len() == MAX_REPLICAS
            || replica.known_sync_set != replica.stored_sync_set
            || replica.storing_sync_set.is_some()
            || !self.electorate.is_living_voter(member)
        {
            return;
        }
        let complete: BTreeSet<Incarnation> =
            replica.known_sync_set.complete_replicas.iter().copied().chain([member]).collect();
        let complete = complete.into_iter().collect();
        let sync_set = SyncSet {
            version: replica.known_sync_set.version + 1,
            complete_replicas: complete,
            ..replica.known_sync_set.clone()
        };
        replica.catching_up_standby = None;
        if mutant::is_active(Mutant::AnnounceAddedReplicaBeforeSaving) {
            return self.publish_sync_set(id, sync_set);
        }
        self.store_sync_set(id, sync_set);
    }

    /// Tells the backend which replicas to wait for, if that has changed. Returns true once the backend has
    /// confirmed the order.
    pub(super) fn ensure_waiting_for_standbys(&mut self, id: WorkloadId) -> bool {
        let me = self.me;
        if mutant::is_active(Mutant::SaveReplicaRemovalBeforeConfirmation) && !self.is_sync_set_in_force(id) {
            return false;
        }
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return true };
        // Keep waiting for the replicas in the stored sync set too. After a power failure of all hosts, only
        // the stored sync set remains, and any replica in it could become the primary.
        let is_stored_by_this_primary = replica.stored_sync_set.written_by == Some(me)
            && !mutant::is_active(Mutant::StopWaitingForReplicaEarly);
        let stored: &[Incarnation] =
            if is_stored_by_this_primary { &replica.stored_sync_set.complete_replicas } else { &[] };
        let storing = replica.storing_sync_set.iter().flat_map(|storing| &storing.complete_replicas);
        let joining = replica.catching_up_standby.iter().map(|(member, _)| member);
        let awaited_members =
            stored.iter().chain(storing).chain(&replica.known_sync_set.complete_replicas).chain(joining);
        let awaited_hosts: BTreeSet<HostId> =
            awaited_members.map(|member| member.host).filter(|host| *host != me.host).collect();
        let awaited_hosts: Vec<HostId> = awaited_hosts.into_iter().collect();
        if replica.wait_order.as_ref().is_none_or(|(ordered_hosts, _)| *ordered_hosts != awaited_hosts) {
            let order_number = replica.next_order_number();
            replica.wait_order = Some((awaited_hosts.clone(), order_number));
            let order = ReplicaOrder::WaitForStandbys { hosts: awaited_hosts, order_number };
            self.actions.push_back(EngineAction::Replica { id, order });
        }
        // A confirmation of an earlier order does not count, even if that order listed the same hosts.
        replica.wait_order.as_ref().is_some_and(|(_, order)| replica.confirmed_wait_order == Some(*order))
    }
}
