//! Workloads that fail on this host: when another host is to have them, and when this host tries again.
//!
//! A workload that fails too often here is left to the other hosts. Once none of them can run it either, the cause may be gone at any time.
//! So each host then tries again, after a rest that grows with each failure. The host that failed least recently comes first by that.

use palisade_proto::message::HealthClass;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Time, WorkloadId, mutant};

use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::Workload;

/// After so many failures within [`FAILURE_MEMORY`] another host is placed (ARCHITECTURE, "Workloads").
pub(super) const MAX_FAILURES: u32 = 3;

/// After so long without a failure, those before it count no more.
const FAILURE_MEMORY: Duration = Duration::secs(600);

/// Where no other host can run it, a workload is tried again so long after it failed too often. Each further failure doubles this rest, up to
/// [`RETRY_REST_MAX`]: for so long a service may stay down once the cause is gone.
const RETRY_REST: Duration = Duration::secs(10);
const RETRY_REST_MAX: Duration = Duration::secs(60);

impl Engine {
    pub(super) fn count_failure(&mut self, id: WorkloadId, why: &str) {
        self.fail(id, why, false);
    }

    /// This failure is enough: another host is to run the workload.
    pub(super) fn give_up_workload(&mut self, id: WorkloadId, why: &str) {
        self.fail(id, why, true);
    }

    fn fail(&mut self, id: WorkloadId, why: &str, is_enough: bool) {
        let (failures, last) = self.workloads.failures.entry(id).or_insert((0, self.now));
        let count = failures.saturating_add(1);
        *failures = if is_enough { count.max(MAX_FAILURES) } else { count };
        *last = self.now;
        self.workloads.retry_allowed.remove(id);
        let reason = WorkloadChangeReason::Failed { count };
        let detail = format!("{why} ({reason})");
        self.workloads.last_failures.insert(id, detail.clone());
        self.record_workload_state(id, WorkloadState::Failed, detail, Some(reason));
        if is_enough || count >= MAX_FAILURES {
            let (workload, host, rest) =
                (self.named_workload(id), self.host_name(self.me.host), retry_rest(count));
            let failed = match count {
                1 => format!("workload {workload} failed on {host}, and does not start again there"),
                _ => format!("workload {workload} failed {count} times on {host}"),
            };
            let what = format!(
                "{failed}: {why}. If no other host can run the workload, {host} tries again {rest} after this \
                 failure. Repair the cause, then run `palisade workload start {workload}`"
            );
            self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadFailed), what);
        }
    }

    /// Whether it failed so often that it is not started here now.
    pub(in crate::engine) fn has_failed_too_often(&self, id: WorkloadId) -> bool {
        self.workloads.failures.get(&id).is_some_and(|(count, _)| *count >= MAX_FAILURES)
            && !self.workloads.retry_allowed.contains(id)
    }

    /// Failures are counted within a window, also across successful starts: a workload that dies two seconds after each start has failed
    /// as well.
    pub(in crate::engine) fn run_failure_backoff(&mut self) {
        let failures: Vec<(WorkloadId, Time)> =
            self.workloads.failures.iter().map(|(id, (_, last))| (*id, *last)).collect();
        for (id, last) in failures {
            let forgotten_at = last.after(FAILURE_MEMORY);
            if self.now >= forgotten_at && !self.runs_on_a_drained_host(id) {
                self.clear_failures(id);
                continue;
            }
            self.wake_at(forgotten_at);
            let retried = self.may_retry(id);
            if retried != self.workloads.retry_allowed.contains(id) {
                self.has_unsent_changes = true;
                if retried {
                    self.workloads.retry_allowed.insert(id);
                } else {
                    self.workloads.retry_allowed.remove(id);
                }
            }
        }
    }

    /// Several hosts may find at once that none of the others can run it. So a host that may try again does not give that up because another
    /// one may as well: the coordinator chooses one of them.
    fn may_retry(&mut self, id: WorkloadId) -> bool {
        let retried = self.workloads.retry_allowed.contains(id);
        if self.workloads.local_phases.contains_key(&id) {
            return retried;
        }
        if self.is_any_host_busy(id) || mutant::is_active(Mutant::FailedStaysBarred) {
            return false;
        }
        let Some(at) = self.next_try(id) else { return retried };
        self.wake_at(at);
        retried || self.now >= at
    }

    /// When this host starts again what failed too often here. `None`: another host can run it.
    fn next_try(&self, id: WorkloadId) -> Option<Time> {
        let (count, last) = self.workloads.failures.get(&id).filter(|(count, _)| *count >= MAX_FAILURES)?;
        let workload = self.cluster.workload(id)?;
        let alone = self.is_quorate(self.now) && !self.others_could_run(workload);
        alone.then(|| last.after(retry_rest(*count)))
    }

    /// For `status`: how long until this host tries again.
    pub(in crate::engine) fn next_try_in(&self, id: WorkloadId, now: Time) -> Option<Duration> {
        let waits = self.has_failed_too_often(id) && !self.is_any_host_busy(id);
        let at = self.next_try(id).filter(|_| waits)?;
        Some(if now < at { at.since(now) } else { Duration(0) })
    }

    /// How long this host would still rest if all other hosts were lost now.
    pub(in crate::engine) fn remaining_backoff(&self, id: WorkloadId) -> Option<Duration> {
        let (count, last) = self.workloads.failures.get(&id).filter(|_| self.has_failed_too_often(id))?;
        let end = last.after(retry_rest(*count));
        (self.now < end).then(|| end.since(self.now))
    }

    /// Whether another host of the view may start it, also one that is drained or fails.
    fn others_could_run(&self, workload: &Workload) -> bool {
        self.quorum.view().iter().any(|on| *on != self.me && self.could_run(workload, *on))
    }

    /// A drained host gives a workload away as soon as another host takes it. The service works there, so it is not stopped for another try
    /// here before an operator has said that the cause is repaired.
    fn runs_on_a_drained_host(&self, id: WorkloadId) -> bool {
        let mut others = self.quorum.view().iter().filter(|on| **on != self.me && self.is_drained(on.host));
        others.any(|on| {
            self.heartbeat_of(*on)
                .is_some_and(|said| said.is_running(id) && said.health != HealthClass::Failed)
        })
    }

    pub(super) fn clear_failures(&mut self, id: WorkloadId) {
        self.has_unsent_changes |= self.workloads.failures.remove(&id).is_some();
        self.workloads.retry_allowed.remove(id);
        self.workloads.last_failures.remove(&id);
        self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadFailed));
    }
}

fn retry_rest(failures: u32) -> Duration {
    let doubled = failures.saturating_sub(MAX_FAILURES).min(u64::BITS / 2);
    Duration(RETRY_REST.0.saturating_mul(1 << doubled).min(RETRY_REST_MAX.0))
}
