//! Parts that a reload has added to a workload which runs here. They start in place, and their failure never stops the parts before them.

use palisade_proto::{WorkloadId, WorkloadSet};

use super::WorkloadPhase;
use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// The workloads that run on this host, and that neither start nor stop.
    #[must_use]
    pub fn workloads_running_locally(&self) -> WorkloadSet {
        let running = self.workloads.local_phases.iter().filter(|(_, here)| **here == WorkloadPhase::Running);
        running.map(|(id, _)| *id).collect()
    }

    /// For `status`, until the driver's next report.
    pub(super) fn note_parts_changing(&mut self, id: WorkloadId) {
        if self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running) {
            self.workloads.starting_parts.insert(id, "while its parts change".to_owned());
        }
    }

    /// SAFE-1: they need what any start needs. Another host is busy until it has seen that the new parts do not run there. The driver
    /// reports again at its next look.
    pub(super) fn start_added_parts(&mut self, id: WorkloadId, from: u8) {
        self.note_parts_changing(id);
        let runs = self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running);
        let workload = self.cluster.workload(id).filter(|_| runs);
        if let Some(cleared_by) = workload.and_then(|workload| self.restart_clearance(workload)) {
            self.record_restart_intent(id, from, cleared_by);
        }
    }

    pub(super) fn report_added_part_failure(&mut self, id: WorkloadId, why: &str) {
        let (workload, host) = (self.named_workload(id), self.host_name(self.me.host));
        let what = format!(
            "workload {workload} runs on {host} without the parts that were added: {why}. {host} tries again every minute. Repair the cause, or remove the part, before the workload has to move"
        );
        self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadFailed), what);
    }

    /// The alarm about too many failures has the same code, and stays.
    pub(super) fn clear_added_part_failure(&mut self, id: WorkloadId) {
        if self.workloads.failures.get(&id).is_none_or(|(count, _)| *count < super::failures::MAX_FAILURES) {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadFailed));
        }
    }
}
