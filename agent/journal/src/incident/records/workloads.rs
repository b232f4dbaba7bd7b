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

    fn importance(&self, _: &TimedRecord, context: &ImportanceContext<'_>) -> u8 {
        if context.is_shown_on_small_screen(&self.workload) { 4 } else { 1 }
    }

    fn describe_step(&self, _: &str, _: &str) -> String {
        format!("{} is to run on {}", self.workload, self.host)
    }
}

impl IncidentRecord for Claimed {
    const IMPORTANCE: u8 = 1;

    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }
}

impl IncidentRecord for ClaimDropped {
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        finder.joins_if_involved(record)
    }
}

impl IncidentRecord for StartIntended {
    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }

    fn importance(&self, _: &TimedRecord, context: &ImportanceContext<'_>) -> u8 {
        if context.is_shown_on_small_screen(&self.workload) { 4 } else { 1 }
    }

    fn describe_step(&self, writer: &str, _: &str) -> String {
        format!("{writer} starts {}, which runs on no other host: {}", self.workload, self.safety_evidence)
    }
}

impl IncidentRecord for Workload {
    /// An evacuation begins an incident, which ends when the last evacuated workload has stopped on the host.
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole {
        let name = &self.workload.name;
        if !finder.is_own_record(record) {
            return RecordRole::JoinsIncident;
        }
        if matches!(self.reason, Some(WorkloadChangeReason::Evacuated { .. })) {
            finder.stopping_workloads.insert(name.clone());
            return RecordRole::opens_lasting(&record.line.incarnation);
        }
        let has_stopped = !matches!(self.state, WorkloadState::Stopping | WorkloadState::Starting);
        let was_last =
            has_stopped && finder.stopping_workloads.remove(name) && finder.stopping_workloads.is_empty();
        if was_last && finder.hosts_without_contact.is_empty() {
            RecordRole::ClosesIncident
        } else {
            RecordRole::JoinsIncident
        }
    }

    /// A running workload ranks high only if it is among the first few to recover, or is the last. A start
    /// from before the host was lost ranks low.
    fn importance(&self, record: &TimedRecord, context: &ImportanceContext<'_>) -> u8 {
        match self.state {
            WorkloadState::Running if record.time_ms < context.start_ms => 2,
            WorkloadState::Running if context.is_shown_on_small_screen(&self.workload) => 9,
            WorkloadState::Running => 3,
            WorkloadState::Failed => 8,
            WorkloadState::Stopping | WorkloadState::Stopped => 6,
            WorkloadState::Starting => 1,
        }
    }
}
