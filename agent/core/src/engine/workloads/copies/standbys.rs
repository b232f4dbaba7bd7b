//! The copies that a primary waits for before it acknowledges a write, and the copies that follow a primary.

use std::collections::BTreeSet;

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{MAX_REPLICAS, ReplicaNotice, ReplicaState, SuccessorSet, SyncSet};
use palisade_proto::wire::SUCCESSORS_VERSION;
use palisade_proto::{Duration, HostId, Incarnation, WorkloadId};

use super::LocalCopy;
use crate::action::{Action, CopyOrder};
use crate::engine::Engine;
use crate::engine::workloads::LocalWorkload;
use crate::record::{CopyChange, WorkloadReason};

impl Engine {
    /// A primary goes on without copies that are lost or fall behind, and lets them count again when they have caught up.
    pub(in crate::engine) fn run_copies(&mut self) {
        self.store_disputes();
        self.run_generations();
        self.run_standby_promises();
        self.note_lost_copies();
        self.run_copied_guests();
        let here = &self.workloads.here;
        // A start or a stop also writes, and would otherwise wait for a lost copy.
        let may_write = |id: &&WorkloadId| match here.get(*id) {
            Some(
                LocalWorkload::Starting
                | LocalWorkload::Running
                | LocalWorkload::Stopping { .. }
                | LocalWorkload::Broken(_),
            ) => true,
            Some(LocalWorkload::Unseen | LocalWorkload::Claimed(_) | LocalWorkload::Intended(..)) | None => {
                false
            }
        };
        let is_copied = |id: &&WorkloadId| self.cluster.workload(**id).is_some_and(|one| one.is_replicated());
        let primary_of: Vec<WorkloadId> =
            self.workloads.copies.keys().filter(may_write).filter(is_copied).copied().collect();
        for id in primary_of {
            if self.has_current_notices(id) && !self.is_between_hosts(id) {
                self.guard_copies(id);
            }
            self.leave_failed_disk(id);
        }
        if self.is_admitted() {
            let standby_of = |id: &&WorkloadId| {
                !self.workloads.here.contains_key(*id) && !self.workloads.disputed.contains(**id)
            };
            let standby_of: Vec<WorkloadId> =
                self.workloads.copies.keys().filter(standby_of).copied().collect();
            for id in standby_of {
                if self.still_keeps_copy(id) && self.has_current_notices(id) {
                    self.follow_primary(id);
                }
            }
        }
        self.watch_copies();
    }

    /// Ends a standby that the configuration no longer has, as soon as the primary goes on without it. The host still answers for it.
    fn still_keeps_copy(&mut self, id: WorkloadId) -> bool {
        let workload = self.cluster.workload(id).filter(|workload| workload.is_replicated());
        let is_wanted = workload.map(|workload| workload.hosts.contains(&self.me.host));
        let Some(copy) = self.workloads.copies.get_mut(&id) else { return false };
        // It may be the last complete copy.
        let counts = copy.known.contains_host(self.me.host);
        let ends = is_wanted.is_none_or(|is_wanted| !is_wanted && (!counts || copy.has_ended));
        if ends && !copy.has_ended {
            (copy.following, copy.behind) = (None, None);
            self.actions.push_back(Action::Copy { id, order: CopyOrder::End });
        }
        copy.has_ended = ends;
        !ends
    }

    fn follow_primary(&mut self, id: WorkloadId) {
        let me = self.me.host;
        let Some(copy) = self.workloads.copies.get(&id) else { return };
        let primary = copy.known.written_by.filter(|by| *by != self.me).and_then(|by| self.hears(by));
        let Some(notice) =
            primary.and_then(|said| self.notice_in(said, id)).filter(|notice| notice.is_in_force)
        else {
            return;
        };
        // The primary goes on without this copy, so no host needs it any more.
        let is_left_out = !copy.known.contains_host(self.me.host) && notice.sync_set == copy.known;
        let may_reinitialise = is_left_out || mutant::is_active(Mutant::CopyRemadeWhileNamed);
        let Some(host) = copy.known.written_by.map(|by| by.host) else { return };
        // The sync set that leaves this copy out is on the disk of the primary, so no older one can come into force any more.
        let needs_sync_set =
            copy.state == ReplicaState::Usable && copy.told_state() == ReplicaState::Absent && is_left_out;
        // The primary names this copy only after it has received the data of the present generation.
        let has_joined_generation = notice.sync_set == copy.known
            && !copy.stored.descends_from(&copy.known)
            && copy.state == ReplicaState::Usable
            && !copy.cannot_follow
            && (copy.known.complete_replicas.contains(&self.me) || copy.known.successors.contains(me));
        let Some(copy) = self.workloads.copies.get_mut(&id) else { return };
        // An accepted loss was meant for a start that has become unnecessary, and must not excuse a later one.
        copy.accepted_loss = None;
        if copy.following != Some(host) {
            copy.following = Some(host);
            self.actions.push_back(Action::Copy { id, order: CopyOrder::Follow(host) });
        }
        if copy.cannot_follow && may_reinitialise {
            copy.cannot_follow = false;
            // The other hosts learn that the copy is not usable before it changes.
            copy.state = ReplicaState::Partial;
            copy.behind = None;
            self.dirty = true;
            let was_primary = copy.stored.written_by.is_some_and(|by| by.host == me);
            let keeps_old = (was_primary && !copy.stored.descends_from(&copy.known))
                || copy.stored == SyncSet::for_origin(me);
            let order = CopyOrder::Reinitialise { from: host, keeps_old };
            let known = copy.known.clone();
            copy.rebuilt_under = Some(known.clone());
            self.actions.push_back(Action::Copy { id, order });
            self.record_copy(id, CopyChange::MadeAnew, me, &known);
        }
        if has_joined_generation {
            self.store_known(id);
        } else if needs_sync_set {
            self.store_after_rebuild(id);
        }
    }

    /// If a generation has begun during the rebuild, the copy may have the data from before it, and must not claim the new one.
    fn store_after_rebuild(&mut self, id: WorkloadId) {
        let Some(copy) = self.workloads.copies.get(&id).filter(|copy| copy.storing.is_none()) else { return };
        let older = copy.rebuilt_under.as_ref().filter(|earlier| copy.known.supersedes(earlier));
        let sync_set = older.unwrap_or(&copy.known).clone();
        self.store_sync_set(id, sync_set);
    }

    fn guard_copies(&mut self, id: WorkloadId) {
        let Some(copy) = self.workloads.copies.get_mut(&id) else { return };
        if !copy.looked || copy.storing.is_some() || copy.known.written_by != Some(self.me) {
            return;
        }
        copy.primary_since.get_or_insert(self.now);
        let Some(copy) = self.workloads.copies.get(&id) else { return };
        if copy.known == copy.stored {
            // Rule 9: without its own disk, a primary has nothing to go on with. Of a host that has rebooted, only the old life goes.
            let needs_all = copy.has_failed_disk() && !mutant::is_active(Mutant::CopyDisklessLeavesOut);
            let is_replaced = |old: &Incarnation| {
                let mut named = copy.known.complete_replicas.iter();
                named.any(|new| new.host == old.host && new != old && self.electorate.is_living(*new))
            };
            let stays = |who: &Incarnation| {
                let works = self.electorate.is_living(*who) && !copy.lags.contains(&who.host);
                *who == self.me
                    || (works && self.is_waited_for(id, who.host))
                    || (needs_all && !is_replaced(who))
            };
            let complete: heapless::Vec<_, _> =
                copy.known.complete_replicas.iter().copied().filter(stays).collect();
            let next = SyncSet { version: copy.known.version + 1, ..copy.known.clone() };
            let (wanted, named) = (self.wanted_successors(id), next.successors);
            let successors = named.iter().filter(|host| wanted.contains(*host)).collect();
            let is_eligible = |host: &HostId| named.contains(*host) || self.has_present_generation(id, *host);
            let wanted: SuccessorSet = wanted.iter().filter(is_eligible).collect();
            if complete != next.complete_replicas || successors != named {
                self.write_sync_set(id, SyncSet { complete_replicas: complete, successors, ..next });
            } else if wanted != named && !self.speaks_to_older(SUCCESSORS_VERSION) {
                // A new successor learns of this sync set only when it is on the disk.
                self.store_sync_set(id, SyncSet { successors: wanted, ..next });
            } else {
                self.look_for_copies(id);
            }
        }
        // Until the new sync set is in force and on the disk, writes go on waiting for the copy that is left out.
        self.watch_silent_standbys(id);
        if self.is_in_force(id)
            || self.have_unaware_members_expired(id)
            || mutant::is_active(Mutant::CopyRemovalStoredFirst)
        {
            self.store_known(id);
        }
        self.waits_for_copies(id);
    }

    /// Rule 9: a primary whose disk has failed gives the workload to a host with a complete copy.
    fn leave_failed_disk(&mut self, id: WorkloadId) {
        let has_failed = self.workloads.copies.get(&id).is_some_and(LocalCopy::has_failed_disk);
        if has_failed
            && self.is_primary_here(id)
            && self.is_quorate(self.now)
            && self.cluster.workload(id).is_some_and(|workload| self.has_elsewhere(workload))
            && !mutant::is_active(Mutant::CopyDisklessStays)
        {
            let why = format!("the disk with its data has failed on {}", self.name(self.me.host));
            self.stop(id, WorkloadReason::GivenAway { why, drained: false });
        }
    }

    /// Whether the configuration wants writes to wait for the copy on this host. With `replication = "async"`, they wait for the other
    /// site only while the workload should move there or this host shuts down, so that a planned move loses nothing.
    fn is_waited_for(&self, id: WorkloadId, host: HostId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| {
            let powers_down = self.is_powering_down() && !mutant::is_active(Mutant::PowerDownLosesWrites);
            let is_far = workload.replicates_async && self.cluster.are_at_different_sites(self.me.host, host);
            workload.hosts.contains(&host)
                && !self.is_released(id, host)
                && (!is_far || self.belongs_at(workload, host) || powers_down)
        })
    }

    /// Whether a copy at the other site follows this primary, and does not count as complete yet.
    pub(in crate::engine) fn awaits_far_copy(&self, id: WorkloadId) -> bool {
        let copy = self.workloads.copies.get(&id).filter(|_| self.is_primary_here(id));
        copy.is_some_and(|copy| {
            let mut far = self
                .quorum
                .view()
                .iter()
                .filter(|who| self.cluster.are_at_different_sites(self.me.host, who.host));
            far.any(|who| {
                copy.follows.contains(&who.host)
                    && self.is_waited_for(id, who.host)
                    && !self.reports_complete_copy(*who, id)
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
        let Some(copy) = self.workloads.copies.get(&id) else { return };
        let is_fit = |(who, notice): &(Incarnation, Option<&ReplicaNotice>)| {
            self.heartbeat_of(*who).is_some_and(|said| said.presence == MemberPresence::Admitted)
                && notice.is_some_and(|notice| notice.state == ReplicaState::Usable)
                && copy.follows.contains(&who.host)
                && self.is_waited_for(id, who.host)
                && !copy.known.complete_replicas.contains(who)
        };
        let fit: Vec<Incarnation> = self.other_copies(id).filter(is_fit).map(|(who, _)| who).collect();
        let joining = copy.joining.filter(|(who, _)| fit.contains(who));
        let joining = joining.or_else(|| fit.first().map(|who| (*who, None)));
        if let Some(copy) = self.workloads.copies.get_mut(&id) {
            copy.joining = joining;
        }
        let waits = self.waits_for_copies(id) || mutant::is_active(Mutant::CopyCountsUnwaited);
        if let Some((who, None)) = joining.filter(|_| waits)
            && let Some(copy) = self.workloads.copies.get_mut(&id)
        {
            let order = copy.next_order();
            copy.joining = Some((who, Some(order)));
            let order = CopyOrder::CatchUp { host: who.host, order };
            self.actions.push_back(Action::Copy { id, order });
            if mutant::is_active(Mutant::CopyCountsBehind) {
                self.count_copy(id, who);
            }
        }
    }

    /// The copy of this life has caught up.
    pub(super) fn count_copy(&mut self, id: WorkloadId, who: Incarnation) {
        let Some(copy) = self.workloads.copies.get_mut(&id) else { return };
        // If another change is on its way, the question is asked again afterwards.
        copy.joining = Some((who, None));
        let runs = self.workloads.here.get(&id) == Some(&LocalWorkload::Running);
        if !runs
            || copy.known.complete_replicas.len() == MAX_REPLICAS
            || copy.known != copy.stored
            || copy.storing.is_some()
            || !self.electorate.is_living(who)
        {
            return;
        }
        let complete: BTreeSet<Incarnation> =
            copy.known.complete_replicas.iter().copied().chain([who]).collect();
        let complete = complete.into_iter().collect();
        let sync_set =
            SyncSet { version: copy.known.version + 1, complete_replicas: complete, ..copy.known.clone() };
        copy.joining = None;
        if mutant::is_active(Mutant::CopyToldFirst) {
            return self.write_sync_set(id, sync_set);
        }
        self.store_sync_set(id, sync_set);
    }

    /// Tells the data program which copies to wait for, if that has changed. True once the data program waits for them.
    pub(super) fn waits_for_copies(&mut self, id: WorkloadId) -> bool {
        let me = self.me;
        if mutant::is_active(Mutant::CopyRemovalStoredFirst) && !self.is_in_force(id) {
            return false;
        }
        let Some(copy) = self.workloads.copies.get_mut(&id) else { return true };
        // A copy that the stored sync set names can still become the primary after a power failure of all hosts.
        let is_own = copy.stored.written_by == Some(me) && !mutant::is_active(Mutant::CopyReleasedEarly);
        let stored = copy.stored.complete_replicas.iter().filter(|_| is_own);
        let storing = copy.storing.iter().flat_map(|storing| &storing.complete_replicas);
        let joining = copy.joining.iter().map(|(who, _)| who);
        let named = stored.chain(storing).chain(&copy.known.complete_replicas).chain(joining);
        let wanted: BTreeSet<HostId> = named.map(|who| who.host).filter(|host| *host != me.host).collect();
        let wanted: Vec<HostId> = wanted.into_iter().collect();
        if copy.asked_to_wait.as_ref().is_none_or(|(asked, _)| *asked != wanted) {
            let order = copy.next_order();
            copy.asked_to_wait = Some((wanted.clone(), order));
            let order = CopyOrder::WaitFor { hosts: wanted, order };
            self.actions.push_back(Action::Copy { id, order });
        }
        // A confirmation of an earlier order does not count, even if that order named the same hosts.
        copy.asked_to_wait.as_ref().is_some_and(|(_, order)| copy.waits == Some(*order))
    }
}
