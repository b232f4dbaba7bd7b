//! Recovers a workload when one of its parts has ended while the others are still running.
//!
//! A workload consists of *parts* that start in order, such as a mount, an address and a service. The failed
//! part and all later parts are restarted on the same host. The host keeps the workload reserved throughout,
//! so no other host can start it meanwhile (SAFE-1). If the part may not restart here, the whole workload is
//! stopped, and the cluster chooses a host for it again.

use palisade_proto::WorkloadId;

use super::WorkloadPhase;
use crate::action::JournalTicket;
use crate::engine::Engine;
use crate::record::{self, WorkloadChangeReason};

impl Engine {
    /// Counts the failure, and writes the intent to restart the part to the journal.
    pub(super) fn recover_broken_part(&mut self, id: WorkloadId, error: &str) {
        self.count_failure(id, error);
        let Some(safety_evidence) = self.broken_part_clearance(id) else {
            self.stop_failed_workload(id);
            return;
        };

        let workload = self.named_workload(id);
        let ticket = self.record_intent(record::StartIntended { workload, safety_evidence });
        self.workloads.local_phases.insert(id, WorkloadPhase::PartRestartPending(ticket));
        self.has_unsent_changes = true;
    }

    /// Continues a restart whose intent has reached the disk. The conditions are checked again, because they
    /// may have changed during the write. Returns whether `ticket` belongs to such a restart.
    pub(super) fn on_restart_intent_durable(&mut self, ticket: JournalTicket) -> bool {
        let pending = WorkloadPhase::PartRestartPending(ticket);
        let Some((&id, _)) = self.workloads.local_phases.iter().find(|(_, phase)| **phase == pending) else {
            return false;
        };

        // The restart of a hung or newly added part uses the same phase, but has its own rules.
        if self.on_in_place_restart_durable(id) {
            return true;
        }
        if self.broken_part_clearance(id).is_some() {
            self.start_workload(id);
        } else {
            self.stop_failed_workload(id);
        }
        true
    }

    /// Gives up a pending restart because this host now refuses the workload, for example because the journal
    /// cannot be written. If a part has ended, the remaining parts are stopped.
    pub(super) fn abandon_pending_restart(&mut self, id: WorkloadId) {
        if !matches!(self.workloads.phase(id), Some(WorkloadPhase::PartRestartPending(_))) {
            return;
        }
        if self.is_restarting_in_place(id) {
            self.cancel_restart_if_impossible(id);
        } else {
            self.stop_failed_workload(id);
        }
    }

    /// Returns the evidence that it is safe to start the part again, or `None` if it may not start here.
    pub(super) fn broken_part_clearance(&self, id: WorkloadId) -> Option<String> {
        let is_refused = self.exit_state.has_begun()
            || self.refused_workloads().contains(id)
            || self.workloads.is_marked_stopped(id);
        if is_refused { None } else { self.clearance_for_held_claim(id) }
    }

    fn stop_failed_workload(&mut self, id: WorkloadId) {
        let count = self.workloads.failure_count(id);
        self.stop_workload(id, WorkloadChangeReason::Failed { count });
    }
}
