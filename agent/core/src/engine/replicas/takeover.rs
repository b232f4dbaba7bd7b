//! Decides whether this host may become the primary of a replicated workload, and carries out the takeover.
//!
//! A replica that lacks acknowledged writes must not become the primary (SAFE-13). The *sync set* lists the
//! replicas that have all of these writes. Each is identified by its *incarnation*, which is one membership
//! of a host until it reboots or leaves. A host may take over in two cases:
//!
//! 1. The newest sync set that the host knows lists its current incarnation.
//! 2. The newest sync set lists the host, possibly as an earlier incarnation, and every host that could have
//!    written a newer sync set is present.
//!
//! Otherwise, the possible loss of writes has to be accepted by an operator, or by the `max_loss` setting.
//! The hosts that may use `max_loss` are listed in the sync set as *successors*. Accepting a loss begins a
//! new *generation* of the data, which supersedes all other replicas. See `witness/proto/PROTOCOL.md`,
//! "Copies", for the full rules.

use std::collections::BTreeSet;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{MAX_GENERATIONS, MAX_REPLICAS, ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::{Duration, HostId, Incarnation, Seq, WorkloadId};

use super::LocalReplica;
use super::generation::initial_successors;
use crate::engine::Engine;
use palisade_config::{PartKind, Workload};

/// Why this host's replica may lack acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MissingWritesReason {
    /// This host has no replica, or its replica is still being built.
    NoReplica,
    /// Two hosts have accepted writes independently, so each has data that the other lacks.
    Diverged,
    /// These hosts may have newer writes, but are unreachable or have lost their disks.
    HostsUnavailable(Vec<HostId>),
    /// These members have newer writes.
    NewerOnMembers(Vec<HostId>),
    /// These members have not read their disks yet. Their replicas may hold a newer generation.
    DisksNotRead(Vec<HostId>),
}

/// The facts from which a new primary builds its first sync set.
struct TakeoverBasis {
    /// The generations for the new sync set. A takeover with a loss adds one.
    generations: heapless::Vec<u64, MAX_GENERATIONS>,
    newest: SyncSet,
    /// The incarnations whose replicas are complete, including this one.
    complete: Vec<Incarnation>,
}

impl Engine {
    /// Whether this host's replica may lack acknowledged writes, so that the host must not become the primary
    /// now (SAFE-13).
    pub(in crate::engine) fn lacks_writes(&self, id: WorkloadId) -> bool {
        self.missing_writes_reason(id).is_some()
    }

    /// Returns why this host's replica may lack acknowledged writes, or `None` if it is complete or the
    /// workload is not replicated.
    pub(super) fn missing_writes_reason(&self, id: WorkloadId) -> Option<MissingWritesReason> {
        // During a reload, another host may still place the workload here although this host is no longer
        // meant to have a replica.
        if !self.cluster.workload(id).is_some_and(Workload::is_replicated) {
            return None;
        }
        self.takeover_basis(id, 0).err()
    }

    /// Returns the basis for a takeover if this host's replica has every acknowledged write, or if the loss
    /// is accepted.
    fn takeover_basis(&self, id: WorkloadId, claim: Seq) -> Result<TakeoverBasis, MissingWritesReason> {
        let replica = self
            .workloads
            .replicas
            .get(&id)
            .filter(|replica| replica.state == ReplicaState::Usable && !replica.has_stopped_replicating);
        let replica = replica.ok_or(MissingWritesReason::NoReplica)?;
        let workload = self.cluster.workload(id);
        let (hosts, max_loss) =
            workload.map_or((&[][..], Duration(0)), |workload| (&workload.hosts, workload.max_data_loss));
        let notices: Vec<(Incarnation, &ReplicaNotice)> =
            self.other_replica_holders(id).filter_map(|(member, notice)| Some((member, notice?))).collect();
        let mut newest = &replica.known_sync_set;
        for (_, notice) in &notices {
            if notice.sync_set.is_newer(newest) && !mutant::is_active(Mutant::IgnorePeerSyncSetsOnTakeover) {
                newest = &notice.sync_set;
            }
        }
        let basis_with_loss = |nonce: u64| TakeoverBasis {
            generations: self.next_generations(id, nonce),
            newest: newest.clone(),
            complete: vec![self.me],
        };

        if let Some(nonce) = replica.accepted_loss {
            return Ok(basis_with_loss(nonce));
        }
        if replica.is_declared_origin {
            return Err(MissingWritesReason::DisksNotRead(self.hosts_without_report(id)));
        }
        // The replicas have diverged if the workload has run twice, or if two hosts have begun generations
        // independently.
        let is_disputed = newest.is_disputed() || self.workloads.disputed_workloads.contains(id);
        if is_disputed || !notices.iter().all(|(_, notice)| newest.descends_from(&notice.sync_set)) {
            return Err(MissingWritesReason::Diverged);
        }

        let lists_as_complete = |sync_set: &SyncSet, member: Incarnation| {
            let is_current =
                sync_set.descends_from(newest) || mutant::is_active(Mutant::AllowTakeoverByOldGeneration);
            let is_listed = sync_set.complete_replicas.contains(&member)
                || (mutant::is_active(Mutant::IgnoreIncarnationInSyncSet)
                    && sync_set.contains_host(member.host));
            is_current && is_listed
        };
        // First case: the sync set lists this incarnation. A primary would have needed this host's
        // confirmation to remove it, so the replica is still in sync.
        let is_in_sync_set =
            lists_as_complete(&replica.known_sync_set, self.me) && !self.has_expired_as_standby(id);
        let unreported_hosts: Vec<HostId> = notices
            .iter()
            .filter(|(_, notice)| notice.is_disk_unread)
            .map(|(member, _)| member.host)
            .collect();
        if !is_in_sync_set
            && !unreported_hosts.is_empty()
            && !mutant::is_active(Mutant::TreatUnreadReplicaAsAbsent)
        {
            return Err(MissingWritesReason::DisksNotRead(unreported_hosts));
        }

        // Second case: no newer sync set can exist, because all hosts that could have written one are present
        // and have not done so.
        let is_present = |host: HostId| {
            let has_disk = |notice: &ReplicaNotice| {
                notice.state != ReplicaState::Absent || mutant::is_active(Mutant::TrustPeerWithoutReplica)
            };
            host == self.me.host
                || mutant::is_active(Mutant::PromoteBeforeCompleteReplicasReturn)
                || notices.iter().any(|(member, notice)| member.host == host && has_disk(notice))
        };
        // Any successor may have taken over with a loss, even if the configuration has changed since. Older
        // agents (heartbeat version 8) do not list successors in the sync set, so the workload's configured
        // hosts are treated as successors too.
        let configured_successors =
            hosts.iter().copied().filter(|_| max_loss > Duration(0) && newest.written_by.is_some());
        let listed_successors =
            newest.successors.iter().filter(|_| !mutant::is_active(Mutant::IgnoreUnconfiguredSuccessors));
        let successors = configured_successors
            .chain(listed_successors)
            .filter(|_| !mutant::is_active(Mutant::RestartPrimaryWithoutSuccessors));
        let knows_newest = |host: HostId| {
            notices.iter().any(|(member, notice)| member.host == host && notice.sync_set == *newest)
        };
        let complete_hosts = || newest.complete_replicas.iter().map(|member| member.host);
        let uninformed_successors = successors.filter(|host| !knows_newest(*host));
        let missing_hosts: BTreeSet<HostId> =
            complete_hosts().chain(uninformed_successors).filter(|host| !is_present(*host)).collect();
        // SAFE-13: a replica without a stored sync set counts as absent, because this host may itself have
        // written a newer sync set before the replica was rebuilt.
        let has_sync_set = replica.advertised_state() != ReplicaState::Absent
            || mutant::is_active(Mutant::TrustPeerSyncSetWithoutLocalOne);
        let are_all_writers_present =
            has_sync_set && newest.contains_host(self.me.host) && missing_hosts.is_empty();

        if !is_in_sync_set
            && !are_all_writers_present
            && !mutant::is_active(Mutant::PromoteReplicaOutsideSyncSet)
        {
            let is_other_replica_complete = complete_hosts().all(is_present)
                || notices.iter().any(|(member, notice)| lists_as_complete(&notice.sync_set, *member));
            if !is_other_replica_complete
                && *newest == replica.known_sync_set
                && self.allows_loss(replica, &notices, max_loss)
            {
                return Ok(basis_with_loss(self.derive_nonce(claim)));
            }
            if missing_hosts.is_empty() {
                let other_hosts = complete_hosts().filter(|host| *host != self.me.host).collect();
                return Err(MissingWritesReason::NewerOnMembers(other_hosts));
            }
            return Err(MissingWritesReason::HostsUnavailable(missing_hosts.into_iter().collect()));
        }

        let complete_members = notices.iter().filter(|(member, notice)| {
            (lists_as_complete(&notice.sync_set, *member) && notice.state != ReplicaState::Partial)
                || (are_all_writers_present
                    && newest.contains_host(member.host)
                    && notice.state == ReplicaState::Usable)
        });
        let complete = complete_members.map(|(member, _)| *member).chain([self.me]).collect();
        Ok(TakeoverBasis { generations: newest.generations.clone(), newest: newest.clone(), complete })
    }

    /// Whether `candidate` should be avoided as the primary, because its DRBD disk may have been rolled back
    /// (SAFE-13).
    ///
    /// A host that has rebooted may have been restored from a snapshot, and DRBD cannot detect that. So a
    /// host that has stayed in sync without a reboot is preferred, if there is one.
    pub(in crate::engine) fn may_have_been_rolled_back(
        &self,
        workload: &Workload,
        candidate: Incarnation,
    ) -> bool {
        workload.parts.iter().any(|part| matches!(part.kind, PartKind::Drbd(_)))
            && !self.reports_replica_in_sync(candidate, workload.id)
            && self.quorum.view().iter().any(|member| self.reports_replica_in_sync(*member, workload.id))
    }

    /// Returns the host that wrote the newest sync set known to any member, or `None` if there is no such
    /// sync set.
    pub(in crate::engine) fn last_primary(&self, id: WorkloadId) -> Option<HostId> {
        let own = self.workloads.replicas.get(&id).map(|replica| &replica.known_sync_set);
        let others = self.other_replica_holders(id).filter_map(|(_, notice)| Some(&notice?.sync_set));
        let newest = own
            .into_iter()
            .chain(others)
            .reduce(|newest, next| if next.is_newer(newest) { next } else { newest });
        Some(newest?.written_by?.host)
    }

    /// Whether `max_loss` permits a takeover with this replica. The last primary must be dead, and no living
    /// replica may be more recent.
    fn allows_loss(
        &self,
        replica: &LocalReplica,
        notices: &[(Incarnation, &ReplicaNotice)],
        max_loss: Duration,
    ) -> bool {
        let (Some((lag_reported_at, lag)), Some(primary_alive_until)) =
            (replica.reported_lag, replica.unknown_primary_until)
        else {
            return false;
        };
        // SAFE-13: if this host was down, its `max_loss` setting may be outdated. The setting is known to be
        // current in two cases. Either this host belongs to the cluster that has proven the primary dead, or
        // the primary's host has rejoined, which requires matching configurations.
        let has_current_configuration = |primary: Incarnation| {
            let mut others = self.electorate.living_voters().filter(|member| member.host != self.me.host);
            self.electorate.is_dead(primary)
                || others.any(|member| member.host == primary.host)
                || mutant::is_active(Mutant::AcceptDataLossAfterBootingAlone)
        };
        let is_primary_lost = replica.known_sync_set.written_by.is_some_and(|primary| {
            !self.electorate.is_living_voter(primary) && has_current_configuration(primary)
        });
        // The primary may have acknowledged writes until this host learned of its death.
        let loss_window =
            Duration((primary_alive_until.0.saturating_add(lag.0)).saturating_sub(lag_reported_at.0));
        let own_lag_ms = lag.0.saturating_add(self.now.since(lag_reported_at).0);
        // Another replica has to be ahead by a clear margin. Otherwise, two replicas with about the same lag
        // could each defer to the other.
        let is_better =
            |lag: Duration| lag.0.saturating_add(self.cluster.timing.suspect_after.0) < own_lag_ms;
        let has_better_replica = notices
            .iter()
            .any(|(_, notice)| notice.state == ReplicaState::Usable && notice.max_lag.is_some_and(is_better));
        let is_within_limit = loss_window <= max_loss || mutant::is_active(Mutant::IgnoreMaxLoss);
        // SAFE-13: only a successor may take over with a loss. A returning primary checks only its successors
        // for newer writes, so it would miss a takeover by any other host.
        let is_successor = replica.known_sync_set.successors.contains(self.me.host);
        max_loss > Duration(0) && is_successor && is_primary_lost && is_within_limit && !has_better_replica
    }

    /// Updates the latest time at which another host may have been acting as the primary without this host's
    /// knowledge. That time is when this host joined the cluster or when it last learned that a member with a
    /// replica had died, whichever is later.
    pub(super) fn update_unknown_primary_times(&mut self) {
        let ids: Vec<WorkloadId> = self.workloads.replicas.keys().copied().collect();
        for id in ids.into_iter().filter(|id| {
            self.cluster.workload(*id).is_some_and(|workload| workload.max_data_loss > Duration(0))
        }) {
            let others: BTreeSet<Incarnation> =
                self.other_replica_holders(id).map(|(member, _)| member).collect();
            let is_member = self.is_admitted();
            if let Some(replica) = self.workloads.replicas.get_mut(&id) {
                if !is_member
                    || replica.unknown_primary_until.is_none()
                    || !replica.other_members.is_subset(&others)
                {
                    replica.unknown_primary_until = Some(self.now);
                }
                replica.other_members = others;
            }
        }
    }

    /// Advances the takeover, after all members have confirmed that they do not run the workload. `claim`
    /// identifies this attempt to start it.
    ///
    /// Returns true once the workload may start. By then, the members have confirmed the new sync set, it is
    /// stored on disk, and the replication is set to wait for every replica in it.
    pub(in crate::engine) fn try_take_over_data(&mut self, id: WorkloadId, claim: Seq) -> bool {
        // A replica that remains from an earlier configuration needs no takeover.
        if !self.cluster.workload(id).is_some_and(Workload::is_replicated) {
            return true;
        }
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        if replica.storing_sync_set.is_some() || !self.has_current_replica_notices(id) {
            return false;
        }
        let is_newer = |notice: &ReplicaNotice| notice.sync_set.is_newer(&replica.known_sync_set);
        let is_outdated = self.other_replica_holders(id).any(|(_, notice)| notice.is_some_and(is_newer));
        if replica.proposed_for_claim != Some(claim)
            || replica.known_sync_set.written_by != Some(self.me)
            || is_outdated
        {
            let Ok(TakeoverBasis { generations, newest, mut complete }) = self.takeover_basis(id, claim)
            else {
                return false;
            };
            let (term, version) = if mutant::is_active(Mutant::KeepTermOnTakeover) {
                (newest.term, newest.version + 1)
            } else {
                (newest.term + 1, 0)
            };
            if generations != newest.generations && !mutant::is_active(Mutant::SkipRecordingDataLoss) {
                self.record_data_loss(id, &newest);
            }
            complete.sort_unstable();
            let complete = complete.into_iter().take(MAX_REPLICAS).collect();
            // This sync set is announced before it is stored, so it must not add a successor. After a power
            // failure, this host would not know that the new successor may have taken over.
            let successors = if generations == newest.generations {
                newest.successors
            } else {
                initial_successors(&newest)
            };
            let sync_set = SyncSet {
                generations,
                term,
                version,
                written_by: Some(self.me),
                complete_replicas: complete,
                successors,
            };
            if let Some(replica) = self.workloads.replicas.get_mut(&id) {
                replica.proposed_for_claim = Some(claim);
                replica.accepted_loss = None;
                replica.catching_up_standby = None;
                replica.followed_primary = None;
                replica.cannot_follow = false;
                replica.wait_order = None;
                replica.confirmed_wait_order = None;
                replica.lagging_standbys.clear();
                replica.connected_standbys.clear();
                replica.reported_lag = None;
                replica.primary_since = None;
            }
            self.publish_sync_set(id, sync_set);
        }

        if !self.is_sync_set_in_force(id) {
            if mutant::is_active(Mutant::SaveTakeoverBeforeConfirmation) {
                self.store_known_sync_set(id);
            }
            return false;
        }
        self.store_known_sync_set(id)
            && (self.ensure_waiting_for_standbys(id)
                || mutant::is_active(Mutant::StartPrimaryWithoutWaitingForReplicas))
    }
}
