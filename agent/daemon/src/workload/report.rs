//! Defines the reports that the executor, which starts and stops workloads, sends to the agent's main loop,
//! and derives them from the state that was read after an operation.

use palisade_client::replication::ReplicaDetails;
use palisade_core::action::{ReplicaReport, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::{ObservedState, StartDoubts, TaskError};

/// A report from the executor to the agent's main loop.
#[derive(Debug)]
pub(crate) enum ExecutorReport {
    /// The last time at which a workload was known to be healthy. It is sent just before the report of a
    /// failure.
    LastHealthyAt(WorkloadId, palisade_proto::Time),
    /// Why a workload that is still starting up has failed its latest health check. This is only for the status.
    StartupCheckFailed(WorkloadId, String),
    /// A report for the engine about one workload.
    Workload(WorkloadId, WorkloadReport),
    /// A report for the engine about the replicas of a workload's data.
    Replica(WorkloadId, ReplicaReport),
    /// The details, for operators, of this host's replica of a workload's data.
    ReplicaDetails(WorkloadId, Box<ReplicaDetails>),
    /// The total memory, in bytes, that the guests of this host may use.
    GuestMemoryLimit(u64),
    /// The reasons why a start of a workload may fail on this host, for `palisade status`.
    StartDoubts(WorkloadId, StartDoubts),
    /// The alarms about workloads that are allowed on this host, but are not installed.
    NotInstalledAlarms(Vec<String>),
}

/// Returns the report for an order that was rejected before it began.
pub(crate) fn not_begun_report(action: WorkloadAction, reason: String) -> WorkloadReport {
    match action {
        WorkloadAction::Start | WorkloadAction::Restart { .. } => WorkloadReport::StartFailed(reason),
        WorkloadAction::Stop | WorkloadAction::Kill => WorkloadReport::StopFailed(reason),
        WorkloadAction::Migrate { .. } => WorkloadReport::MigrationFailed(reason),
        WorkloadAction::AbortMigration { .. } => WorkloadReport::MayHaveMigrated(reason),
        WorkloadAction::PollState | WorkloadAction::Resume => {
            WorkloadReport::StateObserved(WorkloadRunState::Unknown(reason))
        }
    }
}

/// Returns the report for a finished stop or kill.
pub(super) fn stop_report(result: Result<ObservedState, TaskError>) -> WorkloadReport {
    match result {
        Ok(ObservedState::Stopped) => WorkloadReport::Stopped,
        Err(TaskError { reason, state_after: ObservedState::Stopped }) => {
            WorkloadReport::KilledAfterFailedStop(reason)
        }
        Ok(
            state_after @ (ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. }
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. }),
        ) => WorkloadReport::StopFailed(state_after.describe_after("stop")),
        Err(error) => WorkloadReport::StopFailed(error.to_string()),
    }
}

/// Returns the report for a finished migration to another host.
pub(super) fn migration_report(result: Result<ObservedState, TaskError>) -> WorkloadReport {
    match result {
        Ok(ObservedState::Stopped) | Err(TaskError { state_after: ObservedState::Stopped, .. }) => {
            WorkloadReport::Stopped
        }
        Err(TaskError { reason, state_after: ObservedState::Running | ObservedState::Paused }) => {
            WorkloadReport::MigrationFailed(reason)
        }
        // SAFE-1: the destination may be running the workload, so this must not be reported as a plain
        // failure.
        Ok(state_after) => WorkloadReport::MayHaveMigrated(state_after.describe_after("migration")),
        Err(error) => WorkloadReport::MayHaveMigrated(error.reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_error_names_the_state_once() {
        let describe = |reason: String, state_after| TaskError { reason, state_after }.to_string();
        let unknown = ObservedState::Unknown { reason: "exit status 1".to_owned() };
        assert_eq!(
            describe(unknown.describe_after("stop"), unknown.clone()),
            "the stop could not be verified: exit status 1"
        );
        assert_eq!(
            describe("timed out".to_owned(), unknown),
            "timed out. It is now in an unknown state: exit status 1"
        );
        assert_eq!(
            describe(ObservedState::Running.describe_after("stop"), ObservedState::Running),
            "after the stop, it is running"
        );
    }
}
