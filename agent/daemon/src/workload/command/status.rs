//! Reads the state of a `command` part by running its status program and interpreting the exit status.
//!
//! Another host may start a part as soon as this host reports it as stopped. A status that is ambiguous
//! therefore yields an unknown state, unless there is other evidence that the part is not running.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::CommandDriver;
use crate::workload::ObservedState;
use crate::workload::helper_program::HelperError;

/// A part has failed once its status program has timed out this many times in a row. A single timeout may
/// only mean that the host is busy.
const STATUS_TIMEOUTS_MAX: u32 = 2;

impl CommandDriver {
    /// Performs a periodic poll. Unlike [`Self::read_state`], this takes earlier polls and starts into
    /// account.
    pub(super) async fn poll_state(&self) -> ObservedState {
        // Reporting a stop now would allow a start, which the still running stop program could then undo.
        if let Err(reason) = self.await_background_stop(Duration::ZERO).await {
            return ObservedState::Unknown { reason };
        }
        let timeout = self.timeouts().status;
        let started_at = Instant::now();
        let result = self.run_status_program(timeout).await;
        if result.as_ref().is_ok_and(|status| self.conventions.running_codes.contains(status))
            && !self.uses_container_client()
        {
            // An error counts as no processes. The agent then does not trust a later empty process list as
            // proof that the part has stopped.
            self.containment.note_running(self.has_processes().unwrap_or(false));
        }

        let has_timed_out = matches!(result, Err(HelperError::Failed(_))) && started_at.elapsed() >= timeout;
        let count =
            if has_timed_out { self.status_timeout_count.fetch_add(1, Ordering::Relaxed) + 1 } else { 0 };
        self.status_timeout_count.store(count, Ordering::Relaxed);
        if count >= STATUS_TIMEOUTS_MAX && self.was_started() {
            return ObservedState::PartlyRunning {
                description: format!(
                    "its status program timed out after {} s, {count} times in a row",
                    timeout.as_secs_f32()
                ),
            };
        }

        // A part that is not installed on this host, and was never started here, cannot be running.
        let has_never_run_here = match &result {
            Ok(status) if self.conventions.cannot_run_codes.contains(status) => {
                !self.started_marker().exists()
            }
            Err(HelperError::Missing(_)) => {
                !self.was_started_this_boot().await && self.is_start_program_missing().await
            }
            Ok(_) | Err(HelperError::Failed(_)) => false,
        };
        if has_never_run_here { ObservedState::Stopped } else { self.interpret_status(result) }
    }

    /// Runs the status program once, and interprets its result.
    pub(in crate::workload) async fn read_state(&self, timeout: Duration) -> ObservedState {
        self.interpret_status(self.run_status_program(timeout).await)
    }

    /// Returns the exit status of the status program.
    pub(super) async fn run_status_program(&self, timeout: Duration) -> Result<i32, HelperError> {
        self.limit_output_file_size();
        let mut environment = self.environment_for(timeout);
        if let Some((name, value)) = self.conventions.started_variable
            && self.was_started()
        {
            environment.push((name.into(), value.to_owned()));
        }
        self.helper.run(&self.status_argv, &environment, timeout).await.map(|(status, _)| status)
    }

    pub(super) fn interpret_status(&self, result: Result<i32, HelperError>) -> ObservedState {
        match result {
            Ok(status) if self.conventions.running_codes.contains(&status) => ObservedState::Running,
            Ok(status) if status == self.conventions.stopped_code => ObservedState::Stopped,
            Ok(status) if Some(status) == self.conventions.failed_code => {
                let description = format!("its status program reports a failure (exit status {status})");
                if self.was_started() {
                    ObservedState::PartlyRunning { description }
                } else {
                    ObservedState::StoppedWithLeftovers { description }
                }
            }
            Ok(status) if self.conventions.reports_dead(status) => self.interpret_dead_status(status),
            Ok(status) => ObservedState::Unknown {
                reason: format!(
                    "the status program of {} returned exit status {status}. It must return 0 for running, or {} for stopped",
                    self.name, self.conventions.stopped_code
                ),
            },
            Err(HelperError::Missing(program)) => ObservedState::StatusProgramMissing { program },
            Err(HelperError::Failed(reason)) => ObservedState::Unknown { reason },
        }
    }

    /// Interprets an exit status that means "the service is dead". SAFE-1: a broken script returns the same
    /// status. The part therefore counts as stopped only if its processes are known to be gone as well.
    fn interpret_dead_status(&self, status: i32) -> ObservedState {
        let explanation = match self.has_processes() {
            Ok(true) => "the workload still has processes".to_owned(),
            Ok(false) if self.containment.is_contained() => return ObservedState::Stopped,
            Ok(false) => "the agent cannot verify that the workload's processes are gone, because it has not seen them in the workload's cgroup. If the service is dead, remove its pid file".to_owned(),
            Err(error) => format!("the workload's processes cannot be read: {error}"),
        };
        ObservedState::Unknown {
            reason: format!(
                "the status program of {} returned exit status {status}, but {explanation}",
                self.name
            ),
        }
    }
}
