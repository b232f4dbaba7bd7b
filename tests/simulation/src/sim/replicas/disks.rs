//! The disk of a primary fails, and the primary goes on with the other copy. D4: from then on, it leaves no copy out (PROTOCOL, "Copies", rule 9).

use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{REPLICATED_WORKLOAD, SimReplica};
use crate::sim::world::SimWorld;
use crate::sim::{HOST_NAMES, Micros, ms};

/// The program that keeps the copy looks at the disk so often.
const LOOK: Micros = ms(100);

#[derive(Debug)]
pub(super) struct DiskFailure {
    repaired_at: Micros,
    /// The workload has run here ever since.
    is_running: bool,
    /// The sync set that was in force when the agent heard of the failure.
    sync_set: Option<SyncSet>,
}

impl SimReplica {
    /// Its `writes` are then what the workload reads, and not what the disk has.
    pub(super) fn runs_without_disk(&self) -> bool {
        self.disk_failure.as_ref().is_some_and(|failure| failure.is_running)
    }

    /// Whether it can take writes as a standby.
    pub(super) fn can_take_writes(&self, now: Micros) -> bool {
        self.hangs_until <= now && self.disk_failure.as_ref().is_none_or(|failure| failure.repaired_at <= now)
    }
}

impl SimWorld {
    /// Happens only while another copy has every acknowledged write, and is waited for. Otherwise no rule could save the data.
    pub(in crate::sim) fn fail_primary_disk(&mut self, length: Micros) {
        let Some(host) = (0..self.setup.replica_count).find(|host| self.is_primary(*host)) else { return };
        let Some(database) = &mut self.database else { return };
        let has_all = |standby: &usize| {
            let copy = &database.replicas[*standby];
            copy.state == ReplicaState::Usable
                && copy.writes.starts_with(&database.acknowledged_writes)
                && database.replicas[host].writes.starts_with(&copy.writes)
        };
        if !database.replicas[host].waits_for.iter().any(has_all)
            || database.replicas[host].disk_failure.is_some()
        {
            return;
        }
        database.stats.failed_disks += 1;
        let copy = &mut database.replicas[host];
        copy.state = ReplicaState::Partial;
        copy.disk_failure =
            Some(DiskFailure { repaired_at: self.now + length, is_running: true, sync_set: None });
        let report = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
        self.trace(|| format!("{}: the disk with the copy fails", HOST_NAMES[host]));
        self.queue_replica_report(host, report, LOOK);
    }

    /// A workload that has ended on a failed disk must not start there again.
    pub(super) fn end_runs_without_disk(&mut self) {
        let copies = self.database.iter_mut().flat_map(|database| &mut database.replicas);
        for (copy, machine) in copies.zip(&self.machines) {
            copy.disk_failure.iter_mut().for_each(|failure| {
                failure.is_running &= machine.workload_runs.contains_key(&REPLICATED_WORKLOAD)
            });
        }
    }

    pub(super) fn note_needed_replicas(&mut self, host: usize, report: &ReplicaReport) {
        let engine = self.machines[host].process.as_ref().map(|process| &process.engine);
        let failure =
            self.database.as_mut().and_then(|database| database.replicas[host].disk_failure.as_mut());
        if let (Some(engine), Some(failure), ReplicaReport::FoundOnDisk { .. }) = (engine, failure, report) {
            failure.sync_set = engine.sync_set_in_force(REPLICATED_WORKLOAD).cloned();
        }
    }

    /// Checks D4.
    pub(super) fn check_needed_replicas(&mut self, host: usize, order: &ReplicaOrder) {
        let failure =
            self.database.as_ref().and_then(|database| database.replicas[host].disk_failure.as_ref());
        let (Some(before), ReplicaOrder::StoreSyncSet(after)) =
            (failure.and_then(|one| one.sync_set.as_ref()), order)
        else {
            return;
        };
        if after.written_by == before.written_by
            && before.complete_replicas.iter().any(|who| !after.contains_host(who.host))
        {
            self.fail(format!("D4: {} leaves a copy out, and has no disk of its own", HOST_NAMES[host]));
        }
    }
}
