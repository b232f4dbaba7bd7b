//! Why something happened to a host: its last incident, found among the records of one or more journals and put in causal order,
//! the cause first, and what was not done last.
//!
//! Decides which records belong to an incident, what to call it, and which of its steps say most. Never: reads a file or a clock
//! (the records come as an argument), or claims what no record says: where the journals at hand do not tell, it says whose would.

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
use wording::headline;
use workload::{ChangeSearch, workload_of};

pub use cause::IncidentCause;
pub(crate) use facts::MIN_QUORUM_OUTAGE_MS;
pub(crate) use grouping::ANY_INCARNATION;
pub use grouping::mentioned_hosts;
pub use site::report_for_site;
pub use timed_record::{TimedRecord, merge_journals, parse_event};
pub use timeline::TimelineStep;
pub use workload::mentioned_workloads;

/// The names from the configuration; empty if it cannot be read.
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
    /// Its storages.
    pub storages: Vec<String>,
    /// The workloads that have to run before it.
    pub start_after: Vec<String>,
}

/// One incident, told.
#[derive(Clone, Debug, Serialize)]
pub struct IncidentReport {
    /// The host. If the question was about a site, the first of its hosts.
    pub host: String,
    /// The site, if the question was about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The workload, if the question was about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// Which of its lives, where a record says so.
    #[serde(rename = "life")]
    pub incarnation: Option<String>,
    /// The kind of incident.
    pub cause: IncidentCause,
    /// One sentence: what happened, why, by whom, and what followed.
    pub headline: String,
    /// When the first record of it was written (wall clock, RFC 3339); `None` if there is none.
    #[serde(rename = "since")]
    pub started_at: Option<String>,
    /// Whose journals tell of it.
    #[serde(rename = "told_by")]
    pub source_hosts: Vec<String>,
    /// The time line, oldest first.
    #[serde(rename = "steps")]
    pub timeline: Vec<TimelineStep>,
    /// The actions that were not done, and why.
    #[serde(rename = "not_done")]
    pub actions_not_taken: Vec<String>,
    /// Places among the moments, oldest first.
    #[serde(skip)]
    pub record_indices: Vec<usize>,
    /// The workloads that the host has lost by this, each with the host that has taken it over. `None`: no record tells that it runs.
    #[serde(skip)]
    pub new_host_by_workload: BTreeMap<String, Option<String>>,
    /// Whether the journal of another host may say more: who gave the order, why, or what followed.
    #[serde(skip)]
    pub needs_other_journal: bool,
}

/// The last incident of `host` in which something happened to it; else the last lesser one (a restart, a refusal, an alarm); else
/// the account of nothing.
pub fn report_for_host(moments: &[TimedRecord], host: &str, names: &ClusterNames) -> IncidentReport {
    let found = grouping::find_incidents(moments, host, names);
    let last = found.iter().rev().find(|incident| incident.is_serious).or(found.last());
    last.map_or_else(|| empty_report(moments, host), |incident| build_report(moments, incident, names))
}

/// The first record of the last incident in which something happened to this host, to the hosts of this site, or to this workload.
pub fn last_incident_start<'a>(
    moments: &'a [TimedRecord],
    name: &str,
    names: &ClusterNames,
) -> Option<&'a JournalLine> {
    let of_host = |host: &str| {
        let last = grouping::find_incidents(moments, host, names)
            .into_iter()
            .rfind(|incident| incident.is_serious)?;
        last.record_indices.into_iter().min()
    };
    let of_site = || {
        names
            .site_by_host
            .iter()
            .filter(|(_, site)| *site == name)
            .filter_map(|(host, _)| of_host(host))
            .max()
    };
    let began = if names.hosts.iter().any(|host| host == name) {
        of_host(name)
    } else {
        of_host(name).or_else(|| ChangeSearch::new(moments, names).last_change_start(name)).or_else(of_site)
    };
    Some(&moments.get(began?)?.line)
}

/// The incident to which the record number `n` belongs, of the journal of `writer` if several are at hand. `None`: there is no
/// such record. A record that belongs to none is told alone.
pub fn report_for_record(
    moments: &[TimedRecord],
    n: u64,
    writer: Option<&str>,
    names: &ClusterNames,
) -> Option<IncidentReport> {
    let is_it =
        |moment: &TimedRecord| moment.line.number == n && writer.is_none_or(|host| moment.line.host == host);
    moments.iter().position(is_it).and_then(|at| around(moments, at, names))
}

/// The last thing that happened to this workload. `None`: neither a record nor the configuration names it.
pub fn report_for_workload(
    moments: &[TimedRecord],
    name: &str,
    names: &ClusterNames,
) -> Option<IncidentReport> {
    let unmentioned = || names.workloads.get(name).map(|needs| unmentioned(moments, name, needs, names));
    ChangeSearch::new(moments, names).last_change(name).or_else(unmentioned)
}

fn around(moments: &[TimedRecord], at: usize, names: &ClusterNames) -> Option<IncidentReport> {
    let moment = moments.get(at)?;
    let of_workload =
        workload_of(moment).and_then(|name| ChangeSearch::new(moments, names).change_containing(at, name));
    if of_workload.is_some() {
        return of_workload;
    }
    let mut hosts: Vec<&str> = moment.event.as_ref().map(|event| event.hosts()).unwrap_or_default();
    hosts.extend(
        TypedRecord::<Operator>::from_record(moment).and_then(|order| order.record.subject.host.as_deref()),
    );
    hosts.push(&moment.line.host);
    hosts.extend(names.hosts.iter().map(String::as_str));
    let of_it = hosts.iter().find_map(|host| {
        let found = grouping::find_incidents(moments, host, names);
        found.into_iter().rev().find(|incident| incident.record_indices.contains(&at))
    });
    Some(match of_it {
        Some(incident) => build_report(moments, &incident, names),
        None => alone(moment, at),
    })
}

/// The newest incidents in which something happened to a host or a workload, at most `most`, by their beginning.
pub fn newest_reports(moments: &[TimedRecord], names: &ClusterNames, most: usize) -> Vec<IncidentReport> {
    newest_of(moments, names, most, false)
}

/// The newest incidents without planned work, however much of it there was since.
pub fn newest_unplanned_reports(
    moments: &[TimedRecord],
    names: &ClusterNames,
    most: usize,
) -> Vec<IncidentReport> {
    newest_of(moments, names, most, true)
}

fn newest_of(
    moments: &[TimedRecord],
    names: &ClusterNames,
    most: usize,
    only_unplanned: bool,
) -> Vec<IncidentReport> {
    let mut hosts = grouping::mentioned_hosts(moments);
    hosts.extend(names.hosts.iter().cloned());
    let mut found: Vec<Incident> =
        hosts.iter().flat_map(|host| grouping::find_incidents(moments, host, names)).collect();
    found.retain(|incident| incident.is_serious && !incident.is_seen_only_by_victims(moments));
    found.sort_by_key(|incident| incident.start_index);
    let hosts =
        found.iter().rev().map(|incident| (incident.start_index, build_report(moments, incident, names)));
    let hosts = hosts.filter(|(_, account)| !only_unplanned || !account.cause.is_planned()).take(most);
    let mut newest: Vec<(usize, IncidentReport)> = hosts.collect();
    newest.reverse();
    newest.extend(ChangeSearch::new(moments, names).newest_changes(most, only_unplanned));
    newest.sort_by_key(|(began, _)| *began);
    let older = newest.len().saturating_sub(most);
    newest.into_iter().skip(older).map(|(_, account)| account).collect()
}

fn build_report(moments: &[TimedRecord], incident: &Incident, names: &ClusterNames) -> IncidentReport {
    let mut facts = IncidentFacts::new(moments, incident, names);
    facts.trim_after_failover();
    let account = of_facts(&facts, incident, cause::explain(&facts));
    // Only the host itself tells of its quorum, so its records also name its workloads.
    let moved = facts
        .displaced_workloads()
        .iter()
        .filter(|one| account.cause != IncidentCause::NoQuorum || facts.knows_location_of(one.workload))
        .map(|one| (one.workload.to_owned(), one.running_since_ms.map(|_| one.host.to_owned())))
        .collect();
    let mut report = IncidentReport { new_host_by_workload: moved, ..account };
    report.name_hardware_fault(moments);
    report
}

/// The account of an incident that `tell` names.
fn build_report_with(
    moments: &[TimedRecord],
    incident: &Incident,
    names: &ClusterNames,
    tell: impl FnOnce(&IncidentFacts<'_>) -> (IncidentCause, String),
) -> IncidentReport {
    let facts = IncidentFacts::new(moments, incident, names);
    of_facts(&facts, incident, tell(&facts))
}

fn of_facts(
    facts: &IncidentFacts<'_>,
    incident: &Incident,
    (cause, headline): (IncidentCause, String),
) -> IncidentReport {
    let first = facts.records.first();
    let mut told_by: Vec<String> = facts.records.iter().map(|moment| moment.line.host.clone()).collect();
    told_by.sort();
    told_by.dedup();
    IncidentReport {
        host: incident.host.clone(),
        site: None,
        workload: incident.workload.clone(),
        incarnation: incident.incarnation.clone(),
        cause,
        headline,
        started_at: first.map(|moment| moment.line.time.clone()),
        source_hosts: told_by,
        timeline: timeline::build_timeline(facts),
        actions_not_taken: not_done::describe(facts),
        record_indices: facts.record_indices(),
        new_host_by_workload: BTreeMap::new(),
        needs_other_journal: cause.is_unexplained() || facts.is_order_second_hand(),
    }
}

fn alone(moment: &TimedRecord, at: usize) -> IncidentReport {
    let text = moment.line.describe();
    IncidentReport {
        host: moment.line.host.clone(),
        site: None,
        workload: None,
        incarnation: Some(moment.line.incarnation.clone()),
        cause: IncidentCause::Nothing,
        headline: headline::unrelated_record(moment, &text),
        started_at: Some(moment.line.time.clone()),
        source_hosts: vec![moment.line.host.clone()],
        timeline: Vec::new(),
        actions_not_taken: Vec::new(),
        record_indices: vec![at],
        new_host_by_workload: BTreeMap::new(),
        needs_other_journal: false,
    }
}

/// A configured workload that no record is about. A host that is lost may run it.
fn unmentioned(
    moments: &[TimedRecord],
    name: &str,
    needs: &WorkloadNeeds,
    names: &ClusterNames,
) -> IncidentReport {
    let told_by = writers(moments);
    let mut lost = needs.hosts.iter().flat_map(|host| grouping::find_incidents(moments, host, names).pop());
    let lost =
        lost.find(|incident| incident.is_ongoing).map(|incident| build_report(moments, &incident, names));
    let since = lost.as_ref().and_then(|lost| lost.started_at.clone());
    let host = lost.as_ref().map_or_else(String::new, |lost| lost.host.clone());
    let headline = headline::workload_not_mentioned(
        name,
        &told_by,
        &needs.hosts,
        lost.map(|lost| lost.headline).as_deref(),
    );
    let workload = Some(name.to_owned());
    IncidentReport { workload, headline, started_at: since, ..empty_report(moments, &host) }
}

/// The hosts that wrote the records.
fn writers(moments: &[TimedRecord]) -> Vec<String> {
    let writers: BTreeSet<&str> = moments.iter().map(TimedRecord::writer).collect();
    writers.into_iter().map(str::to_owned).collect()
}

fn empty_report(moments: &[TimedRecord], host: &str) -> IncidentReport {
    let told_by = writers(moments);
    let since = moments.first().map(|moment| moment.line.time.clone());
    let headline = match (&since, told_by.is_empty()) {
        (Some(since), false) => headline::nothing_happened_since(host, since, &told_by),
        _ => headline::no_records(host),
    };
    IncidentReport {
        host: host.to_owned(),
        site: None,
        workload: None,
        incarnation: None,
        cause: IncidentCause::Nothing,
        headline,
        started_at: since,
        source_hosts: told_by,
        timeline: Vec::new(),
        actions_not_taken: Vec::new(),
        record_indices: Vec::new(),
        new_host_by_workload: BTreeMap::new(),
        needs_other_journal: true,
    }
}
