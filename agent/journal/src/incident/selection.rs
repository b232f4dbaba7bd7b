//! Filters a journal down to the records that concern one host, for the agent's local API.

use palisade_core::record::{Dead, Event, FenceDecided};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ClusterNames;
use super::TimedRecord;
use super::clocks::JournalClock;
use super::grouping::{AFTERMATH_MS, IncidentFinder};
use crate::JournalLine;

/// A selection of records from one journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalExcerpt {
    /// The records, oldest first.
    pub entries: Vec<JournalLine>,
    /// The number of older records that were left out.
    #[serde(rename = "left_out")]
    pub omitted_count: u64,
}

/// Selects the records about one host while a journal is being read, without holding the journal in memory.
pub struct HostRecordFilter {
    finder: IncidentFinder,
    clock: JournalClock,
    /// The time of the last decision to fence the host, or of the last proof of its death.
    last_fence_or_death_ms: Option<i64>,
}

impl HostRecordFilter {
    /// Creates a filter for the records about `host`.
    pub fn new(host: &str) -> Self {
        Self {
            finder: IncidentFinder::new(host, &ClusterNames::default()),
            clock: JournalClock::default(),
            last_fence_or_death_ms: None,
        }
    }

    /// Takes the next line of the journal, and returns it if it is relevant. These records are relevant:
    ///
    /// - those in one of the host's incidents, as `palisade why` finds them
    /// - those that the host wrote, or that name it
    /// - all that follow shortly after the host's fence or death
    pub fn filter(&mut self, line: JournalLine) -> Option<JournalLine> {
        let record = TimedRecord::from_line(&mut self.clock, line);
        self.finder.note_device(&record);
        self.finder.push_record(0, &record);
        if let Some(Event::FenceDecided(FenceDecided { victim, .. }) | Event::Dead(Dead { victim, .. })) =
            &record.event
            && victim.host == self.finder.host
        {
            self.last_fence_or_death_ms = Some(record.time_ms);
        }
        let is_relevant = self.finder.take_record_was_in_incident()
            || self.finder.is_own_record(&record)
            || self.last_fence_or_death_ms.is_some_and(|event_ms| record.time_ms - event_ms <= AFTERMATH_MS)
            || mentions_host(&record.line.event, &self.finder.host);
        if is_relevant { Some(record.line) } else { None }
    }
}

/// Whether an event of any release has `host` in a field for hosts. Other fields are ignored, because a
/// workload or a word in a sentence may be spelled the same.
fn mentions_host(value: &Value, host: &str) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| mentions_host(item, host)),
        Value::Object(fields) => fields.iter().any(|(name, field)| match (name.as_str(), field) {
            ("host", Value::String(name)) => name == host,
            ("drained", Value::Array(names)) => names.iter().any(|name| name == host),
            _ => mentions_host(field, host),
        }),
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}
