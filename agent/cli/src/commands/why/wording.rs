//! The fixed texts of `palisade why`: headings, notes, and the messages for when there is no incident.

use palisade_client::join_with_and;
use palisade_journal::incident::{IncidentReport, TimelineStep};

pub(super) const SECONDS_COLUMN_HEADING: &str = "SECONDS";
pub(super) const DELTA_COLUMN_HEADING: &str = "DELTA";
pub(super) const RECORD_COLUMN_HEADING: &str = "RECORD";
pub(super) const EVENT_COLUMN_HEADING: &str = "EVENT";

pub(super) const NOTHING_WITHHELD_MESSAGE: &str = "No action was skipped, according to the audit log.";
pub(super) const WITHHELD_HEADING: &str = "Not done, and why:";
pub(super) const USAGE_HINT: &str = "Run `palisade why NAME` for the last incident of a host or workload, or `palisade why --all` for every record";

/// Formats the line that gives the date of an incident and the audit logs on which the report is based.
pub(super) fn describe_source(report: &IncidentReport, unread_count: u64) -> String {
    let (journals, clock_note) = if report.source_hosts.len() > 1 {
        ("audit logs", ", and the hosts' clocks may differ")
    } else {
        ("audit log", "")
    };
    let hosts = join_with_and(&report.source_hosts);
    let date = start_time(report).and_then(|time| time.get(..10)).unwrap_or("date unknown");
    let older = if unread_count > 0 {
        format!(" {unread_count} older records were not read.")
    } else {
        String::new()
    };
    format!("From the {journals} of {hosts}, {date}. Times are UTC{clock_note}.{older}")
}

/// Returns the time of the summary's first step, or else of the incident's first record, in RFC 3339.
fn start_time(report: &IncidentReport) -> Option<&str> {
    report.summary.steps.first().map(|step| step.time.as_str()).or(report.started_at.as_deref())
}

/// Formats an incident as one line of the list of all incidents.
pub(super) fn overview_line(report: &IncidentReport) -> String {
    let time = start_time(report).and_then(|time| time.get(..19)).unwrap_or("-");
    format!("{}  {}", time.replace('T', " "), report.summary.result)
}

pub(super) fn format_step(step: &TimelineStep) -> String {
    if step.repeat_count > 1 {
        format!("{} ({} times)", step.text, step.repeat_count)
    } else {
        step.text.clone()
    }
}

pub(super) fn records_hint(subject: &str) -> String {
    format!("To see every record, run `palisade why {subject} --all`.")
}

pub(super) fn and_more_line(count: usize) -> String {
    format!("- and {count} more")
}

pub(super) fn no_incident_message(first: &str, last: &str) -> String {
    format!("nothing happened to any host or workload from {first} to {last}")
}

pub(super) fn empty_journal_message() -> String {
    "the audit log is empty: no agent has written to it yet".to_owned()
}

pub(super) fn peer_query_failed_message(host: &str, subject: &str, error: &str) -> String {
    format!("{error}. To read its audit log, run `palisade why {subject}` on {host}")
}
