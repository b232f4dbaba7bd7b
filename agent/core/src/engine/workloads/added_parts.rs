//! Starts the parts that a configuration reload has added to a workload that is running on this host.
//!
//! A workload consists of parts, such as a mount, an address and a service. New parts start without
//! interrupting the existing ones. If a new part fails, the workload keeps running and an alarm is raised.

use palisade_proto::{WorkloadId, WorkloadSet};

use super::failures::MAX_FAILURES;
use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// Returns the workloads that are running on this host, excluding those that are starting or stopping.
    #[must_use]
    pub fn workloads_running_locally(&self) -> WorkloadSet {
        let workloads = &self.workloads;
        workloads.local_phases.keys().copied().filter(|id| workloads.is_running_locally(*id)).collect()
    }

    /// Shows in the status that the workload's parts are changing, until the driver's next report.
    pub(super) fn note_parts_changing(&mut self, id: WorkloadId) {
        if self.workloads.is_running_locally(id) {
            self.workloads.starting_parts.insert(id, "while its parts change".to_owned());
        }
    }

    /// Initiates the start of the part at index `first_part` and of all later parts.
    ///
    /// SAFE-1: nothing is started while another member reports that it may be running the workload. After a
    /// reload, every member reports that until it has checked that the new parts are not running there. A
    /// skipped start needs no retry logic, because the driver reports the missing parts again after each
    /// poll.
    pub(super) fn start_added_parts(&mut self, id: WorkloadId, first_part: u8) {
        self.note_parts_changing(id);
        if self.workloads.is_running_locally(id)
            && let Some(workload) = self.cluster.workload(id)
            && let Some(evidence) = self.restart_clearance(workload)
        {
            self.record_restart_intent(id, first_part, evidence);
        }
    }

    pub(super) fn report_added_part_failure(&mut self, id: WorkloadId, error: &str) {
        let workload = self.named_workload(id);
        let host = self.host_name(self.me.host);
        let message = format!(
            "workload {workload} runs on {host} without the parts that were added: {error}. {host} tries again every minute. Fix the cause, or remove the part, before the workload has to move"
        );
        self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadFailed), message);
    }

    pub(super) fn clear_added_part_failure(&mut self, id: WorkloadId) {
        // The alarm about too many failures uses the same code, and must not be cleared here.
        if self.workloads.failure_count(id) < MAX_FAILURES {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadFailed));
        }
    }
}
