//! Tracks the workloads that this host would start without the agent, for example at boot (SAFE-9).
//!
//! If such a workload ran here and the host crashed, another host would take the workload over, and the next
//! boot would start it a second time. So this host refuses the workload, and kills it if it finds it running.
//! The exceptions are in the module `adoption`. The host stays a member, and runs all other workloads.
//!
//! The alarm `HostNotArmed` is the only record of this condition. The `forecast` module also reads that
//! alarm, in order to warn operators before they reboot the host.

use palisade_proto::WorkloadId;

use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// Raises or clears the alarm about a workload that would start by itself. `reason` describes the setting
    /// that starts the workload, or is `None` if only the agent starts it.
    pub(super) fn set_autostart_reason(&mut self, id: WorkloadId, reason: Option<String>) {
        if self.cluster.workload(id).is_none() {
            return;
        }
        let workload = self.named_workload(id);
        let host = self.host_name(self.me.host);
        let message = reason
            .map(|reason| format!("{host} does not start workload {workload} until this is fixed: {reason}"));
        self.has_unsent_changes |= message.is_some() != self.may_start_by_itself(id);
        self.alarms.set(&mut self.actions, (id, AlarmCode::HostNotArmed), message);
    }

    pub(super) fn may_start_by_itself(&self, id: WorkloadId) -> bool {
        self.alarms.is_active((id, AlarmCode::HostNotArmed))
    }

    /// Returns the reasons why this host refuses workloads that could start without the agent, for the status
    /// field `not_armed_reasons`. Host-wide reasons come first, followed by per-workload reasons.
    pub(in crate::engine) fn autostart_reasons(&self) -> Vec<String> {
        let workload_reasons = self
            .cluster
            .workloads
            .iter()
            .filter_map(|workload| self.alarms.message_of((workload.id, AlarmCode::HostNotArmed)));
        self.health.must_not_arm_reasons().iter().chain(workload_reasons).cloned().collect()
    }
}
