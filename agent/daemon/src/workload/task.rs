//! Runs one task, such as a start or a poll, on a workload. A workload has at most one task at a time, so
//! this module also decides what happens when an order arrives while another task is running.

use std::pin::pin;
use std::time::Duration;

use palisade_config::Cluster;
use palisade_core::action::{WorkloadAction, WorkloadReport};
use palisade_core::guest::GuestReport;
use palisade_proto::WorkloadId;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use super::autostart::Autostart;
use super::driver::{MigrationTask, StopSignal};
use super::parts::{AddPartsError, HungPart, WorkloadParts};
use super::{CanStart, ObservedState, STATUS_TIMEOUT, TaskError};

/// An operation on a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkloadTask {
    /// An order from the engine, or a poll or kill that the executor has initiated itself.
    Order(WorkloadAction),
    /// Read whether the host would start the workload by itself (SAFE-9).
    ReadAutostart,
    /// Stop the parts that a reload has removed from a running workload.
    StopRemovedParts,
}

impl WorkloadTask {
    /// Whether the task neither starts nor stops anything, so that it can be interrupted at any time.
    pub(super) fn is_read_only(self) -> bool {
        matches!(self, Self::Order(WorkloadAction::PollState | WorkloadAction::Resume) | Self::ReadAutostart)
    }
}

/// What happens to a new order while another task is running on the same workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OrderPrecedence {
    /// The order begins now. The other task is interrupted and reports nothing.
    Interrupts,
    /// The order begins when the other task has ended.
    Waits,
    /// The running task already does what the order asks for, so one report serves for both.
    Joins,
}

impl OrderPrecedence {
    pub(super) fn for_order(order: WorkloadAction, current: WorkloadTask) -> Self {
        match order {
            WorkloadAction::Kill if current == WorkloadTask::Order(WorkloadAction::Kill) => Self::Joins,
            // SAFE-3: a kill waits for no other task.
            WorkloadAction::Kill => Self::Interrupts,
            // A hung poll must not delay a start or stop.
            WorkloadAction::Start
            | WorkloadAction::Restart { .. }
            | WorkloadAction::Stop
            | WorkloadAction::Migrate { .. }
                if current.is_read_only() =>
            {
                Self::Interrupts
            }
            // A poll waits even for another poll, which may have begun too early to see the change that the
            // engine is asking about.
            WorkloadAction::Start
            | WorkloadAction::Restart { .. }
            | WorkloadAction::Stop
            | WorkloadAction::Migrate { .. }
            | WorkloadAction::AbortMigration { .. }
            | WorkloadAction::Resume
            | WorkloadAction::PollState => Self::Waits,
        }
    }
}

/// A task that is currently running.
pub(super) struct RunningTask {
    /// A unique number that distinguishes the result of this task from that of an interrupted predecessor.
    pub(super) number: u64,
    pub(super) task: WorkloadTask,
    /// The channel that tells a start in progress that a stop has been requested.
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
    /// The autostart setting, and whether this host could start the workload.
    AutostartRead(Autostart, CanStart),
    StoppedRemovedParts(Result<(), TaskError>),
    /// The added parts did not start, and the others run as before.
    AddedPartsFailed(String),
}

/// A task, and the workload that it applies to.
pub(super) struct TaskRequest {
    pub(super) id: WorkloadId,
    pub(super) task: WorkloadTask,
    /// The index of the part that the health checks have declared unresponsive, if any.
    pub(super) hung_part_index: Option<u8>,
}

/// Carries out a task. Progress reports go to `send_report`, and `poll_permits` limits how many workloads are
/// polled concurrently.
pub(super) async fn run_task(
    TaskRequest { id, task, hung_part_index }: TaskRequest,
    parts: &WorkloadParts,
    cluster: &Cluster,
    poll_permits: &Semaphore,
    send_report: &(impl Fn(WorkloadReport) + Sync),
    stop_signal: StopSignal,
) -> TaskOutcome {
    let on_part_start = &|part: &str| send_report(WorkloadReport::PartStarting(part.to_owned()));
    let host_name = |id| cluster.host(id).map_or("", |host| host.name.as_str());
    if matches!(task, WorkloadTask::Order(WorkloadAction::Start | WorkloadAction::Restart { .. }))
        && let Err(error) = parts.require_mounts(cluster, id).await
    {
        return TaskOutcome::Started(Err(error));
    }
    match task {
        WorkloadTask::Order(WorkloadAction::Start) => {
            TaskOutcome::Started(parts.start(on_part_start, stop_signal).await)
        }
        WorkloadTask::Order(WorkloadAction::Restart { first_part })
            if parts.first_added_index().is_some_and(|added| added <= usize::from(first_part)) =>
        {
            match parts.start_added(on_part_start, stop_signal).await {
                Ok(()) => TaskOutcome::Started(Ok(ObservedState::Running)),
                Err(AddPartsError::AddedPartsStopped(reason)) => TaskOutcome::AddedPartsFailed(reason),
                Err(AddPartsError::AddedPartsMayRun(error)) => TaskOutcome::Started(Err(error)),
            }
        }
        WorkloadTask::StopRemovedParts => TaskOutcome::StoppedRemovedParts(parts.stop_removed().await),
        WorkloadTask::Order(WorkloadAction::Restart { first_part }) => {
            let limit =
                cluster.workload(id).and_then(|workload| workload.hung_stop_timeout(first_part.into()));
            let limit = limit.map(|limit| Duration::from_millis(limit.0));
            TaskOutcome::Started(parts.restart(first_part.into(), limit, on_part_start, stop_signal).await)
        }
        // A hung guest (a virtual machine) gets only a short time to stop. Waiting for the normal shutdown
        // timeout would delay its start on another host by minutes.
        WorkloadTask::Order(WorkloadAction::Stop)
            if let Some(index) = hung_part_index.map(usize::from)
                && let Some(workload) = cluster.workload(id)
                && workload.has_guest()
                && let Some(limit) = workload.hung_stop_timeout(index) =>
        {
            let hung = HungPart { index, stop_limit: Duration::from_millis(limit.0) };
            TaskOutcome::Stopped(parts.stop_hung(Some(hung)).await)
        }
        WorkloadTask::Order(WorkloadAction::Stop) => TaskOutcome::Stopped(parts.stop().await),
        WorkloadTask::Order(WorkloadAction::Kill) => TaskOutcome::Killed(parts.kill().await),
        WorkloadTask::Order(WorkloadAction::Migrate { destination }) => {
            let progress = |total_bytes, remaining_bytes| {
                send_report(WorkloadReport::Guest(GuestReport::Migrating { total_bytes, remaining_bytes }))
            };
            TaskOutcome::Migrated(parts.migrate(host_name(destination), MigrationTask::Run(&progress)).await)
        }
        WorkloadTask::Order(WorkloadAction::AbortMigration { destination }) => {
            TaskOutcome::Migrated(parts.migrate(host_name(destination), MigrationTask::Abort).await)
        }
        WorkloadTask::Order(WorkloadAction::Resume) => {
            parts.resume_guests().await;
            TaskOutcome::Polled(parts.status().await)
        }
        WorkloadTask::Order(WorkloadAction::PollState) => {
            TaskOutcome::Polled(poll(parts, poll_permits).await)
        }
        WorkloadTask::ReadAutostart => {
            let _permit = poll_permits.acquire().await;
            let (autostart, can_start) = parts.readiness(cluster, id).await;
            TaskOutcome::AutostartRead(autostart, can_start)
        }
    }
}

async fn poll(parts: &WorkloadParts, poll_permits: &Semaphore) -> ObservedState {
    // The semaphore is never closed, so this cannot fail.
    let permit = poll_permits.acquire().await;
    let mut read_state = pin!(parts.status());
    match tokio::time::timeout(STATUS_TIMEOUT, &mut read_state).await {
        Ok(state) => state,
        Err(_) => {
            // A hung poll puts no load on the host, so other workloads need not wait for it.
            drop(permit);
            read_state.await
        }
    }
}
