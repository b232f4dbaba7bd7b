//! The copies that a primary waits for before it acknowledges a write, and the copies that follow a primary.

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
    /// A primary goes on without copies that are lost or fall behind, and lets them count again when they have caught up.
    pub(in crate::engine) fn run_replication(&mut self) {
        self.store_disputed_marks();
        self.run_generations();
        self.run_standby_promises();
        self.note_lost_replicas();
        self.run_replicated_guests();
        let here = self.workloads.local_phases();
        // A start or a stop also writes, and would otherwise wait for a lost copy.
        let may_write = |id: &&WorkloadId| match here.get(*id) {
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
        let is_copied = |id: &&WorkloadId| self.cluster.workload(**id).is_some_and(|one| one.is_replicated());
        let primary_of: Vec<WorkloadId> =
            self.workloads.replicas.keys().filter(may_write).filter(is_copied).copied().collect();
        for id in primary_of {
            if self.has_current_replica_notices(id) && !self.is_guest_in_handover(id) {
                self.guard_copies(id);
            }
            self.leave_failed_disk(id);
        }
        if self.is_admitted() {
            let standby_of = |id: &&WorkloadId| {
                !self.workloads.local_phases().contains_key(*id)
                    && !self.workloads.disputed_workloads.contains(**id)
            };
            let standby_of: Vec<WorkloadId> =
                self.workloads.replicas.keys().filter(standby_of).copied().collect();
            for id in standby_of {
                if self.still_keeps_copy(id) && self.has_current_replica_notices(id) {
                    self.follow_primary(id);
                }
            }
        }
        self.watch_replicas();
    }

    /// Ends a standby that the configuration no longer has, as soon as the primary goes on without it. The host still answers for it.
    fn still_keeps_copy(&mut self, id: WorkloadId) -> bool {
        let workload = self.cluster.workload(id).filter(|workload| workload.is_replicated());
        let is_wanted = workload.map(|workload| workload.hosts.contains(&self.me.host));
        let Some(copy) = self.workloads.replicas.get_mut(&id) else { return false };
        // It may be the last complete copy.
        let counts = copy.known_sync_set.contains_host(self.me.host);
        let ends = is_wanted.is_none_or(|is_wanted| !is_wanted && (!counts || copy.has_stopped_replicating));
        if ends && !copy.has_stopped_replicating {
            (copy.followed_primary, copy.reported_lag) = (None, None);
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::StopReplicating });
        }
        copy.has_stopped_replicating = ends;
        !ends
    }

    fn follow_primary(&mut self, id: WorkloadId) {
        let me = self.me.host;
        let Some(copy) = self.workloads.replicas.get(&id) else { return };
        let primary = copy
            .known_sync_set
            .written_by
            .filter(|by| *by != self.me)
            .and_then(|by| self.recent_heartbeat_of(by));
        let Some(notice) =
            primary.and_then(|said| self.last_replica_notice(said, id)).filter(|notice| notice.is_in_force)
        else {
            return;
        };
        // The primary goes on without this copy, so no host needs it any more.
        let is_left_out =
            !copy.known_sync_set.contains_host(self.me.host) && notice.sync_set == copy.known_sync_set;
        let may_reinitialise = is_left_out || mutant::is_active(Mutant::CopyRemadeWhileNamed);
        let Some(host) = copy.known_sync_set.written_by.map(|by| by.host) else { return };
        // The sync set that leaves this copy out is on the disk of the primary, so no older one can come into force any more.
        let needs_sync_set = copy.state == ReplicaState::Usable
            && copy.advertised_state() == ReplicaState::Absent
            && is_left_out;
        // The primary names this copy only after it has received the data of the present generation.
        let has_joined_generation = notice.sync_set == copy.known_sync_set
            && !copy.stored_sync_set.descends_from(&copy.known_sync_set)
            && copy.state == ReplicaState::Usable
            && !copy.cannot_follow
            && (copy.known_sync_set.complete_replicas.contains(&self.me)
                || copy.known_sync_set.successors.contains(me));
        let Some(copy) = self.workloads.replicas.get_mut(&id) else { return };
        // An accepted loss was meant for a start that has become unnecessary, and must not excuse a later one.
        copy.accepted_loss = None;
        if copy.followed_primary != Some(host) {
            copy.followed_primary = Some(host);
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::FollowPrimary(host) });
        }
        if copy.cannot_follow && may_reinitialise {
            copy.cannot_follow = false;
            // The other hosts learn that the copy is not usable before it changes.
            copy.state = ReplicaState::Partial;
            copy.reported_lag = None;
            self.has_unsent_changes = true;
            let was_primary = copy.stored_sync_set.written_by.is_some_and(|by| by.host == me);
            let keeps_old = (was_primary && !copy.stored_sync_set.descends_from(&copy.known_sync_set))
                || copy.stored_sync_set == SyncSet::for_origin(me);
            let order = ReplicaOrder::Reinitialise { primary: host, keeps_old_replica: keeps_old };
            let known = copy.known_sync_set.clone();
            copy.rebuilt_under = Some(known.clone());
            self.actions.push_back(EngineAction::Replica { id, order });
            self.record_replica_change(id, ReplicaChange::Rebuilding, me, &known);
        }
        if has_joined_generation {
            self.store_known_sync_set(id);
        } else if needs_sync_set {
            self.store_after_rebuild(id);
        }
    }

    /// If a generation has begun during the rebuild, the copy may have the data from before it, and must not claim the new one.
    fn store_after_rebuild(&mut self, id: WorkloadId) {
        let Some(copy) = self.workloads.replicas.get(&id).filter(|copy| copy.storing_sync_set.is_none())
        else {
            return;
        };
        let older = copy.rebuilt_under.as_ref().filter(|earlier| copy.known_sync_set.supersedes(earlier));
        let sync_set = older.unwrap_or(&copy.known_sync_set).clone();
        self.store_sync_set(id, sync_set);
    }

    fn guard_copies(&mut self, id: WorkloadId) {
        let Some(copy) = self.workloads.replicas.get_mut(&id) else { return };
        if !copy.has_driver_report
            || copy.storing_sync_set.is_some()
            || copy.known_sync_set.written_by != Some(self.me)
        {
            return;
        }
        copy.primary_since.get_or_insert(self.now);
        let Some(copy) = self.workloads.replicas.get(&id) else { return };
        if copy.known_sync_set == copy.stored_sync_set {
            // Rule 9: without its own disk, a primary has nothing to go on with. Of a host that has rebooted, only the old life goes.
            let needs_all = copy.has_failed_disk() && !mutant::is_active(Mutant::CopyDisklessLeavesOut);
            let is_replaced = |old: &Incarnation| {
                let mut named = copy.known_sync_set.complete_replicas.iter();
                named.any(|new| new.host == old.host && new != old && self.electorate.is_living_voter(*new))
            };
            let stays = |who: &Incarnation| {
                let works =
                    self.electorate.is_living_voter(*who) && !copy.lagging_standbys.contains(&who.host);
                *who == self.me
                    || (works && self.is_waited_for(id, who.host))
                    || (needs_all && !is_replaced(who))
            };
            let complete: heapless::Vec<_, _> =
                copy.known_sync_set.complete_replicas.iter().copied().filter(stays).collect();
            let next = SyncSet { version: copy.known_sync_set.version + 1, ..copy.known_sync_set.clone() };
            let (wanted, named) = (self.wanted_successors(id), next.successors);
            let successors = named.iter().filter(|host| wanted.contains(*host)).collect();
            let is_eligible = |host: &HostId| named.contains(*host) || self.has_current_generation(id, *host);
            let wanted: SuccessorSet = wanted.iter().filter(is_eligible).collect();
            if complete != next.complete_replicas || successors != named {
                self.write_sync_set(id, SyncSet { complete_replicas: complete, successors, ..next });
            } else if wanted != named && !self.hears_older_agent(SUCCESSORS_VERSION) {
                // A new successor learns of this sync set only when it is on the disk.
                self.store_sync_set(id, SyncSet { successors: wanted, ..next });
            } else {
                self.look_for_copies(id);
            }
        }
        // Until the new sync set is in force and on the disk, writes go on waiting for the copy that is left out.
        self.watch_silent_standbys(id);
        if self.is_sync_set_in_force(id)
            || self.have_unaware_members_expired(id)
            || mutant::is_active(Mutant::CopyRemovalStoredFirst)
        {
            self.store_known_sync_set(id);
        }
        self.ensure_waiting_for_standbys(id);
    }

    /// Rule 9: a primary whose disk has failed gives the workload to a host with a complete copy.
    fn leave_failed_disk(&mut self, id: WorkloadId) {
        let has_failed = self.workloads.replicas.get(&id).is_some_and(LocalReplica::has_failed_disk);
        if has_failed
            && self.is_local_primary(id)
            && self.is_quorate(self.now)
            && self.cluster.workload(id).is_some_and(|workload| self.has_destination(workload))
            && !mutant::is_active(Mutant::CopyDisklessStays)
        {
            let why = format!("the disk with its data has failed on {}", self.host_name(self.me.host));
            self.stop_workload(id, WorkloadChangeReason::Evacuated { reason: why, drained: false });
        }
    }

    /// Whether the configuration wants writes to wait for the copy on this host. With `replication = "async"`, they wait for the other
    /// site only while the workload should move there or this host shuts down, so that a planned move loses nothing.
    fn is_waited_for(&self, id: WorkloadId, host: HostId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| {
            let powers_down = self.is_powering_down() && !mutant::is_active(Mutant::PowerDownLosesWrites);
            let is_far = workload.replicates_async && self.cluster.are_at_different_sites(self.me.host, host);
            workload.hosts.contains(&host)
                && !self.is_standby_released(id, host)
                && (!is_far || self.is_at_preferred_site(workload, host) || powers_down)
        })
    }

    /// Whether a copy at the other site follows this primary, and does not count as complete yet.
    pub(in crate::engine) fn awaits_other_site_replica(&self, id: WorkloadId) -> bool {
        let copy = self.workloads.replicas.get(&id).filter(|_| self.is_local_primary(id));
        copy.is_some_and(|copy| {
            let mut far = self
                .quorum
                .view()
                .iter()
                .filter(|who| self.cluster.are_at_different_sites(self.me.host, who.host));
            far.any(|who| {
                copy.connected_standbys.contains(&who.host)
                    && self.is_waited_for(id, who.host)
                    && !self.reports_replica_in_sync(*who, id)
            })
        })
    }

    /// The hosts that the configuration allows to take over with a loss.
    fn wanted_successors(&self, id: WorkloadId) -> SuccessorSet {
        let workload = self.cluster.workload(id).filter(|workload| workload.max_data_loss > Duration(0));
        workload.into_iter().flat_map(|workload| workload.hosts.iter().copied()).collect()
    }

    /// Lets one copy at a time count again, in these steps: the data program waits for it; it has every write up to a position that was read
    /// after that; the sync set that names it is on the disk; and only then the other hosts are told.
    fn look_for_copies(&mut self, id: WorkloadId) {
        let Some(copy) = self.workloads.replicas.get(&id) else { return };
        let is_fit = |(who, notice): &(Incarnation, Option<&ReplicaNotice>)| {
            self.heartbeat_of(*who).is_some_and(|said| said.presence == MemberPresence::Admitted)
                && notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
                && copy.connected_standbys.contains(&who.host)
                && self.is_waited_for(id, who.host)
                && !copy.known_sync_set.complete_replicas.contains(who)
        };
        let fit: Vec<Incarnation> =
            self.other_replica_holders(id).filter(is_fit).map(|(who, _)| who).collect();
        let joining = copy.catching_up_standby.filter(|(who, _)| fit.contains(who));
        let joining = joining.or_else(|| fit.first().map(|who| (*who, None)));
        if let Some(copy) = self.workloads.replicas.get_mut(&id) {
            copy.catching_up_standby = joining;
        }
        let waits = self.ensure_waiting_for_standbys(id) || mutant::is_active(Mutant::CopyCountsUnwaited);
        if let Some((who, None)) = joining.filter(|_| waits)
            && let Some(copy) = self.workloads.replicas.get_mut(&id)
        {
            let order = copy.next_order_number();
            copy.catching_up_standby = Some((who, Some(order)));
            let order = ReplicaOrder::AwaitCatchUp { host: who.host, order_number: order };
            self.actions.push_back(EngineAction::Replica { id, order });
            if mutant::is_active(Mutant::CopyCountsBehind) {
                self.count_replica_in_sync(id, who);
            }
        }
    }

    /// The copy of this life has caught up.
    pub(super) fn count_replica_in_sync(&mut self, id: WorkloadId, who: Incarnation) {
        let runs = self.workloads.local_phases().get(&id) == Some(&WorkloadPhase::Running);
        let Some(copy) = self.workloads.replicas.get_mut(&id) else { return };
        // If another change is on its way, the question is asked again afterwards.
        copy.catching_up_standby = Some((who, None));
        if !runs
            || copy.known_sync_set.complete_replicas.len() == MAX_REPLICAS
            || copy.known_sync_set != copy.stored_sync_set
            || copy.storing_sync_set.is_some()
            || !self.electorate.is_living_voter(who)
        {
            return;
        }
        let complete: BTreeSet<Incarnation> =
            copy.known_sync_set.complete_replicas.iter().copied().chain([who]).collect();
        let complete = complete.into_iter().collect();
        let sync_set = SyncSet {
            version: copy.known_sync_set.version + 1,
            complete_replicas: complete,
            ..copy.known_sync_set.clone()
        };
        copy.catching_up_standby = None;
        if mutant::is_active(Mutant::CopyToldFirst) {
            return self.write_sync_set(id, sync_set);
        }
        self.store_sync_set(id, sync_set);
    }

    /// Tells the data program which copies to wait for, if that has changed. True once the data program waits for them.
    pub(super) fn ensure_waiting_for_standbys(&mut self, id: WorkloadId) -> bool {
        let me = self.me;
        if mutant::is_active(Mutant::CopyRemovalStoredFirst) && !self.is_sync_set_in_force(id) {
            return false;
        }
        let Some(copy) = self.workloads.replicas.get_mut(&id) else { return true };
        // A copy that the stored sync set names can still become the primary after a power failure of all hosts.
        let is_own =
            copy.stored_sync_set.written_by == Some(me) && !mutant::is_active(Mutant::CopyReleasedEarly);
        let stored = copy.stored_sync_set.complete_replicas.iter().filter(|_| is_own);
        let storing = copy.storing_sync_set.iter().flat_map(|storing| &storing.complete_replicas);
        let joining = copy.catching_up_standby.iter().map(|(who, _)| who);
        let named = stored.chain(storing).chain(&copy.known_sync_set.complete_replicas).chain(joining);
        let wanted: BTreeSet<HostId> = named.map(|who| who.host).filter(|host| *host != me.host).collect();
        let wanted: Vec<HostId> = wanted.into_iter().collect();
        if copy.wait_order.as_ref().is_none_or(|(asked, _)| *asked != wanted) {
            let order = copy.next_order_number();
            copy.wait_order = Some((wanted.clone(), order));
            let order = ReplicaOrder::WaitForStandbys { hosts: wanted, order_number: order };
            self.actions.push_back(EngineAction::Replica { id, order });
        }
        // A confirmation of an earlier order does not count, even if that order named the same hosts.
        copy.wait_order.as_ref().is_some_and(|(_, order)| copy.confirmed_wait_order == Some(*order))
    }
}
