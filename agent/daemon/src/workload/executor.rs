//! Carries out the engine's orders for the workloads of this host, and reports the resulting states.
//!
//! The *engine* (`palisade_core`) decides which workload runs on which host and whether a start is safe. The
//! executor makes no such decisions. An order may take hours, so the executor runs as an async task alongside
//! the agent's main loop, and spawns one [`WorkloadTask`] for each operation.
//!
//! A workload has at most one task at a time. [`WorkloadExecutor::handle_order`] and
//! [`OrderPrecedence::for_order`] decide what happens to an order that arrives meanwhile. The module
//! `polling` schedules the periodic checks, and `outcomes` turns finished tasks into reports.

mod outcomes;
mod polling;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::guests::GuestKeeperMessage;
use palisade_config::{Cluster, Workload};
use palisade_core::action::{ReplicaOrder, WorkloadAction};
use palisade_core::guest::GuestCondition;
use palisade_os::sync::lock;
use palisade_proto::{HostId, MAX_WORKLOADS, WorkloadId, WorkloadSet};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at};

use super::autostart::{AutostartSettings, may_be_booting};
use super::can_start::{CanStart, CanStartCache};
use super::driver::{SharedDriverState, StopSignal};
use super::guest_readings::GuestReadings;
use super::packages::PackageManagerWatch;
use super::parts::WorkloadParts;
use super::report::{ExecutorReport, not_begun_report};
use super::task::{OrderPrecedence, RunningTask, TaskOutcome, TaskRequest, WorkloadTask, run_task};
use super::unit::unit_names;
use super::{WorkloadOptions, WorkloadSpec};
use crate::service_checks::ServiceChecks;

/// The capacity of the executor's work queue, which holds [`ExecutorMessage`]s. A workload may have two
/// orders queued at once, such as a start and a kill, and that number is doubled for headroom.
pub(crate) const QUEUED_WORK_MAX: usize = 4 * MAX_WORKLOADS;
/// The capacity of the queue of reports to the main loop.
pub(crate) const QUEUED_REPORTS_MAX: usize = 2 * MAX_WORKLOADS;
/// The capacity of the queue of finished tasks. A workload can have two results queued: one from its current
/// task, and one from a task that finished just before it was interrupted.
const FINISHED_TASKS_MAX: usize = 2 * MAX_WORKLOADS;
/// The interval of the poll timer. Workloads are polled this often only while a change is expected.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the executor checks whether the host would start workloads by itself.
const AUTOSTART_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time after agent startup for which the executor waits for the host to finish booting. During
/// that wait, it does not report a workload as stopped if the boot process may still start it.
const BOOT_WAIT_MAX: Duration = Duration::from_secs(30);
/// The limit on concurrent polls. Each poll may spawn a process, and polling hundreds of workloads at once
/// would slow down the host.
const CONCURRENT_POLLS_MAX: usize = 8;
/// The timeout of the readiness check that runs just before a start. It is short because the start has to
/// wait for the check.
const READINESS_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A message from the agent's main loop to the executor.
#[derive(Debug)]
pub(crate) enum ExecutorMessage {
    /// An order from the engine for a workload.
    WorkloadOrder(WorkloadId, WorkloadAction),
    /// An order from the engine for the replica of a workload's data.
    ReplicaOrder(WorkloadId, ReplicaOrder),
    /// A new configuration, and the workloads that currently run on this host.
    Reload(Arc<Cluster>, WorkloadSet),
    /// The workloads that an operator has marked as unmanaged, and whether fencing is disarmed.
    SetUnmanaged { unmanaged: WorkloadSet, is_disarmed: bool },
    /// The workloads whose files another host has just restored from a backup. Maps each name to the reason
    /// why this host must not start that workload.
    RestoredElsewhere(BTreeMap<String, String>),
}

/// Runs the executor until `work_queue` is closed. Every configured workload is polled first, because a host
/// that has just started sends no heartbeat until the engine knows the state of all workloads.
pub(crate) async fn run(
    cluster: Arc<Cluster>,
    me: HostId,
    options: WorkloadOptions,
    mut work_queue: mpsc::Receiver<ExecutorMessage>,
    reports: mpsc::Sender<ExecutorReport>,
) {
    let (mut executor, mut finished_tasks) =
        WorkloadExecutor::new(Arc::new(SharedDriverState::new(options)), cluster, me, reports.clone());
    let mut poll_timer = interval_at(executor.last_start_at + FAST_POLL_INTERVAL, FAST_POLL_INTERVAL);
    let mut autostart_timer = interval(AUTOSTART_INTERVAL);
    for timer in [&mut poll_timer, &mut autostart_timer] {
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    let mut last_poll_at = executor.last_start_at;
    let replica_stopped = executor.shared.replica_keepers.replica_stopped.clone();
    let mut new_reports = Vec::new();
    loop {
        for report in std::mem::take(&mut executor.reports_from_reload).into_iter().chain(new_reports) {
            for report in executor.last_healthy_report(&report).into_iter().chain([report]) {
                // The channel is closed only when the agent shuts down.
                if reports.send(report).await.is_err() {
                    return;
                }
            }
        }
        new_reports = tokio::select! {
            biased;
            message = work_queue.recv() => match message {
                Some(message) => Vec::from_iter(executor.handle_message(message)),
                None => return,
            },
            Some(task) = finished_tasks.recv() => executor.handle_finished_task(task),
            Some(result) = executor.service_checks.next_result() => {
                Vec::from_iter(executor.handle_check_result(&result))
            }
            Some(message) = executor.keeper_messages.receiver.recv() => {
                Vec::from_iter(executor.handle_keeper_message(message))
            }
            Some(id) = executor.part_exits.receiver.recv() => {
                executor.handle_part_exit(id);
                Vec::new()
            }
            _ = poll_timer.tick() => {
                executor.handle_poll_timer(&mut last_poll_at);
                Vec::new()
            }
            () = replica_stopped.notified() => {
                executor.poll_workloads();
                Vec::new()
            }
            _ = autostart_timer.tick() => {
                executor.read_autostart();
                Vec::new()
            }
        };
    }
}

/// Both ends of a channel. The executor receives from it, and hands out clones of the sender.
struct Channel<T> {
    sender: mpsc::Sender<T>,
    receiver: mpsc::Receiver<T>,
}

impl<T> Channel<T> {
    fn new(capacity: usize) -> Self {
        let (sender, receiver) = mpsc::channel(capacity);
        Self { sender, receiver }
    }
}

/// The executor's state for one configured workload.
struct WorkloadEntry {
    spec: WorkloadSpec,
    parts: Arc<WorkloadParts>,
    task: Option<RunningTask>,
    /// The most recently interrupted task. The next task waits until this one has terminated.
    interrupted: Option<JoinHandle<()>>,
    /// The order that begins when the running task has finished.
    queued_action: Option<WorkloadAction>,
    /// The error of a failed start that may have left something running. The workload is killed until it is
    /// stopped, and only then is the failure reported.
    failed_start_reason: Option<String>,
    /// Whether the last stop or kill has failed, and the workload has not been seen stopped since.
    is_stop_unconfirmed: bool,
    /// Whether the state has been read since agent startup or the last reload.
    was_state_read: bool,
    /// The last time, since the last order, at which the workload was known to be healthy.
    last_healthy_at: Option<palisade_proto::Time>,
    /// The index of the part that the health checks have declared unresponsive.
    hung_part_index: Option<u8>,
    /// Whether the last poll found the workload present on this host, which means in any state but stopped.
    was_present_at_last_poll: bool,
    /// The condition of the workload's guest (its virtual machine), as last reported to the engine.
    guest_condition: GuestCondition,
    /// The task that watches for a part to exit while the workload runs. Replacing the set cancels that task.
    exit_watcher: JoinSet<()>,
}

impl WorkloadEntry {
    fn new(spec: WorkloadSpec, shared: &Arc<SharedDriverState>) -> Self {
        Self {
            parts: Arc::new(WorkloadParts::new(&spec, shared)),
            spec,
            task: None,
            interrupted: None,
            queued_action: None,
            failed_start_reason: None,
            is_stop_unconfirmed: false,
            was_state_read: false,
            last_healthy_at: None,
            hung_part_index: None,
            was_present_at_last_poll: false,
            guest_condition: GuestCondition::Ordinary,
            exit_watcher: JoinSet::new(),
        }
    }

    fn interrupt(&mut self) {
        if let Some(running) = self.task.take() {
            running.handle.abort();
            self.interrupted = Some(running.handle);
        }
    }
}

/// The result of a task that ran to completion.
struct FinishedTask {
    id: WorkloadId,
    task_number: u64,
    outcome: TaskOutcome,
    /// The result of the readiness check, if one ran just before the start. If the check found a problem and
    /// the start succeeds anyway, the problem is known to be harmless.
    pre_start_readiness: Option<CanStart>,
    /// Whether the host was still booting when this poll began, and may yet start the workload by itself.
    may_autostart_later: bool,
}

struct WorkloadExecutor {
    me: HostId,
    cluster: Arc<Cluster>,
    shared: Arc<SharedDriverState>,
    entries: BTreeMap<WorkloadId, WorkloadEntry>,
    autostart: AutostartSettings,
    /// Whether this host could start each workload.
    can_start: CanStartCache,
    /// The health checks of the workloads that run on this host.
    service_checks: ServiceChecks,
    guest_readings: GuestReadings,
    /// The reports that a reload has produced, which [`run`] sends before any others. They announce newly
    /// configured guests (virtual machines), and must reach the engine before the result of any poll of those
    /// guests.
    reports_from_reload: Vec<ExecutorReport>,
    /// The messages from `palisade keep-guests`, the process that monitors guests.
    keeper_messages: Channel<GuestKeeperMessage>,
    /// The workloads in which a part may have exited.
    part_exits: Channel<WorkloadId>,
    package_manager: PackageManagerWatch,
    poll_permits: Arc<Semaphore>,
    /// The number of tasks begun so far, which gives each task a unique number.
    task_count: u64,
    agent_started_at: Instant,
    /// The time of the most recent start of a workload, or of the agent. Fast polling lasts for a while after
    /// this time.
    last_start_at: Instant,
    finished_tasks: mpsc::Sender<FinishedTask>,
    reports: mpsc::Sender<ExecutorReport>,
}

impl WorkloadExecutor {
    fn new(
        shared: Arc<SharedDriverState>,
        cluster: Arc<Cluster>,
        me: HostId,
        reports: mpsc::Sender<ExecutorReport>,
    ) -> (Self, mpsc::Receiver<FinishedTask>) {
        let (finished_tasks, receiver) = mpsc::channel(FINISHED_TASKS_MAX);
        let mut executor = Self {
            me,
            cluster: cluster.clone(),
            can_start: CanStartCache::new(&shared.options.run_dir),
            shared,
            entries: BTreeMap::new(),
            autostart: AutostartSettings::default(),
            service_checks: ServiceChecks::new(),
            guest_readings: GuestReadings::default(),
            reports_from_reload: Vec::new(),
            keeper_messages: Channel::new(QUEUED_REPORTS_MAX),
            part_exits: Channel::new(MAX_WORKLOADS),
            package_manager: PackageManagerWatch::default(),
            poll_permits: Arc::new(Semaphore::new(CONCURRENT_POLLS_MAX)),
            task_count: 0,
            agent_started_at: Instant::now(),
            last_start_at: Instant::now(),
            finished_tasks,
            reports,
        };
        executor.reload(cluster, &WorkloadSet::EMPTY);
        (executor, receiver)
    }

    fn handle_message(&mut self, message: ExecutorMessage) -> Option<ExecutorReport> {
        match message {
            ExecutorMessage::WorkloadOrder(id, action) => return self.handle_order(id, action),
            ExecutorMessage::ReplicaOrder(id, order) => self.send_replica_order(id, order),
            ExecutorMessage::SetUnmanaged { unmanaged, is_disarmed } => {
                self.service_checks.suspend(unmanaged);
                self.shared.options.addresses.set_disarmed(is_disarmed);
            }
            ExecutorMessage::RestoredElsewhere(obstacles) => {
                self.can_start.restored_elsewhere = obstacles;
                self.read_autostart();
            }
            ExecutorMessage::Reload(cluster, running) => self.reload(cluster, &running),
        }
        None
    }

    /// Switches to a new configuration.
    ///
    /// `running` holds the workloads that run on this host. The engine rejects a configuration that removes
    /// one of them, or that changes one other than by adding or removing parts. If a changed workload is
    /// being polled, the poll is interrupted. It covers only the old parts, so it could report the workload
    /// as stopped while a new part is running (SAFE-1).
    fn reload(&mut self, cluster: Arc<Cluster>, running: &WorkloadSet) {
        let mut old_entries = std::mem::take(&mut self.entries);
        for workload in &cluster.workloads {
            let spec = WorkloadSpec::from(workload);
            let mut entry = match old_entries.remove(&workload.id) {
                Some(entry) if entry.spec == spec => entry,
                Some(mut entry) => {
                    if entry.task.as_ref().is_some_and(|current| current.task.is_read_only()) {
                        entry.interrupt();
                    }
                    let parts = if running.contains(workload.id) || entry.parts.has_removed_parts() {
                        entry.parts.with_changed_spec(&entry.spec, &spec, &self.shared)
                    } else {
                        WorkloadParts::new(&spec, &self.shared)
                    };
                    WorkloadEntry { parts: Arc::new(parts), spec, exit_watcher: JoinSet::new(), ..entry }
                }
                None => WorkloadEntry::new(spec, &self.shared),
            };
            entry.was_state_read = false;
            self.entries.insert(workload.id, entry);
        }
        let parts = cluster.workloads.iter().flat_map(|workload| &workload.parts);
        *lock(&self.shared.managed_units) = unit_names(parts.map(|part| &part.kind));
        self.shared.replica_keepers.configure(&cluster, self.me, &self.shared.options.run_dir, &self.reports);
        let guests =
            self.shared.guest_keeper.configure(&cluster, self.me, &self.shared, &self.keeper_messages.sender);
        self.reports_from_reload.extend(self.guest_readings.reload(&cluster, guests));
        self.guest_readings.mark_new_guests_pending(&self.cluster, running);
        self.service_checks.reload(&cluster);
        self.autostart.reload(&cluster);
        self.can_start.reload(&cluster);
        self.cluster = cluster;
        for id in running.iter() {
            if self.entries.get(&id).is_some_and(|entry| entry.parts.has_removed_parts()) {
                self.begin_if_idle(id, WorkloadTask::StopRemovedParts);
            }
        }
        // SAFE-9: the autostart settings are read before the first polls finish. A restarted agent thus knows
        // them before it sends its first heartbeat.
        self.read_autostart();
    }

    /// Handles an order from the engine. A new order replaces one that is still queued.
    /// [`OrderPrecedence::for_order`] decides whether the order interrupts a running task or waits for it.
    fn handle_order(&mut self, id: WorkloadId, action: WorkloadAction) -> Option<ExecutorReport> {
        let Some(entry) = self.entries.get_mut(&id) else {
            return Some(ExecutorReport::Workload(
                id,
                not_begun_report(action, "no such workload".to_owned()),
            ));
        };
        entry.queued_action = None;
        match action {
            // SAFE-1: the leftovers of a failed start must be killed first. That kill ends with a report of a
            // failed start, which also answers this order and lets another host start the workload.
            // Only a file system that is in use may stay, because the workload can start again on it.
            WorkloadAction::Start | WorkloadAction::Restart { .. } if entry.failed_start_reason.is_some() => {
                if !entry.parts.is_stop_blocked() {
                    return None;
                }
                entry.failed_start_reason = None;
            }
            // The engine now expects the result of this order, so an earlier failed start is no longer
            // reported.
            WorkloadAction::Stop | WorkloadAction::Kill => entry.failed_start_reason = None,
            WorkloadAction::Start
            | WorkloadAction::Restart { .. }
            | WorkloadAction::PollState
            | WorkloadAction::Resume
            | WorkloadAction::Migrate { .. }
            | WorkloadAction::AbortMigration { .. } => {}
        }
        self.begin_or_queue(id, action);
        None
    }

    fn send_replica_order(&self, id: WorkloadId, order: ReplicaOrder) {
        let Some(workload) = self.cluster.workload(id) else { return };
        self.shared.replica_keepers.send_order(workload, &self.shared.options.run_dir, order);
    }

    fn handle_keeper_message(&mut self, message: GuestKeeperMessage) -> Option<ExecutorReport> {
        match message {
            GuestKeeperMessage::NewReading(domain, reading) => {
                let report = self.guest_readings.update(&domain, *reading);
                for id in self.guest_readings.take_ready_workloads() {
                    self.begin_if_idle(id, WorkloadTask::Order(WorkloadAction::PollState));
                }
                report
            }
            GuestKeeperMessage::MemoryForGuests(bytes) => Some(ExecutorReport::GuestMemoryLimit(bytes)),
            GuestKeeperMessage::StateChanged(domain) => {
                self.poll_after_change(self.guest_readings.workload_of(&domain)?);
                None
            }
            GuestKeeperMessage::StepResult(..) => None,
        }
    }

    /// Begins `action` now, or queues it if it has to wait for the running task.
    fn begin_or_queue(&mut self, id: WorkloadId, action: WorkloadAction) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if !WorkloadTask::Order(action).is_read_only() {
            // The driver reports `MigratedAway` until the guest has run here again. If the stored condition
            // were reset, the next poll would report `MigratedAway` again, and the engine would assume a
            // second migration.
            if entry.guest_condition != GuestCondition::MigratedAway {
                entry.guest_condition = GuestCondition::Ordinary;
            }
            self.service_checks.end(id);
            entry.last_healthy_at = None;
            entry.exit_watcher = JoinSet::new();
        }
        // A start begins a period of fast polling. A workload that consists of a single guest does not need
        // that, because libvirt reports its exit.
        let is_single_guest = |workload: &Workload| workload.parts.len() == 1 && workload.has_guest();
        if action == WorkloadAction::Start && !self.cluster.workload(id).is_some_and(is_single_guest) {
            self.last_start_at = Instant::now();
        }
        let Some(running) = &entry.task else {
            self.begin_task(id, WorkloadTask::Order(action));
            return;
        };
        match OrderPrecedence::for_order(action, running.task) {
            OrderPrecedence::Interrupts => {
                if action == WorkloadAction::Kill && running.task == WorkloadTask::ReadAutostart {
                    self.autostart.note_read_interrupted(id);
                }
                entry.interrupt();
                self.begin_task(id, WorkloadTask::Order(action));
            }
            OrderPrecedence::Waits => {
                if action == WorkloadAction::Stop {
                    running.stop_sender.send_replace(true);
                }
                entry.queued_action = Some(action);
            }
            OrderPrecedence::Joins => {}
        }
    }

    /// Begins a task that the engine has not ordered, such as a periodic poll, unless the workload is busy. A
    /// skipped task is retried later.
    fn begin_if_idle(&mut self, id: WorkloadId, task: WorkloadTask) {
        if self.entries.get(&id).is_some_and(|entry| entry.task.is_none()) {
            self.begin_task(id, task);
        }
    }

    /// Spawns `task` for a workload that has no running task.
    fn begin_task(&mut self, id: WorkloadId, task: WorkloadTask) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let is_poll = task == WorkloadTask::Order(WorkloadAction::PollState);
        // The state is unknown while removed parts may be running, so a poll tries to stop them instead.
        let task =
            if is_poll && entry.parts.has_removed_parts() { WorkloadTask::StopRemovedParts } else { task };
        self.task_count += 1;
        let number = self.task_count;
        let hung_part_index = if task.is_read_only() { None } else { entry.hung_part_index.take() };
        let mut needs_pre_start_check = false;
        if task == WorkloadTask::Order(WorkloadAction::Start)
            && let Some(workload) = self.cluster.workload(id)
        {
            needs_pre_start_check = self.can_start.needs_pre_start_check(workload);
            self.can_start.note_start(workload);
        }
        let may_race_with_boot = is_poll
            && !entry.was_state_read
            && self.autostart.may_autostart(id)
            && self.agent_started_at.elapsed() < BOOT_WAIT_MAX;

        let (stop_sender, stop_signal) = StopSignal::new();
        let interrupted = entry.interrupted.take();
        let parts = entry.parts.clone();
        let cluster = self.cluster.clone();
        let shared = self.shared.clone();
        let poll_permits = self.poll_permits.clone();
        let finished_tasks = self.finished_tasks.clone();
        let reports = self.reports.clone();
        let handle = tokio::spawn(async move {
            if let Some(interrupted) = interrupted {
                // Wait until the interrupted task has terminated. Otherwise an interrupted start could spawn
                // a process after this task has killed all processes.
                drop(interrupted.await);
            }
            let mut pre_start_readiness = None;
            if needs_pre_start_check {
                let readiness =
                    tokio::time::timeout(READINESS_CHECK_TIMEOUT, parts.readiness(&cluster, id)).await;
                pre_start_readiness = Some(readiness.map_or(CanStart::Yes, |(_, can_start)| can_start));
            }
            let may_autostart_later = may_race_with_boot && may_be_booting(&shared).await;
            // Progress reports are only for operators, so they are dropped if the queue is full.
            let send_report = |report| drop(reports.try_send(ExecutorReport::Workload(id, report)));
            let request = TaskRequest { id, task, hung_part_index };
            let outcome = run_task(request, &parts, &cluster, &poll_permits, &send_report, stop_signal).await;
            let finished =
                FinishedTask { id, task_number: number, outcome, pre_start_readiness, may_autostart_later };
            // The receiver is dropped only when the agent shuts down.
            drop(finished_tasks.send(finished).await);
        });
        entry.task = Some(RunningTask { number, task, stop_sender, handle });
    }
}

#[cfg(test)]
mod tests;
