//! What the executor reports when a task with a workload has ended.

use palisade_core::action::{ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_proto::WorkloadId;

use super::{FinishedTask, WorkloadExecutor};
use crate::service_checks::ServiceCheckResult;
use crate::workload::report::{ExecutorReport, migration_report, stop_report};
use crate::workload::task::{TaskOutcome, WorkloadTask};
use crate::workload::{ObservedState, TaskError};

impl WorkloadExecutor {
    /// Takes the result of a task, and begins what has waited for its end.
    pub(super) fn handle_finished_task(
        &mut self,
        FinishedTask {
            id,
            task_number: number,
            outcome,
            can_start_before_task: before_start,
            boot_may_still_autostart: is_before_autostart,
        }: FinishedTask,
    ) -> Vec<ExecutorReport> {
        // No report about a workload that is gone from the configuration, nor about a task that was interrupted just after its end. The
        // task that has interrupted it reports.
        let Some(entry) = self.entries.get_mut(&id) else { return Vec::new() };
        if entry.task.take_if(|running| running.number == number).is_none() {
            return Vec::new();
        }
        let waiting = entry.queued_action.take();
        if matches!(outcome, TaskOutcome::Started(Ok(_))) {
            entry.guest_condition = GuestCondition::Ordinary;
        }
        let has_stopped = matches!(outcome, TaskOutcome::Stopped(_) | TaskOutcome::Killed(_));
        match &outcome {
            TaskOutcome::Stopped(result) | TaskOutcome::Killed(result) => {
                let (Ok(after) | Err(TaskError { state_after: after, .. })) = result;
                entry.is_stop_unconfirmed = *after != ObservedState::Stopped;
            }
            TaskOutcome::Polled(found) => entry.is_stop_unconfirmed &= *found != ObservedState::Stopped,
            TaskOutcome::Started(_) => entry.is_stop_unconfirmed = false,
            TaskOutcome::Migrated(_)
            | TaskOutcome::AutostartRead(..)
            | TaskOutcome::StoppedRemovedParts(_)
            | TaskOutcome::AddedPartsFailed(_) => {}
        }
        let mut reports = match outcome {
            TaskOutcome::AutostartRead(found, can_start) => {
                let mut reports = self.autostart.update(&self.cluster, self.me, id, &found);
                if let Some(workload) = self.cluster.workload(id) {
                    let runs = self.runs_any(workload.start_after.iter().chain([&id]));
                    reports.extend(self.can_start.update(
                        workload,
                        can_start.for_workload(workload, self.me),
                        runs,
                    ));
                }
                if self.autostart.are_all_known(&self.cluster)
                    && self.entries.values().any(|entry| !entry.was_state_read)
                {
                    self.poll_workloads();
                }
                reports
            }
            // The look is older than the order that waits.
            TaskOutcome::Polled(_) if waiting.is_some() => Vec::new(),
            // SAFE-9: a host that joined now would tell the others that the workload does not run here, just before the boot starts it.
            TaskOutcome::Polled(ObservedState::Stopped) if is_before_autostart => Vec::new(),
            TaskOutcome::Polled(found) => {
                self.condition(id).into_iter().chain(self.looked(id, found)).collect()
            }
            // The stop comes next, and reports.
            TaskOutcome::Started(_) if waiting == Some(WorkloadAction::Stop) => Vec::new(),
            TaskOutcome::Started(result) => self.started(id, result).into_iter().collect(),
            TaskOutcome::AddedPartsFailed(why) => {
                self.begin_checks(id, false);
                vec![ExecutorReport::Workload(id, WorkloadReport::AddedPartsFailed(why))]
            }
            // The next look reports.
            TaskOutcome::StoppedRemovedParts(Ok(())) => Vec::new(),
            TaskOutcome::StoppedRemovedParts(Err(error)) => {
                let why = format!("a part that was removed cannot be stopped: {error}");
                self.looked(id, ObservedState::Unknown { reason: why }).into_iter().collect()
            }
            TaskOutcome::Stopped(result) => self
                .migration(id)
                .into_iter()
                .chain([ExecutorReport::Workload(id, stop_report(result))])
                .collect(),
            TaskOutcome::Killed(result) => self
                .migration(id)
                .into_iter()
                .chain([ExecutorReport::Workload(id, self.killed(id, result))])
                .collect(),
            TaskOutcome::Migrated(result) => {
                let left = result.is_ok().then(|| self.migration(id)).flatten();
                left.into_iter().chain([ExecutorReport::Workload(id, migration_report(result))]).collect()
            }
        };
        if let Some((workload, answer)) = self.cluster.workload(id).zip(before_start) {
            reports.extend(self.can_start.update(
                workload,
                answer.for_workload(workload, self.me),
                Some(false),
            ));
        }
        if let Some(act) = waiting {
            reports.extend(self.handle_order(id, act));
        } else if self.autostart.is_outdated(id, has_stopped) {
            self.begin_if_idle(id, WorkloadTask::ReadAutostart);
        }
        reports
    }

    /// Whether one of these workloads runs or starts on this host. `None`: that has not been read yet.
    fn runs_any<'a>(&self, ids: impl Iterator<Item = &'a WorkloadId>) -> Option<bool> {
        let entries: Vec<_> = ids.filter_map(|id| self.entries.get(id)).collect();
        let runs = entries.iter().any(|entry| {
            entry.was_found_at_last_poll
                || !entry.exit_watcher.is_empty()
                || entry.task.as_ref().is_some_and(|it| !it.task.is_read_only())
        });
        (runs || entries.iter().all(|entry| entry.was_state_read)).then_some(runs)
    }

    /// A pause is reported at each look, because the engine may have dropped the last report for an order.
    fn condition(&mut self, id: WorkloadId) -> Option<ExecutorReport> {
        let entry = self.entries.get_mut(&id)?;
        let condition = entry.parts.guest_condition()?;
        let before = std::mem::replace(&mut entry.guest_condition, condition.clone());
        let is_news = match condition {
            GuestCondition::Ordinary
            | GuestCondition::ShutDown
            | GuestCondition::MigratedAway
            | GuestCondition::Arrived => condition != before,
            GuestCondition::StorageFailed(_)
            | GuestCondition::PausedByHand
            | GuestCondition::SelfSuspended
            | GuestCondition::SavedToFile => true,
        };
        is_news
            .then_some(ExecutorReport::Workload(id, WorkloadReport::Guest(GuestReport::Condition(condition))))
    }

    /// SAFE-1: a guest that reads as stopped after an order may have been migrated away just before it.
    fn migration(&mut self, id: WorkloadId) -> Option<ExecutorReport> {
        let has_left = self.entries.get(&id)?.parts.guest_condition() == Some(GuestCondition::MigratedAway);
        has_left.then(|| self.condition(id)).flatten()
    }

    fn looked(&mut self, id: WorkloadId, found: ObservedState) -> Option<ExecutorReport> {
        let seen = match found {
            ObservedState::Running => WorkloadRunState::Running,
            ObservedState::Paused => WorkloadRunState::Paused,
            ObservedState::Stopped if self.guest_readings.is_first_reading_pending(id) => return None,
            ObservedState::Stopped => WorkloadRunState::Stopped,
            ObservedState::PartlyRunning { description: what } => WorkloadRunState::PartlyRunning(what),
            ObservedState::StoppedWithLeftovers { description: what }
                if self.service_checks.is_suspended(id) =>
            {
                WorkloadRunState::PartlyRunning(what)
            }
            // The workload has ended only when the rest is cleared away, too.
            ObservedState::StoppedWithLeftovers { description: what } => {
                tracing::warn!(
                    what,
                    workload = id.0,
                    "a workload has stopped only partly. The agent now stops the rest"
                );
                self.kill_leftover(id, format!("the workload stopped by itself, but {what}"));
                return None;
            }
            ObservedState::StatusProgramMissing { program: what } => {
                WorkloadRunState::Unknown(format!("cannot run the workload's status program {what}"))
            }
            ObservedState::Unknown { reason: why } => WorkloadRunState::Unknown(why),
        };
        let may_run_here = self.cluster.workload(id)?.hosts.contains(&self.me);
        match &seen {
            WorkloadRunState::Running => self.begin_checks(id, false),
            WorkloadRunState::Unknown(_) => {}
            // A paused workload cannot answer, and one that has ended is dealt with as such.
            WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Stopped => {
                self.service_checks.end(id);
                self.entries.get_mut(&id)?.exit_watcher = tokio::task::JoinSet::new();
            }
        }
        if may_run_here || !matches!(seen, WorkloadRunState::Unknown(_)) {
            let entry = self.entries.get_mut(&id)?;
            (entry.was_state_read, entry.was_found_at_last_poll) = (true, seen != WorkloadRunState::Stopped);
        }
        let added = self
            .entries
            .get(&id)?
            .parts
            .first_added_index_if_due()
            .filter(|_| seen == WorkloadRunState::Running);
        let added = added.and_then(|from| {
            Some(WorkloadReport::AddedPartsNotRunning { first_part: u8::try_from(from).ok()? })
        });
        Some(ExecutorReport::Workload(id, added.unwrap_or(WorkloadReport::StateObserved(seen))))
    }

    fn started(
        &mut self,
        id: WorkloadId,
        result: Result<ObservedState, TaskError>,
    ) -> Option<ExecutorReport> {
        let (why, after) = match result {
            Ok(ObservedState::Running) => {
                self.begin_checks(id, true);
                return Some(ExecutorReport::Workload(id, WorkloadReport::Started));
            }
            Ok(after) => (format!("the workload was started, but then was {after}"), after),
            Err(error) => (error.reason, error.state_after),
        };
        match after {
            ObservedState::Stopped => Some(ExecutorReport::Workload(id, WorkloadReport::StartFailed(why))),
            ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. }
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. } => {
                self.kill_leftover(id, why);
                None
            }
        }
    }

    /// SAFE-1: a start has failed only once nothing reads as running.
    fn kill_leftover(&mut self, id: WorkloadId, why: String) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.failed_start_reason = Some(why);
            self.begin_or_queue(id, WorkloadAction::Kill);
        }
    }

    fn killed(&mut self, id: WorkloadId, result: Result<ObservedState, TaskError>) -> WorkloadReport {
        let report = stop_report(result);
        let Some(leftover) = self.entries.get_mut(&id).map(|entry| &mut entry.failed_start_reason) else {
            return report;
        };
        match (leftover.take(), report) {
            (Some(why), WorkloadReport::Stopped | WorkloadReport::KilledAfterFailedStop(_)) => {
                WorkloadReport::StartFailed(why)
            }
            // It is killed again at the next look.
            (Some(why), _) => {
                let unknown =
                    format!("the workload failed to start ({why}), and has not been stopped completely yet");
                *leftover = Some(why);
                WorkloadReport::StateObserved(WorkloadRunState::Unknown(unknown))
            }
            (None, report) => report,
        }
    }

    /// A part that waits for its first start is not checked, because its silence would move the workload.
    fn begin_checks(&mut self, id: WorkloadId, started: bool) {
        let Some((workload, entry)) = self.cluster.workload(id).zip(self.entries.get(&id)) else { return };
        let mut workload = workload.clone();
        workload.parts.truncate(entry.parts.first_added_index().unwrap_or(usize::MAX));
        self.service_checks.begin(&workload, started);
        self.note_well(id);
        self.watch_for_exit(id);
    }

    fn note_well(&mut self, id: WorkloadId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.last_healthy_at = self.service_checks.last_healthy_at(id);
        }
    }

    /// What the journal has to know before this report, if it tells of a failure.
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

    /// Takes the result of a service check.
    pub(super) fn handle_check_result(&mut self, checked: &ServiceCheckResult) -> Option<ExecutorReport> {
        let answering = self.service_checks.handle_result(checked);
        if self.service_checks.is_running(checked.workload) {
            self.note_well(checked.workload);
        }
        let answering = answering?;
        if let Some(entry) = self.entries.get_mut(&checked.workload) {
            entry.hung_part_index =
                if let ServiceHealth::Unresponsive { first_part_to_restart: from, .. } = answering {
                    Some(from)
                } else {
                    None
                };
        }
        if matches!(answering, ServiceHealth::LastCheckFailed(_)) {
            // The process of the workload may have ended.
            self.begin_if_idle(checked.workload, WorkloadTask::Order(WorkloadAction::PollState));
        }
        Some(ExecutorReport::Workload(checked.workload, WorkloadReport::ServiceHealthChanged(answering)))
    }
}
