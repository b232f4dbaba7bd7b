//! Workloads of which a part has ended while others run: that part, and those after it, start again in place.
//!
//! The workload stays this host's all the time. So this host stays busy with it, and no other host can start it meanwhile (SAFE-1).

use palisade_proto::{Seq, WorkloadId};

use super::WorkloadPhase;
use super::claims::ClaimClearance;
use crate::action::JournalTicket;
use crate::engine::Engine;
use crate::record::{self, WorkloadChangeReason};

/// Every heartbeat echoes this one or a later one.
pub(super) const ANY_SEQ: Seq = 0;

impl Engine {
    /// Where the part may not start again, the rest of the workload stops, and the coordinator places the workload anew.
    pub(super) fn recover_broken_part(&mut self, id: WorkloadId, why: &str) {
        self.count_failure(id, why);
        let Some(cleared_by) = self.cleared_again(id) else { return self.stop_failed(id) };
        let workload = self.named_workload(id);
        let ticket = self.record_intent(record::StartIntended { workload, safety_evidence: cleared_by });
        self.workloads.local_phases.insert(id, WorkloadPhase::PartRestartPending(ticket));
        self.has_unsent_changes = true;
    }

    /// The intent is durable: recheck, then start. True if the ticket was one of these.
    pub(super) fn on_part_start_durable(&mut self, ticket: JournalTicket) -> bool {
        let mut here = self.workloads.local_phases.iter();
        let Some((id, _)) = here.find(|(_, here)| **here == WorkloadPhase::PartRestartPending(ticket)) else {
            return false;
        };
        let id = *id;
        if self.on_in_place_restart_durable(id) {
            return true;
        }
        if self.cleared_again(id).is_some() {
            self.start_workload(id)
        } else {
            self.stop_failed(id)
        }
        true
    }

    /// Stops the rest of a workload whose part may not start again here any more, for example because the disk does not take the intent.
    pub(super) fn stop_broken_workload(&mut self, id: WorkloadId) {
        if matches!(self.workloads.local_phases.get(&id), Some(WorkloadPhase::PartRestartPending(_)))
            && !self.withdraw_restart(id)
        {
            self.stop_failed(id);
        }
    }

    fn cleared_again(&self, id: WorkloadId) -> Option<String> {
        let refused = self.exit_state.has_begun()
            || self.refused_workloads().contains(id)
            || self.workloads.desired_state.stopped.contains(id);
        self.clearance_from_members(id).filter(|_| !refused)
    }

    /// SAFE-1: what clears a start here, as for any other start. The claim of this workload was cleared before and has not ended, so the last
    /// word of each member is enough, and no new echo is waited for.
    pub(super) fn clearance_from_members(&self, id: WorkloadId) -> Option<String> {
        match self.claim_clearance(id, ANY_SEQ) {
            ClaimClearance::Cleared { evidence: by } => Some(by),
            ClaimClearance::AwaitingEchoes | ClaimClearance::BusyElsewhere { .. } => None,
        }
    }

    fn stop_failed(&mut self, id: WorkloadId) {
        let count = self.workloads.failures.get(&id).map_or(0, |(count, _)| *count);
        self.stop_workload(id, WorkloadChangeReason::Failed { count });
    }
}
