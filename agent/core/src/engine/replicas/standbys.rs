//! Keeps a primary's sync set up to date, and makes standbys follow their primary.
//!
//! A primary acknowledges a write only when every replica in its sync set has it. To stay available, the
//! primary removes replicas that are lost or lagging, and adds them again when they have caught up. The order
//! of the steps ensures that a replica never counts as complete while the primary does not wait for it
//! (SAFE-13).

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
    /// Runs one turn of replication for every replica on this host.
    pub(in crate::engine) fn run_replication(&mut self) {
        self.store_disputed_marks();
        self.run_generations();
        self.run_standby_promises();
        self.note_lost_replicas();
        self.run_replicated_guests();

        let phases = self.workloads.local_phases();
        // A start or a stop also writes, and would otherwise wait for a lost replica.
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

    /// Stops a standby that was removed from the configuration, as soon as the primary goes on without it.
    /// The host still sends notices about the replica. Returns true if the standby keeps replicating.
    fn stop_standby_unless_needed(&mut self, id: WorkloadId) -> bool {
        let workload = self.cluster.workload(id).filter(|workload| workload.is_replicated());
        let is_wanted = workload.map(|workload| workload.hosts.contains(&self.me.host));
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return false };
        // A replica that the sync set names may be the last complete one.
        let is_in_sync_set = replica.known_sync_set.contains_host(self.me.host);
        let should_stop = is_wanted
            .is_none_or(|is_wanted| !is_wanted && (!is_in_sync_set || replica.has_stopped_replicating));
        if should_stop && !replica.has_stopped_replicating {
            replica.followed_primary = None;
            replica.reported_lag = None;
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::StopReplicating });
        }
        replica.has_stopped_replicating = should_stop;
        !should_stop
    }

    /// Points this standby at the running primary, and rebuilds it if it cannot follow and is no longer
    /// needed.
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
        // The primary goes on without this replica, so no host needs it any more.
        let is_left_out =
            !replica.known_sync_set.contains_host(self.me.host) && notice.sync_set == replica.known_sync_set;
        let may_reinitialise = is_left_out || mutant::is_active(Mutant::CopyRemadeWhileNamed);
        let Some(host) = replica.known_sync_set.written_by.map(|writer| writer.host) else { return };
        // The sync set that leaves this replica out is on the disk of the primary, so no older one can come
        // into force any more.
        let needs_sync_set = replica.state == ReplicaState::Usable
            && replica.advertised_state() == ReplicaState::Absent
            && is_left_out;
        // The primary names this replica only after it has received the data of the present generation.
        let has_joined_generation = notice.sync_set == replica.known_sync_set
            && !replica.stored_sync_set.descends_from(&replica.known_sync_set)
            && replica.state == ReplicaState::Usable
            && !replica.cannot_follow
            && (replica.known_sync_set.complete_replicas.contains(&self.me)
                || replica.known_sync_set.successors.contains(me));

        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        // An accepted loss was meant for a start that has become unnecessary, and must not excuse a later
        // one.
        replica.accepted_loss = None;
        if replica.followed_primary != Some(host) {
            replica.followed_primary = Some(host);
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::FollowPrimary(host) });
        }
        if replica.cannot_follow && may_reinitialise {
            replica.cannot_follow = false;
            // The other hosts learn that the replica is not usable before it changes.
            replica.state = ReplicaState::Partial;
            replica.reported_lag = None;
            self.has_unsent_changes = true;
            let was_primary = replica.stored_sync_set.written_by.is_some_and(|writer| writer.host == me);
            let keeps_old_replica = (was_primary
                && !replica.stored_sync_set.descends_from(&replica.known_sync_set))
                || replica.stored_sync_set == SyncSet::for_origin(me);
            let order = ReplicaOrder::Reinitialise { primary: host, keeps_old_replica };
            let known = replica.known_sync_set.clone();
            replica.rebuilt_under = Some(known.clone());
            self.actions.push_back(EngineAction::Replica { id, order });
            self.record_replica_change(id, ReplicaChange::Rebuilding, me, &known);
        }
        if has_joined_generation {
            self.store_known_sync_set(id);
        } else if needs_sync_set {
            self.store_after_rebuild(id);
        }
    }

    /// Stores a sync set beside a rebuilt replica. If a generation began during the rebuild, the replica may
    /// hold the older data, so it gets the sync set from the start of the rebuild.
    fn store_after_rebuild(&mut self, id: WorkloadId) {
        let Some(replica) =
            self.workloads.replicas.get(&id).filter(|replica| replica.storing_sync_set.is_none())
        else {
            return;
        };
        let older =
            replica.rebuilt_under.as_ref().filter(|earlier| replica.known_sync_set.supersedes(earlier));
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
            // A primary whose own disk has failed depends on its standbys, so it removes none of them (rule
            // 9). The exception is the old incarnation of a host whose new incarnation is in the sync set.
            let needs_all = replica.has_failed_disk() && !mutant::is_active(Mutant::CopyDisklessLeavesOut);
            let is_replaced = |old: &Incarnation| {
                let mut named = replica.known_sync_set.complete_replicas.iter();
                named.any(|new| new.host == old.host && new != old && self.electorate.is_living_voter(*new))
            };
            let stays_in_sync_set = |member: &Incarnation| {
                let is_healthy = self.electorate.is_living_voter(*member)
                    && !replica.lagging_standbys.contains(&member.host);
                *member == self.me
                    || (is_healthy && self.is_waited_for(id, member.host))
                    || (needs_all && !is_replaced(member))
            };
            let complete: heapless::Vec<_, _> =
                replica.known_sync_set.complete_replicas.iter().copied().filter(stays_in_sync_set).collect();
            let next =
                SyncSet { version: replica.known_sync_set.version + 1, ..replica.known_sync_set.clone() };
            let wanted = self.wanted_successors(id);
            let named = next.successors;
            let successors = named.iter().filter(|host| wanted.contains(*host)).collect();
            let is_eligible = |host: &HostId| named.contains(*host) || self.has_current_generation(id, *host);
            let wanted: SuccessorSet = wanted.iter().filter(is_eligible).collect();
            if complete != next.complete_replicas || successors != named {
                self.write_sync_set(id, SyncSet { complete_replicas: complete, successors, ..next });
            } else if wanted != named && !self.hears_older_agent(SUCCESSORS_VERSION) {
                // A new successor learns of this sync set only when it is on the disk.
                self.store_sync_set(id, SyncSet { successors: wanted, ..next });
            } else {
                self.admit_next_standby(id);
            }
        }
        // Until the new sync set is in force and on the disk, writes go on waiting for the replica that is
        // left out.
        self.watch_silent_standbys(id);
        if self.is_sync_set_in_force(id)
            || self.have_unaware_members_expired(id)
            || mutant::is_active(Mutant::CopyRemovalStoredFirst)
        {
            self.store_known_sync_set(id);
        }
        self.ensure_waiting_for_standbys(id);
    }

    /// Hands the workload to a host with a complete replica if the primary's disk has failed (rule 9).
    fn evacuate_if_disk_failed(&mut self, id: WorkloadId) {
        let has_failed = self.workloads.replicas.get(&id).is_some_and(LocalReplica::has_failed_disk);
        if has_failed
            && self.is_local_primary(id)
            && self.is_quorate(self.now)
            && self.cluster.workload(id).is_some_and(|workload| self.has_destination(workload))
            && !mutant::is_active(Mutant::CopyDisklessStays)
        {
            let reason = format!("the disk with its data has failed on {}", self.host_name(self.me.host));
            self.stop_workload(id, WorkloadChangeReason::Evacuated { reason, drained: false });
        }
    }

    /// Whether the configuration wants writes to wait for the replica on `host`. With `replication =
    /// "async"`, they wait for the other site only while the workload should move there or this host shuts
    /// down, so that a planned move loses nothing.
    fn is_waited_for(&self, id: WorkloadId, host: HostId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| {
            let powers_down = self.is_powering_down() && !mutant::is_active(Mutant::PowerDownLosesWrites);
            let is_async_remote =
                workload.replicates_async && self.cluster.are_at_different_sites(self.me.host, host);
            workload.hosts.contains(&host)
                && !self.is_standby_released(id, host)
                && (!is_async_remote || self.is_at_preferred_site(workload, host) || powers_down)
        })
    }

    /// Whether a replica at the other site follows this primary, and does not count as complete yet.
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
                    && self.is_waited_for(id, member.host)
                    && !self.reports_replica_in_sync(*member, id)
            })
        })
    }

    /// The hosts that the configuration allows to take over with a loss.
    fn wanted_successors(&self, id: WorkloadId) -> SuccessorSet {
        let workload = self.cluster.workload(id).filter(|workload| workload.max_data_loss > Duration(0));
        workload.into_iter().flat_map(|workload| workload.hosts.iter().copied()).collect()
    }

    /// Adds standbys to the sync set, one at a time. First the data program starts to wait for the standby.
    /// Then the standby has to reach a log position that was read after that. Then the new sync set is
    /// stored, and only after that do the other hosts learn of it.
    fn admit_next_standby(&mut self, id: WorkloadId) {
        let Some(replica) = self.workloads.replicas.get(&id) else { return };
        let is_candidate = |(member, notice): &(Incarnation, Option<&ReplicaNotice>)| {
            self.heartbeat_of(*member).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Admitted)
                && notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
                && replica.connected_standbys.contains(&member.host)
                && self.is_waited_for(id, member.host)
                && !replica.known_sync_set.complete_replicas.contains(member)
        };
        let candidates: Vec<Incarnation> =
            self.other_replica_holders(id).filter(is_candidate).map(|(member, _)| member).collect();
        let joining = replica.catching_up_standby.filter(|(member, _)| candidates.contains(member));
        let joining = joining.or_else(|| candidates.first().map(|member| (*member, None)));
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.catching_up_standby = joining;
        }
        let is_waiting =
            self.ensure_waiting_for_standbys(id) || mutant::is_active(Mutant::CopyCountsUnwaited);
        if is_waiting
            && let Some((member, None)) = joining
            && let Some(replica) = self.workloads.replicas.get_mut(&id)
        {
            let order_number = replica.next_order_number();
            replica.catching_up_standby = Some((member, Some(order_number)));
            let order = ReplicaOrder::AwaitCatchUp { host: member.host, order_number };
            self.actions.push_back(EngineAction::Replica { id, order });
            if mutant::is_active(Mutant::CopyCountsBehind) {
                self.count_replica_in_sync(id, member);
            }
        }
    }

    /// Adds a member whose replica has caught up to the sync set.
    pub(super) fn count_replica_in_sync(&mut self, id: WorkloadId, member: Incarnation) {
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
        if mutant::is_active(Mutant::CopyToldFirst) {
            return self.write_sync_set(id, sync_set);
        }
        self.store_sync_set(id, sync_set);
    }

    /// Tells the data program which replicas to wait for, if that has changed. Returns true once it has
    /// confirmed the order.
    pub(super) fn ensure_waiting_for_standbys(&mut self, id: WorkloadId) -> bool {
        let me = self.me;
        if mutant::is_active(Mutant::CopyRemovalStoredFirst) && !self.is_sync_set_in_force(id) {
            return false;
        }
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return true };
        // A replica that the stored sync set names can still become the primary after a power failure of all
        // hosts.
        let is_own =
            replica.stored_sync_set.written_by == Some(me) && !mutant::is_active(Mutant::CopyReleasedEarly);
        let stored: &[Incarnation] = if is_own { &replica.stored_sync_set.complete_replicas } else { &[] };
        let storing = replica.storing_sync_set.iter().flat_map(|storing| &storing.complete_replicas);
        let joining = replica.catching_up_standby.iter().map(|(member, _)| member);
        let named =
            stored.iter().chain(storing).chain(&replica.known_sync_set.complete_replicas).chain(joining);
        let wanted: BTreeSet<HostId> =
            named.map(|member| member.host).filter(|host| *host != me.host).collect();
        let wanted: Vec<HostId> = wanted.into_iter().collect();
        if replica.wait_order.as_ref().is_none_or(|(ordered_hosts, _)| *ordered_hosts != wanted) {
            let order_number = replica.next_order_number();
            replica.wait_order = Some((wanted.clone(), order_number));
            let order = ReplicaOrder::WaitForStandbys { hosts: wanted, order_number };
            self.actions.push_back(EngineAction::Replica { id, order });
        }
        // A confirmation of an earlier order does not count, even if that order named the same hosts.
        replica.wait_order.as_ref().is_some_and(|(_, order)| replica.confirmed_wait_order == Some(*order))
    }
}
