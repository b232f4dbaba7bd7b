//! What the executor reports when a task with a workload has ended.

use palisade_core::action::{ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_proto::WorkloadId;

use super::{Ended, Executor};
use crate::service_checks::Checked;
use crate::workload::report::{Report, migrated, stopped};
use crate::workload::task::{Outcome, Task};
use crate::workload::{Observed, TaskError};

impl Executor {
    /// Takes the result of a task, and begins what has waited for its end.
    pub(super) fn ended(
        &mut self,
        Ended { id, number, outcome, before_start, is_before_autostart }: Ended,
    ) -> Vec<Report> {
        // No report about a workload that is gone from the configuration, nor about a task that was interrupted just after its end. The
        // task that has interrupted it reports.
        let Some(entry) = self.entries.get_mut(&id) else { return Vec::new() };
        if entry.task.take_if(|running| running.number == number).is_none() {
            return Vec::new();
        }
        let waiting = entry.waiting.take();
        if matches!(outcome, Outcome::Started(Ok(_))) {
            entry.condition = GuestCondition::Ordinary;
        }
        let has_stopped = matches!(outcome, Outcome::Stopped(_) | Outcome::Killed(_));
        match &outcome {
            Outcome::Stopped(result) | Outcome::Killed(result) => {
                let (Ok(after) | Err(TaskError { after, .. })) = result;
                entry.is_stop_unconfirmed = *after != Observed::Stopped;
            }
            Outcome::Looked(found) => entry.is_stop_unconfirmed &= *found != Observed::Stopped,
            Outcome::Started(_) => entry.is_stop_unconfirmed = false,
            Outcome::Migrated(_)
            | Outcome::Autostart(..)
            | Outcome::StoppedRemoved(_)
            | Outcome::NotAdded(_) => {}
        }
        let mut reports = match outcome {
            Outcome::Autostart(found, can_start) => {
                let mut reports = self.autostart.take(&self.cluster, self.me, id, &found);
                if let Some(workload) = self.cluster.workload(id) {
                    let runs = self.runs_any(workload.start_after.iter().chain([&id]));
                    reports.extend(self.answers.take(workload, can_start.of(workload, self.me), runs));
                }
                if self.autostart.are_known(&self.cluster)
                    && self.entries.values().any(|entry| !entry.was_read)
                {
                    self.look();
                }
                reports
            }
            // The look is older than the order that waits.
            Outcome::Looked(_) if waiting.is_some() => Vec::new(),
            // SAFE-9: a host that joined now would tell the others that the workload does not run here, just before the boot starts it.
            Outcome::Looked(Observed::Stopped) if is_before_autostart => Vec::new(),
            Outcome::Looked(found) => self.condition(id).into_iter().chain(self.looked(id, found)).collect(),
            // The stop comes next, and reports.
            Outcome::Started(_) if waiting == Some(WorkloadAction::Stop) => Vec::new(),
            Outcome::Started(result) => self.started(id, result).into_iter().collect(),
            Outcome::NotAdded(why) => {
                self.begin_checks(id, false);
                vec![Report::Workload(id, WorkloadReport::AddedPartsFailed(why))]
            }
            // The next look reports.
            Outcome::StoppedRemoved(Ok(())) => Vec::new(),
            Outcome::StoppedRemoved(Err(error)) => {
                let why = format!("a part that was removed cannot be stopped: {error}");
                self.looked(id, Observed::Unknown { why }).into_iter().collect()
            }
            Outcome::Stopped(result) => {
                self.migration(id).into_iter().chain([Report::Workload(id, stopped(result))]).collect()
            }
            Outcome::Killed(result) => self
                .migration(id)
                .into_iter()
                .chain([Report::Workload(id, self.killed(id, result))])
                .collect(),
            Outcome::Migrated(result) => {
                let left = result.is_ok().then(|| self.migration(id)).flatten();
                left.into_iter().chain([Report::Workload(id, migrated(result))]).collect()
            }
        };
        if let Some((workload, answer)) = self.cluster.workload(id).zip(before_start) {
            reports.extend(self.answers.take(workload, answer.of(workload, self.me), Some(false)));
        }
        if let Some(act) = waiting {
            reports.extend(self.order(id, act));
        } else if self.autostart.is_outdated(id, has_stopped) {
            self.begin_if_idle(id, Task::ReadAutostart);
        }
        reports
    }

    /// Whether one of these workloads runs or starts on this host. `None`: that has not been read yet.
    fn runs_any<'a>(&self, ids: impl Iterator<Item = &'a WorkloadId>) -> Option<bool> {
        let entries: Vec<_> = ids.filter_map(|id| self.entries.get(id)).collect();
        let runs = entries.iter().any(|entry| {
            entry.was_found
                || !entry.watcher.is_empty()
                || entry.task.as_ref().is_some_and(|it| !it.task.only_reads())
        });
        (runs || entries.iter().all(|entry| entry.was_read)).then_some(runs)
    }

    /// A pause is reported at each look, because the engine may have dropped the last report for an order.
    fn condition(&mut self, id: WorkloadId) -> Option<Report> {
        let entry = self.entries.get_mut(&id)?;
        let condition = entry.parts.condition()?;
        let before = std::mem::replace(&mut entry.condition, condition.clone());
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
        is_news.then_some(Report::Workload(id, WorkloadReport::Guest(GuestReport::Condition(condition))))
    }

    /// SAFE-1: a guest that reads as stopped after an order may have been migrated away just before it.
    fn migration(&mut self, id: WorkloadId) -> Option<Report> {
        let has_left = self.entries.get(&id)?.parts.condition() == Some(GuestCondition::MigratedAway);
        has_left.then(|| self.condition(id)).flatten()
    }

    fn looked(&mut self, id: WorkloadId, found: Observed) -> Option<Report> {
        let seen = match found {
            Observed::Running => WorkloadRunState::Running,
            Observed::Paused => WorkloadRunState::Paused,
            Observed::Stopped if self.guests.is_awaited(id) => return None,
            Observed::Stopped => WorkloadRunState::Stopped,
            Observed::Partly { what } => WorkloadRunState::PartlyRunning(what),
            Observed::Left { what } if self.checks.is_suspended(id) => WorkloadRunState::PartlyRunning(what),
            // The workload has ended only when the rest is cleared away, too.
            Observed::Left { what } => {
                tracing::warn!(
                    what,
                    workload = id.0,
                    "a workload has stopped only partly. The agent now stops the rest"
                );
                self.kill_leftover(id, format!("the workload stopped by itself, but {what}"));
                return None;
            }
            Observed::Missing { what } => {
                WorkloadRunState::Unknown(format!("cannot run the workload's status program {what}"))
            }
            Observed::Unknown { why } => WorkloadRunState::Unknown(why),
        };
        let may_run_here = self.cluster.workload(id)?.hosts.contains(&self.me);
        match &seen {
            WorkloadRunState::Running => self.begin_checks(id, false),
            WorkloadRunState::Unknown(_) => {}
            // A paused workload cannot answer, and one that has ended is dealt with as such.
            WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Stopped => {
                self.checks.end(id);
                self.entries.get_mut(&id)?.watcher = tokio::task::JoinSet::new();
            }
        }
        if may_run_here || !matches!(seen, WorkloadRunState::Unknown(_)) {
            let entry = self.entries.get_mut(&id)?;
            (entry.was_read, entry.was_found) = (true, seen != WorkloadRunState::Stopped);
        }
        let added = self.entries.get(&id)?.parts.added_due().filter(|_| seen == WorkloadRunState::Running);
        let added = added.and_then(|from| {
            Some(WorkloadReport::AddedPartsNotRunning { first_part: u8::try_from(from).ok()? })
        });
        Some(Report::Workload(id, added.unwrap_or(WorkloadReport::StateObserved(seen))))
    }

    fn started(&mut self, id: WorkloadId, result: Result<Observed, TaskError>) -> Option<Report> {
        let (why, after) = match result {
            Ok(Observed::Running) => {
                self.begin_checks(id, true);
                return Some(Report::Workload(id, WorkloadReport::Started));
            }
            Ok(after) => (format!("the workload was started, but then was {after}"), after),
            Err(error) => (error.why, error.after),
        };
        match after {
            Observed::Stopped => Some(Report::Workload(id, WorkloadReport::StartFailed(why))),
            Observed::Running
            | Observed::Paused
            | Observed::Left { .. }
            | Observed::Partly { .. }
            | Observed::Unknown { .. }
            | Observed::Missing { .. } => {
                self.kill_leftover(id, why);
                None
            }
        }
    }

    /// SAFE-1: a start has failed only once nothing reads as running.
    fn kill_leftover(&mut self, id: WorkloadId, why: String) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.leftover = Some(why);
            self.begin_or_wait(id, WorkloadAction::Kill);
        }
    }

    fn killed(&mut self, id: WorkloadId, result: Result<Observed, TaskError>) -> WorkloadReport {
        let report = stopped(result);
        let Some(leftover) = self.entries.get_mut(&id).map(|entry| &mut entry.leftover) else {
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
        workload.parts.truncate(entry.parts.added().unwrap_or(usize::MAX));
        self.checks.begin(&workload, started);
        self.note_well(id);
        self.watch(id);
    }

    fn note_well(&mut self, id: WorkloadId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.last_well = self.checks.last_well(id);
        }
    }

    /// What the journal has to know before this report, if it tells of a failure.
    pub(super) fn before(&self, report: &Report) -> Option<Report> {
        let Report::Workload(
            id,
            WorkloadReport::StateObserved(WorkloadRunState::Stopped | WorkloadRunState::PartlyRunning(_))
            | WorkloadReport::StartFailed(_)
            | WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive { .. }),
        ) = report
        else {
            return None;
        };
        Some(Report::LastWell(*id, self.entries.get(id)?.last_well?))
    }

    /// Takes the result of a service check.
    pub(super) fn checked(&mut self, checked: &Checked) -> Option<Report> {
        let answering = self.checks.take(checked);
        if self.checks.runs(checked.id) {
            self.note_well(checked.id);
        }
        let answering = answering?;
        if let Some(entry) = self.entries.get_mut(&checked.id) {
            entry.hangs = if let ServiceHealth::Unresponsive { first_part_to_restart: from, .. } = answering {
                Some(from)
            } else {
                None
            };
        }
        if matches!(answering, ServiceHealth::LastCheckFailed(_)) {
            // The process of the workload may have ended.
            self.begin_if_idle(checked.id, Task::Order(WorkloadAction::PollState));
        }
        Some(Report::Workload(checked.id, WorkloadReport::ServiceHealthChanged(answering)))
    }
}
