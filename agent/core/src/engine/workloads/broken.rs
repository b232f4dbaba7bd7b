//! Workloads of which a part has ended while others run: that part, and those after it, start again in place.
//!
//! The workload stays this host's all the time. So this host stays busy with it, and no other host can start it meanwhile (SAFE-1).

use palisade_proto::{Seq, WorkloadId};

use super::LocalWorkload;
use super::claims::Clearance;
use crate::action::Ticket;
use crate::engine::Engine;
use crate::record::{self, WorkloadReason};

/// Every heartbeat echoes this one or a later one.
pub(super) const ANY: Seq = 0;

impl Engine {
    /// Where the part may not start again, the rest of the workload stops, and the coordinator places the workload anew.
    pub(super) fn take_broken(&mut self, id: WorkloadId, why: &str) {
        self.count_failure(id, why);
        let Some(cleared_by) = self.cleared_again(id) else { return self.stop_failed(id) };
        let workload = self.named_workload(id);
        let ticket = self.record_intent(record::StartIntended { workload, cleared_by });
        self.workloads.here.insert(id, LocalWorkload::Broken(ticket));
        self.dirty = true;
    }

    /// The intent is durable: recheck, then start. True if the ticket was one of these.
    pub(super) fn part_durable(&mut self, ticket: Ticket) -> bool {
        let mut here = self.workloads.here.iter();
        let Some((id, _)) = here.find(|(_, here)| **here == LocalWorkload::Broken(ticket)) else {
            return false;
        };
        let id = *id;
        if self.restart_durable_in_place(id) {
            return true;
        }
        if self.cleared_again(id).is_some() {
            self.start(id)
        } else {
            self.stop_failed(id)
        }
        true
    }

    /// Stops the rest of a workload whose part may not start again here any more, for example because the disk does not take the intent.
    pub(super) fn stop_broken(&mut self, id: WorkloadId) {
        if matches!(self.workloads.here.get(&id), Some(LocalWorkload::Broken(_)))
            && !self.withdraw_restart(id)
        {
            self.stop_failed(id);
        }
    }

    fn cleared_again(&self, id: WorkloadId) -> Option<String> {
        let refused = self.departure.has_begun()
            || self.my_refusals().contains(id)
            || self.workloads.desired.stopped.contains(id);
        self.cleared_by_others(id).filter(|_| !refused)
    }

    /// SAFE-1: what clears a start here, as for any other start. The claim of this workload was cleared before and has not ended, so the last
    /// word of each member is enough, and no new echo is waited for.
    pub(super) fn cleared_by_others(&self, id: WorkloadId) -> Option<String> {
        match self.clearance(id, ANY) {
            Clearance::Cleared { by } => Some(by),
            Clearance::Awaiting | Clearance::Busy { .. } => None,
        }
    }

    fn stop_failed(&mut self, id: WorkloadId) {
        let count = self.workloads.failures.get(&id).map_or(0, |(count, _)| *count);
        self.stop(id, WorkloadReason::Failed { count });
    }
}
