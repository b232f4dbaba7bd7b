//! The tasks of one workload, one at a time. This file decides which of two tasks goes first.

use std::pin::pin;

use palisade_config::Cluster;
use palisade_core::action::{WorkloadAction, WorkloadReport};
use palisade_core::guest::GuestReport;
use palisade_proto::WorkloadId;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use super::autostart::Autostart;
use super::driver::StopSignal;
use super::parts::{AddPartsError, WorkloadParts};
use super::{CanStart, ObservedState, STATUS_TIMEOUT, TaskError};

/// Something to do with a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkloadTask {
    /// An order of the engine, or a look or kill that the executor itself needs.
    Order(WorkloadAction),
    /// Read whether the host would start the workload by itself (SAFE-9).
    ReadAutostart,
    /// Stop the parts that a reload has removed from a running workload.
    StopRemovedParts,
}

impl WorkloadTask {
    /// Whether it starts and stops nothing, so that it may be interrupted at any time.
    pub(super) fn is_read_only(self) -> bool {
        matches!(self, Self::Order(WorkloadAction::PollState | WorkloadAction::Resume) | Self::ReadAutostart)
    }
}

/// The treatment of a new order while another task of the same workload is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OrderPrecedence {
    /// The order begins now. The other task is interrupted and reports nothing.
    Interrupts,
    /// The order begins when the other task has ended.
    Waits,
    /// The other task does what is ordered, and reports.
    Joins,
}

impl OrderPrecedence {
    pub(super) fn for_order(order: WorkloadAction, current: WorkloadTask) -> Self {
        match order {
            WorkloadAction::Kill if current == WorkloadTask::Order(WorkloadAction::Kill) => Self::Joins,
            // SAFE-3: a kill waits for no other task.
            WorkloadAction::Kill => Self::Interrupts,
            // A look that hangs must not delay a start or stop.
            WorkloadAction::Start
            | WorkloadAction::Restart { .. }
            | WorkloadAction::Stop
            | WorkloadAction::Migrate { .. }
                if current.is_read_only() =>
            {
                Self::Interrupts
            }
            // Also a look waits for a look, which may have begun too early to see what the engine asks about.
            WorkloadAction::Start
            | WorkloadAction::Restart { .. }
            | WorkloadAction::Stop
            | WorkloadAction::Migrate { .. }
            | WorkloadAction::Resume
            | WorkloadAction::PollState => Self::Waits,
        }
    }
}

/// A task that is under way.
pub(super) struct RunningTask {
    pub(super) number: u64,
    pub(super) task: WorkloadTask,
    /// Tells a start that a stop waits for its end.
    pub(super) stop_sender: watch::Sender<bool>,
    pub(super) handle: JoinHandle<()>,
}

/// How a task ended.
#[derive(Debug)]
pub(super) enum TaskOutcome {
    Started(Result<ObservedState, TaskError>),
    Stopped(Result<ObservedState, TaskError>),
    Killed(Result<ObservedState, TaskError>),
    Migrated(Result<ObservedState, TaskError>),
    Polled(ObservedState),
    /// With whether this host could start the workload.
    AutostartRead(Autostart, CanStart),
    StoppedRemovedParts(Result<(), TaskError>),
    /// The added parts did not start, and the others run as before.
    AddedPartsFailed(String),
}

/// Carries out a task. `hangs` is the position of the part whose check has failed for good. `tell` takes the reports about its progress.
pub(super) async fn run_task(
    (id, task, hangs): (WorkloadId, WorkloadTask, Option<u8>),
    parts: &WorkloadParts,
    cluster: &Cluster,
    looks: &Semaphore,
    tell: &(impl Fn(WorkloadReport) + Sync),
    stops: StopSignal,
) -> TaskOutcome {
    let begins = &|part: &str| tell(WorkloadReport::PartStarting(part.to_owned()));
    if matches!(task, WorkloadTask::Order(WorkloadAction::Start | WorkloadAction::Restart { .. }))
        && let Err(error) = parts.require_mounts(cluster, id).await
    {
        return TaskOutcome::Started(Err(error));
    }
    match task {
        WorkloadTask::Order(WorkloadAction::Start) => TaskOutcome::Started(parts.start(begins, stops).await),
        WorkloadTask::Order(WorkloadAction::Restart { first_part: from })
            if parts.first_added_index().is_some_and(|added| added <= usize::from(from)) =>
        {
            match parts.start_added(begins, stops).await {
                Ok(()) => TaskOutcome::Started(Ok(ObservedState::Running)),
                Err(AddPartsError::AddedPartsStopped(why)) => TaskOutcome::AddedPartsFailed(why),
                Err(AddPartsError::AddedPartsMayRun(error)) => TaskOutcome::Started(Err(error)),
            }
        }
        WorkloadTask::StopRemovedParts => TaskOutcome::StoppedRemovedParts(parts.stop_removed().await),
        WorkloadTask::Order(WorkloadAction::Restart { first_part: from }) => {
            let limit = cluster.workload(id).and_then(|workload| workload.hung_stop_timeout(from.into()));
            let limit = limit.map(|limit| std::time::Duration::from_millis(limit.0));
            TaskOutcome::Started(parts.restart(from.into(), limit, begins, stops).await)
        }
        // A guest that hangs must not be down for the five minutes of an ordinary shutdown before it starts elsewhere.
        WorkloadTask::Order(WorkloadAction::Stop)
            if let Some(from) = hangs.map(usize::from)
                && let Some(guest) = cluster.workload(id).filter(|workload| workload.has_guest())
                && let Some(limit) = guest.hung_stop_timeout(from) =>
        {
            TaskOutcome::Stopped(
                parts.stop_hung(Some((from, std::time::Duration::from_millis(limit.0)))).await,
            )
        }
        WorkloadTask::Order(WorkloadAction::Stop) => TaskOutcome::Stopped(parts.stop().await),
        WorkloadTask::Order(WorkloadAction::Kill) => TaskOutcome::Killed(parts.kill().await),
        WorkloadTask::Order(WorkloadAction::Migrate { destination: to }) => {
            let progress = |total, remaining| {
                tell(WorkloadReport::Guest(GuestReport::Migrating {
                    total_bytes: total,
                    remaining_bytes: remaining,
                }))
            };
            TaskOutcome::Migrated(
                parts.migrate(cluster.host(to).map_or("", |host| host.name.as_str()), &progress).await,
            )
        }
        WorkloadTask::Order(WorkloadAction::Resume) => {
            parts.resume_guests().await;
            TaskOutcome::Polled(parts.status().await)
        }
        WorkloadTask::Order(WorkloadAction::PollState) => {
            // The semaphore is never closed, so the permit always comes.
            let permit = looks.acquire().await;
            let mut look = pin!(parts.status());
            TaskOutcome::Polled(match tokio::time::timeout(STATUS_TIMEOUT, &mut look).await {
                Ok(found) => found,
                Err(_) => {
                    // A look that hangs does no work, so other workloads do not wait for it.
                    drop(permit);
                    look.await
                }
            })
        }
        WorkloadTask::ReadAutostart => {
            let _permit = looks.acquire().await;
            let (autostart, can_start) = parts.readiness(cluster, id).await;
            TaskOutcome::AutostartRead(autostart, can_start)
        }
    }
}
