//! The executor of workloads. It takes the engine's orders for the workloads of this host, carries them out, and reports what it has read
//! afterwards. It never decides which workload runs on which host, nor whether a start is safe.
//!
//! At most one [`WorkloadTask`] is under way with each workload. [`WorkloadExecutor::handle_order`] and [`OrderPrecedence::for_order`] say what happens to a second one.
//! An order may take hours, so the executor runs beside the run loop.

mod outcomes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::guests::{GuestKeeperMessage, has_arrived_by_migration};
use palisade_config::{Cluster, PartKind};
use palisade_core::action::{ReplicaOrder, WorkloadAction};
use palisade_core::guest::GuestCondition;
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
use super::task::{OrderPrecedence, RunningTask, TaskOutcome, WorkloadTask, run_task};
use super::{PartSpec, WorkloadOptions, WorkloadSpec};
use crate::service_checks::ServiceChecks;

/// Orders that may wait: a kill of every workload while each has another order queued, twice over.
pub(crate) const QUEUED_WORK_MAX: usize = 4 * MAX_WORKLOADS;
/// Reports that may wait for the run loop.
pub(crate) const QUEUED_REPORTS_MAX: usize = 2 * MAX_WORKLOADS;
/// Results that may wait for the executor: each workload has at most one task under way and one that was just interrupted.
const OUTCOMES_MAX: usize = 2 * MAX_WORKLOADS;
/// How often the executor looks at each workload that may run on this host (L1).
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often the executor looks right after a start, and after a kill or look that failed.
const LOOK_SOON: Duration = Duration::from_secs(2);
/// For how long after a start of the agent or of a workload the looks come sooner. A workload that ends soon after its start is then soon
/// started again.
const EARLY: Duration = Duration::from_secs(20);
/// How often the executor reads whether workloads would start by themselves (L2).
const AUTOSTART: Duration = Duration::from_secs(30);
/// For how long after the start of the agent the first look at a workload with an autostart waits for the end of the boot.
const BOOT_MAX: Duration = Duration::from_secs(30);
/// Looks at the same time. Each may start a process, and 256 processes at once would slow down the host.
const LOOKS_AT_ONCE: usize = 8;
/// A reading of what is in doubt delays a start by no more than this.
const READING_BEFORE_START: Duration = Duration::from_secs(1);

/// A message of the run loop to the executor.
#[derive(Debug)]
pub(crate) enum ExecutorMessage {
    /// An order of the engine.
    WorkloadOrder(WorkloadId, WorkloadAction),
    /// An order of the engine about the copies of a workload's data.
    ReplicaOrder(WorkloadId, ReplicaOrder),
    /// Another configuration, and the workloads that run on this host.
    Reload(Arc<Cluster>, WorkloadSet),
    /// What operators want left alone.
    SetUnmanaged { unmanaged: WorkloadSet, is_disarmed: bool },
    /// Why this host must not start these workloads, by their names.
    RestoredElsewhere(BTreeMap<String, String>),
}

/// Runs until `work` closes. It looks at every configured workload first, because a host that has just started sends no heartbeat before
/// the engine knows the state of all workloads.
pub(crate) async fn run(
    cluster: Arc<Cluster>,
    me: HostId,
    options: WorkloadOptions,
    mut work: mpsc::Receiver<ExecutorMessage>,
    reports: mpsc::Sender<ExecutorReport>,
) {
    let (mut executor, mut ended) =
        WorkloadExecutor::new(Arc::new(SharedDriverState::new(options)), cluster, me, reports.clone());
    let mut look = interval_at(executor.last_start + LOOK_SOON, LOOK_SOON);
    let mut autostart = interval(AUTOSTART);
    for timer in [&mut look, &mut autostart] {
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    }
    let mut looked = executor.last_start;
    let copies_ended = executor.host.replica_keepers.workload_ended.clone();
    let mut news = Vec::new();
    loop {
        for report in std::mem::take(&mut executor.unread).into_iter().chain(news) {
            for report in executor.last_healthy_report(&report).into_iter().chain([report]) {
                // The channel is closed only when the agent ends.
                if reports.send(report).await.is_err() {
                    return;
                }
            }
        }
        news = tokio::select! {
            biased;
            work = work.recv() => match work {
                Some(ExecutorMessage::WorkloadOrder(id, act)) => executor.handle_order(id, act).into_iter().collect(),
                Some(ExecutorMessage::ReplicaOrder(id, order)) => {
                    executor.copy(id, order);
                    Vec::new()
                }
                Some(ExecutorMessage::SetUnmanaged { unmanaged, is_disarmed }) => {
                    executor.service_checks.suspend(unmanaged);
                    executor.host.options.addresses.set_disarmed(is_disarmed);
                    Vec::new()
                }
                Some(ExecutorMessage::RestoredElsewhere(obstacles)) => {
                    executor.can_start.restored_elsewhere = obstacles;
                    executor.read_autostart();
                    Vec::new()
                }
                Some(ExecutorMessage::Reload(cluster, running)) => {
                    executor.reload(cluster, &running);
                    Vec::new()
                }
                None => return,
            },
            Some(ended) = ended.recv() => executor.handle_finished_task(ended),
            Some(checked) = executor.service_checks.next_result() => executor.handle_check_result(&checked).into_iter().collect(),
            Some(message) = executor.from_keeper.1.recv() => executor.take_from_keeper(message).into_iter().collect(),
            Some(id) = executor.changed.1.recv() => {
                if !(executor.has_unit(id) && executor.packages.may_have_stopped_unit()) {
                    executor.look_again(id);
                }
                Vec::new()
            }
            _ = look.tick() => {
                if executor.expects_changes() || looked.elapsed() >= POLL_INTERVAL {
                    looked = Instant::now();
                    executor.look_regularly();
                    executor.can_start.doubted_workloads().into_iter().for_each(|id| executor.read_autostart_of(id));
                }
                executor.can_start.unstartable_workloads().into_iter().for_each(|id| executor.read_autostart_of(id));
                Vec::new()
            }
            () = copies_ended.notified() => {
                executor.poll_workloads();
                Vec::new()
            }
            _ = autostart.tick() => {
                executor.read_autostart();
                Vec::new()
            }
        };
    }
}

/// A workload of the configuration, and what the executor does with it.
struct Entry {
    spec: WorkloadSpec,
    parts: Arc<WorkloadParts>,
    task: Option<RunningTask>,
    /// The task that was interrupted last. The next task begins when this one has ended.
    interrupted: Option<JoinHandle<()>>,
    /// The order that begins when the task has ended.
    queued_action: Option<WorkloadAction>,
    /// Why a start failed that may have left something running. It is killed until it reads as stopped, and only then has the start failed.
    failed_start_reason: Option<String>,
    /// Whether the last stop or kill has failed, and the workload has not read as stopped since.
    is_stop_unconfirmed: bool,
    /// Whether the state of the workload was read since the agent has started or has taken this configuration.
    was_state_read: bool,
    /// Until when it is known to have been well, since the last order.
    last_healthy_at: Option<palisade_proto::Time>,
    /// The position of the part that hangs, by the last verdict of the checks.
    hung_part_index: Option<u8>,
    /// Whether the last look has found any of it.
    was_found_at_last_poll: bool,
    /// The condition of its guest, as the engine knows it.
    guest_condition: GuestCondition,
    /// While it runs: the task that learns of the end of a part. It ends when this is dropped.
    exit_watcher: JoinSet<()>,
}

impl Entry {
    fn new(spec: WorkloadSpec, host: &Arc<SharedDriverState>) -> Self {
        Self {
            parts: Arc::new(WorkloadParts::new(&spec, host)),
            spec,
            task: None,
            interrupted: None,
            queued_action: None,
            failed_start_reason: None,
            is_stop_unconfirmed: false,
            was_state_read: false,
            last_healthy_at: None,
            hung_part_index: None,
            was_found_at_last_poll: false,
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

/// A task has ended by itself.
struct FinishedTask {
    id: WorkloadId,
    task_number: u64,
    outcome: TaskOutcome,
    /// The reading right before a start. Only a doubt that has lasted until then is disproved by it.
    can_start_before_task: Option<CanStart>,
    /// Whether the boot could still start the workload after this look.
    boot_may_still_autostart: bool,
}

struct WorkloadExecutor {
    me: HostId,
    cluster: Arc<Cluster>,
    host: Arc<SharedDriverState>,
    entries: BTreeMap<WorkloadId, Entry>,
    autostart: AutostartSettings,
    /// Whether this host could start each workload.
    can_start: CanStartCache,
    /// Of the workloads that run on this host.
    service_checks: ServiceChecks,
    guest_readings: GuestReadings,
    /// The reports about the new guests of a configuration. The engine gets them before any look at these guests.
    unread: Vec<ExecutorReport>,
    from_keeper: (mpsc::Sender<GuestKeeperMessage>, mpsc::Receiver<GuestKeeperMessage>),
    /// The workloads of which a part may have ended.
    changed: (mpsc::Sender<WorkloadId>, mpsc::Receiver<WorkloadId>),
    packages: PackageManagerWatch,
    looks: Arc<Semaphore>,
    /// Tasks that were begun.
    tasks: u64,
    /// When the agent was started.
    started: Instant,
    /// When the agent or a workload was last started.
    last_start: Instant,
    ended: mpsc::Sender<FinishedTask>,
    reports: mpsc::Sender<ExecutorReport>,
}

impl WorkloadExecutor {
    fn new(
        host: Arc<SharedDriverState>,
        cluster: Arc<Cluster>,
        me: HostId,
        reports: mpsc::Sender<ExecutorReport>,
    ) -> (Self, mpsc::Receiver<FinishedTask>) {
        let (ended, receiver) = mpsc::channel(OUTCOMES_MAX);
        let mut executor = Self {
            me,
            cluster: cluster.clone(),
            can_start: CanStartCache::new(&host.options.run_dir),
            host,
            entries: BTreeMap::new(),
            autostart: AutostartSettings::default(),
            service_checks: ServiceChecks::new(),
            guest_readings: GuestReadings::default(),
            unread: Vec::new(),
            from_keeper: mpsc::channel(QUEUED_REPORTS_MAX),
            changed: mpsc::channel(MAX_WORKLOADS),
            packages: PackageManagerWatch::default(),
            looks: Arc::new(Semaphore::new(LOOKS_AT_ONCE)),
            tasks: 0,
            started: Instant::now(),
            last_start: Instant::now(),
            ended,
            reports,
        };
        executor.reload(cluster, &WorkloadSet::EMPTY);
        (executor, receiver)
    }

    /// Takes another configuration. The engine accepts none that removes a workload which runs on this host, and only added or removed parts
    /// for those that are `running`. So only a look can be under way with any other workload that has changed, and the look has not seen
    /// what the new configuration names (SAFE-1).
    fn reload(&mut self, cluster: Arc<Cluster>, running: &WorkloadSet) {
        let mut old = std::mem::take(&mut self.entries);
        for workload in &cluster.workloads {
            let spec = WorkloadSpec::from(workload);
            let mut entry = match old.remove(&workload.id) {
                Some(entry) if entry.spec == spec => entry,
                Some(mut entry) => {
                    if entry.task.as_ref().is_some_and(|running| running.task.is_read_only()) {
                        entry.interrupt();
                    }
                    let parts = match running.contains(workload.id) || entry.parts.has_removed_parts() {
                        true => entry.parts.with_changed_spec(&entry.spec, &spec, &self.host),
                        false => WorkloadParts::new(&spec, &self.host),
                    };
                    Entry { parts: Arc::new(parts), spec, exit_watcher: JoinSet::new(), ..entry }
                }
                None => Entry::new(spec, &self.host),
            };
            entry.was_state_read = false;
            self.entries.insert(workload.id, entry);
        }
        self.host.replica_keepers.configure(&cluster, self.me, &self.host.options.run_dir, &self.reports);
        let guests = self.host.guest_keeper.configure(&cluster, self.me, &self.host, &self.from_keeper.0);
        self.unread.extend(self.guest_readings.reload(&cluster, guests));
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
        // SAFE-9: whether a workload would start by itself is known before the last look ends, so before a new life may send heartbeats.
        self.read_autostart();
    }

    /// Takes an order of the engine. The newest order replaces one that still waits. The rules are these and those of [`OrderPrecedence::for_order`].
    fn handle_order(&mut self, id: WorkloadId, act: WorkloadAction) -> Option<ExecutorReport> {
        let Some(entry) = self.entries.get_mut(&id) else {
            return Some(ExecutorReport::Workload(id, not_begun_report(act, "no such workload".to_owned())));
        };
        entry.queued_action = None;
        match act {
            // SAFE-1: what a failed start has left is killed first. The kill then reports that this start has failed, too, and another host
            // may start the workload.
            WorkloadAction::Start | WorkloadAction::Restart { .. } if entry.failed_start_reason.is_some() => {
                return None;
            }
            // The engine no longer waits for a start, but for this order.
            WorkloadAction::Stop | WorkloadAction::Kill => entry.failed_start_reason = None,
            WorkloadAction::Start
            | WorkloadAction::Restart { .. }
            | WorkloadAction::PollState
            | WorkloadAction::Resume
            | WorkloadAction::Migrate { .. } => {}
        }
        self.begin_or_queue(id, act);
        None
    }

    fn copy(&self, id: WorkloadId, order: ReplicaOrder) {
        let Some(workload) = self.cluster.workload(id) else { return };
        self.host.replica_keepers.send_order(workload, &self.host.options.run_dir, order);
    }

    fn take_from_keeper(&mut self, message: GuestKeeperMessage) -> Option<ExecutorReport> {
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
                self.look_again(self.guest_readings.workload_of(&domain)?);
                None
            }
            GuestKeeperMessage::StepResult(..) => None,
        }
    }

    /// Looks at a workload whose state may have changed. A task that does more than read takes a reading at its own end.
    fn look_again(&mut self, id: WorkloadId) {
        let only_reads =
            |entry: &Entry| entry.task.as_ref().is_none_or(|running| running.task.is_read_only());
        if self.entries.get(&id).is_some_and(|entry| entry.queued_action.is_none() && only_reads(entry)) {
            self.begin_or_queue(id, WorkloadAction::PollState);
        }
    }

    /// Learns of the end of a running workload's parts without a look. A watcher that has failed begins anew here.
    fn watch_for_exit(&mut self, id: WorkloadId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.exit_watcher.try_join_next();
        if entry.exit_watcher.is_empty() {
            let (parts, changed) = (entry.parts.clone(), self.changed.0.clone());
            // Without room, the next regular look comes instead.
            entry
                .exit_watcher
                .spawn(async move { parts.watch_for_exit(&|| changed.try_send(id).unwrap_or(())).await });
        }
    }

    fn begin_or_queue(&mut self, id: WorkloadId, act: WorkloadAction) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if !WorkloadTask::Order(act).is_read_only() {
            // The driver says this until the guest has run here again, and the engine would take it for a new migration.
            if entry.guest_condition != GuestCondition::MigratedAway {
                entry.guest_condition = GuestCondition::Ordinary;
            }
            self.service_checks.end(id);
            (entry.last_healthy_at, entry.exit_watcher) = (None, JoinSet::new());
        }
        // libvirt reports the end of a guest by itself.
        if act == WorkloadAction::Start
            && !self.cluster.workload(id).is_some_and(|one| one.parts.len() == 1 && one.has_guest())
        {
            self.last_start = Instant::now();
        }
        let Some(running) = &entry.task else { return self.begin(id, WorkloadTask::Order(act)) };
        match OrderPrecedence::for_order(act, running.task) {
            OrderPrecedence::Interrupts => {
                if (act, running.task) == (WorkloadAction::Kill, WorkloadTask::ReadAutostart) {
                    self.autostart.note_read_interrupted(id);
                }
                entry.interrupt();
                self.begin(id, WorkloadTask::Order(act));
            }
            OrderPrecedence::Waits => {
                if act == WorkloadAction::Stop {
                    running.stop_sender.send_replace(true);
                }
                entry.queued_action = Some(act);
            }
            OrderPrecedence::Joins => {}
        }
    }

    /// Begins a task of the executor itself, unless another one is under way. It then comes in the next round.
    fn begin_if_idle(&mut self, id: WorkloadId, task: WorkloadTask) {
        if self.entries.get(&id).is_some_and(|entry| entry.task.is_none()) {
            self.begin(id, task);
        }
    }

    fn begin(&mut self, id: WorkloadId, task: WorkloadTask) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let is_look = task == WorkloadTask::Order(WorkloadAction::PollState);
        let task =
            if is_look && entry.parts.has_removed_parts() { WorkloadTask::StopRemovedParts } else { task };
        self.tasks += 1;
        let number = self.tasks;
        let hangs = if task.is_read_only() { None } else { entry.hung_part_index.take() };
        let (stops, awaits) = StopSignal::new();
        let (parts, interrupted) = (entry.parts.clone(), entry.interrupted.take());
        let (cluster, looks) = (self.cluster.clone(), self.looks.clone());
        let (ended, reports) = (self.ended.clone(), self.reports.clone());
        let tests_doubt = task == WorkloadTask::Order(WorkloadAction::Start)
            && cluster
                .workload(id)
                .is_some_and(|workload| self.can_start.would_start_disprove_doubt(workload));
        let awaits_boot = is_look
            && !entry.was_state_read
            && self.autostart.may_autostart(id)
            && self.started.elapsed() < BOOT_MAX;
        let host = self.host.clone();
        let handle = tokio::spawn(async move {
            if let Some(interrupted) = interrupted {
                // A start that was interrupted must not start a process after the kill has ended all processes.
                drop(interrupted.await);
            }
            let mut before_start = None;
            if tests_doubt {
                let reading = tokio::time::timeout(READING_BEFORE_START, parts.readiness(&cluster, id)).await;
                before_start = Some(reading.map_or(CanStart::Yes, |(_, can_start)| can_start));
            }
            let is_before_autostart = awaits_boot && may_be_booting(&host).await;
            // Only operators read this, so nothing waits until there is room for it.
            let tell = |report| drop(reports.try_send(ExecutorReport::Workload(id, report)));
            let outcome = run_task((id, task, hangs), &parts, &cluster, &looks, &tell, awaits).await;
            // The executor is gone only when the agent ends.
            drop(
                ended
                    .send(FinishedTask {
                        id,
                        task_number: number,
                        outcome,
                        can_start_before_task: before_start,
                        boot_may_still_autostart: is_before_autostart,
                    })
                    .await,
            );
        });
        entry.task = Some(RunningTask { number, task, stop_sender: stops, handle });
    }

    /// Whether the state of a workload is likely to change soon, or is not known yet.
    fn expects_changes(&self) -> bool {
        self.last_start.elapsed() < EARLY
            || self.entries.values().any(|entry| {
                entry.failed_start_reason.is_some()
                    || entry.is_stop_unconfirmed
                    || !entry.was_state_read
                    || entry.parts.first_added_index_if_due().is_some()
            })
    }

    /// Looks at each workload that may run here. On hosts where a workload may not run, one look has to show that it does not. But a
    /// person can migrate a guest there.
    fn poll_workloads(&mut self) {
        self.look_except(|_, _| false);
    }

    fn look_regularly(&mut self) {
        let spares_units = self.packages.is_busy();
        self.look_except(|executor, id| spares_units && executor.has_unit(id));
    }

    /// Whether this workload runs here, and a package may stop a part of it.
    fn has_unit(&self, id: WorkloadId) -> bool {
        let is_unit = |part: &PartSpec| matches!(part.kind, PartKind::Systemd(_));
        self.entries
            .get(&id)
            .is_some_and(|entry| !entry.exit_watcher.is_empty() && entry.spec.parts.iter().any(is_unit))
    }

    fn look_except(&mut self, is_spared: impl Fn(&Self, WorkloadId) -> bool) {
        let may_run_here =
            |id: &WorkloadId| self.cluster.workload(*id).is_some_and(|one| one.hosts.contains(&self.me));
        let is_visited = |id: &WorkloadId| match self.cluster.workload(*id).map(|one| one.parts.as_slice()) {
            Some([part]) => {
                matches!(&part.kind, PartKind::Libvirt(guest) if has_arrived_by_migration(&guest.domain))
            }
            Some(_) | None => false,
        };
        let here = self.entries.iter().filter(|(id, entry)| {
            may_run_here(id)
                || !entry.was_state_read
                || entry.is_stop_unconfirmed
                || entry.was_found_at_last_poll
                || is_visited(id)
        });
        let here = here.filter(|(id, _)| !is_spared(self, **id));
        let here: Vec<_> = here.map(|(id, entry)| (*id, entry.failed_start_reason.is_some())).collect();
        for (id, has_leftover) in here {
            if has_leftover {
                self.begin_or_queue(id, WorkloadAction::Kill);
            } else {
                self.begin_if_idle(id, WorkloadTask::Order(WorkloadAction::PollState));
            }
        }
    }

    /// Reads the setting of all workloads: they must not start by themselves on hosts where they may not run, either.
    fn read_autostart(&mut self) {
        self.entries
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| self.read_autostart_of(id));
    }

    fn read_autostart_of(&mut self, id: WorkloadId) {
        if self.entries.get(&id).is_some_and(|entry| entry.task.is_some()) {
            self.autostart.postpone_read(id);
        }
        self.begin_if_idle(id, WorkloadTask::ReadAutostart);
    }
}

#[cfg(test)]
mod tests;
