//! Lets a virtual machine (a *guest*) with replicated disks migrate live.
//!
//! Normally only the host that runs the guest, the *primary*, can write to the disks. During a live
//! migration, the destination needs access too. So the primary *invites* the destination in its heartbeats,
//! and the destination *opens* its replica for writing. Once the guest has arrived, the destination *takes
//! over*: it becomes the primary by publishing a new *sync set*, the list of the replicas that have every
//! acknowledged write.
//!
//! Until the takeover, the destination acknowledges a write only when both replicas have it, so neither can
//! fall behind (SAFE-13). See `witness/proto/PROTOCOL.md`, "Live migration with copies", for the full rules.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaMigration, ReplicaState};
use palisade_proto::{Duration, Heartbeat, WorkloadId};
use serde::{Deserialize, Serialize};

use super::LocalReplica;
use crate::action::{EngineAction, ReplicaOrder};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::record::WorkloadState;

/// How long the primary waits for the destination to open its replica before it gives up the migration.
const OPEN_TIMEOUT: Duration = Duration::secs(15);

/// The progress of opening a standby's replica for an arriving guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StandbyOpenState {
    #[default]
    Closed,
    Ordered,
    Open,
    /// The invitation has ended. Before it closes the replica, this host checks whether the guest arrived at
    /// the last moment.
    Ending,
}

/// Whether the destination of a live migration can use the guest's disks.
pub(in crate::engine) enum ReceiverDisks {
    Ready,
    Opening,
    /// The destination will not open its replica, for the given reason.
    Unavailable(String),
}

impl Engine {
    /// Whether this host has become the primary, and has stored the sync set of that takeover on its disk.
    fn has_taken_over(&self, replica: &LocalReplica) -> bool {
        replica.known_sync_set.written_by == Some(self.me)
            && replica.stored_sync_set.written_by == Some(self.me)
            && replica.stored_sync_set.term == replica.known_sync_set.term
    }

    /// Whether a guest has just left this host, or has arrived and the takeover is not complete yet. No
    /// replica may be removed from the sync set during that time.
    pub(super) fn is_guest_in_handover(&self, id: WorkloadId) -> bool {
        let has_arrived =
            || self.workloads.replicas.get(&id).is_some_and(|replica| !self.has_taken_over(replica));
        self.may_run_without_claim(id) && (self.has_sent_guest(id) || has_arrived())
    }

    /// Whether the workload may be running here although this host has not started it, because it has
    /// migrated here or an operator has started it manually.
    fn may_run_without_claim(&self, id: WorkloadId) -> bool {
        self.may_arrive_by_migration(id) || self.workloads.is_being_adopted(id)
    }

    /// Returns the migration state to report in this host's heartbeats. A primary invites the destination
    /// while both replicas are in sync, and keeps inviting it after the guest has left.
    pub(super) fn replica_migration_state(&self, id: WorkloadId) -> ReplicaMigration {
        let Some(replica) = self.workloads.replicas.get(&id) else { return ReplicaMigration::None };
        let are_both_in_sync = |destination| {
            replica.known_sync_set == replica.stored_sync_set
                && replica.known_sync_set.contains_host(destination)
                && !replica.lagging_standbys.contains(&destination)
                && !replica.has_failed_disk()
        };
        match self.migration_destination(id) {
            Some(destination) if self.has_sent_guest(id) || are_both_in_sync(destination) => {
                ReplicaMigration::InvitesTarget
            }
            None if replica.open_state == StandbyOpenState::Open => ReplicaMigration::OpenOnTarget,
            Some(_) | None => ReplicaMigration::None,
        }
    }

    /// Returns the state of the guest's disks on the sender of the heartbeat. A guest without replicas is
    /// always ready.
    pub(in crate::engine) fn receiver_disks(&self, heartbeat: &Heartbeat, id: WorkloadId) -> ReceiverDisks {
        if !self.is_replicated_workload(id) {
            return ReceiverDisks::Ready;
        }
        let Some(replica) = self.workloads.replicas.get(&id) else { return ReceiverDisks::Ready };
        let name = self.host_name(heartbeat.from.host);
        if self.replica_migration_state(id) != ReplicaMigration::InvitesTarget {
            return ReceiverDisks::Unavailable(format!(
                "this host and {name} are not both in sync. See `palisade replica list {}`",
                self.named_workload(id)
            ));
        }
        if replica.migration_invited_at.is_some_and(|invited_at| self.now > invited_at.after(OPEN_TIMEOUT)) {
            return ReceiverDisks::Unavailable(format!(
                "{name} has not opened its replica of the disks. See `palisade status` on {name}"
            ));
        }
        let is_open = self
            .last_replica_notice(heartbeat, id)
            .is_some_and(|notice| notice.migration == ReplicaMigration::OpenOnTarget);
        if is_open && self.has_current_replica_notices(id) {
            ReceiverDisks::Ready
        } else {
            ReceiverDisks::Opening
        }
    }

    /// Whether the current primary invites this host, and this host is fit to receive the guest.
    fn is_invited(&self, id: WorkloadId, replica: &LocalReplica) -> bool {
        let primary = replica
            .known_sync_set
            .written_by
            .filter(|writer| *writer != self.me && self.electorate.is_living_voter(*writer));
        let notice = primary.and_then(|writer| self.last_replica_notice(self.heartbeat_of(writer)?, id));
        notice.is_some_and(|notice| {
            notice.migration == ReplicaMigration::InvitesTarget && notice.sync_set == replica.known_sync_set
        }) && replica.known_sync_set.complete_replicas.contains(&self.me)
            && replica.state == ReplicaState::Usable
            && self.is_quorate(self.now)
            && !self.exit_state.has_begun()
    }

    /// Opens and closes the local replicas for arriving guests, and takes over the data of guests that have
    /// arrived.
    pub(super) fn run_replica_migrations(&mut self) {
        let may_migrate = |(id, replica): &(&WorkloadId, &LocalReplica)| {
            replica.open_state != StandbyOpenState::Closed || self.may_run_without_claim(**id)
        };
        let ids: Vec<WorkloadId> =
            self.workloads.replicas.iter().filter(may_migrate).map(|(id, _)| *id).collect();
        for id in ids {
            self.take_over_data_of_arrived_guest(id);
            let next_state = self.open_or_close_replica(id);
            let is_migrating = self.migration_destination(id).is_some();
            if let Some(replica) = self.workloads.replicas.get_mut(&id) {
                self.has_unsent_changes |= replica.open_state != next_state;
                replica.open_state = next_state;
                if is_migrating {
                    replica.migration_invited_at.get_or_insert(self.now);
                } else {
                    replica.migration_invited_at = None;
                }
            }
        }
    }

    /// Opens the local replica when this host is invited, and closes it when the invitation ends. Returns the
    /// next state.
    fn open_or_close_replica(&mut self, id: WorkloadId) -> StandbyOpenState {
        let Some(replica) = self.workloads.replicas.get(&id) else { return StandbyOpenState::Closed };
        let open_state = replica.open_state;
        let phase = self.workloads.local_phases().get(&id).copied();
        let is_invited = self.is_invited(id, replica)
            || (open_state != StandbyOpenState::Closed
                && mutant::is_active(Mutant::KeepReplicaOpenAfterInvitation));
        match (phase, open_state) {
            // The guest is active here, so the migration no longer controls the replica. Either this host
            // becomes the primary, or the driver closes the replica when it stops the guest.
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
                self.check_for_workload(id);
                StandbyOpenState::Ending
            }
            (None | Some(WorkloadPhase::NotCheckedYet), StandbyOpenState::Ending)
                if phase.is_none() || self.is_guest_arriving(id) =>
            {
                self.abort_arrival(id);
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
            ) => open_state,
        }
    }

    /// Takes over the data for a guest that has arrived, or kills the guest if this replica may lack writes.
    fn take_over_data_of_arrived_guest(&mut self, id: WorkloadId) {
        let needs_takeover = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|replica| replica.has_driver_report && !self.has_taken_over(replica));
        if !needs_takeover
            || !self.is_local_primary(id)
            || !self.has_current_replica_notices(id)
            || mutant::is_active(Mutant::SkipTakeoverAfterMigration)
        {
            return;
        }
        if self.lacks_writes(id) {
            self.abort_arrival(id);
        } else if self.is_quorate(self.now) {
            self.try_take_over_data(id, 0);
        }
    }

    /// Kills the guest, even if it is still arriving. The driver then closes the replica.
    fn abort_arrival(&mut self, id: WorkloadId) {
        let detail =
            "the live migration to this host was cancelled, and its replica of the disks is closed again"
                .to_owned();
        self.record_workload_state(id, WorkloadState::Stopping, detail, None);
        self.kill_workload(id);
    }
}
