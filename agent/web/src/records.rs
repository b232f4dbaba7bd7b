//! Journal records of the hosts of one cluster, the newest that fit into a limit.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use palisade_journal::JournalLine;
use palisade_journal::incident::{self, TimedRecord};

use crate::incidents::IncidentTimeline;

#[derive(Default)]
pub(crate) struct RecordBuffer {
    /// By the name of the host.
    journals: BTreeMap<String, Journal>,
    /// How many records have arrived.
    arrived: u64,
    /// The incidents that these records tell, once a visitor has asked for them.
    pub(crate) incidents: OnceCell<Vec<IncidentTimeline>>,
}

/// Records are kept as JSON text, which takes a tenth of the memory of a parsed record.
#[derive(Default)]
struct Journal {
    /// The oldest first, each with its place among all arrivals.
    lines: VecDeque<(u64, Arc<str>)>,
    bytes: usize,
}

impl RecordBuffer {
    /// Keeps at most `max_bytes`. The host with the most records loses its oldest ones.
    pub(crate) fn add(&mut self, line: &JournalLine, bytes_max: usize) {
        let Ok(text) = serde_json::to_string(line) else { return };
        self.arrived += 1;
        self.incidents.take();
        let journal = self.journals.entry(line.host.clone()).or_default();
        journal.bytes += text.len();
        journal.lines.push_back((self.arrived, text.into()));
        while self.journals.values().map(|journal| journal.bytes).sum::<usize>() > bytes_max
            && let Some(largest) = self.journals.values_mut().max_by_key(|journal| journal.bytes)
            && let Some((_, oldest)) = largest.lines.pop_front()
        {
            largest.bytes -= oldest.len();
        }
    }

    /// The journal of this host has begun anew.
    pub(crate) fn forget_host(&mut self, host: &str) {
        self.journals.remove(host);
        self.incidents.take();
    }

    pub(crate) fn forget_all(&mut self) {
        *self = Self { arrived: self.arrived, ..Self::default() };
    }

    pub(crate) fn arrival_count(&self) -> u64 {
        self.arrived
    }

    /// The records of each host that came after the first `arrived` ones.
    pub(crate) fn arrived_after(&self, arrived: u64) -> RawRecords {
        let of = |journal: &Journal| {
            journal
                .lines
                .iter()
                .filter(|(place, _)| *place > arrived)
                .map(|(_, text)| Arc::clone(text))
                .collect()
        };
        RawRecords(self.journals.values().map(of).collect())
    }
}

/// Records that can be parsed without a lock.
#[derive(Default)]
pub(crate) struct RawRecords(Vec<Vec<Arc<str>>>);

impl RawRecords {
    pub(crate) fn parse(&self) -> Vec<TimedRecord> {
        let parsed = |journal: &Vec<Arc<str>>| {
            journal.iter().filter_map(|text| serde_json::from_str(text).ok()).collect()
        };
        incident::merge_journals(self.0.iter().map(parsed).collect())
    }
}
