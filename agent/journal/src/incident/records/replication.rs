//! Records about the replicas of workloads' data.

use palisade_core::record::{DataLoss, Replicas};

use super::super::grouping::{IncidentFinder, RecordRole};
use super::{IncidentRecord, TimedRecord};

impl IncidentRecord for Replicas {
    const IMPORTANCE: u8 = 7;

    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }
}

impl IncidentRecord for DataLoss {
    const IMPORTANCE: u8 = 10;

    fn role(&self, _: &TimedRecord, _: &mut IncidentFinder) -> RecordRole {
        RecordRole::JoinsIncident
    }
}
