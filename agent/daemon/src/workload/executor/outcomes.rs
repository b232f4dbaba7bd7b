//! Turns the results of finished tasks and of health checks into reports for the engine, which decides where
//! workloads run.
//!
//! The engine may start a workload on another host as soon as this host reports it as stopped or as failed to
//! start. Those reports are therefore held back until nothing of the workload is left.

use palisade_core::action::{ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_proto::WorkloadId;

use super::{FinishedTask, WorkloadEntry, WorkloadExecutor};
use crate::service_checks::ServiceCheckResult;
use crate::workload::can_start::LocalActivity;
use crate::workload::report::{ExecutorReport, migration_report, stop_report};
use crate::workload::task::{TaskOutcome, WorkloadTask};
use crate::workload::{Autostart, CanStart, ObservedState, TaskError};

/// Whether a workload has just been started or was already running. The health checks begin afresh after a
/// start.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunningSince {
    JustNow,
    Earlier,
}

impl WorkloadEntry {
    fn record_outcome(&mut self, outcome: &TaskOutcome) {
        if matches!(outcome, TaskOutcome::Started(Ok(_))) {
            self.guest_condition = GuestCondition::Ordinary;
        }
        match outcome {
            TaskOutcome::Stopped(result) | TaskOutcome::Killed(result) => {
                let (Ok(state_after) | Err(TaskError { state_after, .. })) = result;
                self.is_stop_unconfirmed = *state_after != ObservedState::Stopped;
            }
            TaskOutcome::Polled(ObservedState::Stopped) | TaskOutcome::Started(_) => {
                self.is_stop_unconfirmed = false
            }
            TaskOutcome::Polled(_)
            | TaskOutcome::Migrated(_)
            | TaskOutcome::AutostartRead(..)
            | TaskOutcome::StoppedRemovedParts(_)
            | TaskOutcome::AddedPartsFailed(_) => {}
        }
    }
}

impl WorkloadExecutor {
    /// Processes the result of a task, and begins whatever was waiting for it to finish.
    pub(super) fn handle_finished_task(&mut self, finished: FinishedTask) -> Vec<ExecutorReport> {
        let FinishedTask { id, task_number, outcome, pre_start_readiness, may_autostart_later } = finished;
        // The workload may have been removed from the configuration.
        let Some(entry) = self.entries.get_mut(&id) else { return Vec::new() };
        // The task may have been interrupted just after it finished. Its successor then reports instead.
        if entry.task.take_if(|running| running.number == task_number).is_none() {
            return Vec::new();
        }
        let queued_action = entry.queued_action.take();
        entry.record_outcome(&outcome);
        let was_stop_or_kill = matches!(outcome, TaskOutcome::Stopped(_) | TaskOutcome::Killed(_));

        let mut reports = match outcome {
            TaskOutcome::AutostartRead(autostart, can_start) => {
                self.handle_autostart(id, &autostart, can_start)
            }
            // The poll is outdated, because it began before the queued order.
            TaskOutcome::Polled(_) if queued_action.is_some() => Vec::new(),
            // SAFE-9: the boot process may be about to start the workload, so it is not reported as stopped
            // yet. Until it is reported, this host does not join the cluster.
            TaskOutcome::Polled(ObservedState::Stopped) if may_autostart_later => Vec::new(),
            TaskOutcome::Polled(state) => self
                .guest_condition_report(id)
                .into_iter()
                .chain(self.handle_polled_state(id, state))
                .collect(),
            // The queued stop runs next, and the engine then expects only the result of that stop.
            TaskOutcome::Started(_) if queued_action == Some(WorkloadAction::Stop) => Vec::new(),
            TaskOutcome::Started(result) => self.handle_start_result(id, result).into_iter().collect(),
            TaskOutcome::AddedPartsFailed(reason) => {
                self.begin_monitoring(id, RunningSince::Earlier);
                vec![ExecutorReport::Workload(id, WorkloadReport::AddedPartsFailed(reason))]
            }
            // The next poll reports the state.
            TaskOutcome::StoppedRemovedParts(Ok(())) => Vec::new(),
            TaskOutcome::StoppedRemovedParts(Err(error)) => {
                let reason = format!("a part that was removed cannot be stopped: {error}");
                self.handle_polled_state(id, ObservedState::Unknown { reason }).into_iter().collect()
            }
            TaskOutcome::Stopped(Err(TaskError {
                reason,
                state_after: ObservedState::StoppedWithLeftovers { .. },
            })) if entry.parts.is_stop_blocked() => {
                let report = if entry.parts.is_stop_blocked_by_job() {
                    WorkloadReport::StopBlockedByJob(reason)
                } else {
                    WorkloadReport::StopBlocked(reason)
                };
                vec![ExecutorReport::Workload(id, report)]
            }
            TaskOutcome::Stopped(result) => {
                let migrated = self.migrated_away_report(id);
                migrated.into_iter().chain([ExecutorReport::Workload(id, stop_report(result))]).collect()
            }
            TaskOutcome::Killed(result) => {
                let migrated = self.migrated_away_report(id);
                let report = self.handle_kill_result(id, result);
                migrated.into_iter().chain([ExecutorReport::Workload(id, report)]).collect()
            }
            TaskOutcome::Migrated(result) => {
                let migrated = if result.is_ok() { self.migrated_away_report(id) } else { None };
                migrated.into_iter().chain([ExecutorReport::Workload(id, migration_report(result))]).collect()
            }
        };
        if let Some(can_start) = pre_start_readiness
            && let Some(workload) = self.cluster.workload(id)
        {
            let can_start = can_start.for_workload(workload, self.me);
            reports.extend(self.can_start.update(workload, can_start, LocalActivity::Stopped));
        }
        if let Some(action) = queued_action {
            reports.extend(self.handle_order(id, action));
        } else if self.autostart.is_outdated(id, was_stop_or_kill) {
            self.begin_if_idle(id, WorkloadTask::ReadAutostart);
        }
        reports
    }

    fn handle_autostart(
        &mut self,
        id: WorkloadId,
        autostart: &Autostart,
        can_start: CanStart,
    ) -> Vec<ExecutorReport> {
        let mut reports = self.autostart.update(&self.cluster, self.me, id, autostart);
        if let Some(workload) = self.cluster.workload(id) {
            let activity = self.activity_of(workload.start_after.iter().chain([&id]));
            let can_start = can_start.for_workload(workload, self.me);
            reports.extend(self.can_start.update(workload, can_start, activity));
        }
        // The first polls wait until all autostart settings are known.
        if self.autostart.are_all_known(&self.cluster)
            && self.entries.values().any(|entry| !entry.was_state_read)
        {
            self.poll_workloads();
        }
        reports
    }

    /// Whether any of these workloads is running or starting on this host.
    fn activity_of<'a>(&self, ids: impl Iterator<Item = &'a WorkloadId>) -> LocalActivity {
        let entries: Vec<_> = ids.filter_map(|id| self.entries.get(id)).collect();
        let is_any_active = entries.iter().any(|entry| {
            entry.was_present_at_last_poll
                || !entry.exit_watcher.is_empty()
                || entry.task.as_ref().is_some_and(|running| !running.task.is_read_only())
        });
        if is_any_active {
            LocalActivity::Running
        } else if entries.iter().all(|entry| entry.was_state_read) {
            LocalActivity::Stopped
        } else {
            LocalActivity::Unknown
        }
    }

    /// Returns a report of the condition of the workload's guest (its virtual machine) if that has changed. A
    /// guest that is paused, suspended, saved or in a post-copy migration is reported at every poll, because
    /// the engine may have dropped the previous report when it gave an order.
    fn guest_condition_report(&mut self, id: WorkloadId) -> Option<ExecutorReport> {
        let entry = self.entries.get_mut(&id)?;
        let condition = entry.parts.guest_condition()?;
        let previous = std::mem::replace(&mut entry.guest_condition, condition.clone());
        let should_report = match condition {
            GuestCondition::Ordinary
            | GuestCondition::ShutDown
            | GuestCondition::PoweredOff
            | GuestCondition::MigratedAway
            | GuestCondition::Arrived => condition != previous,
            GuestCondition::StorageFailed(_)
            | GuestCondition::PausedByHand
            | GuestCondition::SelfSuspended
            | GuestCondition::SavedToFile
            | GuestCondition::ArrivingByPostCopy
            | GuestCondition::PostCopyFailed => true,
        };
        if !should_report {
            return None;
        }
        Some(ExecutorReport::Workload(id, WorkloadReport::Guest(GuestReport::Condition(condition))))
    }

    /// SAFE-1: returns a report if the guest has migrated away. A guest may do that just before a stop or
    /// kill, and then looks stopped. The engine has to know the difference, or it would start the guest a
    /// second time.
    fn migrated_away_report(&mut self, id: WorkloadId) -> Option<ExecutorReport> {
        let has_migrated_away =
            self.entries.get(&id)?.parts.guest_condition() == Some(GuestCondition::MigratedAway);
        if has_migrated_away { self.guest_condition_report(id) } else { None }
    }

    fn handle_polled_state(&mut self, id: WorkloadId, state: ObservedState) -> Option<ExecutorReport> {
        // If only the file system of a workload that ran here is left, the engine decides what happens. It can
        // restart the service even if that file system is in use.
        let can_restart_in_place = self.entries.get(&id).is_some_and(|entry| {
            entry.parts.is_stop_blocked() && (entry.is_stop_unconfirmed || !entry.exit_watcher.is_empty())
        });
        let run_state = match state {
            ObservedState::Running => WorkloadRunState::Running,
            ObservedState::Paused => WorkloadRunState::Paused,
            ObservedState::Stopped if self.guest_readings.is_first_reading_pending(id) => return None,
            ObservedState::Stopped => WorkloadRunState::Stopped,
            ObservedState::PartlyRunning { description } => WorkloadRunState::PartlyRunning(description),
            ObservedState::StoppedWithLeftovers { description }
                if can_restart_in_place || self.service_checks.is_suspended(id) =>
            {
                WorkloadRunState::PartlyRunning(description)
            }
            // The workload is reported as stopped only after its leftovers have been cleaned up.
            ObservedState::StoppedWithLeftovers { description } => {
                tracing::warn!(
                    what = description,
                    workload = id.0,
                    "a workload has partly stopped. Stopping the remaining parts"
                );
                self.kill_leftovers(id, format!("the workload stopped by itself, but {description}"));
                return None;
            }
            ObservedState::StatusProgramMissing { program } => {
                WorkloadRunState::Unknown(format!("cannot run the workload's status program {program}"))
            }
            ObservedState::Unknown { reason } => WorkloadRunState::Unknown(reason),
        };
        let may_run_here = self.cluster.workload(id)?.hosts.contains(&self.me);
        match &run_state {
            WorkloadRunState::Running => self.begin_monitoring(id, RunningSince::Earlier),
            WorkloadRunState::Unknown(_) => {}
            // Health checks would be pointless: a paused workload cannot answer, and an exit has already been
            // detected.
            WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Stopped => {
                self.service_checks.end(id);
                self.entries.get_mut(&id)?.exit_watcher = tokio::task::JoinSet::new();
            }
        }
        if may_run_here || !matches!(run_state, WorkloadRunState::Unknown(_)) {
            let entry = self.entries.get_mut(&id)?;
            entry.was_state_read = true;
            entry.was_present_at_last_poll = run_state != WorkloadRunState::Stopped;
        }
        // This report asks the engine to order the start of the parts that a reload has added.
        if let Some(index) = self.entries.get(&id)?.parts.first_added_index_if_due()
            && run_state == WorkloadRunState::Running
            && let Ok(first_part) = u8::try_from(index)
        {
            return Some(ExecutorReport::Workload(id, WorkloadReport::AddedPartsNotRunning { first_part }));
        }
        Some(ExecutorReport::Workload(id, WorkloadReport::StateObserved(run_state)))
    }

    fn handle_start_result(
        &mut self,
        id: WorkloadId,
        result: Result<ObservedState, TaskError>,
    ) -> Option<ExecutorReport> {
        let (reason, state_after) = match result {
            Ok(ObservedState::Running) => {
                self.begin_monitoring(id, RunningSince::JustNow);
                return Some(ExecutorReport::Workload(id, WorkloadReport::Started));
            }
            Ok(state_after) => (state_after.describe_after("start"), state_after),
            Err(error) => (error.reason, error.state_after),
        };
        match state_after {
            ObservedState::Stopped => Some(ExecutorReport::Workload(id, WorkloadReport::StartFailed(reason))),
            ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. }
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. } => {
                self.kill_leftovers(id, reason);
                None
            }
        }
    }

    /// SAFE-1: kills what is left of the workload. The failure is reported only once nothing is running any
    /// more, because the engine may then start the workload elsewhere.
    fn kill_leftovers(&mut self, id: WorkloadId, reason: String) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.failed_start_reason = Some(reason);
            self.begin_or_queue(id, WorkloadAction::Kill);
        }
    }

    fn handle_kill_result(
        &mut self,
        id: WorkloadId,
        result: Result<ObservedState, TaskError>,
    ) -> WorkloadReport {
        let Some(entry) = self.entries.get_mut(&id) else { return stop_report(result) };
        let (Ok(state_after) | Err(TaskError { state_after, .. })) = &result;
        if let Some(reason) = &entry.failed_start_reason
            && let ObservedState::StoppedWithLeftovers { description } = state_after
            && entry.parts.is_stop_blocked()
        {
            return WorkloadReport::StopBlocked(format!("{reason}, and {description}"));
        }
        if let ObservedState::StoppedWithLeftovers { description } = state_after
            && entry.parts.is_stop_blocked_by_job()
        {
            return WorkloadReport::StopBlockedByJob(description.clone());
        }
        let failed_start_reason = &mut entry.failed_start_reason;
        match (failed_start_reason.take(), stop_report(result)) {
            (Some(reason), WorkloadReport::Stopped | WorkloadReport::KilledAfterFailedStop(_)) => {
                WorkloadReport::StartFailed(reason)
            }
            // Something is still running, so the next poll repeats the kill.
            (Some(reason), _) => {
                let unknown =
                    format!("the workload is not completely stopped yet after a failed start: {reason}");
                *failed_start_reason = Some(reason);
                WorkloadReport::StateObserved(WorkloadRunState::Unknown(unknown))
            }
            (None, report) => report,
        }
    }

    /// Begins the health checks and the exit watcher of a running workload. An added part that has not been
    /// started yet is not checked, because its check would fail and cause a failover of the whole workload.
    fn begin_monitoring(&mut self, id: WorkloadId, running_since: RunningSince) {
        let Some(workload) = self.cluster.workload(id) else { return };
        let Some(entry) = self.entries.get(&id) else { return };
        let mut workload = workload.clone();
        if let Some(first_added) = entry.parts.first_added_index() {
            workload.parts.truncate(first_added);
        }
        self.service_checks.begin(&workload, running_since == RunningSince::JustNow);
        self.update_last_healthy(id);
        self.watch_for_exit(id);
    }

    fn update_last_healthy(&mut self, id: WorkloadId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.last_healthy_at = self.service_checks.last_healthy_at(id);
        }
    }

    /// Returns a report of when the workload was last healthy, if `report` announces a failure. The caller
    /// sends it ahead of `report`, so that the audit log can record that time with the failure.
    pub(super) fn last_healthy_report(&self, report: &ExecutorReport) -> Option<ExecutorReport> {
        let ExecutorReport::Workload(
            id,
            WorkloadReport::StateObserved(WorkloadRunState::Stopped | WorkloadRunState::PartlyRunning(_))
            | WorkloadReport::StartFailed(_)
            | WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive { .. }),
        ) = report
        else {
            return None;
        };
        Some(ExecutorReport::LastHealthyAt(*id, self.entries.get(id)?.last_healthy_at?))
    }

    /// Processes the result of a health check, and reports a change in the workload's health.
    pub(super) fn handle_check_result(&mut self, result: &ServiceCheckResult) -> Option<ExecutorReport> {
        let health = self.service_checks.handle_result(result);
        if self.service_checks.is_running(result.workload) {
            self.update_last_healthy(result.workload);
        }
        let Some(health) = health else {
            let failure = self.service_checks.startup_failure(result.workload)?;
            return Some(ExecutorReport::StartupCheckFailed(result.workload, failure.to_owned()));
        };
        if let Some(entry) = self.entries.get_mut(&result.workload) {
            entry.hung_part_index = if let ServiceHealth::Unresponsive { first_part_to_restart, .. } = health
            {
                Some(first_part_to_restart)
            } else {
                None
            };
        }
        if matches!(health, ServiceHealth::LastCheckFailed(_)) {
            // The check may have failed because the workload's process has exited.
            self.begin_if_idle(result.workload, WorkloadTask::Order(WorkloadAction::PollState));
        }
        Some(ExecutorReport::Workload(result.workload, WorkloadReport::ServiceHealthChanged(health)))
    }
}
