//! The workload with copies as a guest that migrates live between two hosts (PROTOCOL, "Live migration with copies").

use palisade_core::action::{OrderRequest, ReplicaReport, WorkloadReport, WorkloadRunState};
use palisade_proto::replication::ReplicaState;
use serde::Serialize;

use super::copies::DATA;
use super::world::{Input, Later, World};
use crate::sim::NAMES;

/// From the order to libvirt until the guest runs on the other host, in steps.
const MIGRATION_TAKES: u64 = 3;

/// A migration that libvirt works on.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Migration {
    from: usize,
    /// The receiver still has the process that waits for the guest.
    is_awaited: bool,
    /// The agent that has ordered it still waits for the result.
    is_watched: bool,
}

impl World {
    pub(super) fn operator_moves(&mut self, host: usize) {
        let request = OrderRequest::Move {
            workload: DATA,
            target_host: None,
            reason: "test".into(),
            ordered_by: "root".into(),
        };
        self.with_engine(host, |engine, now| drop(engine.handle_request(request, now)));
    }

    /// Only a standby opens that is connected to a primary which waits for it. From then on, each of them waits for the other.
    pub(super) fn open_copy(&mut self, host: usize) {
        let (primary, copies) = (1 - host, &self.body.copies);
        let waits = copies[primary].waits_for.iter().any(|other| other.index() == host);
        if waits
            && self.runs_guest(primary)
            && self.are_linked()
            && copies[host].state == ReplicaState::Usable
        {
            self.body.copies[host].waits_for = vec![self.cluster.hosts[primary].id];
            self.body.machines[host].is_open = true;
            self.queue.push_back(Input::Copy { to: host, report: ReplicaReport::OpenForMigration });
        }
    }

    pub(super) fn migrate(&mut self, from: usize) {
        self.body.migration = Some(Migration { from, is_awaited: true, is_watched: true });
        self.after_steps(1, Later::SeeGuest(1 - from));
        self.after_steps(MIGRATION_TAKES, Later::MigrationEnds);
    }

    /// QEMU hands the guest over only when each of its writes is acknowledged.
    pub(super) fn end_migration(&mut self) {
        let Some(Migration { from, is_awaited, is_watched }) = self.body.migration.take() else { return };
        let (to, body) = (1 - from, &self.body);
        let arrives = is_awaited
            && self.are_linked()
            && body.machines[to].is_open
            && body.copies[from].writes == body.acknowledged;
        self.tell(|| format!("{}: the migration ends, and the guest arrives: {arrives}", NAMES[from]));
        let report = if arrives {
            self.body.machines[from].runs.remove(&DATA);
            self.body.machines[to].runs.insert(DATA);
            self.body.copies[from].follows = Some(self.cluster.hosts[to].id);
            self.tell_copies_again();
            WorkloadReport::Stopped
        } else {
            WorkloadReport::MigrationFailed("the other host does not take it".to_owned())
        };
        if is_watched {
            self.queue.push_back(Input::Done { to: from, id: DATA, report });
        } else {
            self.see_guest(from);
        }
        self.see_guest(to);
    }

    /// A stop, a kill or a loss of power closes the host's copy, and ends its side of a migration.
    pub(super) fn end_guest(&mut self, host: usize) {
        self.body.machines[host].is_open = false;
        if self.body.migration.take_if(|migration| migration.from == host).is_some() {
            self.body.agenda.retain(|(_, later)| !matches!(later, Later::MigrationEnds));
            self.after_steps(1, Later::SeeGuest(1 - host));
        }
        self.body.migration.iter_mut().for_each(|migration| migration.is_awaited = false);
    }

    pub(super) fn forget_migration_of(&mut self, host: usize) {
        self.body.migration.iter_mut().for_each(|migration| migration.is_watched &= migration.from != host);
    }

    /// The agent's shell does not look at a guest while it works on it.
    pub(super) fn see_guest(&mut self, host: usize) {
        if !self.body.migration.is_some_and(|migration| migration.from == host && migration.is_watched) {
            let report = WorkloadReport::StateObserved(self.guest_on(host));
            self.queue.push_back(Input::Done { to: host, id: DATA, report });
        }
    }

    pub(super) fn guest_on(&self, host: usize) -> WorkloadRunState {
        match self.body.migration {
            _ if self.runs_guest(host) => WorkloadRunState::Running,
            Some(migration) if migration.from != host && migration.is_awaited => WorkloadRunState::Paused,
            Some(_) | None => WorkloadRunState::Stopped,
        }
    }

    fn runs_guest(&self, host: usize) -> bool {
        self.body.machines[host].runs.contains(&DATA)
    }

    fn are_linked(&self) -> bool {
        self.is_linked(0, 1) && self.body.machines.iter().all(|machine| machine.up && !machine.frozen)
    }
}
