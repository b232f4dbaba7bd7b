//! Fetches the audit logs (journals) of other hosts for `palisade why`.
//!
//! Only the host that makes a decision records it, so the local journal may not explain an incident. The
//! local agent then requests the relevant records from the agents of the other hosts.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::order::is_valid_name;
use palisade_client::routes::{self, AgentRequest};
use palisade_journal::excerpt::{JournalSource, NEWEST_RECORD_COUNT_FOR_NAME, read_excerpt};
use palisade_journal::incident::selection::JournalExcerpt;
use palisade_journal::incident::{
    ClusterNames, IncidentCause, IncidentReport, last_incident_start, merge_journals,
};
use palisade_journal::{JournalLine, JournalMarks};

use super::wording;
use crate::agent_socket;
use crate::command::CommandError;
use crate::incidents::{IncidentSubject, JournalRecords, find};

/// The time budget for fetching the newest records. This limit is needed because an agent of release 0.3.0
/// parses its whole journal for each request.
const NEWEST_RECORDS_TIMEOUT: Duration = Duration::from_secs(1);
/// A host is not queried if its last heartbeat is older than this.
const MAX_HEARTBEAT_AGE_MS: u64 = 5_000;

type ReportResult = Result<IncidentReport, CommandError>;

/// Whether the report explains the incident without needing another host's journal.
fn is_complete(report: &ReportResult) -> bool {
    report.as_ref().is_ok_and(|report| !report.needs_other_journal)
}

/// Whether no incident was found.
fn has_no_incident(report: &ReportResult) -> bool {
    report.as_ref().map_or(true, |report| report.cause == IncidentCause::Nothing)
}

/// Whether the `merged` report is less useful than the `local` one. This is the case if the local report says
/// that an agent ended without leaving a record, and the merged report says only that the agent's host was
/// not fenced.
fn is_less_informative(local: &ReportResult, merged: &ReportResult) -> bool {
    let has_cause = |report: &ReportResult, cause| report.as_ref().is_ok_and(|report| report.cause == cause);
    has_cause(local, IncidentCause::EndedWithoutRecord) && has_cause(merged, IncidentCause::NotFenced)
}

/// Merges the journals of other hosts into the local `records`, one host at a time, until the incident is
/// explained.
///
/// Returns the report together with the records that it is based on. If no journal fully explains the
/// incident, the result is the first report that found an incident at all, starting with the local one.
pub(super) fn extend_from_peers(
    socket: &Path,
    records: JournalRecords,
    names: &ClusterNames,
    subject: &IncidentSubject<'_>,
) -> (JournalRecords, ReportResult) {
    let mut fallback_report = find(&records, names, subject);
    if is_complete(&fallback_report) {
        return (records, fallback_report);
    }

    let mut peer_journals = Vec::new();
    let mut omitted_count = records.skipped_older_count;
    let mut fallback_records = None;
    for host in reachable_peers(socket) {
        match read(socket, Some(&host), subject.name(), names) {
            Ok(excerpt) => {
                peer_journals.push(excerpt.entries);
                omitted_count += excerpt.omitted_count;
            }
            Err(error) => {
                eprintln!("{}", wording::peer_query_failed_message(&host, subject.name(), &error.message));
                continue;
            }
        }
        let local_journal: Vec<JournalLine> =
            records.records.iter().map(|record| record.line.clone()).collect();
        let merged =
            merge_journals([local_journal].into_iter().chain(peer_journals.iter().cloned()).collect());
        let merged_records = JournalRecords { records: merged, skipped_older_count: omitted_count };
        let merged_report = find(&merged_records, names, subject);
        if is_complete(&merged_report) && !is_less_informative(&fallback_report, &merged_report) {
            return (merged_records, merged_report);
        }
        if has_no_incident(&fallback_report) && !has_no_incident(&merged_report) {
            fallback_records = Some(merged_records);
            fallback_report = merged_report;
        }
    }
    (fallback_records.unwrap_or(records), fallback_report)
}

/// Adds a hardware fault to the report about a crash. Only the crashed host's own journal records such a
/// fault, so that host is queried if it is up again.
pub(super) fn add_hardware_fault(
    socket: &Path,
    records: &JournalRecords,
    names: &ClusterNames,
    report: &mut IncidentReport,
) {
    let has_journal_of_host = records.records.iter().any(|record| record.line.host == report.host);
    if !report.is_about_crash() || has_journal_of_host || !reachable_peers(socket).contains(&report.host) {
        return;
    }
    match read(socket, Some(&report.host), &report.host, names) {
        Ok(excerpt) => report.name_hardware_fault(&merge_journals(vec![excerpt.entries])),
        Err(error) => {
            eprintln!("{}", wording::peer_query_failed_message(&report.host, &report.host, &error.message));
        }
    }
}

/// Returns the other hosts that can be queried. The coordinator (the cluster's leader) comes first, because
/// it makes most decisions.
fn reachable_peers(socket: &Path) -> Vec<String> {
    // Peers can only be reached through the local agent.
    let Ok(status) = agent_socket::status(socket) else { return Vec::new() };
    let reachable =
        status.hosts.iter().filter(|host| host.heard_ago_ms.is_some_and(|ms| ms < MAX_HEARTBEAT_AGE_MS));
    let mut hosts: Vec<String> =
        reachable.map(|host| host.name.clone()).filter(|name| *name != status.host).collect();
    hosts.sort_by_key(|name| Some(name) != status.coordinator.as_ref());
    hosts
}

/// Fetches the records about `name` from the journal of `host`. With `None`, reads the journal of the agent
/// at `socket`.
pub(super) fn read(
    socket: &Path,
    host: Option<&str>,
    name: &str,
    names: &ClusterNames,
) -> Result<JournalExcerpt, CommandError> {
    let journal = AgentJournal { socket, host, name, names };
    read_excerpt(&journal, journal.read_page(None, NEWEST_RECORD_COUNT_FOR_NAME)?, Some(name), names)
}

/// A host's journal, read through the agent's API.
struct AgentJournal<'a> {
    socket: &'a Path,
    /// The host whose journal is read. `None` means the host of the agent at `socket`.
    host: Option<&'a str>,
    name: &'a str,
    names: &'a ClusterNames,
}

impl AgentJournal<'_> {
    fn get<T>(&self, request: AgentRequest<T>) -> Result<T, CommandError> {
        match self.host {
            Some(host) => agent_socket::send(self.socket, &request.for_host(host)),
            None => agent_socket::send(self.socket, &request),
        }
    }
}

impl JournalSource for AgentJournal<'_> {
    type Error = CommandError;

    fn read_page(&self, before: Option<u64>, count: usize) -> Result<JournalExcerpt, CommandError> {
        let mut page = JournalExcerpt::default();
        let started_at = Instant::now();
        loop {
            let first = page.entries.first().map(|line| line.number).or(before);
            let JournalExcerpt { mut entries, omitted_count } =
                self.get(routes::recent_records(None, first))?;
            let reached_start = entries.is_empty() || omitted_count == 0;
            entries.append(&mut page.entries);
            page = JournalExcerpt { entries, omitted_count };
            let has_timed_out = before.is_none() && started_at.elapsed() > NEWEST_RECORDS_TIMEOUT;
            if reached_start || page.entries.len() >= count || has_timed_out {
                return Ok(page);
            }
        }
    }

    fn find_marks(&self, names: &[String], before: u64) -> Result<JournalMarks, CommandError> {
        // The agent would reject an invalid name, and no record can mention one.
        if !is_valid_name(self.name) {
            return Ok(JournalMarks::default());
        }
        self.get(routes::journal_marks(names, before)).or_else(|_| {
            // An agent of release 0.3.0 does not have this route. Request all records about the name instead,
            // and find the start of the incident here.
            let excerpt: JournalExcerpt = self.get(routes::recent_records(Some(self.name), Some(before)))?;
            let merged = merge_journals(vec![excerpt.entries]);
            let incident_start = last_incident_start(&merged, self.name, self.names).map(|line| line.number);
            Ok(JournalMarks { record_numbers: Vec::from_iter(incident_start), alarm_end_records: Vec::new() })
        })
    }
}
