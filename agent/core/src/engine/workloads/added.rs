//! Parts that a reload has added to a workload which runs here. They start in place, and their failure never stops the parts before them.

use palisade_proto::{WorkloadId, WorkloadSet};

use super::LocalWorkload;
use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// The workloads that run on this host, and that neither start nor stop.
    #[must_use]
    pub fn running_here(&self) -> WorkloadSet {
        let running = self.workloads.here.iter().filter(|(_, here)| **here == LocalWorkload::Running);
        running.map(|(id, _)| *id).collect()
    }

    /// For `status`, until the driver's next report.
    pub(super) fn note_changing(&mut self, id: WorkloadId) {
        if self.workloads.here.get(&id) == Some(&LocalWorkload::Running) {
            self.workloads.starting_parts.insert(id, "while its parts change".to_owned());
        }
    }

    /// SAFE-1: they need what any start needs. Another host is busy until it has seen that the new parts do not run there. The driver
    /// reports again at its next look.
    pub(super) fn start_added(&mut self, id: WorkloadId, from: u8) {
        self.note_changing(id);
        let runs = self.workloads.here.get(&id) == Some(&LocalWorkload::Running);
        let workload = self.cluster.workload(id).filter(|_| runs);
        if let Some(cleared_by) = workload.and_then(|workload| self.cleared_in_place(workload)) {
            self.intend_restart(id, from, cleared_by);
        }
    }

    pub(super) fn tell_not_added(&mut self, id: WorkloadId, why: &str) {
        let (workload, host) = (self.named_workload(id), self.name(self.me.host));
        let what = format!(
            "workload {workload} runs on {host} without the parts that were added: {why}. {host} tries again every minute. Repair the cause, or remove the part, before the workload has to move"
        );
        self.alarms.raise_for(&mut self.actions, (id, AlarmCode::WorkloadFailed), what);
    }

    /// The alarm about too many failures has the same code, and stays.
    pub(super) fn forget_not_added(&mut self, id: WorkloadId) {
        if self.workloads.failures.get(&id).is_none_or(|(count, _)| *count < super::failures::MAX_FAILURES) {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadFailed));
        }
    }
}
