//! Service checks: whether the workloads that run on this host answer, as their `check`s in the configuration ask. The kinds of checks are
//! those of the health probes. `palisade_core::health::WorkloadChecks` decides what the results mean.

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

/// Results that may wait: each check runs once at a time.
const RESULTS_MAX: usize = MAX_WORKLOADS;

/// The result of one check.
pub(crate) struct ServiceCheckResult {
    pub(crate) workload: WorkloadId,
    /// Tells this run of the workload from earlier ones.
    run: u64,
    result: CheckSample,
}

/// The checks of all workloads that run on this host.
pub(crate) struct ServiceChecks {
    running: BTreeMap<WorkloadId, RunningChecks>,
    /// A check that hangs keeps its guard, also over a restart of the workload. So the same check does not hang twice.
    guards: BTreeMap<(WorkloadId, usize), HangGuard>,
    results: mpsc::Sender<ServiceCheckResult>,
    checked: mpsc::Receiver<ServiceCheckResult>,
    runs: u64,
    suspended: WorkloadSet,
}

struct RunningChecks {
    run: u64,
    checks: WorkloadChecks,
    /// The tasks end when this is dropped. A program that is under way goes on to its end or its time-out.
    _tasks: JoinSet<()>,
}

impl ServiceChecks {
    pub(crate) fn new() -> Self {
        let (results, checked) = mpsc::channel(RESULTS_MAX);
        Self {
            running: BTreeMap::new(),
            guards: BTreeMap::new(),
            results,
            checked,
            runs: 0,
            suspended: WorkloadSet::EMPTY,
        }
    }

    /// Ends the checks of these workloads. Those of all others begin again after the next look.
    pub(crate) fn suspend(&mut self, ids: WorkloadSet) {
        self.running.retain(|id, _| !ids.contains(*id));
        self.suspended = ids;
    }

    /// Whether the workload is unmanaged.
    pub(crate) fn is_suspended(&self, id: WorkloadId) -> bool {
        self.suspended.contains(id)
    }

    /// The next result, for [`Self::handle_result`].
    pub(crate) async fn next_result(&mut self) -> Option<ServiceCheckResult> {
        self.checked.recv().await
    }

    /// The workload runs on this host. If it was `started` a moment ago, its checks begin anew.
    pub(crate) fn begin(&mut self, workload: &Workload, started: bool) {
        let id = workload.id;
        if workload.checks().next().is_none()
            || self.suspended.contains(id)
            || (!started && self.running.contains_key(&id))
        {
            return;
        }
        self.runs += 1;
        let run = self.runs;
        let checks = WorkloadChecks::new(workload, started, SharedHealth::now());
        let mut tasks = JoinSet::new();
        for (check, WorkloadCheck { probe, first_part_to_restart: from, .. }) in workload.checks().enumerate()
        {
            let guard = self.guards.entry((id, check)).or_default().clone();
            let guest = workload.guest_for_check(from).map(|guest| guest.domain.clone());
            let context = ProbeContext::for_workload(guard, workload.addresses().collect(), guest);
            tasks.spawn_local(repeat((id, run, check), probe.clone(), context, self.results.clone()));
        }
        self.running.insert(id, RunningChecks { run, checks, _tasks: tasks });
    }

    /// The workload no longer runs on this host, or is being started, stopped or moved.
    pub(crate) fn end(&mut self, id: WorkloadId) {
        self.running.remove(&id);
    }

    /// Takes another configuration. If the checks of a workload have changed, they begin anew after the next look at the workload.
    pub(crate) fn reload(&mut self, cluster: &Cluster) {
        let same = |id: &WorkloadId, running: &mut RunningChecks| {
            cluster.workload(*id).is_some_and(|workload| running.checks.matches_workload(workload))
        };
        self.running.retain(same);
        self.guards.retain(|(id, _), _| cluster.workload(*id).is_some());
    }

    /// Whether the checks of the workload run.
    pub(crate) fn is_running(&self, id: WorkloadId) -> bool {
        self.running.contains_key(&id)
    }

    /// Until when a workload that runs here is known to have been well: by its checks, or now if it has none.
    pub(crate) fn last_healthy_at(&self, id: WorkloadId) -> Option<Time> {
        self.running
            .get(&id)
            .map_or_else(|| Some(SharedHealth::now()), |running| running.checks.last_healthy_at())
    }

    /// Takes a result, and returns what all checks of the workload come to if that has changed.
    pub(crate) fn handle_result(&mut self, checked: &ServiceCheckResult) -> Option<ServiceHealth> {
        let running = self.running.get_mut(&checked.workload).filter(|running| running.run == checked.run)?;
        running.checks.add_sample(&checked.result)
    }
}

async fn repeat(
    (id, run, check): (WorkloadId, u64, usize),
    probe: Probe,
    mut context: ProbeContext,
    results: mpsc::Sender<ServiceCheckResult>,
) {
    let mut next = Instant::now();
    let (mut answered, mut failures) = (false, 0_u32);
    loop {
        sleep_until(next).await;
        let (begin, begun) = (Instant::now(), SharedHealth::now());
        let sample = context.sample(&probe).await;
        let grade = probe.grade_as_check(&sample).verdict;
        answered |= matches!(grade, ProbeVerdict::Healthy | ProbeVerdict::Degraded);
        failures = if grade == ProbeVerdict::Failed { failures.saturating_add(1) } else { 0 };
        let result =
            CheckSample { check_index: check, started_at: begun, ended_at: SharedHealth::now(), sample };
        if results.send(ServiceCheckResult { workload: id, run, result }).await.is_err() {
            return;
        }
        next = begin + Duration::from_millis(WorkloadChecks::interval(&probe, answered, failures).0);
    }
}
