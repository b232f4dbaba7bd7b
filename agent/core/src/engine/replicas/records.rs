//! Writes journal records when a replica is promoted to primary, leaves the sync set or rejoins it.
//!
//! The *sync set* lists the replicas of a workload's data that have every acknowledged write.

use palisade_proto::replication::SyncSet;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::record::{self, ReplicaChange};

impl Engine {
    /// Records how the primary's newly stored sync set differs from `before`, the previously stored sync set.
    pub(super) fn record_sync_set(&mut self, id: WorkloadId, before: &SyncSet) {
        let Some(replica) = self
            .workloads
            .replicas
            .get(&id)
            .filter(|replica| replica.stored_sync_set.written_by == Some(self.me))
        else {
            return;
        };
        let stored = replica.stored_sync_set.clone();
        // If the workload is stopped, the change stems from a replacement of its data, such as a restore. The
        // module `generation` has already recorded that.
        if !self.workloads.local_phases().contains_key(&id) {
            return;
        }
        if stored.term != before.term || stored.written_by != before.written_by {
            return self.record_replica_change(id, ReplicaChange::Promoted, self.me.host, &stored);
        }
        let lacks = |sync_set: &SyncSet, member: &Incarnation| !sync_set.complete_replicas.contains(member);
        for member in before.complete_replicas.iter().filter(|member| lacks(&stored, member)) {
            self.record_replica_change(id, ReplicaChange::RemovedFromSyncSet, member.host, &stored);
        }
        for member in stored.complete_replicas.iter().filter(|member| lacks(before, member)) {
            self.record_replica_change(id, ReplicaChange::BackInSync, member.host, &stored);
        }
    }

    /// Writes a record if a sync set received from the primary has removed this host. The primary records the
    /// removal too, but its journal may be unavailable after a failure.
    pub(super) fn record_removal_from_sync_set(&mut self, id: WorkloadId, before: &SyncSet) {
        let Some(replica) = self.workloads.replicas.get(&id) else { return };
        if before.complete_replicas.contains(&self.me)
            && !replica.known_sync_set.complete_replicas.contains(&self.me)
        {
            let known = replica.known_sync_set.clone();
            self.record_replica_change(id, ReplicaChange::RemovedFromSyncSet, self.me.host, &known);
        }
    }

    pub(super) fn record_replica_change(
        &mut self,
        id: WorkloadId,
        change: ReplicaChange,
        host: HostId,
        sync_set: &SyncSet,
    ) {
        let name = |host: HostId| self.host_name(host).to_owned();
        let event = record::Replicas {
            workload: self.named_workload(id),
            change,
            host: name(host),
            primary: sync_set.written_by.map(|writer| name(writer.host)).unwrap_or_default(),
            in_sync_hosts: sync_set.complete_replicas.iter().map(|member| name(member.host)).collect(),
        };
        self.record(event);
    }
}
