//! Records of workloads: where they are to run, and their state on a host.

use palisade_core::record::{
    ClaimDropped, Claimed, Placed, StartIntended, Workload, WorkloadChangeReason, WorkloadState,
};

use super::super::grouping::{IncidentFinder, RecordRole};
use super::super::timeline::ImportanceContext;
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Placed {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }

    fn weight(&self, _: &TimedRecord, weights: &ImportanceContext<'_>) -> u8 {
        if weights.is_shown_on_small_screen(&self.workload) { 4 } else { 1 }
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        format!("{} is to run on {}", self.workload, self.host)
    }
}

impl IncidentRecord for Claimed {
    const WEIGHT: u8 = 1;

    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }
}

impl IncidentRecord for ClaimDropped {
    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        finder.joins_if_involved(at)
    }
}

impl IncidentRecord for StartIntended {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }

    fn weight(&self, _: &TimedRecord, weights: &ImportanceContext<'_>) -> u8 {
        if weights.is_shown_on_small_screen(&self.workload) { 4 } else { 1 }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} starts {}, which runs on no other host: {}", self.workload, self.safety_evidence)
    }
}

impl IncidentRecord for Workload {
    /// A host gives a running workload away only for a reason. This is over when all these workloads have stopped there.
    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let name = &self.workload.name;
        if !finder.is_own_record(at) {
            return RecordRole::JoinsIncident;
        }
        if matches!(self.reason, Some(WorkloadChangeReason::Evacuated { .. })) {
            finder.stopping_workloads.insert(name.clone());
            return RecordRole::opens_lasting(&at.line.incarnation);
        }
        let has_stopped = !matches!(self.state, WorkloadState::Stopping | WorkloadState::Starting);
        let was_last =
            has_stopped && finder.stopping_workloads.remove(name) && finder.stopping_workloads.is_empty();
        if was_last && finder.lost_by_hosts.is_empty() {
            RecordRole::ClosesIncident
        } else {
            RecordRole::JoinsIncident
        }
    }

    /// The first workloads and the last one that run again say enough. A workload that ran before the host was lost says nothing.
    fn weight(&self, at: &TimedRecord, weights: &ImportanceContext<'_>) -> u8 {
        match self.state {
            WorkloadState::Running if at.time_ms < weights.start_ms => 2,
            WorkloadState::Running if weights.is_shown_on_small_screen(&self.workload) => 9,
            WorkloadState::Running => 3,
            WorkloadState::Failed => 8,
            WorkloadState::Stopping | WorkloadState::Stopped => 6,
            WorkloadState::Starting => 1,
        }
    }
}
