//! Records of who took over with which copy, and which copies were left out.

use palisade_proto::replication::SyncSet;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::engine::Engine;
use crate::record::{self, CopyChange};

impl Engine {
    /// The sync set beside this host's copy has replaced the one from before.
    pub(super) fn record_sync_set(&mut self, id: WorkloadId, before: &SyncSet) {
        let Some(copy) =
            self.workloads.copies.get(&id).filter(|copy| copy.stored.written_by == Some(self.me))
        else {
            return;
        };
        let stored = copy.stored.clone();
        // A generation of a stopped workload has its own record.
        if !self.workloads.here.contains_key(&id) {
            return;
        }
        if stored.term != before.term || stored.written_by != before.written_by {
            return self.record_copy(id, CopyChange::TakenOver, self.me.host, &stored);
        }
        let lacks = |sync_set: &SyncSet, who: &Incarnation| !sync_set.complete_replicas.contains(who);
        for who in before.complete_replicas.iter().filter(|who| lacks(&stored, who)) {
            self.record_copy(id, CopyChange::LeftOut, who.host, &stored);
        }
        for who in stored.complete_replicas.iter().filter(|who| lacks(before, who)) {
            self.record_copy(id, CopyChange::Complete, who.host, &stored);
        }
    }

    /// This host has learned a newer sync set. If the primary is lost later, only this record tells since when this copy lacks writes.
    pub(super) fn record_left_out(&mut self, id: WorkloadId, before: &SyncSet) {
        let Some(copy) = self.workloads.copies.get(&id) else { return };
        if before.complete_replicas.contains(&self.me) && !copy.known.complete_replicas.contains(&self.me) {
            let known = copy.known.clone();
            self.record_copy(id, CopyChange::LeftOut, self.me.host, &known);
        }
    }

    pub(super) fn record_copy(&mut self, id: WorkloadId, change: CopyChange, host: HostId, now: &SyncSet) {
        let name = |host: HostId| self.name(host).to_owned();
        let event = record::Copies {
            workload: self.named_workload(id),
            change,
            host: name(host),
            primary: now.written_by.map(|by| name(by.host)).unwrap_or_default(),
            complete: now.complete_replicas.iter().map(|who| name(who.host)).collect(),
        };
        self.record(event);
    }
}
