//! A host that is about to be shut down: it takes no workloads, and stops its own side by side within a deadline.
//!
//! The order belongs to this life, and changes no lasting order of an operator. So it is void after a boot, and nothing has to be undone when
//! the power returns. The host stays a member, so that its vote and its copies serve the other hosts until they have stopped theirs.

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Time, WorkloadId};

use crate::action::RequestRefusedError;
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use crate::persisted::PowerDownTimes;
use crate::record::{AlarmCode, WorkloadChangeReason};
use crate::status::PowerDownStatus;
use palisade_config::{KILL_TIMEOUT, Workload};

/// The other hosts on the same UPS get their orders within this time. A workload that stopped sooner would start on one of them.
const GATHER: Duration = Duration::secs(2);
/// A host that is still running so long after its workloads have stopped is not being shut down, and takes workloads again.
const LINGER: Duration = Duration::secs(300);
/// The longest deadline.
const DEADLINE_MAX: Duration = Duration::secs(24 * 3600);

impl Engine {
    /// It needs neither a quorum nor the journal, because the power fails either way. A second order can only bring the deadline forward.
    pub(super) fn power_down_by_hand(&mut self, within: Duration) -> Result<String, RequestRefusedError> {
        if within > DEADLINE_MAX {
            return Err(RequestRefusedError::DurationTooLong { max: DEADLINE_MAX });
        }
        let name = self.host_name(self.me.host).to_owned();
        self.has_unsent_changes = true;
        if within == Duration(0) {
            self.operator_state.power_down = None;
            self.save_state();
            return Ok(format!("{name} stays on, and may run workloads again"));
        }
        let new =
            PowerDownTimes { ordered_at: self.now, deadline: self.now.after(within), ready_since: None };
        let order = self.operator_state.power_down.get_or_insert(new);
        (order.deadline, order.ready_since) = (order.deadline.min(new.deadline), None);
        let left = order.deadline.since(self.now);
        self.save_state();
        Ok(format!("{name} takes no workloads, and stops its own within {left}"))
    }

    pub(in crate::engine) fn is_powering_down(&self) -> bool {
        self.operator_state.power_down.is_some()
    }

    pub(in crate::engine) fn run_power_down(&mut self) {
        let now = self.now;
        self.operator_state.power_down.take_if(|order| {
            order.ready_since.is_some_and(|since| now >= since.after(LINGER))
                && !mutant::is_active(Mutant::PowerDownLasts)
        });
        let Some(PowerDownTimes { ordered_at: since, deadline, .. }) = self.operator_state.power_down else {
            if self.alarms.has_any() {
                self.alarms.clear(&mut self.actions, AlarmCode::PowerDown);
            }
            return;
        };
        let what = format!("{} is about to shut down, and takes no workloads", self.host_name(self.me.host));
        self.alarms.raise(&mut self.actions, AlarmCode::PowerDown, what);
        // Half of the time is for the order of the stops, and the other half for the stops themselves.
        let hurries_from = since.after(Duration(deadline.since(since).0 / 2));
        let stops_from = since.after(GATHER).min(hurries_from);
        [stops_from, hurries_from, deadline].into_iter().for_each(|at| self.wake_at(at));
        if now < stops_from {
            return;
        }
        let is_late = now >= deadline && !mutant::is_active(Mutant::PowerDownUnlimited);
        for (id, here) in self.workloads.local_phases().clone() {
            if is_late && !matches!(here, WorkloadPhase::Stopping { is_kill: true, .. }) {
                self.kill_late(id);
            } else if here != WorkloadPhase::NotCheckedYet && (now >= hurries_from || !self.stops_later(id)) {
                // A live migration cannot be given a deadline.
                let why = "the host is about to shut down".to_owned();
                self.stop_workload(id, WorkloadChangeReason::Evacuated { reason: why, drained: false });
            }
        }
        let others_stop = self.cluster.workloads.iter().any(|workload| self.stops_elsewhere(workload.id));
        let is_ready =
            (self.is_host_idle() && (is_late || !others_stop)) || now >= deadline.after(KILL_TIMEOUT);
        if let Some(order) = &mut self.operator_state.power_down {
            order.ready_since = is_ready.then(|| order.ready_since.unwrap_or(now));
        }
    }

    fn kill_late(&mut self, id: WorkloadId) {
        let why = "the host shuts down, and the workload has not stopped within the deadline".to_owned();
        self.withdraw_claim(id, &why);
        if self.workloads.local_phases().contains_key(&id) {
            let reason = WorkloadChangeReason::Evacuated { reason: why.clone(), drained: false };
            self.record_workload_state(id, crate::record::WorkloadState::Stopping, why, Some(reason));
            self.kill_workload(id);
        }
    }

    /// Whether a workload that starts after this one has yet to stop, or its copy at the other site has yet to catch up.
    fn stops_later(&self, id: WorkloadId) -> bool {
        let has_to_stop = |other: &Workload| {
            other.start_after.contains(&id)
                && (self.workloads.local_phases().contains_key(&other.id) || self.stops_elsewhere(other.id))
        };
        (self.cluster.workloads.iter().any(has_to_stop) && !mutant::is_active(Mutant::PowerDownUnordered))
            || self.awaits_other_site_replica(id)
    }

    /// Whether another member has the workload and refuses it, as a host does that shuts down.
    fn stops_elsewhere(&self, id: WorkloadId) -> bool {
        let mut others = self.quorum.view().iter().filter_map(|who| self.heartbeat_of(*who));
        others.any(|said| said.busy_workloads.contains(id) && said.refused_workloads.contains(id))
    }

    pub(in crate::engine) fn power_down_status(&self, now: Time) -> Option<PowerDownStatus> {
        let order = self.operator_state.power_down?;
        Some(PowerDownStatus {
            kill_in_ms: order.deadline.since(now).0,
            is_ready: order.ready_since.is_some(),
        })
    }
}
