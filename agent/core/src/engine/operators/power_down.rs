//! Prepares this host for a shutdown, for example before the battery of its UPS runs out
//! (`witness/proto/PROTOCOL.md`, "Power-down").
//!
//! The host takes no more workloads, and stops its own within a deadline. In the first half of that time, a
//! workload waits for those that depend on it. In the second half, all remaining workloads stop in parallel,
//! and at the deadline they are killed. The host stays a member throughout, so that its vote and its replicas
//! serve the other hosts until they have stopped their workloads too.
//!
//! The order is forgotten at the next boot, so nothing has to be undone when the power returns.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time, WorkloadId};

use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::persisted::PowerDownTimes;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};
use crate::status::PowerDownStatus;
use palisade_config::{KILL_TIMEOUT, Workload};

/// The delay before the first workload stops. This gives the other hosts on the same UPS time to receive
/// their orders too. Without the delay, a stopped workload could restart on a host that is also about to shut
/// down.
const DELAY_BEFORE_FIRST_STOP: Duration = Duration::secs(2);
/// If the host is still running this long after it became ready to shut down, the order expires, and the host
/// accepts workloads again.
const ORDER_EXPIRY_AFTER_READY: Duration = Duration::secs(300);
const MAX_POWER_DOWN_TIMEOUT: Duration = Duration::secs(24 * 3600);

impl Engine {
    /// Orders this host to stop its workloads within `timeout`. A timeout of zero cancels the order, and a
    /// repeated order can only bring the deadline forward.
    ///
    /// The order needs neither a quorum nor a working journal, because the power fails either way.
    pub(super) fn order_power_down(&mut self, timeout: Duration) -> Result<String, RequestRefusedError> {
        if timeout > MAX_POWER_DOWN_TIMEOUT {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_POWER_DOWN_TIMEOUT });
        }
        let name = self.host_name(self.me.host).to_owned();
        self.has_unsent_changes = true;
        if timeout == Duration(0) {
            self.operator_state.power_down = None;
            self.save_state();
            return Ok(format!("{name} stays on, and may run workloads again"));
        }

        let deadline = self.now.after(timeout);
        let new_order = PowerDownTimes { ordered_at: self.now, deadline, ready_since: None };
        let order = self.operator_state.power_down.get_or_insert(new_order);
        order.deadline = order.deadline.min(deadline);
        order.ready_since = None;
        let remaining = order.deadline.since(self.now);
        self.save_state();
        Ok(format!("{name} takes no workloads, and stops its own within {remaining}"))
    }

    pub(in crate::engine) fn is_powering_down(&self) -> bool {
        self.operator_state.power_down.is_some()
    }

    /// Stops or kills the workloads that are due, and notes when the host is ready for its shutdown.
    pub(in crate::engine) fn run_power_down(&mut self) {
        let now = self.now;
        let ready_since = self.operator_state.power_down.and_then(|order| order.ready_since);
        let has_expired = ready_since.is_some_and(|since| now >= since.after(ORDER_EXPIRY_AFTER_READY));
        if has_expired && !mutant::is_active(Mutant::NeverExpirePowerDown) {
            self.operator_state.power_down = None;
        }
        let Some(PowerDownTimes { ordered_at, deadline, .. }) = self.operator_state.power_down else {
            if self.alarms.has_any() {
                self.alarms.clear(&mut self.actions, AlarmCode::PowerDown);
            }
            return;
        };
        let message =
            format!("{} is about to shut down, and takes no workloads", self.host_name(self.me.host));
        self.alarms.raise(&mut self.actions, AlarmCode::PowerDown, message);

        let half_time = ordered_at.after(Duration(deadline.since(ordered_at).0 / 2));
        let first_stop_at = ordered_at.after(DELAY_BEFORE_FIRST_STOP).min(half_time);
        for time in [first_stop_at, half_time, deadline] {
            self.wake_at(time);
        }
        if now < first_stop_at {
            return;
        }

        let is_past_deadline = now >= deadline && !mutant::is_active(Mutant::IgnorePowerDownDeadline);
        for (id, phase) in self.workloads.local_phases().clone() {
            let is_being_killed = matches!(phase, WorkloadPhase::Stopping { is_kill: true, .. });
            if is_past_deadline && !is_being_killed {
                self.kill_at_power_down_deadline(id);
            } else if phase != WorkloadPhase::NotCheckedYet
                && (now >= half_time || !self.should_delay_stop(id))
            {
                // A virtual machine is stopped too instead of being migrated, because a live migration cannot
                // be given a deadline.
                let reason = "the host is about to shut down".to_owned();
                self.stop_workload(id, WorkloadChangeReason::Evacuated { reason, drained: false });
            }
        }

        let are_peers_stopping =
            self.cluster.workloads.iter().any(|workload| self.is_stopping_on_peer(workload.id));
        let is_done = self.is_host_idle() && (is_past_deadline || !are_peers_stopping);
        let is_ready = is_done || now >= deadline.after(KILL_TIMEOUT);
        if let Some(order) = &mut self.operator_state.power_down {
            order.ready_since = if is_ready { order.ready_since.or(Some(now)) } else { None };
        }
    }

    fn kill_at_power_down_deadline(&mut self, id: WorkloadId) {
        let text = "the host shuts down, and the workload has not stopped within the deadline".to_owned();
        // A workload that this host has reserved but not started yet needs no kill. Withdrawing the
        // reservation (the *claim*) is enough.
        self.withdraw_claim(id, &text);
        if self.workloads.local_phases().contains_key(&id) {
            let reason = WorkloadChangeReason::Evacuated { reason: text.clone(), drained: false };
            self.record_workload_state(id, WorkloadState::Stopping, text, Some(reason));
            self.kill_workload(id);
        }
    }

    /// Whether a workload that depends on this one has yet to stop, or this workload's replica at the other
    /// site has yet to catch up.
    fn should_delay_stop(&self, id: WorkloadId) -> bool {
        let is_active_dependent = |other: &Workload| {
            other.start_after.contains(&id)
                && (self.workloads.local_phases().contains_key(&other.id)
                    || self.is_stopping_on_peer(other.id))
        };
        let waits_for_dependent = self.cluster.workloads.iter().any(is_active_dependent)
            && !mutant::is_active(Mutant::IgnoreDependenciesInPowerDown);
        waits_for_dependent || self.awaits_other_site_replica(id)
    }

    /// Whether another member still has the workload but refuses to run it, which is what a host reports
    /// while it powers down.
    fn is_stopping_on_peer(&self, id: WorkloadId) -> bool {
        let mut heartbeats = self.quorum.view().iter().filter_map(|member| self.heartbeat_of(*member));
        heartbeats.any(|heartbeat| {
            heartbeat.busy_workloads.contains(id) && heartbeat.refused_workloads.contains(id)
        })
    }

    pub(in crate::engine) fn power_down_status(&self, now: Time) -> Option<PowerDownStatus> {
        let order = self.operator_state.power_down?;
        Some(PowerDownStatus {
            kill_in_ms: order.deadline.since(now).0,
            is_ready: order.ready_since.is_some(),
        })
    }
}
