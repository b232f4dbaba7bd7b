//! Simulates the failure of the primary's disk. As with DRBD, the primary keeps running on the standby's
//! replica.
//!
//! This file checks invariant D4: such a primary must not remove any replica from the *sync set*, the list of
//! replicas that have every acknowledged write. See `witness/proto/PROTOCOL.md`, "Copies", rule 9.

use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{REPLICATED_WORKLOAD, SimReplica};
use crate::sim::world::SimWorld;
use crate::sim::{HOST_NAMES, Micros, ms};

/// The longest time until a disk failure is reported to the agent.
const MAX_DETECTION_DELAY: Micros = ms(100);

#[derive(Debug)]
pub(super) struct DiskFailure {
    repaired_at: Micros,
    /// The workload has run on this host continuously since the failure.
    is_running: bool,
    /// The sync set that was in force when the agent heard of the failure.
    sync_set: Option<SyncSet>,
}

impl SimReplica {
    /// Whether the workload is still running after its disk has failed. In that case `writes` is what the
    /// workload sees, not what the disk holds.
    pub(super) fn runs_without_disk(&self) -> bool {
        self.disk_failure.as_ref().is_some_and(|failure| failure.is_running)
    }

    /// Whether this replica can receive writes as a standby.
    pub(super) fn can_take_writes(&self, now: Micros) -> bool {
        self.hangs_until <= now && self.disk_failure.as_ref().is_none_or(|failure| failure.repaired_at <= now)
    }
}

impl SimWorld {
    /// Fails the primary's disk, but only if a synchronous standby has every acknowledged write. Otherwise no
    /// protocol could save the data.
    pub(in crate::sim) fn fail_primary_disk(&mut self, length: Micros) {
        let Some(host) = (0..self.setup.replica_count).find(|host| self.is_primary(*host)) else { return };
        let Some(database) = &mut self.database else { return };
        let has_all_writes = |standby: &usize| {
            let replica = &database.replicas[*standby];
            replica.state == ReplicaState::Usable
                && replica.writes.starts_with(&database.acknowledged_writes)
                && database.replicas[host].writes.starts_with(&replica.writes)
        };
        if !database.replicas[host].waits_for.iter().any(has_all_writes)
            || database.replicas[host].disk_failure.is_some()
        {
            return;
        }
        database.stats.failed_disks += 1;
        let replica = &mut database.replicas[host];
        replica.state = ReplicaState::Partial;
        replica.disk_failure =
            Some(DiskFailure { repaired_at: self.now + length, is_running: true, sync_set: None });
        let report = ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() };
        self.trace(|| format!("{}: the disk with the copy fails", HOST_NAMES[host]));
        self.queue_replica_report(host, report, MAX_DETECTION_DELAY);
    }

    /// Records which workloads have stopped on a failed disk, so that a later start on that disk counts as a
    /// violation.
    pub(super) fn end_runs_without_disk(&mut self) {
        let replicas = self.database.iter_mut().flat_map(|database| &mut database.replicas);
        for (replica, machine) in replicas.zip(&self.machines) {
            replica.disk_failure.iter_mut().for_each(|failure| {
                failure.is_running &= machine.workload_runs.contains_key(&REPLICATED_WORKLOAD)
            });
        }
    }

    /// Records the current sync set when the agent on `host` learns that its disk has failed.
    pub(super) fn note_sync_set_at_disk_failure(&mut self, host: usize, report: &ReplicaReport) {
        let engine = self.machines[host].process.as_ref().map(|process| &process.engine);
        let failure =
            self.database.as_mut().and_then(|database| database.replicas[host].disk_failure.as_mut());
        if let (Some(engine), Some(failure), ReplicaReport::FoundOnDisk { .. }) = (engine, failure, report) {
            failure.sync_set = engine.sync_set_in_force(REPLICATED_WORKLOAD).cloned();
        }
    }

    /// Checks D4: a primary whose disk has failed must not remove any replica from the sync set.
    pub(super) fn check_no_replica_removed(&mut self, host: usize, order: &ReplicaOrder) {
        let failure =
            self.database.as_ref().and_then(|database| database.replicas[host].disk_failure.as_ref());
        let (Some(before), ReplicaOrder::StoreSyncSet(after)) =
            (failure.and_then(|failure| failure.sync_set.as_ref()), order)
        else {
            return;
        };
        if after.written_by == before.written_by
            && before.complete_replicas.iter().any(|incarnation| !after.contains_host(incarnation.host))
        {
            self.fail(format!("D4: {} leaves a copy out, and has no disk of its own", HOST_NAMES[host]));
        }
    }
}
