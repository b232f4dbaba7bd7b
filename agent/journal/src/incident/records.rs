//! The meaning of each kind of record in the story of an incident. A kind stands in the file of its topic, as in `palisade_core::record`.

mod fences;
mod health;
mod members;
mod operators;
mod quorum;
mod replication;
mod workloads;

use palisade_core::record::Record;

use super::TimedRecord;
use super::grouping::{IncidentFinder, RecordRole};
use super::timeline::ImportanceContext;

/// The meaning of a kind of record in the story of a host.
pub(super) trait IncidentRecord: Record {
    /// How much a record of this kind usually says about an incident, from 0 to 10. A small screen leaves out the records that say least.
    const WEIGHT: u8 = 2;

    /// The part of the record in the incidents of the finder's host. The finder remembers what later records need.
    fn role(&self, at: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole;

    /// How much this record says.
    fn weight(&self, _at: &TimedRecord, _weights: &ImportanceContext<'_>) -> u8 {
        Self::WEIGHT
    }

    /// The record as one step of an incident of `host`, which stands in the journal of `writer`.
    fn describe_step(&self, writer: &str, _host: &str) -> String {
        self.sentence_with_writer(writer)
    }
}
