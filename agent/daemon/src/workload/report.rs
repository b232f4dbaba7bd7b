//! The reports about workloads, and how they follow from the state that was read after a task.

use palisade_client::replication::ReplicaDetails;
use palisade_core::action::{ReplicaReport, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::{ObservedState, StartDoubts, TaskError};

/// A report of the executor to the run loop.
#[derive(Debug)]
pub(crate) enum ExecutorReport {
    /// Until when the workload of the next report is known to have been well.
    LastHealthyAt(WorkloadId, palisade_proto::Time),
    /// About one workload, for the engine.
    Workload(WorkloadId, WorkloadReport),
    /// About the copies of a workload's data, for the engine.
    Replica(WorkloadId, ReplicaReport),
    /// About this host's copy of a workload's data, for people.
    ReplicaDetails(WorkloadId, Box<ReplicaDetails>),
    /// The bytes of memory that the guests of this host may use together, for the engine.
    GuestMemoryLimit(u64),
    /// Why a start of a workload may fail on this host, for the status.
    StartDoubts(WorkloadId, StartDoubts),
    /// Alarms about workloads that may run on this host and are not installed.
    NotInstalledAlarms(Vec<String>),
}

/// The report about an order that was not begun.
pub(crate) fn not_begun_report(act: WorkloadAction, why: String) -> WorkloadReport {
    match act {
        WorkloadAction::Start | WorkloadAction::Restart { .. } => WorkloadReport::StartFailed(why),
        WorkloadAction::Stop | WorkloadAction::Kill => WorkloadReport::StopFailed(why),
        WorkloadAction::Migrate { .. } => WorkloadReport::MigrationFailed(why),
        WorkloadAction::PollState | WorkloadAction::Resume => {
            WorkloadReport::StateObserved(WorkloadRunState::Unknown(why))
        }
    }
}

/// The report about a stop or kill.
pub(super) fn stop_report(result: Result<ObservedState, TaskError>) -> WorkloadReport {
    match result {
        Ok(ObservedState::Stopped) => WorkloadReport::Stopped,
        Err(TaskError { reason: why, state_after: ObservedState::Stopped }) => {
            WorkloadReport::KilledAfterFailedStop(why)
        }
        Ok(
            after @ (ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. }
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. }),
        ) => WorkloadReport::StopFailed(format!("after the stop, the workload was {after}")),
        Err(error) => WorkloadReport::StopFailed(error.to_string()),
    }
}

/// The report about a migration to another host.
pub(super) fn migration_report(result: Result<ObservedState, TaskError>) -> WorkloadReport {
    match result {
        Ok(ObservedState::Stopped) | Err(TaskError { state_after: ObservedState::Stopped, .. }) => {
            WorkloadReport::Stopped
        }
        Err(TaskError { reason: why, state_after: ObservedState::Running | ObservedState::Paused }) => {
            WorkloadReport::MigrationFailed(why)
        }
        // SAFE-1: the other host may run it.
        Ok(after) => WorkloadReport::MayHaveMigrated(format!("after the migration, it was {after}")),
        Err(error) => WorkloadReport::MayHaveMigrated(error.reason),
    }
}
