//! What the whole journals of all hosts tell: old incidents and orders, and the outages of each workload.

mod availability;

use std::collections::{BTreeMap, BTreeSet};

use palisade_client::Status;
use palisade_core::record::Operator;
use palisade_journal::incident::outages::{self, OutageHistory};
use palisade_journal::{JournalLine, history, incident};

use crate::incidents::{self, IncidentTimeline};
use crate::records::{RawRecords, RecordBuffer};
pub(crate) use availability::{Availability, DAY_MS, PERIODS_DAYS};

/// The records that are kept: about 40,000, which twelve rounds of updates of 256 workloads make.
const RECORD_BYTES: usize = 12 << 20;
/// The most incidents without planned work, and the most orders.
const LISTED_MAX: usize = 200;

#[derive(Default)]
pub(crate) struct JournalHistory {
    pub(crate) records: RecordBuffer,
    /// The number of the next record of each host.
    next: BTreeMap<String, u64>,
    /// The hosts whose journal was once read to its end.
    read: BTreeSet<String>,
    pub(crate) summary: HistorySummary,
}

/// What the records mean. It takes long to make, so it may be some seconds old.
#[derive(Default)]
pub(crate) struct HistorySummary {
    pub(crate) incidents: Vec<IncidentTimeline>,
    /// The newest first, each with its time.
    pub(crate) operator_orders: Vec<(String, Operator)>,
    workload_histories: BTreeMap<String, OutageHistory>,
}

impl JournalHistory {
    /// The number from which a host's journal has to be read, if its newest record has the number `newest`. `None`: nothing is missing.
    pub(crate) fn first_missing_record(&self, host: &str, newest: u64) -> Option<u64> {
        let next = self.next.get(host).copied().unwrap_or(0);
        (next <= newest || !self.read.contains(host)).then_some(next)
    }

    /// Takes the records from the number `from` to the one before `next`, unless there would be a gap.
    pub(crate) fn add(&mut self, host: &str, lines: &[JournalLine], (from, next): (u64, u64), is_last: bool) {
        let known = self.next.entry(host.to_owned()).or_default();
        if from > *known {
            return;
        }
        let new = lines.iter().filter(|line| line.number >= *known && history::is_in_history(line));
        new.for_each(|line| self.records.add(line, RECORD_BYTES));
        *known = next.max(*known);
        self.read.extend(is_last.then(|| host.to_owned()));
    }

    /// The host was installed anew. What its previous journal told stays true.
    pub(crate) fn restart_journal(&mut self, host: &str) {
        self.next.remove(host);
    }

    /// The hosts whose past is missing.
    pub(crate) fn unread_hosts<'a>(&self, status: &'a Status) -> Vec<&'a str> {
        status.hosts.iter().map(|host| host.name.as_str()).filter(|name| !self.read.contains(*name)).collect()
    }
}

impl HistorySummary {
    pub(crate) fn from_records(records: &RawRecords, status: Option<&Status>) -> Self {
        let moments = records.parse();
        let orders = moments.iter().rev().filter_map(|moment| {
            Some((moment.line.time.clone(), moment.event()?.as_kind::<Operator>()?.clone()))
        });
        Self {
            incidents: incidents::from_records(
                incident::newest_unplanned_reports,
                &moments,
                status,
                LISTED_MAX,
            ),
            operator_orders: orders.take(LISTED_MAX).collect(),
            workload_histories: outages::by_workload(&moments),
        }
    }
}

/// The present time, in ms since 1970.
pub(crate) fn now_ms() -> i64 {
    i64::try_from(palisade_os::time::now_ms()).unwrap_or(0)
}
