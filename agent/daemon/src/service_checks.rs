//! Runs the health checks of the *workloads* (VMs and services) on this host, to find out whether they still
//! answer.
//!
//! Each configured `check` has its own task, which uses the same probes as the host's own health monitoring.
//! This module only schedules the checks. `palisade_core::health::WorkloadChecks` combines their results into
//! the health of the workload.

use std::collections::BTreeMap;
use std::time::Duration;

use palisade_config::{Cluster, Probe, Workload, WorkloadCheck};
use palisade_core::action::ServiceHealth;
use palisade_core::health::{CheckSample, ProbeVerdict, WorkloadChecks};
use palisade_proto::{MAX_WORKLOADS, Time, WorkloadId, WorkloadSet};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::health::{HangGuard, ProbeContext, SharedHealth};

/// The capacity of the queue of results. A check does not run again until its result has been queued.
const MAX_QUEUED_RESULTS: usize = MAX_WORKLOADS;

/// The result of one check.
pub(crate) struct ServiceCheckResult {
    pub(crate) workload: WorkloadId,
    /// Identifies the set of tasks that has produced the result, so that a late result is ignored after the
    /// checks have been restarted.
    task_set_id: u64,
    sample: CheckSample,
}

/// The checks of all workloads that run on this host.
pub(crate) struct ServiceChecks {
    running: BTreeMap<WorkloadId, RunningChecks>,
    /// The hang guard of each check, by workload and check index. A guard keeps a hanging check from being
    /// started a second time, so it must outlive restarts of the workload.
    hang_guards: BTreeMap<(WorkloadId, usize), HangGuard>,
    result_sender: mpsc::Sender<ServiceCheckResult>,
    result_receiver: mpsc::Receiver<ServiceCheckResult>,
    last_task_set_id: u64,
    suspended: WorkloadSet,
}

struct RunningChecks {
    task_set_id: u64,
    checks: WorkloadChecks,
    /// Dropping this aborts the tasks. A program that a check has started runs on until it exits or times
    /// out.
    _tasks: JoinSet<()>,
}

impl ServiceChecks {
    pub(crate) fn new() -> Self {
        let (result_sender, result_receiver) = mpsc::channel(MAX_QUEUED_RESULTS);
        Self {
            running: BTreeMap::new(),
            hang_guards: BTreeMap::new(),
            result_sender,
            result_receiver,
            last_task_set_id: 0,
            suspended: WorkloadSet::EMPTY,
        }
    }

    /// Suspends the checks of exactly these workloads. The checks of a workload that is no longer suspended
    /// resume at the next call of [`Self::begin`].
    pub(crate) fn suspend(&mut self, ids: WorkloadSet) {
        self.running.retain(|id, _| !ids.contains(*id));
        self.suspended = ids;
    }

    /// Whether the workload's checks are suspended, because an operator has told the agent to stop managing
    /// it.
    pub(crate) fn is_suspended(&self, id: WorkloadId) -> bool {
        self.suspended.contains(id)
    }

    /// Waits for the next result, which should be passed to [`Self::handle_result`].
    pub(crate) async fn next_result(&mut self) -> Option<ServiceCheckResult> {
        self.result_receiver.recv().await
    }

    /// Starts the checks of a workload that runs on this host. Checks that are already running are restarted
    /// only if the workload has `just_started`.
    pub(crate) fn begin(&mut self, workload: &Workload, just_started: bool) {
        let id = workload.id;
        if workload.checks().next().is_none()
            || self.suspended.contains(id)
            || (!just_started && self.running.contains_key(&id))
        {
            return;
        }
        self.last_task_set_id += 1;
        let task_set_id = self.last_task_set_id;
        let checks = WorkloadChecks::new(workload, just_started, SharedHealth::now());
        let mut tasks = JoinSet::new();
        for (check_index, WorkloadCheck { probe, first_part_to_restart, .. }) in workload.checks().enumerate()
        {
            let guard = self.hang_guards.entry((id, check_index)).or_default().clone();
            let guest = workload.guest_for_check(first_part_to_restart).map(|guest| guest.domain.clone());
            let context = ProbeContext::for_workload(guard, workload.addresses().collect(), guest);
            tasks.spawn_local(run_check_loop(
                id,
                task_set_id,
                check_index,
                probe.clone(),
                context,
                self.result_sender.clone(),
            ));
        }
        self.running.insert(id, RunningChecks { task_set_id, checks, _tasks: tasks });
    }

    /// Stops the checks of a workload that no longer runs on this host, or is being started, stopped or
    /// moved.
    pub(crate) fn end(&mut self, id: WorkloadId) {
        self.running.remove(&id);
    }

    /// Applies a new configuration. Checks that have changed are stopped, and start again at the next call of
    /// [`Self::begin`].
    pub(crate) fn reload(&mut self, cluster: &Cluster) {
        let is_unchanged = |id: &WorkloadId, running: &mut RunningChecks| {
            cluster.workload(*id).is_some_and(|workload| running.checks.matches_workload(workload))
        };
        self.running.retain(is_unchanged);
        self.hang_guards.retain(|(id, _), _| cluster.workload(*id).is_some());
    }

    /// Whether the checks of the workload are running.
    pub(crate) fn is_running(&self, id: WorkloadId) -> bool {
        self.running.contains_key(&id)
    }

    /// Returns the last time at which a running workload was known to be healthy. If no checks are running
    /// for the workload, it is assumed to be healthy now.
    pub(crate) fn last_healthy_at(&self, id: WorkloadId) -> Option<Time> {
        self.running
            .get(&id)
            .map_or_else(|| Some(SharedHealth::now()), |running| running.checks.last_healthy_at())
    }

    /// Returns the latest failure of a check that the workload has not passed since it started.
    pub(crate) fn startup_failure(&self, id: WorkloadId) -> Option<&str> {
        self.running.get(&id)?.checks.startup_failure()
    }

    /// Processes a result. Returns the overall health of the workload if that has changed.
    pub(crate) fn handle_result(&mut self, check_result: &ServiceCheckResult) -> Option<ServiceHealth> {
        let running = self
            .running
            .get_mut(&check_result.workload)
            .filter(|running| running.task_set_id == check_result.task_set_id)?;
        running.checks.add_sample(&check_result.sample)
    }
}

/// Runs one check periodically, until the task is aborted.
async fn run_check_loop(
    id: WorkloadId,
    task_set_id: u64,
    check_index: usize,
    probe: Probe,
    mut context: ProbeContext,
    result_sender: mpsc::Sender<ServiceCheckResult>,
) {
    let mut next_run_at = Instant::now();
    let mut has_answered = false;
    let mut consecutive_failures = 0_u32;
    loop {
        sleep_until(next_run_at).await;
        let start = Instant::now();
        let started_at = SharedHealth::now();
        let sample = context.sample(&probe).await;
        let verdict = probe.grade_as_check(&sample).verdict;
        has_answered |= matches!(verdict, ProbeVerdict::Healthy | ProbeVerdict::Degraded);
        consecutive_failures =
            if verdict == ProbeVerdict::Failed { consecutive_failures.saturating_add(1) } else { 0 };
        let sample = CheckSample { check_index, started_at, ended_at: SharedHealth::now(), sample };
        if result_sender.send(ServiceCheckResult { workload: id, task_set_id, sample }).await.is_err() {
            return;
        }
        next_run_at = start
            + Duration::from_millis(WorkloadChecks::interval(&probe, has_answered, consecutive_failures).0);
    }
}
