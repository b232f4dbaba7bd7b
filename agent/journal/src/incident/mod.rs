//! Explains what happened to a host, a site or a workload. This is the logic behind `palisade why`.
//!
//! An *incident* is a group of related records, from the first sign of trouble to the recovery. A report is
//! built in these steps:
//!
//! 1. [`merge_journals`] puts the records of one or more hosts on a common clock.
//! 2. `grouping` divides them into incidents.
//! 3. `facts` extracts the facts of one incident.
//! 4. `cause` classifies the incident and composes its `summary`, `timeline` describes each record, and
//!    `not_done` lists the actions that were not taken.
//!
//! This module reads no files and no clocks. A report claims nothing that the records do not show. If the
//! given journals are not enough, it names the host whose journal would explain more.

mod cause;
mod clocks;
mod facts;
#[cfg(test)]
mod golden;
mod grouping;
mod hardware_fault;
mod legacy_records;
mod locations;
mod not_done;
pub mod outages;
mod records;
pub mod selection;
mod site;
mod summary;
#[cfg(test)]
pub(crate) mod tests;
mod timed_record;
mod timeline;
mod typed_record;
pub mod wording;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use palisade_core::record::Operator;
use serde::Serialize;

use crate::JournalLine;
use facts::IncidentFacts;
use grouping::Incident;
use typed_record::TypedRecord;
use workload::{ChangeSearch, workload_of};

pub use cause::IncidentCause;
pub(crate) use facts::MIN_QUORUM_OUTAGE_MS;
pub(crate) use grouping::ANY_INCARNATION;
pub use grouping::mentioned_hosts;
pub use site::report_for_site;
pub use summary::{IncidentSummary, SummaryStep};
pub use timed_record::{TimedRecord, merge_journals, parse_event};
pub use timeline::TimelineStep;
pub use workload::mentioned_workloads;

/// The names in the cluster's configuration. All collections are empty if the configuration cannot be read.
#[derive(Clone, Debug, Default)]
pub struct ClusterNames {
    /// Which host each device fences.
    pub host_by_device: BTreeMap<String, String>,
    /// Every host.
    pub hosts: Vec<String>,
    /// The site of each host, if the hosts have any.
    pub site_by_host: BTreeMap<String, String>,
    /// Every workload, with what it needs.
    pub workloads: BTreeMap<String, WorkloadNeeds>,
}

/// What a workload needs to run.
#[derive(Clone, Debug, Default)]
pub struct WorkloadNeeds {
    /// The hosts that may run it.
    pub hosts: Vec<String>,
    /// The storages that it uses.
    pub storages: Vec<String>,
    /// The workloads that have to run before it.
    pub start_after: Vec<String>,
}

/// The explanation of one incident.
#[derive(Clone, Debug, Serialize)]
pub struct IncidentReport {
    /// The affected host. In a report about a site, this is the first of its hosts.
    pub host: String,
    /// The site, if the question was about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The workload, if the question was about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// The affected incarnation of the host, if a record names it. An incarnation lasts until the host
    /// reboots or leaves the cluster.
    #[serde(rename = "life")]
    pub incarnation: Option<String>,
    /// The kind of incident.
    pub cause: IncidentCause,
    /// What happened, why, by whom, and what followed.
    pub summary: IncidentSummary,
    /// The whole summary in one line, with semicolons between its parts.
    pub headline: String,
    /// The wall-clock time of the incident's first record, in RFC 3339, or `None` if there is no record.
    #[serde(rename = "since")]
    pub started_at: Option<String>,
    /// The hosts whose journals contributed records.
    #[serde(rename = "told_by")]
    pub source_hosts: Vec<String>,
    /// One step for each record of the incident, oldest first.
    #[serde(rename = "steps")]
    pub timeline: Vec<TimelineStep>,
    /// The actions that were not taken, each with the reason.
    #[serde(rename = "not_done")]
    pub actions_not_taken: Vec<String>,
    /// The indices of the incident's records in the merged journals, oldest first.
    #[serde(skip)]
    pub record_indices: Vec<usize>,
    /// The workloads that moved off the host because of the incident, each with its new host. The value is
    /// `None` if no record shows the workload running again.
    #[serde(skip)]
    pub new_host_by_workload: BTreeMap<String, Option<String>>,
    /// Whether the journal of another host may say more: who gave the order, why, or what followed.
    #[serde(skip)]
    pub needs_other_journal: bool,
}

/// Returns a report on the last serious incident of `host`. If there is none, reports the last minor one,
/// such as a restart, a refused order or an alarm. Otherwise the report says that nothing happened.
pub fn report_for_host(records: &[TimedRecord], host: &str, names: &ClusterNames) -> IncidentReport {
    let incidents = grouping::find_incidents(records, host, names);
    let last = incidents.iter().rev().find(|incident| incident.is_serious).or(incidents.last());
    last.map_or_else(|| empty_report(records, host), |incident| build_report(records, incident, names))
}

/// Returns the first record of the last serious incident of the host, site or workload `name`.
pub fn last_incident_start<'a>(
    records: &'a [TimedRecord],
    name: &str,
    names: &ClusterNames,
) -> Option<&'a JournalLine> {
    let host_start = |host: &str| {
        let last = grouping::find_incidents(records, host, names)
            .into_iter()
            .rfind(|incident| incident.is_serious)?;
        last.record_indices.into_iter().min()
    };
    let site_start = || {
        names
            .site_by_host
            .iter()
            .filter(|(_, site)| *site == name)
            .filter_map(|(host, _)| host_start(host))
            .max()
    };
    let start_index = if names.hosts.iter().any(|host| host == name) {
        host_start(name)
    } else {
        host_start(name)
            .or_else(|| ChangeSearch::new(records, names).last_change_start(name))
            .or_else(site_start)
    };
    Some(&records.get(start_index?)?.line)
}

/// Reports the incident that contains record `number`, or `None` if there is no such record. `writer` selects
/// the journal if several were merged. A record outside any incident is reported by itself.
pub fn report_for_record(
    records: &[TimedRecord],
    number: u64,
    writer: Option<&str>,
    names: &ClusterNames,
) -> Option<IncidentReport> {
    let is_requested = |record: &TimedRecord| {
        record.line.number == number && writer.is_none_or(|host| record.line.host == host)
    };
    records.iter().position(is_requested).and_then(|index| report_around(records, index, names))
}

/// Reports the last change of a workload. Returns `None` if neither a record nor the configuration names it.
pub fn report_for_workload(
    records: &[TimedRecord],
    name: &str,
    names: &ClusterNames,
) -> Option<IncidentReport> {
    if let Some(report) = ChangeSearch::new(records, names).last_change(name) {
        return Some(report);
    }
    let needs = names.workloads.get(name)?;
    Some(unmentioned_workload_report(records, name, needs, names))
}

/// Reports the workload change or host incident that contains the record at `index`.
fn report_around(records: &[TimedRecord], index: usize, names: &ClusterNames) -> Option<IncidentReport> {
    let record = records.get(index)?;
    if let Some(workload) = workload_of(record)
        && let Some(report) = ChangeSearch::new(records, names).change_containing(index, workload)
    {
        return Some(report);
    }

    // A record can belong to the incidents of several hosts. Prefer the hosts that it names.
    let mut hosts: Vec<&str> = record.event.as_ref().map(|event| event.hosts()).unwrap_or_default();
    hosts.extend(
        TypedRecord::<Operator>::from_record(record).and_then(|order| order.record.subject.host.as_deref()),
    );
    hosts.push(&record.line.host);
    hosts.extend(names.hosts.iter().map(String::as_str));
    for host in hosts {
        let incidents = grouping::find_incidents(records, host, names);
        if let Some(incident) = incidents.iter().rfind(|incident| incident.record_indices.contains(&index)) {
            return Some(build_report(records, incident, names));
        }
    }
    Some(single_record_report(record, index))
}

/// Reports the newest `max_count` serious incidents of hosts and workloads, ordered by their start.
pub fn newest_reports(
    records: &[TimedRecord],
    names: &ClusterNames,
    max_count: usize,
) -> Vec<IncidentReport> {
    newest_matching_reports(records, names, max_count, ReportFilter::All)
}

/// Like [`newest_reports`], but skips planned work, so that it cannot push failures off the list.
pub fn newest_unplanned_reports(
    records: &[TimedRecord],
    names: &ClusterNames,
    max_count: usize,
) -> Vec<IncidentReport> {
    newest_matching_reports(records, names, max_count, ReportFilter::Unplanned)
}

/// Selects the incidents that a list includes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportFilter {
    All,
    Unplanned,
}

fn newest_matching_reports(
    records: &[TimedRecord],
    names: &ClusterNames,
    max_count: usize,
    filter: ReportFilter,
) -> Vec<IncidentReport> {
    let mut hosts = grouping::mentioned_hosts(records);
    hosts.extend(names.hosts.iter().cloned());
    let mut incidents: Vec<Incident> =
        hosts.iter().flat_map(|host| grouping::find_incidents(records, host, names)).collect();
    incidents.retain(|incident| incident.is_serious && !incident.is_seen_only_by_cut_off_hosts(records));
    incidents.sort_by_key(|incident| incident.start_index);

    let mut newest: Vec<(usize, IncidentReport)> = incidents
        .iter()
        .rev()
        .map(|incident| (incident.start_index, build_report(records, incident, names)))
        .filter(|(_, report)| filter == ReportFilter::All || !report.cause.is_planned())
        .take(max_count)
        .collect();
    newest.reverse();
    newest.extend(ChangeSearch::new(records, names).newest_changes(max_count, filter));
    // A list shows the time of the first step, which can precede the first record.
    newest.sort_by_key(|(start_index, report)| {
        let first_record_ms = records.get(*start_index).map(|record| record.time_ms);
        (report.summary.first_step_ms().or(first_record_ms), *start_index)
    });

    let excess = newest.len().saturating_sub(max_count);
    newest.into_iter().skip(excess).map(|(_, report)| report).collect()
}

fn build_report(records: &[TimedRecord], incident: &Incident, names: &ClusterNames) -> IncidentReport {
    let mut facts = IncidentFacts::new(records, incident, names);
    facts.trim_after_failover();
    let mut report = report_from_facts(&facts, incident, cause::explain(&facts));

    for moved in facts.displaced_workloads() {
        // A loss of quorum appears only in the host's own journal, and that journal mentions every workload
        // on the host. If a workload's location is unknown, it ran on another host and is skipped.
        if report.cause != IncidentCause::NoQuorum || facts.knows_location_of(moved.workload) {
            let new_host = if moved.running_since_ms.is_some() { Some(moved.host.to_owned()) } else { None };
            report.new_host_by_workload.insert(moved.workload.to_owned(), new_host);
        }
    }
    report.name_hardware_fault(records);
    report
}

/// Builds a report whose cause and summary come from `explain`.
fn build_report_with(
    records: &[TimedRecord],
    incident: &Incident,
    names: &ClusterNames,
    explain: impl FnOnce(&IncidentFacts<'_>) -> (IncidentCause, IncidentSummary),
) -> IncidentReport {
    let facts = IncidentFacts::new(records, incident, names);
    report_from_facts(&facts, incident, explain(&facts))
}

fn report_from_facts(
    facts: &IncidentFacts<'_>,
    incident: &Incident,
    (cause, summary): (IncidentCause, IncidentSummary),
) -> IncidentReport {
    let first = facts.records.first();
    let mut source_hosts: Vec<String> = facts.records.iter().map(|record| record.line.host.clone()).collect();
    source_hosts.sort();
    source_hosts.dedup();
    IncidentReport {
        host: incident.host.clone(),
        site: None,
        workload: incident.workload.clone(),
        incarnation: incident.incarnation.clone(),
        cause,
        headline: summary.to_headline(),
        summary,
        started_at: first.map(|record| record.line.time.clone()),
        source_hosts,
        timeline: timeline::build_timeline(facts),
        actions_not_taken: not_done::describe(facts),
        record_indices: facts.record_indices(),
        new_host_by_workload: BTreeMap::new(),
        needs_other_journal: cause.is_unexplained() || facts.is_order_second_hand(),
    }
}

fn single_record_report(record: &TimedRecord, index: usize) -> IncidentReport {
    let summary = wording::host::unrelated_record(record);
    IncidentReport {
        host: record.line.host.clone(),
        site: None,
        workload: None,
        incarnation: Some(record.line.incarnation.clone()),
        cause: IncidentCause::Nothing,
        headline: summary.to_headline(),
        summary,
        started_at: Some(record.line.time.clone()),
        source_hosts: vec![record.line.host.clone()],
        timeline: Vec::new(),
        actions_not_taken: Vec::new(),
        record_indices: vec![index],
        new_host_by_workload: BTreeMap::new(),
        needs_other_journal: false,
    }
}

/// Reports on a configured workload that no record mentions. If one of its hosts is still lost, the workload
/// may be running there, so the report includes that host's incident.
fn unmentioned_workload_report(
    records: &[TimedRecord],
    name: &str,
    needs: &WorkloadNeeds,
    names: &ClusterNames,
) -> IncidentReport {
    let source_hosts = writer_names(records);
    let mut last_incidents =
        needs.hosts.iter().flat_map(|host| grouping::find_incidents(records, host, names).pop());
    let lost = last_incidents
        .find(|incident| incident.is_ongoing)
        .map(|incident| build_report(records, &incident, names));
    let started_at = lost.as_ref().and_then(|lost| lost.started_at.clone());
    let host = lost.as_ref().map_or_else(String::new, |lost| lost.host.clone());
    let summary = wording::host::workload_not_mentioned(
        name,
        &source_hosts,
        &needs.hosts,
        lost.as_ref().map(|lost| &lost.summary),
    );
    let workload = Some(name.to_owned());
    IncidentReport {
        workload,
        headline: summary.to_headline(),
        summary,
        started_at,
        ..empty_report(records, &host)
    }
}

/// The hosts that wrote the records.
fn writer_names(records: &[TimedRecord]) -> Vec<String> {
    let writers: BTreeSet<&str> = records.iter().map(TimedRecord::writer).collect();
    writers.into_iter().map(str::to_owned).collect()
}

fn empty_report(records: &[TimedRecord], host: &str) -> IncidentReport {
    let source_hosts = writer_names(records);
    let since = records.first().map(|record| record.line.time.clone());
    let summary = match &since {
        Some(since) => wording::host::nothing_happened_since(host, since, &source_hosts),
        None => wording::host::no_records(host),
    };
    IncidentReport {
        host: host.to_owned(),
        site: None,
        workload: None,
        incarnation: None,
        cause: IncidentCause::Nothing,
        headline: summary.to_headline(),
        summary,
        started_at: since,
        source_hosts,
        timeline: Vec::new(),
        actions_not_taken: Vec::new(),
        record_indices: Vec::new(),
        new_host_by_workload: BTreeMap::new(),
        needs_other_journal: true,
    }
}
