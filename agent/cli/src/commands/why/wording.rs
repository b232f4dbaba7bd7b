//! The fixed texts of `palisade why`: headings, notes, and the messages for when there is no incident.

use palisade_journal::incident::{IncidentReport, TimelineStep};

pub(super) const SECONDS_COLUMN_HEADING: &str = "SECONDS";
pub(super) const LATER_COLUMN_HEADING: &str = "LATER";
pub(super) const RECORD_COLUMN_HEADING: &str = "RECORD";
pub(super) const WHAT_COLUMN_HEADING: &str = "WHAT";

pub(super) const NOTHING_WITHHELD_MESSAGE: &str = "No action was skipped, according to the audit log.";
pub(super) const WITHHELD_HEADING: &str = "Actions that were not done, and why:";
pub(super) const USAGE_HINT: &str = "`palisade why NAME` shows the last incident of a host or workload, and `palisade why --all` shows every record";

/// Formats the line that gives the date of an incident and the audit logs on which the report is based.
pub(super) fn describe_source(report: &IncidentReport, unread_count: u64) -> String {
    let date = date(report).unwrap_or_default();
    let journals =
        if report.source_hosts.len() > 1 { "audit logs (whose clocks may differ)" } else { "audit log" };
    let older = if unread_count > 0 {
        format!("; {unread_count} older records were not read")
    } else {
        String::new()
    };
    format!("{date}, UTC; from the {journals} of {}{older}", report.source_hosts.join(", "))
}

fn date(report: &IncidentReport) -> Option<&str> {
    report.started_at.as_deref().and_then(|time| time.get(..10))
}

/// Formats an incident as one line of the list of all incidents.
pub(super) fn overview_line(report: &IncidentReport) -> String {
    format!("{}  {}", date(report).unwrap_or("-"), report.headline)
}

pub(super) fn format_step(step: &TimelineStep) -> String {
    if step.repeat_count > 1 {
        format!("{} ({} times)", step.text, step.repeat_count)
    } else {
        step.text.clone()
    }
}

pub(super) fn hidden_steps_note(count: usize, subject: &str) -> String {
    format!("({count} minor lines are hidden. To see them, run `palisade why {subject} --all`)")
}

pub(super) fn and_more_line(count: usize) -> String {
    format!("- and {count} more (--all)")
}

pub(super) fn no_incident_message(first: &str, last: &str) -> String {
    format!("nothing happened to any host or workload from {first} to {last}")
}

pub(super) fn empty_journal_message() -> String {
    "the audit log is empty: no agent has written to it yet".to_owned()
}

pub(super) fn peer_query_failed_message(host: &str, subject: &str, error: &str) -> String {
    format!("{error}. To see what its audit log says, run `palisade why {subject}` on {host}")
}
