//! Merges the journals of several hosts into one list of records, ordered by time.

use palisade_core::record::Event;
use serde::Deserialize;

use super::clocks::{JournalClock, align};
use super::legacy_records;
use crate::JournalLine;

/// A journal record with its corrected time and its parsed event.
#[derive(Clone, Debug)]
pub struct TimedRecord {
    /// Milliseconds since 1970, corrected so that setting a host's clock does not distort intervals.
    pub(crate) time_ms: i64,
    /// The line as it was read from the journal.
    pub line: JournalLine,
    /// `None` for an event from a later release.
    pub(crate) event: Option<Event>,
}

impl TimedRecord {
    /// Converts the next line of the journal that `clock` belongs to.
    pub(super) fn from_line(clock: &mut JournalClock, line: JournalLine) -> Self {
        Self { time_ms: clock.next_time_ms(&line), event: parse_event(&line), line }
    }

    /// Returns the event, or `None` if it is from a later release.
    #[must_use]
    pub fn event(&self) -> Option<&Event> {
        self.event.as_ref()
    }

    /// The host that wrote the record.
    pub(crate) fn writer(&self) -> &str {
        &self.line.host
    }
}

/// Merges journals into one list, ordered by time. A record that occurs in several journals is kept once.
pub fn merge_journals(journals: Vec<Vec<JournalLine>>) -> Vec<TimedRecord> {
    let add_times = |entries: Vec<JournalLine>| {
        let mut clock = JournalClock::for_records(&entries);
        entries.into_iter().map(|line| TimedRecord::from_line(&mut clock, line)).collect()
    };
    let mut journals: Vec<Vec<TimedRecord>> = journals.into_iter().map(add_times).collect();
    align(&mut journals);
    let mut records: Vec<TimedRecord> = journals.into_iter().flatten().collect();
    // The sort is stable, so the records that a host wrote within one millisecond keep their order.
    records.sort_by_key(|record| record.time_ms);
    let mut seen = std::collections::BTreeSet::new();
    records
        .retain(|TimedRecord { line, .. }| seen.insert((line.host.clone(), line.number, line.time.clone())));
    records
}

/// Parses the event of a line, and adds the codes that old records lack. Returns `None` for an event from a
/// later release.
pub fn parse_event(line: &JournalLine) -> Option<Event> {
    Some(legacy_records::add_codes(Event::deserialize(&line.event).ok()?, &line.host))
}
