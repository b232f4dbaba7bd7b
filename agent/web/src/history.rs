//! The long-term history of a cluster: past incidents, operators' orders, and the outages of each workload.
//!
//! Each host has a journal (its audit log) of consecutively numbered records. The journals are read from the
//! beginning in chunks, and the relevant records are kept here. A [`HistorySummary`] is derived from them.

mod availability;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use palisade_client::Status;
use palisade_core::record::Operator;
use palisade_journal::incident::outages::{self, OutageHistory};
use palisade_journal::{JournalLine, history, incident};

use crate::incidents::{self, IncidentTimeline};
use crate::records::{RawRecords, RecordBuffer};
pub(crate) use availability::{Availability, DAY_MS, PERIODS_DAYS};

/// The memory limit for the records. This holds about 40,000 of them, which is enough for twelve rolling
/// updates of 256 workloads.
const MAX_RECORD_BYTES: usize = 12 << 20;
/// The maximum number of unplanned incidents in the summary, and also the maximum number of orders.
const MAX_SUMMARY_ENTRIES: usize = 200;

#[derive(Default)]
pub(crate) struct JournalHistory {
    pub(crate) records: RecordBuffer,
    /// For each host, the number of the first record that has not been read yet.
    next_record_numbers: BTreeMap<String, u64>,
    /// The hosts whose journal has been read to the end at least once.
    fully_read_hosts: BTreeSet<String>,
    pub(crate) summary: HistorySummary,
}

/// The result of analysing the records. The analysis is slow, so the summary may lag by some seconds.
#[derive(Default)]
pub(crate) struct HistorySummary {
    pub(crate) incidents: Vec<IncidentTimeline>,
    /// Each order with its timestamp, newest first.
    pub(crate) operator_orders: Vec<(String, Operator)>,
    workload_histories: BTreeMap<String, OutageHistory>,
}

impl JournalHistory {
    /// Returns the record number at which to continue reading a host's journal, or `None` if nothing is
    /// missing.
    pub(crate) fn first_missing_record(&self, host: &str, newest_number: u64) -> Option<u64> {
        let next_number = self.next_record_numbers.get(host).copied().unwrap_or(0);
        let is_complete = next_number > newest_number && self.fully_read_hosts.contains(host);
        if is_complete { None } else { Some(next_number) }
    }

    /// Adds a chunk of a host's journal that covers `record_numbers`. The chunk is ignored if earlier records
    /// are still missing.
    pub(crate) fn add(
        &mut self,
        host: &str,
        lines: &[JournalLine],
        record_numbers: Range<u64>,
        is_last_chunk: bool,
    ) {
        let next_number = self.next_record_numbers.entry(host.to_owned()).or_default();
        if record_numbers.start > *next_number {
            return;
        }
        for line in lines {
            if line.number >= *next_number && history::is_in_history(line) {
                self.records.add(line, MAX_RECORD_BYTES);
            }
        }
        *next_number = record_numbers.end.max(*next_number);
        if is_last_chunk {
            self.fully_read_hosts.insert(host.to_owned());
        }
    }

    /// Starts reading a host's journal from the beginning, because the host was reinstalled. The records of
    /// the previous journal are kept, since they are still part of the cluster's history.
    pub(crate) fn restart_journal(&mut self, host: &str) {
        self.next_record_numbers.remove(host);
    }

    /// Returns the hosts whose journal has not been read completely yet.
    pub(crate) fn unread_hosts<'a>(&self, status: &'a Status) -> Vec<&'a str> {
        status
            .hosts
            .iter()
            .map(|host| host.name.as_str())
            .filter(|name| !self.fully_read_hosts.contains(*name))
            .collect()
    }
}

impl HistorySummary {
    pub(crate) fn from_records(records: &RawRecords, status: Option<&Status>) -> Self {
        let parsed_records = records.parse();
        let orders = parsed_records.iter().rev().filter_map(|record| {
            Some((record.line.time.clone(), record.event()?.as_kind::<Operator>()?.clone()))
        });
        Self {
            incidents: incidents::from_records(
                incident::newest_unplanned_reports,
                &parsed_records,
                status,
                MAX_SUMMARY_ENTRIES,
            ),
            operator_orders: orders.take(MAX_SUMMARY_ENTRIES).collect(),
            workload_histories: outages::by_workload(&parsed_records),
        }
    }
}

/// Returns the current Unix time in milliseconds.
pub(crate) fn now_ms() -> i64 {
    i64::try_from(palisade_os::time::now_ms()).unwrap_or(0)
}
