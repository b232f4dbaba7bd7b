//! Records of who took over with which copy, and which copies were left out.

use palisade_proto::replication::SyncSet;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::record::{self, ReplicaChange};

impl Engine {
    /// The sync set beside this host's copy has replaced the one from before.
    pub(super) fn record_sync_set(&mut self, id: WorkloadId, before: &SyncSet) {
        let Some(copy) =
            self.workloads.replicas.get(&id).filter(|copy| copy.stored_sync_set.written_by == Some(self.me))
        else {
            return;
        };
        let stored = copy.stored_sync_set.clone();
        // A generation of a stopped workload has its own record.
        if !self.workloads.local_phases().contains_key(&id) {
            return;
        }
        if stored.term != before.term || stored.written_by != before.written_by {
            return self.record_replica_change(id, ReplicaChange::Promoted, self.me.host, &stored);
        }
        let lacks = |sync_set: &SyncSet, who: &Incarnation| !sync_set.complete_replicas.contains(who);
        for who in before.complete_replicas.iter().filter(|who| lacks(&stored, who)) {
            self.record_replica_change(id, ReplicaChange::RemovedFromSyncSet, who.host, &stored);
        }
        for who in stored.complete_replicas.iter().filter(|who| lacks(before, who)) {
            self.record_replica_change(id, ReplicaChange::BackInSync, who.host, &stored);
        }
    }

    /// This host has learned a newer sync set. If the primary is lost later, only this record tells since when this copy lacks writes.
    pub(super) fn record_left_out_of_sync_set(&mut self, id: WorkloadId, before: &SyncSet) {
        let Some(copy) = self.workloads.replicas.get(&id) else { return };
        if before.complete_replicas.contains(&self.me)
            && !copy.known_sync_set.complete_replicas.contains(&self.me)
        {
            let known = copy.known_sync_set.clone();
            self.record_replica_change(id, ReplicaChange::RemovedFromSyncSet, self.me.host, &known);
        }
    }

    pub(super) fn record_replica_change(
        &mut self,
        id: WorkloadId,
        change: ReplicaChange,
        host: HostId,
        now: &SyncSet,
    ) {
        let name = |host: HostId| self.host_name(host).to_owned();
        let event = record::Replicas {
            workload: self.named_workload(id),
            change,
            host: name(host),
            primary: now.written_by.map(|by| name(by.host)).unwrap_or_default(),
            in_sync_hosts: now.complete_replicas.iter().map(|who| name(who.host)).collect(),
        };
        self.record(event);
    }
}
