//! Starts a workload again on this host if its file system cannot be unmounted.
//!
//! Another process, such as an administrator's shell, can keep a file system mounted after the workload's
//! service has stopped. The agent never kills that process (SAFE-14), and no other host may start the workload
//! while the file system is mounted here (SAFE-1). So unless the workload is meant to stay stopped, this host
//! abandons the move or the failover, and starts the workload again under the claim that it still holds. A
//! workload that has failed too often first waits for its backoff (see `failures`).
//!
//! Any other resource that a part's stop program fails to release is treated like such a file system.

use palisade_proto::{Duration, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::{WorkloadPhase, WorkloadTable};
use crate::action::{WorkloadAction, WorkloadRunState};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, WorkloadState};

/// How long this host keeps the workload before a drain tries to move it again. Each attempt interrupts the
/// service.
const RETRY_DELAY: Duration = Duration::secs(300);

/// A stop that has left a resource behind, such as a mounted file system.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BlockedStop {
    /// The driver's description of the resource, and of the processes that use it.
    pub(super) cause: String,
    retry_at: Time,
    state: BlockedStopState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum BlockedStopState {
    /// The stop has failed, which an operator has to know.
    Failed,
    /// The workload is meant to stay stopped, so a second stop ends the parts before the blocked one.
    StoppingEarlierParts,
    /// All parts have stopped as ordered, and a job still holds the file system, as in a cold backup.
    HeldByJob,
}

/// What keeps a stop from completing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StopBlocker {
    Job,
    Other,
}

impl WorkloadTable {
    /// Whether the workload is stopped as ordered, and only a job keeps its file system mounted. The job may
    /// have given that order and be waiting for the result, so the status shows the workload as stopped.
    /// SAFE-1: this host still keeps its claim.
    pub(crate) fn is_stopped_for_job(&self, id: WorkloadId) -> bool {
        self.is_marked_stopped(id)
            && matches!(self.phase(id), Some(WorkloadPhase::Stopping { .. }))
            && self.blocked_stop_state(id) == Some(BlockedStopState::HeldByJob)
    }

    fn blocked_stop_state(&self, id: WorkloadId) -> Option<BlockedStopState> {
        self.blocked_stops.get(&id).map(|blocked_stop| blocked_stop.state)
    }

    /// Notes that a stop or a kill has failed for another reason than a job.
    pub(super) fn note_stop_failed(&mut self, id: WorkloadId) {
        if let Some(blocked_stop) = self.blocked_stops.get_mut(&id) {
            blocked_stop.state = BlockedStopState::Failed;
        }
    }
}

impl Engine {
    /// Handles a stop that has ended the workload's service, but has left a resource behind.
    pub(super) fn apply_blocked_stop(&mut self, id: WorkloadId, cause: &str, blocker: StopBlocker) {
        let previous_state = self.workloads.blocked_stop_state(id);
        let mut state = BlockedStopState::Failed;
        match self.workloads.phase(id) {
            Some(WorkloadPhase::Stopping { is_kill: false, has_kill_failed: false }) => {
                let is_second_stop = previous_state == Some(BlockedStopState::StoppingEarlierParts);
                if self.workloads.is_marked_stopped(id) && !is_second_stop {
                    self.note_blocked_stop(id, cause, BlockedStopState::StoppingEarlierParts);
                    return self.push_workload_action(id, WorkloadAction::Stop);
                }
                if is_second_stop && blocker == StopBlocker::Job {
                    state = BlockedStopState::HeldByJob;
                }
            }
            // Each poll is followed by a kill, which unmounts the file system once the job has ended.
            Some(WorkloadPhase::Stopping { is_kill: true, .. })
                if blocker == StopBlocker::Job && previous_state == Some(BlockedStopState::HeldByJob) =>
            {
                let phase = WorkloadPhase::Stopping { is_kill: true, has_kill_failed: true };
                self.workloads.local_phases.insert(id, phase);
                return;
            }
            // The driver has cleaned up after a failed start or a crash.
            Some(WorkloadPhase::Starting | WorkloadPhase::Running) => {
                self.forget_service(id);
                self.count_failure(id, cause);
                self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadStateUnknown));
            }
            // The driver repeats its clean-up in place of a poll.
            Some(WorkloadPhase::Stopping { has_kill_failed: true, .. }) => return self.kill_workload(id),
            Some(WorkloadPhase::PartRestartPending(_)) => return,
            // SAFE-1: in the remaining phases, this host may not hold a cleared claim. The agent also kills
            // workloads that it has never claimed.
            Some(WorkloadPhase::Stopping { is_kill: true, .. }) => return self.apply_stop_failure(id, cause),
            Some(
                WorkloadPhase::NotCheckedYet | WorkloadPhase::Claimed(_) | WorkloadPhase::AwaitingJournal(..),
            )
            | None => return self.apply_observed_state(id, WorkloadRunState::Unknown(cause.to_owned())),
        }
        // Unless the workload starts again first, the next poll escalates the stop to a kill.
        let phase = WorkloadPhase::Stopping { is_kill: false, has_kill_failed: true };
        self.workloads.local_phases.insert(id, phase);
        self.workloads.moves.remove(&id);
        self.note_blocked_stop(id, cause, state);
        self.has_unsent_changes = true;
        if state == BlockedStopState::HeldByJob {
            self.record_workload_state(id, WorkloadState::Stopping, cause.to_owned(), None);
            return;
        }

        let detail = format!("the workload cannot leave this host: {cause}");
        self.workloads.note_failure_time(id, self.now);
        self.workloads.last_failures.insert(id, detail.clone());
        self.record_workload_state(id, WorkloadState::Stopping, detail, None);
        if self.workloads.is_marked_stopped(id) {
            self.raise_not_killed_alarm(id, cause);
        }
    }

    fn note_blocked_stop(&mut self, id: WorkloadId, cause: &str, state: BlockedStopState) {
        let retry_at = self.now.after(RETRY_DELAY);
        self.workloads.blocked_stops.insert(id, BlockedStop { cause: cause.to_owned(), retry_at, state });
    }

    /// Starts the workloads whose stop was blocked, and forgets the blocked stops that no longer matter.
    pub(in crate::engine) fn run_blocked_stops(&mut self) {
        for (id, BlockedStop { retry_at, .. }) in self.workloads.blocked_stops.clone() {
            match self.workloads.phase(id) {
                Some(WorkloadPhase::Stopping { has_kill_failed: true, .. }) => {
                    self.restart_after_blocked_stop(id);
                }
                Some(WorkloadPhase::Running) if self.now < retry_at => {}
                Some(
                    WorkloadPhase::Stopping { .. }
                    | WorkloadPhase::PartRestartPending(_)
                    | WorkloadPhase::Starting,
                ) => {}
                Some(
                    WorkloadPhase::Running
                    | WorkloadPhase::NotCheckedYet
                    | WorkloadPhase::Claimed(_)
                    | WorkloadPhase::AwaitingJournal(..),
                )
                | None => {
                    self.forget_blocked_stop(id);
                }
            }
        }
    }

    pub(super) fn forget_blocked_stop(&mut self, id: WorkloadId) {
        if self.workloads.blocked_stops.remove(&id).is_some() {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadCannotLeave));
        }
    }

    fn restart_after_blocked_stop(&mut self, id: WorkloadId) {
        if self.quorum.has_killed_workloads() {
            return;
        }
        let Some(description) = self.describe_blocked_stop(id) else { return };
        let Some(safety_evidence) = self.broken_part_clearance(id) else { return };
        match self.workloads.blocked_stops.get_mut(&id) {
            Some(blocked_stop) if blocked_stop.state == BlockedStopState::Failed => {
                blocked_stop.retry_at = self.now.after(RETRY_DELAY);
                self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadCannotLeave), description);
            }
            // The workload was not meant to leave this host.
            Some(_) | None => self.forget_blocked_stop(id),
        }
        // SAFE-5: the workload starts when this intent has reached the disk.
        let workload = self.named_workload(id);
        let ticket = self.record_intent(record::StartIntended { workload, safety_evidence });
        self.workloads.local_phases.insert(id, WorkloadPhase::PartRestartPending(ticket));
        self.has_unsent_changes = true;
    }

    /// Returns the reason why this host keeps a workload whose stop was blocked. It does not keep a workload
    /// that a failed probe affects, so that the probe's remedy still applies.
    pub(super) fn describe_blocked_stop(&self, id: WorkloadId) -> Option<String> {
        let BlockedStop { cause, .. } = self.workloads.blocked_stops.get(&id)?;
        if self.worst_failure_affecting(self.cluster.workload(id)?).is_some() {
            return None;
        }
        let host = self.host_name(self.me.host);
        let workload = self.named_workload(id);
        Some(format!(
            "{host} could not release {workload}: {cause}. When that is fixed, run `palisade workload move {workload}`"
        ))
    }
}
