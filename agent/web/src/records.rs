//! A size-limited buffer for the journal (audit log) records of one cluster's hosts.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use palisade_journal::JournalLine;
use palisade_journal::incident::{self, TimedRecord};

use crate::incidents::IncidentTimeline;

#[derive(Default)]
pub(crate) struct RecordBuffer {
    /// The records of each host, by host name.
    journals: BTreeMap<String, HostRecords>,
    /// The number of records that have ever been added.
    arrival_count: u64,
    /// Caches the incidents that are built from the records. Cleared whenever the records change.
    pub(crate) incidents: OnceCell<Vec<IncidentTimeline>>,
}

/// Records are kept as JSON text, which takes a tenth of the memory of a parsed record.
#[derive(Default)]
struct HostRecords {
    /// Oldest first. Each record is paired with its arrival number, which is the value of `arrival_count`
    /// just after the record was added.
    lines: VecDeque<(u64, Arc<str>)>,
    bytes: usize,
}

impl RecordBuffer {
    /// Adds a record. While the buffer exceeds `max_bytes`, evicts the oldest record of the host that uses
    /// most space.
    pub(crate) fn add(&mut self, line: &JournalLine, max_bytes: usize) {
        let Ok(text) = serde_json::to_string(line) else { return };
        self.arrival_count += 1;
        self.incidents.take();
        let journal = self.journals.entry(line.host.clone()).or_default();
        journal.bytes += text.len();
        journal.lines.push_back((self.arrival_count, text.into()));
        while self.journals.values().map(|journal| journal.bytes).sum::<usize>() > max_bytes
            && let Some(largest) = self.journals.values_mut().max_by_key(|journal| journal.bytes)
            && let Some((_, oldest)) = largest.lines.pop_front()
        {
            largest.bytes -= oldest.len();
        }
    }

    /// Removes the records of one host.
    pub(crate) fn forget_host(&mut self, host: &str) {
        self.journals.remove(host);
        self.incidents.take();
    }

    pub(crate) fn forget_all(&mut self) {
        *self = Self { arrival_count: self.arrival_count, ..Self::default() };
    }

    pub(crate) fn arrival_count(&self) -> u64 {
        self.arrival_count
    }

    /// Returns the records that have been added since [`Self::arrival_count`] returned `earlier_count`.
    pub(crate) fn arrived_after(&self, earlier_count: u64) -> RawRecords {
        let newer_records = |journal: &HostRecords| {
            journal
                .lines
                .iter()
                .filter(|(arrival_number, _)| *arrival_number > earlier_count)
                .map(|(_, text)| Arc::clone(text))
                .collect()
        };
        RawRecords(self.journals.values().map(newer_records).collect())
    }
}

/// Unparsed records, grouped by host. They are shared with the buffer, so they can be parsed after its lock
/// has been released.
#[derive(Default)]
pub(crate) struct RawRecords(Vec<Vec<Arc<str>>>);

impl RawRecords {
    /// Parses the records, and merges those of all hosts into one chronological sequence.
    pub(crate) fn parse(&self) -> Vec<TimedRecord> {
        let parse_journal = |journal: &Vec<Arc<str>>| {
            journal.iter().filter_map(|text| serde_json::from_str(text).ok()).collect()
        };
        incident::merge_journals(self.0.iter().map(parse_journal).collect())
    }
}
