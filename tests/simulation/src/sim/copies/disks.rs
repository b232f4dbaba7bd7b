//! The disk of a primary fails, and the primary goes on with the other copy. D4: from then on, it leaves no copy out (PROTOCOL, "Copies", rule 9).

use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::{Copy, DATA};
use crate::sim::world::World;
use crate::sim::{Micros, NAMES, ms};

/// The program that keeps the copy looks at the disk so often.
const LOOK: Micros = ms(100);

#[derive(Debug)]
pub(super) struct Failure {
    repaired_at: Micros,
    /// The workload has run here ever since.
    is_running: bool,
    /// The sync set that was in force when the agent heard of the failure.
    sync_set: Option<SyncSet>,
}

impl Copy {
    /// Its `writes` are then what the workload reads, and not what the disk has.
    pub(super) fn runs_without_disk(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.is_running)
    }

    /// Whether it can take writes as a standby.
    pub(super) fn works(&self, now: Micros) -> bool {
        self.hangs_until <= now && self.failure.as_ref().is_none_or(|failure| failure.repaired_at <= now)
    }
}

impl World {
    /// Happens only while another copy has every acknowledged write, and is waited for. Otherwise no rule could save the data.
    pub(in crate::sim) fn fail_primary_disk(&mut self, length: Micros) {
        let Some(host) = (0..self.setup.copies).find(|host| self.is_primary(*host)) else { return };
        let Some(database) = &mut self.database else { return };
        let has_all = |standby: &usize| {
            let copy = &database.copies[*standby];
            copy.state == ReplicaState::Usable
                && copy.writes.starts_with(&database.acknowledged)
                && database.copies[host].writes.starts_with(&copy.writes)
        };
        if !database.copies[host].waits_for.iter().any(has_all) || database.copies[host].failure.is_some() {
            return;
        }
        database.events.failed_disks += 1;
        let copy = &mut database.copies[host];
        copy.state = ReplicaState::Partial;
        copy.failure = Some(Failure { repaired_at: self.now + length, is_running: true, sync_set: None });
        let report = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
        self.trace(|| format!("{}: the disk with the copy fails", NAMES[host]));
        self.report_copy(host, report, LOOK);
    }

    /// A workload that has ended on a failed disk must not start there again.
    pub(super) fn end_runs_without_disk(&mut self) {
        let copies = self.database.iter_mut().flat_map(|database| &mut database.copies);
        for (copy, machine) in copies.zip(&self.machines) {
            copy.failure
                .iter_mut()
                .for_each(|failure| failure.is_running &= machine.runs.contains_key(&DATA));
        }
    }

    pub(super) fn note_what_disk_needs(&mut self, host: usize, report: &ReplicaReport) {
        let engine = self.machines[host].process.as_ref().map(|process| &process.engine);
        let failure = self.database.as_mut().and_then(|database| database.copies[host].failure.as_mut());
        if let (Some(engine), Some(failure), ReplicaReport::FoundOnDisk { .. }) = (engine, failure, report) {
            failure.sync_set = engine.sync_set_in_force(DATA).cloned();
        }
    }

    /// Checks D4.
    pub(super) fn check_needed_copies(&mut self, host: usize, order: &ReplicaOrder) {
        let failure = self.database.as_ref().and_then(|database| database.copies[host].failure.as_ref());
        let (Some(before), ReplicaOrder::StoreSyncSet(after)) =
            (failure.and_then(|one| one.sync_set.as_ref()), order)
        else {
            return;
        };
        if after.written_by == before.written_by
            && before.complete_replicas.iter().any(|who| !after.contains_host(who.host))
        {
            self.fail(format!("D4: {} leaves a copy out, and has no disk of its own", NAMES[host]));
        }
    }
}
