//! Whether this host may become the primary of a workload whose data is copied.

use std::collections::BTreeSet;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{MAX_GENERATIONS, MAX_REPLICAS, ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::{Duration, HostId, Incarnation, Seq, WorkloadId};

use super::LocalReplica;
use super::generation::first_successors;
use crate::engine::Engine;
use palisade_config::{PartKind, Workload};

/// Why this host's copy may lack acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MissingWritesReason {
    /// There is no copy on this host, or it is being made.
    NoReplica,
    /// Each of two hosts has written without the other one, after a loss was accepted there.
    Diverged,
    /// These hosts may have newer writes, and they do not answer, or have lost their disks.
    HostsUnavailable(Vec<HostId>),
    /// These members have newer writes.
    NewerOnMembers(Vec<HostId>),
    /// The keepers on these members have not reported yet, so their disks may have a newer generation.
    KeepersNotReported(Vec<HostId>),
}

/// The facts from which a host may go on as the primary.
struct Basis {
    losses: heapless::Vec<u64, MAX_GENERATIONS>,
    newest: SyncSet,
    /// The lives whose copies lack nothing, this one among them.
    complete: Vec<Incarnation>,
}

impl Engine {
    /// Whether this host's copy may lack acknowledged writes, so that the host must not become the primary now (SAFE-13).
    pub(in crate::engine) fn lacks_writes(&self, id: WorkloadId) -> bool {
        self.missing_writes_reason(id).is_some()
    }

    /// Why this host's copy may lack acknowledged writes. `None`: it lacks none, or the workload's data is not copied.
    pub(super) fn missing_writes_reason(&self, id: WorkloadId) -> Option<MissingWritesReason> {
        // While the hosts reload, another host may still place the workload here, although this one is no longer to have a copy.
        let copies_data = self.cluster.workload(id).is_some_and(Workload::is_replicated);
        copies_data.then(|| self.basis_of(id, 0).err())?
    }

    /// The reason why this host may go on with its copy: it lacks no acknowledged write, or the loss is accepted. Otherwise why it may lack
    /// some.
    fn basis_of(&self, id: WorkloadId, claim: Seq) -> Result<Basis, MissingWritesReason> {
        let copy = self
            .workloads
            .replicas
            .get(&id)
            .filter(|copy| copy.state == ReplicaState::Usable && !copy.has_stopped_replicating);
        let copy = copy.ok_or(MissingWritesReason::NoReplica)?;
        let workload = self.cluster.workload(id);
        let (hosts, max_loss) =
            workload.map_or((&[][..], Duration(0)), |one| (&one.hosts, one.max_data_loss));
        let notices: Vec<(Incarnation, &ReplicaNotice)> =
            self.other_replica_holders(id).filter_map(|(who, notice)| Some((who, notice?))).collect();
        let mut newest = &copy.known_sync_set;
        for (_, notice) in &notices {
            if notice.sync_set.is_newer(newest) && !mutant::is_active(Mutant::CopyOthersIgnored) {
                newest = &notice.sync_set;
            }
        }
        let after_loss = |random: u64| Basis {
            losses: self.next_generations(id, random),
            newest: newest.clone(),
            complete: vec![self.me],
        };
        if let Some(random) = copy.accepted_loss {
            return Ok(after_loss(random));
        }
        if copy.is_declared_origin {
            return Err(MissingWritesReason::KeepersNotReported(self.hosts_without_report(id)));
        }
        // Two hosts have begun a generation independently.
        let is_disputed = newest.is_disputed() || self.workloads.disputed_workloads.contains(id);
        if is_disputed || !notices.iter().all(|(_, notice)| newest.descends_from(&notice.sync_set)) {
            return Err(MissingWritesReason::Diverged);
        }
        let names = |sync_set: &SyncSet, who: Incarnation| {
            let is_current =
                sync_set.descends_from(newest) || mutant::is_active(Mutant::OldGenerationTakesOver);
            let is_listed = sync_set.complete_replicas.contains(&who)
                || (mutant::is_active(Mutant::CopyLivesAreOne) && sync_set.contains_host(who.host));
            is_current && is_listed
        };
        // Either no primary has gone on without this life.
        let is_named = names(&copy.known_sync_set, self.me) && !self.has_expired_as_standby(id);
        let unread: Vec<HostId> =
            notices.iter().filter(|(_, notice)| notice.is_disk_unread).map(|(who, _)| who.host).collect();
        if !is_named && !unread.is_empty() && !mutant::is_active(Mutant::UnreadCopyIsAbsent) {
            return Err(MissingWritesReason::KeepersNotReported(unread));
        }
        // Or no host can know a newer sync set, because all hosts that could have written one are here, and have not.
        let is_here = |host: HostId| {
            let has_disk = |notice: &ReplicaNotice| {
                notice.state != ReplicaState::Absent || mutant::is_active(Mutant::CopyEmptyCounts)
            };
            host == self.me.host
                || mutant::is_active(Mutant::CopyColdAlone)
                || notices.iter().any(|(who, notice)| who.host == host && has_disk(notice))
        };
        // A successor may have taken over with a loss, whatever the configuration says now. Sync sets of heartbeat version 8 name no
        // successors, so the hosts of the configuration count too.
        let configured =
            hosts.iter().copied().filter(|_| max_loss > Duration(0) && newest.written_by.is_some());
        let named = newest.successors.iter().filter(|_| !mutant::is_active(Mutant::CopySuccessorForgotten));
        let successors = configured.chain(named).filter(|_| !mutant::is_active(Mutant::CopyGivenUpStarts));
        let knows_newest =
            |host: HostId| notices.iter().any(|(who, notice)| who.host == host && notice.sync_set == *newest);
        let complete = || newest.complete_replicas.iter().map(|who| who.host);
        let given_up = successors.filter(|host| !knows_newest(*host));
        let missing: BTreeSet<HostId> = complete().chain(given_up).filter(|host| !is_here(*host)).collect();
        // SAFE-13, PROTOCOL, "A replica without a sync set beside it counts as absent": this host may itself have written a newer sync set,
        // before its copy was made anew.
        let has_sync_set =
            copy.advertised_state() != ReplicaState::Absent || mutant::is_active(Mutant::CopyOwnEmptyCounts);
        let all_are_here = has_sync_set && newest.contains_host(self.me.host) && missing.is_empty();
        if !is_named && !all_are_here && !mutant::is_active(Mutant::CopyAnyStarts) {
            let other_is_complete =
                complete().all(is_here) || notices.iter().any(|(who, notice)| names(&notice.sync_set, *who));
            if !other_is_complete
                && *newest == copy.known_sync_set
                && self.allows_loss(copy, &notices, max_loss)
            {
                return Ok(after_loss(self.unique_number(claim)));
            }
            return Err(match missing.is_empty() {
                true => MissingWritesReason::NewerOnMembers(
                    complete().filter(|host| *host != self.me.host).collect(),
                ),
                false => MissingWritesReason::HostsUnavailable(missing.into_iter().collect()),
            });
        }
        let are_complete = notices.iter().filter(|(who, notice)| {
            (names(&notice.sync_set, *who) && notice.state != ReplicaState::Partial)
                || (all_are_here && newest.contains_host(who.host) && notice.state == ReplicaState::Usable)
        });
        let complete = are_complete.map(|(who, _)| *who).chain([self.me]).collect();
        Ok(Basis { losses: newest.generations.clone(), newest: newest.clone(), complete })
    }

    /// SAFE-13: a host that has rebooted may have been restored from a snapshot, and DRBD has no position that would show it. So a copy whose
    /// host has been running since it counted goes first.
    pub(in crate::engine) fn may_have_been_rolled_back(&self, workload: &Workload, on: Incarnation) -> bool {
        workload.parts.iter().any(|part| matches!(part.kind, PartKind::Drbd(_)))
            && !self.reports_replica_in_sync(on, workload.id)
            && self.quorum.view().iter().any(|who| self.reports_replica_in_sync(*who, workload.id))
    }

    /// The host that has written the newest sync set which this host or another member knows. `None` also if no data is copied.
    pub(in crate::engine) fn last_primary(&self, id: WorkloadId) -> Option<HostId> {
        let own = self.workloads.replicas.get(&id).map(|copy| &copy.known_sync_set);
        let others = self.other_replica_holders(id).filter_map(|(_, notice)| Some(&notice?.sync_set));
        let newest =
            own.into_iter().chain(others).reduce(|one, other| if other.is_newer(one) { other } else { one });
        Some(newest?.written_by?.host)
    }

    /// Whether the configuration accepts the loss of the writes that this copy lacks: the last primary is dead, and no living copy is better.
    fn allows_loss(
        &self,
        copy: &LocalReplica,
        notices: &[(Incarnation, &ReplicaNotice)],
        max_loss: Duration,
    ) -> bool {
        let (Some((at, behind)), Some(until)) = (copy.reported_lag, copy.unknown_primary_until) else {
            return false;
        };
        // SAFE-13: a host that was down may have been removed from the configuration meanwhile. It knows that its own is current only in
        // the cluster in which the primary has died, or beside the primary's host.
        let is_current = |by: Incarnation| {
            let mut others = self.electorate.living_voters().filter(|who| who.host != self.me.host);
            self.electorate.is_dead(by)
                || others.any(|who| who.host == by.host)
                || mutant::is_active(Mutant::CopyLossAfterBoot)
        };
        let is_lost = copy
            .known_sync_set
            .written_by
            .is_some_and(|by| !self.electorate.is_living_voter(by) && is_current(by));
        // The primary may have acknowledged writes until this host learned of its death.
        let lost = Duration((until.0.saturating_add(behind.0)).saturating_sub(at.0));
        let own = behind.0.saturating_add(self.now.since(at).0);
        // Two copies that are equally far behind must not wait for each other.
        let is_better = |behind: Duration| behind.0.saturating_add(self.cluster.timing.suspect_after.0) < own;
        let better = notices
            .iter()
            .any(|(_, notice)| notice.state == ReplicaState::Usable && notice.max_lag.is_some_and(is_better));
        let is_allowed = lost <= max_loss || mutant::is_active(Mutant::CopyLossUnlimited);
        // SAFE-13: when the last primary returns, it waits only for the successors in its sync set.
        let is_successor = copy.known_sync_set.successors.contains(self.me.host);
        max_loss > Duration(0) && is_successor && is_lost && is_allowed && !better
    }

    /// Remembers until when another host may have been the primary without the knowledge of this life.
    pub(super) fn note_lost_replicas(&mut self) {
        let ids: Vec<WorkloadId> = self.workloads.replicas.keys().copied().collect();
        for id in ids
            .into_iter()
            .filter(|id| self.cluster.workload(*id).is_some_and(|one| one.max_data_loss > Duration(0)))
        {
            let others: BTreeSet<Incarnation> = self.other_replica_holders(id).map(|(who, _)| who).collect();
            let (is_member, now) = (self.is_admitted(), self.now);
            if let Some(copy) = self.workloads.replicas.get_mut(&id) {
                if !is_member
                    || copy.unknown_primary_until.is_none()
                    || !copy.other_members.is_subset(&others)
                {
                    copy.unknown_primary_until = Some(now);
                }
                copy.other_members = others;
            }
        }
    }

    /// The claim is cleared, so every member has answered since it was made. True once the workload may start here: the new sync set is in
    /// force and on the disk, and the data program waits for every copy that the sync set names.
    pub(in crate::engine) fn try_take_over_data(&mut self, id: WorkloadId, claim: Seq) -> bool {
        // This host still answers for a copy that the workload had in an earlier configuration.
        if !self.cluster.workload(id).is_some_and(Workload::is_replicated) {
            return true;
        }
        let Some(copy) = self.workloads.replicas.get(&id) else { return false };
        if copy.storing_sync_set.is_some() || !self.has_current_replica_notices(id) {
            return false;
        }
        let is_newer = |notice: &ReplicaNotice| notice.sync_set.is_newer(&copy.known_sync_set);
        let is_outdated = self.other_replica_holders(id).any(|(_, notice)| notice.is_some_and(is_newer));
        if copy.proposed_for_claim != Some(claim)
            || copy.known_sync_set.written_by != Some(self.me)
            || is_outdated
        {
            let Ok(Basis { losses, newest, mut complete }) = self.basis_of(id, claim) else { return false };
            let (term, version) = match mutant::is_active(Mutant::CopyPlainCounter) {
                true => (newest.term, newest.version + 1),
                false => (newest.term + 1, 0),
            };
            if losses != newest.generations && !mutant::is_active(Mutant::CopyLossUntold) {
                self.record_data_loss(id, &newest);
            }
            complete.sort_unstable();
            let complete = complete.into_iter().take(MAX_REPLICAS).collect();
            // The other hosts learn this sync set before it is on the disk, so it must not name a new successor.
            let successors =
                if losses == newest.generations { newest.successors } else { first_successors(&newest) };
            let sync_set = SyncSet {
                generations: losses,
                term,
                version,
                written_by: Some(self.me),
                complete_replicas: complete,
                successors,
            };
            if let Some(copy) = self.workloads.replicas.get_mut(&id) {
                copy.proposed_for_claim = Some(claim);
                copy.accepted_loss = None;
                copy.catching_up_standby = None;
                copy.followed_primary = None;
                copy.cannot_follow = false;
                copy.wait_order = None;
                copy.confirmed_wait_order = None;
                copy.lagging_standbys.clear();
                copy.connected_standbys.clear();
                copy.reported_lag = None;
                copy.primary_since = None;
            }
            self.write_sync_set(id, sync_set);
        }
        if !self.is_sync_set_in_force(id) {
            if mutant::is_active(Mutant::CopyTakeoverStoredFirst) {
                self.store_known_sync_set(id);
            }
            return false;
        }
        self.store_known_sync_set(id)
            && (self.ensure_waiting_for_standbys(id) || mutant::is_active(Mutant::CopyStartsUnwaited))
    }
}
