//! The copies of a guest that migrates live: both are open for the time of the migration (PROTOCOL, "Live migration with copies").
//!
//! SAFE-13 rests on this: an open copy acknowledges no write without the other copy, until its host has taken over as after any claim.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaMigration, ReplicaState};
use palisade_proto::{Duration, Heartbeat, WorkloadId};
use serde::{Deserialize, Serialize};

use super::LocalReplica;
use crate::action::{EngineAction, ReplicaOrder};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::WorkloadState;

/// The other host opens its copy well within this time.
const OPENS_WITHIN: Duration = Duration::secs(15);

/// How far a standby is open for a guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StandbyOpenState {
    #[default]
    Closed,
    Ordered,
    Open,
    /// The invitation has ended. The host looks whether the guest has arrived just before.
    Ending,
}

impl Engine {
    /// Whether the last takeover of this life is in force and on the disk.
    fn has_taken_over(&self, copy: &LocalReplica) -> bool {
        copy.known_sync_set.written_by == Some(self.me)
            && copy.stored_sync_set.written_by == Some(self.me)
            && copy.stored_sync_set.term == copy.known_sync_set.term
    }

    /// Whether a guest has just left this host, or has just arrived. The host then leaves no copy out.
    pub(super) fn is_guest_in_handover(&self, id: WorkloadId) -> bool {
        let has_arrived = || self.workloads.replicas.get(&id).is_some_and(|copy| !self.has_taken_over(copy));
        self.may_run_without_claim(id) && (self.has_sent_guest(id) || has_arrived())
    }

    /// Whether the workload can come to run here before its takeover: by a live migration, or because an operator has started it.
    fn may_run_without_claim(&self, id: WorkloadId) -> bool {
        self.may_arrive_by_migration(id) || self.workloads.is_being_adopted(id)
    }

    /// Rule 1: a primary invites the other copy for as long as both are complete, and after the guest has left.
    pub(super) fn replica_migration_state(&self, id: WorkloadId) -> ReplicaMigration {
        let Some(copy) = self.workloads.replicas.get(&id) else { return ReplicaMigration::None };
        let are_complete = |to| {
            copy.known_sync_set == copy.stored_sync_set
                && copy.known_sync_set.contains_host(to)
                && !copy.lagging_standbys.contains(&to)
                && !copy.has_failed_disk()
        };
        match self.migration_destination(id) {
            Some(destination) if self.has_sent_guest(id) || are_complete(destination) => {
                ReplicaMigration::InvitesTarget
            }
            None if copy.open_state == StandbyOpenState::Open => ReplicaMigration::OpenOnTarget,
            Some(_) | None => ReplicaMigration::None,
        }
    }

    /// Whether the host of this heartbeat can open the guest's disks, or why it will not. A guest without copies needs nothing.
    pub(in crate::engine) fn has_opened_replica(
        &self,
        there: &Heartbeat,
        id: WorkloadId,
    ) -> Result<bool, String> {
        let is_copied = self.cluster.workload(id).is_some_and(|workload| workload.is_replicated());
        let Some(copy) = self.workloads.replicas.get(&id).filter(|_| is_copied) else { return Ok(true) };
        let name = self.host_name(there.from.host);
        if self.replica_migration_state(id) != ReplicaMigration::InvitesTarget {
            return Err(format!(
                "this host and {name} are not both in sync. See `palisade replica list {}`",
                self.named_workload(id)
            ));
        }
        if copy.migration_invited_at.is_some_and(|at| self.now > at.after(OPENS_WITHIN)) {
            return Err(format!(
                "{name} has not opened its replica of the disks. See `palisade status` on {name}"
            ));
        }
        let is_open = self
            .last_replica_notice(there, id)
            .is_some_and(|notice| notice.migration == ReplicaMigration::OpenOnTarget);
        Ok(is_open && self.has_current_replica_notices(id))
    }

    /// Whether the primary under the sync set that this host knows wants to send the guest here.
    fn is_invited(&self, id: WorkloadId, copy: &LocalReplica) -> bool {
        let primary = copy
            .known_sync_set
            .written_by
            .filter(|by| *by != self.me && self.electorate.is_living_voter(*by));
        let notice = primary.and_then(|by| self.last_replica_notice(self.heartbeat_of(by)?, id));
        notice.is_some_and(|notice| {
            notice.migration == ReplicaMigration::InvitesTarget && notice.sync_set == copy.known_sync_set
        }) && copy.known_sync_set.complete_replicas.contains(&self.me)
            && copy.state == ReplicaState::Usable
            && self.is_quorate(self.now)
            && !self.exit_state.has_begun()
    }

    pub(super) fn run_replicated_guests(&mut self) {
        let takes_part = |(id, copy): &(&WorkloadId, &LocalReplica)| {
            copy.open_state != StandbyOpenState::Closed || self.may_run_without_claim(**id)
        };
        let ids: Vec<WorkloadId> =
            self.workloads.replicas.iter().filter(takes_part).map(|(id, _)| *id).collect();
        for id in ids {
            self.take_over_guest(id);
            let (opening, migrates, now) =
                (self.open_or_close(id), self.migration_destination(id).is_some(), self.now);
            if let Some(copy) = self.workloads.replicas.get_mut(&id) {
                self.has_unsent_changes |= std::mem::replace(&mut copy.open_state, opening) != opening;
                copy.migration_invited_at = copy.migration_invited_at.or(Some(now)).filter(|_| migrates);
            }
        }
    }

    /// Rules 2 and 3. Returns the next state.
    fn open_or_close(&mut self, id: WorkloadId) -> StandbyOpenState {
        let Some(copy) = self.workloads.replicas.get(&id) else { return StandbyOpenState::Closed };
        let (opening, here) = (copy.open_state, self.workloads.local_phases().get(&id).copied());
        let is_invited = self.is_invited(id, copy)
            || (opening != StandbyOpenState::Closed && mutant::is_active(Mutant::CopyStaysOpen));
        match (here, opening) {
            // The copy is the primary now, or its driver closes it.
            (
                Some(
                    WorkloadPhase::Starting
                    | WorkloadPhase::Running
                    | WorkloadPhase::PartRestartPending(_)
                    | WorkloadPhase::Stopping { .. },
                ),
                _,
            ) => StandbyOpenState::Closed,
            (None, StandbyOpenState::Closed) if is_invited && self.has_current_replica_notices(id) => {
                self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::OpenForMigration });
                StandbyOpenState::Ordered
            }
            (
                None | Some(WorkloadPhase::NotCheckedYet),
                StandbyOpenState::Ordered | StandbyOpenState::Open,
            ) if !is_invited => {
                self.clear_guest_arriving(id);
                self.check_for_guest(id);
                StandbyOpenState::Ending
            }
            (None | Some(WorkloadPhase::NotCheckedYet), StandbyOpenState::Ending)
                if here.is_none() || self.is_guest_arriving(id) =>
            {
                self.end_arrival(id);
                StandbyOpenState::Closed
            }
            (
                None
                | Some(
                    WorkloadPhase::NotCheckedYet
                    | WorkloadPhase::Claimed(_)
                    | WorkloadPhase::AwaitingJournal(..),
                ),
                _,
            ) => opening,
        }
    }

    /// Rule 4: a guest that has arrived needs a takeover, and must not run on a copy that lacks writes.
    fn take_over_guest(&mut self, id: WorkloadId) {
        let is_new = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|copy| copy.has_driver_report && !self.has_taken_over(copy));
        if !is_new
            || !self.is_local_primary(id)
            || !self.has_current_replica_notices(id)
            || mutant::is_active(Mutant::CopyArrivalUntaken)
        {
            return;
        }
        if self.lacks_writes(id) {
            self.end_arrival(id);
        } else if self.is_quorate(self.now) {
            self.try_take_over_data(id, 0);
        }
    }

    /// A kill also ends a guest that is still arriving, and closes the copy.
    fn end_arrival(&mut self, id: WorkloadId) {
        let detail =
            "the live migration to this host is given up, and its replica of the disks is closed again"
                .to_owned();
        self.record_workload_state(id, WorkloadState::Stopping, detail, None);
        self.kill_workload(id);
    }
}
