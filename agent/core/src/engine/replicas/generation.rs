//! Keeps older data from undoing a setup, a restore, an upgrade or an accepted loss (PROTOCOL,
//! "Generations").
//!
//! A sync set says which hosts are in sync, but not which data they hold. So each replacement of the data
//! begins a new *generation*: a sync set with one more number in `generations`, which names only the host
//! with the new data. It is newer than every sync set before it, also for the agents of earlier releases.

use std::collections::BTreeSet;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{MAX_GENERATIONS, ReplicaState, SuccessorSet, SyncSet};
use palisade_proto::{Duration, HostId, Seq, WorkloadId};

use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::ReplicaChange;
use palisade_config::Workload;

/// A keeper reports within this time after a boot or a setup, even on a cold disk. Until then, waiting for it
/// raises no alarm.
const KEEPER_START_GRACE: Duration = Duration::secs(30);

/// The successors in the first sync set of a generation. There are none, because no other replica has the new
/// data yet.
pub(super) fn first_successors(previous: &SyncSet) -> SuccessorSet {
    if mutant::is_active(Mutant::OldGenerationSucceeds) {
        previous.successors
    } else {
        SuccessorSet::default()
    }
}

impl Engine {
    /// Begins a generation because a command has replaced the data on the host `target`, or is about to.
    pub(in crate::engine) fn begin_generation_by_hand(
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
        self.begin_generation(id, self.unique_number(self.next_seq));
        Ok(format!("the data of {name} on {here} supersedes all other replicas"))
    }

    fn check_generation_may_begin(&self, id: WorkloadId) -> Result<(), RequestRefusedError> {
        let refused = |reason: String| Err(RequestRefusedError::ReplicaStateForbids { reason });
        let name = self.named_workload(id);
        if self.is_any_host_busy(id) {
            return refused(format!("{name} is not stopped. Run `palisade workload stop {name}` first"));
        }
        // The generation has to descend from all that exist, and each member has to learn it.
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
                "another host has news about its replica of {name}. Run the command again in a moment"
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

    /// Makes this host's older data supersede another member's newer generation, for example after a restore
    /// that does not start. The generation begins at once, because the other host would otherwise start
    /// first.
    pub(super) fn return_to_superseded_data(
        &mut self,
        id: WorkloadId,
        random: u64,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        self.check_generation_may_begin(id)?;
        let newest = self.newest_sync_set(id);
        if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.accepted_loss = Some(random);
        }
        self.record_data_loss(id, &newest);
        self.begin_generation(id, random);
        self.order_desired_state(id, true, operator);
        Ok(format!(
            "{} starts on {} with the data from before its last replacement. The other replicas follow this one, and set their data aside",
            self.named_workload(id),
            self.host_name(self.me.host)
        ))
    }

    /// Restarts the takeover in a new generation, because the driver has found replaced data while preparing
    /// a start.
    pub(super) fn begin_generation_for_start(&mut self, id: WorkloadId) {
        let Some(WorkloadPhase::Claimed(claim)) = self.workloads.local_phases().get(&id).copied() else {
            return;
        };
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        // The new data may supersede the other replicas only if the previous data was good enough for a
        // takeover.
        if replica.proposed_for_claim == Some(claim) && replica.replaced_for_claim != Some(claim) {
            replica.replaced_for_claim = Some(claim);
            self.begin_generation(id, self.unique_number(claim));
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

    /// Begins a generation for a replica that was declared the origin. An origin supersedes the sync sets
    /// that the agents remember, but never a usable replica (SAFE-13).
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
            self.begin_generation(id, self.unique_number(self.next_seq));
        } else if let Some(replica) = self.workloads.replicas.get_mut(&id) {
            replica.is_declared_origin = false;
            self.has_unsent_changes = true;
        }
    }

    fn begin_generation(&mut self, id: WorkloadId, random: u64) {
        let generations = self.next_generations(id, random);
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        replica.is_declared_origin = false;
        if mutant::is_active(Mutant::GenerationIgnored) {
            return;
        }
        // The term stays, so that it shows whether the new data has been started.
        let sync_set = SyncSet {
            generations,
            term: replica.stored_sync_set.term,
            version: 0,
            written_by: Some(self.me),
            complete_replicas: [self.me].into_iter().collect(),
            successors: first_successors(&replica.known_sync_set),
        };
        replica.proposed_for_claim = None;
        replica.accepted_loss = None;
        self.workloads.disputed_workloads.remove(id);
        self.record_replica_change(id, ReplicaChange::NewGeneration, self.me.host, &sync_set);
        self.write_sync_set(id, sync_set);
    }

    /// Stores a generation of this incarnation beside the stopped data, once every member knows it. This
    /// happens again if a command brings data with an older file into place. A takeover stores its own sync
    /// set.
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

    /// The numbers of the generations that this host and the members know, followed by a new one.
    pub(super) fn next_generations(
        &self,
        id: WorkloadId,
        random: u64,
    ) -> heapless::Vec<u64, MAX_GENERATIONS> {
        let own = self
            .workloads
            .replicas
            .get(&id)
            .into_iter()
            .flat_map(|replica| [&replica.known_sync_set, &replica.stored_sync_set]);
        let reported = self.other_replica_holders(id).filter_map(|(_, notice)| Some(&notice?.sync_set));
        let mut numbers: BTreeSet<u64> =
            own.chain(reported).flat_map(|sync_set| sync_set.generations.iter().copied()).collect();
        numbers.insert(SyncSet::next_generation(numbers.iter().copied(), random));
        numbers.iter().skip(numbers.len().saturating_sub(MAX_GENERATIONS)).copied().collect()
    }

    /// A number that differs for each incarnation and message, and is the same in a replay.
    pub(super) fn unique_number(&self, seq: Seq) -> u64 {
        self.me.id.0.iter().fold(seq, |number, byte| number.wrapping_mul(257).wrapping_add(u64::from(*byte)))
    }

    /// Whether the replica on `host` has received data from this primary. Only then may it become a
    /// successor.
    pub(super) fn has_current_generation(&self, id: WorkloadId, host: HostId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        // Without any generation, all replicas have the same data.
        if replica.known_sync_set.contains_host(host)
            || replica.known_sync_set.generation().is_none()
            || mutant::is_active(Mutant::OldGenerationSucceeds)
        {
            return true;
        }
        let Some((accepted, primary_since)) = self.last_accepted(host).zip(replica.primary_since) else {
            return false;
        };
        self.last_replica_notice(&accepted.heartbeat, id).is_some_and(|notice| {
            let is_fresh = notice.max_lag.is_some_and(|lag| lag < accepted.received_at.since(primary_since));
            is_fresh
                && notice.state == ReplicaState::Usable
                && notice.sync_set.descends_from(&replica.known_sync_set)
        })
    }

    /// The members whose keepers have not reported yet.
    fn unread_hosts(&self, id: WorkloadId) -> Vec<HostId> {
        let unread = self
            .other_replica_holders(id)
            .filter(|(_, notice)| notice.is_some_and(|notice| notice.is_disk_unread));
        unread.map(|(member, _)| member.host).collect()
    }

    /// Returns the members whose keepers have not reported yet, and those that should have a replica but send
    /// no notice about it.
    pub(super) fn hosts_without_report(&self, id: WorkloadId) -> Vec<HostId> {
        let missing = self
            .other_replica_holders(id)
            .filter(|(_, notice)| notice.is_none_or(|notice| notice.is_disk_unread));
        missing.map(|(member, _)| member.host).collect()
    }

    pub(super) fn watch_unreported_replicas(&mut self, id: WorkloadId) {
        let has_unread = !self.hosts_without_report(id).is_empty();
        let Some(replica) = self.workloads.replicas.get_mut(&id) else { return };
        if has_unread {
            replica.keeper_unreported_since.get_or_insert(self.now);
        } else {
            replica.keeper_unreported_since = None;
        }
    }

    /// Whether it is too early for an alarm that the workload runs nowhere, because keepers are still
    /// starting.
    pub(in crate::engine) fn awaits_replica_keepers(&self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        let is_recent =
            replica.keeper_unreported_since.is_none_or(|since| self.now < since.after(KEEPER_START_GRACE));
        let awaits_members = replica.is_declared_origin || !self.unread_hosts(id).is_empty();
        !replica.has_driver_report || (awaits_members && is_recent)
    }
}
