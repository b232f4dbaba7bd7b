//! Workloads that this host would start by itself, for example at boot (SAFE-9).
//!
//! If such a workload ran here and the host crashed, the next boot would start it beside its successor. So the host refuses that workload,
//! and kills it wherever the agent has not started it. The host stays a member, and runs all other workloads. The alarm also makes the
//! forecast object to a reboot of the host.

use palisade_proto::WorkloadId;

use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// `reason` names the setting that starts the workload. `None`: only the agent starts it.
    pub(super) fn set_autostart_reason(&mut self, id: WorkloadId, reason: Option<String>) {
        if self.cluster.workload(id).is_none() {
            return;
        }
        let (workload, host) = (self.named_workload(id), self.host_name(self.me.host));
        let alarm = reason.map(|reason| {
            format!("{host} does not start workload {workload} until this is repaired: {reason}")
        });
        self.has_unsent_changes |= alarm.is_some() != self.may_start_by_itself(id);
        self.alarms.set(&mut self.actions, (id, AlarmCode::HostNotArmed), alarm);
    }

    pub(super) fn may_start_by_itself(&self, id: WorkloadId) -> bool {
        self.alarms.is_active((id, AlarmCode::HostNotArmed))
    }

    /// The reasons for `not_armed_reasons` in the status.
    pub(in crate::engine) fn autostart_reasons(&self) -> Vec<String> {
        let workloads = self.cluster.workloads.iter();
        let alarms =
            workloads.filter_map(|workload| self.alarms.message_of((workload.id, AlarmCode::HostNotArmed)));
        self.health.must_not_arm_reasons().iter().chain(alarms).cloned().collect()
    }
}
