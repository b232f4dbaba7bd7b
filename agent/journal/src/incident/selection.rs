//! The records of a journal that belong to the story of one host, as the local API gives them out.

use palisade_core::record::{Dead, Event, FenceDecided};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ClusterNames;
use super::TimedRecord;
use super::clocks::JournalClock;
use super::grouping::{AFTERMATH_MS, IncidentFinder};
use crate::JournalLine;

/// Records of a journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalExcerpt {
    /// The records, oldest first.
    pub entries: Vec<JournalLine>,
    /// How many older records of this story were left out.
    #[serde(rename = "left_out")]
    pub omitted_count: u64,
}

/// Chooses the records of a host's story while a journal is read. It needs little memory, because it never holds the whole journal.
pub struct HostRecordFilter {
    finder: IncidentFinder,
    clock: JournalClock,
    /// When a host last decided to fence the host, or had a proof of its death.
    end_ms: Option<i64>,
}

impl HostRecordFilter {
    /// For the story of `host`.
    pub fn new(host: &str) -> Self {
        Self {
            finder: IncidentFinder::new(host, &ClusterNames::default()),
            clock: JournalClock::default(),
            end_ms: None,
        }
    }

    /// The next record of the journal, if it belongs to the story. The incidents are those that `palisade why` finds. The story also has
    /// every record of the host itself, every record that names the host, and every record that follows soon after the host's end.
    pub fn filter(&mut self, line: JournalLine) -> Option<JournalLine> {
        let moment = TimedRecord::from_line(&mut self.clock, line);
        self.finder.note_device(&moment);
        self.finder.push_record(0, &moment);
        if let Some(Event::FenceDecided(FenceDecided { victim, .. }) | Event::Dead(Dead { victim, .. })) =
            &moment.event
            && victim.host == self.finder.host
        {
            self.end_ms = Some(moment.time_ms);
        }
        let belongs = self.finder.pop_was_in_incident()
            || self.finder.is_own_record(&moment)
            || self.end_ms.is_some_and(|end| moment.time_ms - end <= AFTERMATH_MS)
            || names_host(&moment.line.event, &self.finder.host);
        belongs.then_some(moment.line)
    }
}

/// Whether an event of any version names the host as one. Other names and sentences may be the same word.
fn names_host(value: &Value, host: &str) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| names_host(item, host)),
        Value::Object(fields) => fields.iter().any(|(name, field)| match (name.as_str(), field) {
            ("host", Value::String(name)) => name == host,
            ("drained", Value::Array(names)) => names.iter().any(|name| name == host),
            _ => names_host(field, host),
        }),
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}
