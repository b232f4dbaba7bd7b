//! Defines what each kind of record means for an incident: its role in grouping, its importance, and its
//! sentence in the timeline.
//!
//! The submodules are divided by topic, like those of `palisade_core::record`.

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

/// How one kind of record takes part in the incidents of a host.
pub(super) trait IncidentRecord: Record {
    /// The usual importance of this kind of record, from 0 to 10. A small screen drops the least important
    /// records first.
    const IMPORTANCE: u8 = 2;

    /// Returns the role of the record in the incidents of the finder's host. This may update the state of the
    /// finder, for later records.
    fn role(&self, record: &TimedRecord, finder: &mut IncidentFinder) -> RecordRole;

    /// Returns the importance of this particular record.
    fn importance(&self, _record: &TimedRecord, _context: &ImportanceContext<'_>) -> u8 {
        Self::IMPORTANCE
    }

    /// Describes the record, which `writer` wrote, as a step in an incident of `host`.
    fn describe_step(&self, writer: &str, _host: &str) -> String {
        self.sentence_with_writer(writer)
    }
}
