//! Records of several journals, by time.

use palisade_core::record::Event;
use serde::Deserialize;

use super::clocks::{JournalClock, align};
use super::legacy_records;
use crate::JournalLine;

/// One record, when it was written, and what it says if this program knows such records.
#[derive(Clone, Debug)]
pub struct TimedRecord {
    /// Milliseconds since 1970, by a clock that nobody sets in the middle of an incident.
    pub(crate) time_ms: i64,
    /// The record.
    pub line: JournalLine,
    /// Its event; `None` for one of a later version.
    pub(crate) event: Option<Event>,
}

impl TimedRecord {
    /// The next record of a journal.
    pub(super) fn from_line(clock: &mut JournalClock, entry: JournalLine) -> Self {
        Self { time_ms: clock.next_time_ms(&entry), event: parse_event(&entry), line: entry }
    }

    /// Its event. `None`: it is of a later version.
    #[must_use]
    pub fn event(&self) -> Option<&Event> {
        self.event.as_ref()
    }

    /// The host that wrote it.
    pub(crate) fn writer(&self) -> &str {
        &self.line.host
    }
}

/// All records by time; a record that two directories hold stands once.
pub fn merge_journals(journals: Vec<Vec<JournalLine>>) -> Vec<TimedRecord> {
    let on_one_clock = |entries: Vec<JournalLine>| {
        let mut clock = JournalClock::for_records(&entries);
        entries.into_iter().map(|entry| TimedRecord::from_line(&mut clock, entry)).collect()
    };
    let mut journals: Vec<Vec<TimedRecord>> = journals.into_iter().map(on_one_clock).collect();
    align(&mut journals);
    let mut moments: Vec<TimedRecord> = journals.into_iter().flatten().collect();
    // Stable: what one host wrote within a millisecond stays in its order.
    moments.sort_by_key(|moment| moment.time_ms);
    let mut seen = std::collections::BTreeSet::new();
    moments.retain(|TimedRecord { line: entry, .. }| {
        seen.insert((entry.host.clone(), entry.number, entry.time.clone()))
    });
    moments
}

/// The typed record; `None`: it is of a later version.
pub fn parse_event(entry: &JournalLine) -> Option<Event> {
    Some(legacy_records::add_codes(Event::deserialize(&entry.event).ok()?, &entry.host))
}
