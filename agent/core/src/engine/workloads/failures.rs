//! Counts the failures of each workload on this host, and decides when the host may try the workload again.
//!
//! After [`MAX_FAILURES`] failures, this host refuses the workload, so the *coordinator* (the member that
//! places workloads) chooses another host. If no other host can run the workload either, giving up would keep
//! it down even after the cause is gone. Each host then retries after a backoff that doubles with every
//! failure, so the hosts tend to take turns.

use palisade_proto::message::HealthClass;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::WorkloadTable;
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::Workload;

/// The number of failures after which this host refuses a workload.
pub(super) const MAX_FAILURES: u32 = 3;
/// A workload's failures are forgotten after this time without a new one.
const FAILURE_EXPIRY: Duration = Duration::secs(600);
/// The backoff after [`MAX_FAILURES`] failures.
const INITIAL_BACKOFF: Duration = Duration::secs(10);
/// The longest backoff. This limits how long a service stays down after the cause of its failures is gone.
const MAX_BACKOFF: Duration = Duration::secs(60);

/// The failures of one workload on this host.
///
/// A successful start does not reset the count, because a workload that dies two seconds after each start is
/// failing too.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct RecentFailures {
    pub(super) count: u32,
    pub(super) last_at: Time,
    /// How often the workload's guest (its virtual machine) was powered off. This is not part of `count`.
    #[serde(default)]
    power_off_count: u32,
}

impl RecentFailures {
    fn backoff_end(self) -> Time {
        self.last_at.after(backoff_after(self.count))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureSeverity {
    /// The workload may start here again until it has failed [`MAX_FAILURES`] times.
    Retryable,
    /// This host refuses the workload at once.
    Fatal,
}

impl WorkloadTable {
    pub(super) fn failure_count(&self, id: WorkloadId) -> u32 {
        self.failures.get(&id).map_or(0, |failures| failures.count)
    }

    /// Sets the time of the workload's last failure to `now`, without changing the count.
    pub(super) fn note_failure_time(&mut self, id: WorkloadId, now: Time) -> &mut RecentFailures {
        let failures =
            self.failures.entry(id).or_insert(RecentFailures { count: 0, last_at: now, power_off_count: 0 });
        failures.last_at = now;
        failures
    }
}

impl Engine {
    pub(super) fn count_failure(&mut self, id: WorkloadId, error: &str) {
        if self.guest(id).is_some_and(|guest| guest.was_powered_off) {
            self.record_guest_power_off(id, error);
        } else {
            self.record_workload_failure(id, error, FailureSeverity::Retryable);
        }
    }

    /// Records that a guest was powered off outside the agent, which never makes this host refuse it.
    ///
    /// SAFE-1: this host is not at fault, and an administrator may soon run `virsh start` here. After a
    /// failover, that would start a second instance.
    fn record_guest_power_off(&mut self, id: WorkloadId, error: &str) {
        let failures = self.workloads.note_failure_time(id, self.now);
        let count = failures.power_off_count.saturating_add(1);
        failures.power_off_count = count;

        let reason = WorkloadChangeReason::Failed { count };
        let detail = format!("{error}, because the VM was powered off ({reason})");
        self.workloads.last_failures.insert(id, detail.clone());
        self.record_workload_state(id, WorkloadState::Failed, detail, Some(reason));

        if count >= MAX_FAILURES {
            let workload = self.named_workload(id);
            let host = self.host_name(self.me.host);
            let message = format!(
                "workload {workload} failed {count} times on {host}: its VM was powered off, from inside or through \
                 libvirt, and is started there again each time. To keep it off, run `palisade workload stop {workload}`"
            );
            self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadFailed), message);
        }
    }

    /// Counts a failure after which this host refuses the workload, however few failures there were before.
    pub(super) fn give_up_workload(&mut self, id: WorkloadId, error: &str) {
        self.record_workload_failure(id, error, FailureSeverity::Fatal);
    }

    fn record_workload_failure(&mut self, id: WorkloadId, error: &str, severity: FailureSeverity) {
        let failures = self.workloads.note_failure_time(id, self.now);
        let count = failures.count.saturating_add(1);
        failures.count = match severity {
            FailureSeverity::Retryable => count,
            FailureSeverity::Fatal => count.max(MAX_FAILURES),
        };
        self.workloads.retry_allowed.remove(id);

        let reason = WorkloadChangeReason::Failed { count };
        let detail = format!("{error} ({reason})");
        self.workloads.last_failures.insert(id, detail.clone());
        self.record_workload_state(id, WorkloadState::Failed, detail, Some(reason));

        if severity == FailureSeverity::Fatal || count >= MAX_FAILURES {
            self.raise_workload_failed_alarm(id, count, error);
        }
    }

    fn raise_workload_failed_alarm(&mut self, id: WorkloadId, count: u32, error: &str) {
        let workload = self.named_workload(id);
        let host = self.host_name(self.me.host);
        let backoff = backoff_after(count);
        let summary = match count {
            1 => format!("workload {workload} failed on {host}, and is not restarted there"),
            _ => format!("workload {workload} failed {count} times on {host}"),
        };
        let message = format!(
            "{summary}: {error}. If no other host can run the workload, {host} tries again {backoff} after this \
             failure. Fix the cause, then run `palisade workload start {workload}`"
        );
        self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadFailed), message);
    }

    /// Whether this host currently refuses the workload because of its failures.
    pub(in crate::engine) fn has_failed_too_often(&self, id: WorkloadId) -> bool {
        self.workloads.failure_count(id) >= MAX_FAILURES && !self.workloads.retry_allowed.contains(id)
    }

    /// Forgets the failures that have expired, and allows the retries that are due.
    pub(in crate::engine) fn run_failure_backoff(&mut self) {
        for (id, failures) in self.workloads.failures.clone() {
            let expires_at = failures.last_at.after(FAILURE_EXPIRY);
            // The failures do not expire while the workload runs on a drained host (one that an operator
            // wants to empty). Once this host accepted the workload again, the drained host would hand it
            // over at once. That would interrupt a working service for a start that is likely to fail.
            if self.now >= expires_at && !self.runs_on_a_drained_host(id) {
                self.clear_failures(id);
                continue;
            }
            self.wake_at(expires_at);

            let may_retry = self.may_retry_failed_workload(id);
            if may_retry != self.workloads.retry_allowed.contains(id) {
                self.has_unsent_changes = true;
                if may_retry {
                    self.workloads.retry_allowed.insert(id);
                } else {
                    self.workloads.retry_allowed.remove(id);
                }
            }
        }
    }

    /// Whether this host should offer to retry the workload. Also schedules a wakeup for the end of the
    /// backoff.
    ///
    /// Several hosts can make this offer at the same time. A host does not withdraw its offer in response to
    /// another offer, because all hosts might then withdraw together. Instead, the coordinator chooses one
    /// host, and the others withdraw their offers once that host begins to start the workload.
    fn may_retry_failed_workload(&mut self, id: WorkloadId) -> bool {
        let is_already_allowed = self.workloads.retry_allowed.contains(id);
        if self.workloads.local_phases.contains_key(&id) {
            // No other host can start a workload whose file system is still mounted here.
            let is_only_host = self.workloads.blocked_stops.contains_key(&id);
            let is_retry_due = self.has_failed_too_often(id) && self.remaining_backoff(id).is_none();
            return is_already_allowed || (is_only_host && is_retry_due);
        }
        if self.is_any_host_busy(id) || mutant::is_active(Mutant::NeverRetryFailedWorkload) {
            return false;
        }
        let Some(retry_at) = self.next_retry_at(id) else { return is_already_allowed };
        self.wake_at(retry_at);
        is_already_allowed || self.now >= retry_at
    }

    /// Returns when this host retries a workload that has failed too often. Returns `None` if this host has
    /// no quorum, or if another host can run the workload.
    fn next_retry_at(&self, id: WorkloadId) -> Option<Time> {
        let failures = self.workloads.failures.get(&id).filter(|failures| failures.count >= MAX_FAILURES)?;
        let workload = self.cluster.workload(id)?;
        if !self.is_quorate(self.now) || self.could_run_on_other_member(workload) {
            return None;
        }
        Some(failures.backoff_end())
    }

    /// Returns the time until this host retries the workload, for the status.
    pub(in crate::engine) fn next_try_in(&self, id: WorkloadId, now: Time) -> Option<Duration> {
        if !self.has_failed_too_often(id) || self.is_any_host_busy(id) {
            return None;
        }
        Some(self.next_retry_at(id)?.since(now))
    }

    /// Returns how long this host would still wait before a retry if all other hosts were lost now.
    pub(in crate::engine) fn remaining_backoff(&self, id: WorkloadId) -> Option<Duration> {
        if !self.has_failed_too_often(id) {
            return None;
        }
        let backoff_end = self.workloads.failures.get(&id)?.backoff_end();
        if self.now < backoff_end { Some(backoff_end.since(self.now)) } else { None }
    }

    /// Whether another connected member could start the workload, even one that is drained or unhealthy.
    fn could_run_on_other_member(&self, workload: &Workload) -> bool {
        self.quorum.view().iter().any(|member| *member != self.me && self.could_run(workload, *member))
    }

    /// Whether the workload runs on another member that is drained and has no failed health probe.
    fn runs_on_a_drained_host(&self, id: WorkloadId) -> bool {
        self.quorum
            .view()
            .iter()
            .filter(|member| **member != self.me && self.is_drained(member.host))
            .filter_map(|member| self.heartbeat_of(*member))
            .any(|heartbeat| heartbeat.is_running(id) && heartbeat.health != HealthClass::Failed)
    }

    pub(super) fn clear_failures(&mut self, id: WorkloadId) {
        self.has_unsent_changes |= self.workloads.failures.remove(&id).is_some();
        self.workloads.retry_allowed.remove(id);
        self.workloads.last_failures.remove(&id);
        self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadFailed));
    }
}

fn backoff_after(failure_count: u32) -> Duration {
    // The limit only keeps the shift from overflowing.
    let doublings = failure_count.saturating_sub(MAX_FAILURES).min(u64::BITS / 2);
    Duration(INITIAL_BACKOFF.0.saturating_mul(1 << doublings).min(MAX_BACKOFF.0))
}
