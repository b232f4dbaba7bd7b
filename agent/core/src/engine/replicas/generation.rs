//! Prevents outdated replicas from overwriting data that was replaced on purpose.
//!
//! A workload's data is replaced by a setup, a restore, a major upgrade, or a failover that accepts the loss
//! of writes. Each replacement begins a new *generation* of the data. A replica of an older generation must
//! never become the primary automatically, or it would undo the replacement.
//!
//! Generations are tracked in the *sync set*, the versioned list of the replicas that have every acknowledged
//! write. A new generation appends a number to the sync set's `generations`, and lists only the host with the
//! new data. Such a sync set ranks above all earlier ones.
//!
//! A *driver* manages the replica on each host, and reports what is on the disk. A *successor* is a host that
//! may take over although its replica lags. See `witness/proto/PROTOCOL.md`, "Generations", for the full
//! rules.

use std::collections::BTreeSet;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{MAX_GENERATIONS, ReplicaState, SuccessorSet, SyncSet};
use palisade_proto::{Duration, HostId, Seq, WorkloadId};

use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::ReplicaChange;
use palisade_config::Workload;

/// How long to wait for a driver's first report before an alarm is raised. This allows for a slow disk after
/// a boot.
const DRIVER_START_GRACE: Duration = Duration::secs(30);

/// Returns the successors for the first sync set of a generation. The set is empty, because no other replica
/// has the new data yet.
pub(super) fn initial_successors(previous: &SyncSet) -> SuccessorSet {
    if mutant::is_active(Mutant::AllowLossyTakeoverByOldGeneration) {
        previous.successors
    } else {
        SuccessorSet::default()
    }
}

impl Engine {
    /// Begins a generation because a command has replaced the data on the host `target`, or is about to.
    pub(in crate::engine) fn order_new_generation(
        &mut self,
        id: WorkloadId,
        target: Option<HostId>,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let refused = |reason: String| Err(RequestRefusedError::ReplicaStateForbids { reason });
        let name = self.named_workload(id);
        let here = self.host_name(self.me.host).to_owned();
        if let Some(target) = target.filter(|target| *target != self.me.host) {
            return refused(format!(
                "the replica is on {0}: run this command on {0}",
                self.host_name(target)
            ));
        }
        let is_replicated = self.cluster.workload(id).is_some_and(Workload::is_replicated);
        if !is_replicated || !self.workloads.replicas.contains_key(&id) {
            return refused(format!("{here} has no replica of the data of {name}"));
        }
        self.check_generation_may_begin(id)?;
        self.begin_generation(id, self.derive_nonce(self.next_seq));
        Ok(format!("the data of {name} on {here} supersedes all other replicas"))
    }

    /// Returns an error unless the workload is stopped, and the state of all other replicas is known.
    fn check_generation_may_begin(&self, id: WorkloadId) -> Result<(), RequestRefusedError> {
        let refused = |reason: String| Err(RequestRefusedError::ReplicaStateForbids { reason });
        let name = self.named_workload(id);
        if self.is_any_host_busy(id) {
            return refused(format!("{name} is not stopped. Run `palisade workload stop {name}` first"));
        }
        // Every member with a replica has to be reachable. A silent member might know of a generation that
        // this host does not, and would not learn of the new one.
        let silent = self
            .other_replica_holders(id)
            .map(|(member, _)| member)
            .find(|member| self.recent_heartbeat_of(*member).is_none());
        if let Some(silent) = silent
            && self.is_admitted()
        {
            return refused(format!(
                "{0} does not answer, and could still start {name} with the previous data. Repair the network to {0}, or run `palisade confirm {0} --checked TEXT` if it is off",
                self.host_name(silent.host)
            ));
        }
        if !self.has_current_replica_notices(id) {
            return refused(format!(
                "the replica of {name} on another host has just changed. Run the command again in a moment"
            ));
        }
        Ok(())
    }

    /// Whether this host has usable data of an older generation than the newest one that it knows.
    pub(super) fn has_superseded_data(&self, id: WorkloadId) -> bool {
        self.workloads.replicas.get(&id).is_some_and(|replica| {
            replica.advertised_state() == ReplicaState::Usable
                && !replica.stored_sync_set.descends_from(&replica.known_sync_set)
                && !replica.known_sync_set.complete_replicas.contains(&self.me)
        })
    }

    /// Rolls the workload back to this host's older data, for example because a restored database fails to
    /// start on another host.
    ///
    /// The rollback begins a new generation immediately. If it waited until the workload starts, the other
    /// host could start first with the data that the operator wants to discard.
    pub(super) fn roll_back_to_superseded_data(
        &mut self,
        id: WorkloadId,
        nonce: u64,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_generation_may_begin(id)?;
        let newest = self.newest_sync_set(id);
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.accepted_loss = Some(nonce);
        }
        self.record_data_loss(id, &newest);
        self.begin_generation(id, nonce);
        self.order_desired_state(id, true, operator);
        Ok(format!(
            "{} starts on {} with the data from before its last replacement. The other replicas follow this one, and set their data aside",
            self.named_workload(id),
            self.host_name(self.me.host)
        ))
    }

    /// Begins a new generation when the driver reports, while it prepares to start the workload, that the
    /// data has been replaced. An administrator's manual recovery of a database is one cause.
    pub(super) fn begin_generation_for_start(&mut self, id: WorkloadId) {
        let Some(WorkloadPhase::Claimed(claim)) = self.workloads.local_phases().get(&id).copied() else {
            return;
        };
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        // Proceed only if this host has already been found eligible to become the primary for this start
        // (identified by `claim`), and only once per start. Otherwise, a host with an outdated replica could
        // override the up-to-date ones.
        if replica.proposed_for_claim == Some(claim) && replica.replaced_for_claim != Some(claim) {
            replica.replaced_for_claim = Some(claim);
            self.begin_generation(id, self.derive_nonce(claim));
        }
    }

    pub(super) fn run_generations(&mut self) {
        let is_replicated = |id: &WorkloadId| self.cluster.workload(*id).is_some_and(Workload::is_replicated);
        let ids: Vec<WorkloadId> = self.workloads.replicas.keys().copied().filter(is_replicated).collect();
        for id in ids {
            self.begin_generation_of_origin(id);
            self.store_generation(id);
        }
    }

    /// Begins a generation if a setup command has declared the local replica the *origin*, from which all
    /// other replicas are to be copied. The declaration is dropped if another host has a usable replica,
    /// because that replica's data would be overwritten (SAFE-13).
    fn begin_generation_of_origin(&mut self, id: WorkloadId) {
        let is_new_origin =
            self.workloads.replicas.get(&id).is_some_and(|replica| replica.is_declared_origin);
        if !is_new_origin
            || !self.is_admitted()
            || !self.has_current_replica_notices(id)
            || !self.hosts_without_report(id).is_empty()
        {
            return;
        }
        let has_other_usable_replica = self
            .other_replica_holders(id)
            .any(|(_, notice)| notice.is_some_and(|notice| notice.state == ReplicaState::Usable));
        if !has_other_usable_replica {
            self.begin_generation(id, self.derive_nonce(self.next_seq));
        } else if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.is_declared_origin = false;
            self.has_unsent_changes = true;
        }
    }

    fn begin_generation(&mut self, id: WorkloadId, nonce: u64) {
        let generations = self.next_generations(id, nonce);
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        replica.is_declared_origin = false;
        if mutant::is_active(Mutant::KeepGenerationWhenDataReplaced) {
            return;
        }
        // The *term* counts how often a host has become the primary, so it is not incremented here. An
        // unchanged term shows that the workload has not run with the new data yet.
        let sync_set = SyncSet {
            generations,
            term: replica.stored_sync_set.term,
            version: 0,
            written_by: Some(self.me),
            complete_replicas: [self.me].into_iter().collect(),
            successors: initial_successors(&replica.known_sync_set),
        };
        replica.proposed_for_claim = None;
        replica.accepted_loss = None;
        self.workloads.disputed_workloads.remove(id);
        self.record_replica_change(id, ReplicaChange::NewGeneration, self.me.host, &sync_set);
        self.publish_sync_set(id, sync_set);
    }

    /// Writes a generation that this host has begun to the disk, once every member has confirmed it.
    ///
    /// The write is repeated if a command later replaces the data directory, and with it the stored sync set.
    /// This function acts only on a stopped workload, because starting a workload stores its sync set anyway.
    fn store_generation(&mut self, id: WorkloadId) {
        let Some(replica) = self.workloads.replicas.get(&id) else { return };
        let is_due = replica.known_sync_set.written_by == Some(self.me)
            && !replica.stored_sync_set.descends_from(&replica.known_sync_set)
            && replica.state == ReplicaState::Usable
            && !replica.is_declared_origin
            && !self.workloads.local_phases().contains_key(&id);
        if is_due && self.has_current_replica_notices(id) && self.is_sync_set_in_force(id) {
            self.store_known_sync_set(id);
        }
    }

    /// Returns the most recent generation numbers known to any member, followed by a new one.
    pub(super) fn next_generations(&self, id: WorkloadId, nonce: u64) -> heapless::Vec<u64, MAX_GENERATIONS> {
        let own = self
            .workloads
            .replicas
            .get(&id)
            .into_iter()
            .flat_map(|replica| [&replica.known_sync_set, &replica.stored_sync_set]);
        let reported = self.other_replica_holders(id).filter_map(|(_, notice)| Some(&notice?.sync_set));
        let mut numbers: BTreeSet<u64> =
            own.chain(reported).flat_map(|sync_set| sync_set.generations.iter().copied()).collect();
        numbers.insert(SyncSet::next_generation(numbers.iter().copied(), nonce));
        numbers.iter().skip(numbers.len().saturating_sub(MAX_GENERATIONS)).copied().collect()
    }

    /// Derives a pseudo-random number from `seq` and from this host's incarnation id, which differs for each
    /// boot. The engine has no source of randomness, because a replay of its inputs must give the same
    /// results.
    pub(super) fn derive_nonce(&self, seq: Seq) -> u64 {
        self.me.id.0.iter().fold(seq, |number, byte| number.wrapping_mul(257).wrapping_add(u64::from(*byte)))
    }

    /// Whether the replica on `host` holds data of this primary's generation. A host must not become a
    /// successor before that.
    pub(super) fn has_current_generation(&self, id: WorkloadId, host: HostId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        // If the data has never been replaced, there is no older generation that a replica could hold.
        if replica.known_sync_set.contains_host(host)
            || replica.known_sync_set.generation().is_none()
            || mutant::is_active(Mutant::AllowLossyTakeoverByOldGeneration)
        {
            return true;
        }
        let Some((accepted, primary_since)) = self.last_accepted(host).zip(replica.primary_since) else {
            return false;
        };
        self.last_replica_notice(&accepted.heartbeat, id).is_some_and(|notice| {
            let has_data_from_this_primary =
                notice.max_lag.is_some_and(|lag| lag < accepted.received_at.since(primary_since));
            has_data_from_this_primary
                && notice.state == ReplicaState::Usable
                && notice.sync_set.descends_from(&replica.known_sync_set)
        })
    }

    /// Returns the members whose drivers have not read their disks yet.
    fn hosts_with_unread_disk(&self, id: WorkloadId) -> Vec<HostId> {
        let unread = self
            .other_replica_holders(id)
            .filter(|(_, notice)| notice.is_some_and(|notice| notice.is_disk_unread));
        unread.map(|(member, _)| member.host).collect()
    }

    /// Returns the members whose replicas are in an unknown state: their drivers have not read the disk yet,
    /// or their heartbeats do not mention the replica.
    pub(super) fn hosts_without_report(&self, id: WorkloadId) -> Vec<HostId> {
        let missing = self
            .other_replica_holders(id)
            .filter(|(_, notice)| notice.is_none_or(|notice| notice.is_disk_unread));
        missing.map(|(member, _)| member.host).collect()
    }

    /// Tracks how long this host has been waiting for another member to report the state of its replica.
    pub(super) fn watch_unreported_replicas(&mut self, id: WorkloadId) {
        let is_report_missing = !self.hosts_without_report(id).is_empty();
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        if is_report_missing {
            replica.report_awaited_since.get_or_insert(self.now);
        } else {
            replica.report_awaited_since = None;
        }
    }

    /// Whether the driver of some replica is still starting up. The alarm that the workload runs nowhere is
    /// suppressed meanwhile.
    pub(in crate::engine) fn awaits_replica_drivers(&self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        let is_within_grace =
            replica.report_awaited_since.is_none_or(|since| self.now < since.after(DRIVER_START_GRACE));
        let awaits_members = replica.is_declared_origin || !self.hosts_with_unread_disk(id).is_empty();
        !replica.has_driver_report || (awaits_members && is_within_grace)
    }
}
