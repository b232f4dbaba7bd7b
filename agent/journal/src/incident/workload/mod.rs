//! Explains what happened to a workload: its last change, the order or fault that caused it, and where the
//! workload runs now.
//!
//! If the change was caused by the loss of a host, the report includes that host's incident. If the given
//! journals do not show the reason, the report says so.

mod changes;
mod details;
mod reason;
mod replication;

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use palisade_core::record::{Alarm, AlarmCleared, Desired, Operator};

use super::grouping::{self, Incident};
use super::typed_record::{ExclusionOrder, TypedRecord};
use super::wording::workload as wording;
use super::wording::{exclusion_step, order_accepted, order_step};
use super::{
    ClusterNames, IncidentCause, IncidentReport, IncidentSummary, ReportFilter, SummaryStep, TimedRecord,
    build_report_with,
};
use changes::WorkloadChange;
pub(super) use details::{ChangeDetails, FinalState};
use reason::ChangeReason;

/// Searches the merged records for changes of workloads.
pub(super) struct ChangeSearch<'a> {
    all: &'a [TimedRecord],
    names: &'a ClusterNames,
    /// The serious incidents of all hosts, newest first. They are computed on first use.
    host_incidents: OnceCell<Vec<Incident>>,
}

/// How much a report about a change covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportScope {
    ChangeOnly,
    /// The change, and what has happened to the workload's host and replicas since.
    UpToNow,
}

impl<'a> ChangeSearch<'a> {
    pub(super) fn new(all: &'a [TimedRecord], names: &'a ClusterNames) -> Self {
        Self { all, names, host_incidents: OnceCell::new() }
    }

    /// Reports the workload's last serious change, or else its last minor one. Returns `None` if no record is
    /// about the workload.
    pub(super) fn last_change(&self, name: &str) -> Option<IncidentReport> {
        let changes = changes::find_changes(self.all, name);
        let last = changes.iter().rfind(|change| change.is_serious).or(changes.last())?;
        self.build_report(last, name, ReportScope::UpToNow)
    }

    /// Returns the index of the first record of the workload's last serious change.
    pub(super) fn last_change_start(&self, name: &str) -> Option<usize> {
        changes::find_changes(self.all, name)
            .iter()
            .rfind(|change| change.is_serious)
            .map(WorkloadChange::start_index)
    }

    /// Reports the change that contains the record at `index`.
    pub(super) fn change_containing(&self, index: usize, name: &str) -> Option<IncidentReport> {
        let changes = changes::find_changes(self.all, name);
        let change = changes.iter().find(|change| change.record_indices.contains(&index))?;
        self.build_report(change, name, ReportScope::ChangeOnly)
    }

    /// Reports up to `max_count` of the newest changes of each workload, each with the index of its first
    /// record. A change that a host's incident caused is skipped, because the report about that host covers
    /// it.
    pub(super) fn newest_changes(
        &self,
        max_count: usize,
        filter: ReportFilter,
    ) -> Vec<(usize, IncidentReport)> {
        let mut reports = Vec::new();
        for name in &mentioned_workloads(self.all) {
            let changes = changes::find_changes(self.all, name);
            let listed = changes
                .iter()
                .rev()
                .filter(|change| change.is_serious && self.is_listed_separately(change, name, filter));
            for change in listed.take(max_count) {
                if let Some(report) = self.build_report(change, name, ReportScope::ChangeOnly) {
                    reports.push((change.start_index(), report));
                }
            }
        }
        reports
    }

    /// If the workload is down, returns the message of the alarm that says why.
    fn down_reason(&self, name: &str) -> Option<String> {
        let changes = changes::find_changes(self.all, name);
        let details = ChangeDetails::new(self.all, changes.iter().rfind(|change| change.is_serious)?, name)?;
        if let FinalState::Down(alarm) = details.final_state() { Some(alarm.message.clone()) } else { None }
    }

    fn is_listed_separately(&self, change: &WorkloadChange, name: &str, filter: ReportFilter) -> bool {
        ChangeDetails::new(self.all, change, name).is_some_and(|details| match details.reason(self) {
            ChangeReason::Order(_) | ChangeReason::OrderReportedByPeer(_) | ChangeReason::ManualMigration => {
                filter == ReportFilter::All
            }
            ChangeReason::Failed { .. } | ChangeReason::Alarm { host_incident: None, .. } => true,
            ChangeReason::HostGaveUpWorkload { .. }
            | ChangeReason::Alarm { .. }
            | ChangeReason::HostIncident(_)
            | ChangeReason::Unknown { .. } => false,
        })
    }

    /// Returns the serious incidents of all hosts, newest first.
    fn host_incidents(&self) -> impl Iterator<Item = &Incident> {
        let find = || {
            let mut hosts = grouping::mentioned_hosts(self.all);
            hosts.extend(self.names.hosts.iter().cloned());
            let incidents =
                hosts.iter().flat_map(|host| grouping::find_incidents(self.all, host, self.names));
            let mut incidents: Vec<Incident> = incidents.filter(|incident| incident.is_serious).collect();
            incidents.sort_by_key(|incident| Reverse(incident.start_index));
            incidents
        };
        self.host_incidents.get_or_init(find).iter()
    }

    fn build_report(
        &self,
        change: &WorkloadChange,
        name: &str,
        scope: ReportScope,
    ) -> Option<IncidentReport> {
        let details = ChangeDetails::new(self.all, change, name)?;
        let reason = details.reason(self);
        let (mut cause, mut summary) = explain_change(&details, &reason);
        let mut needs_other_journal = reason.needs_other_journal() || details.needs_other_journal();

        // If the workload's new host has gone down since, that matters more than the change itself.
        let later_incident =
            if scope == ReportScope::UpToNow { details.later_host_incident(self) } else { None };
        if let Some(later) = &later_incident {
            cause = later.cause;
            summary = wording::host_went_down_later(&details, &later.summary);
            needs_other_journal = later.cause.is_unexplained();
        }

        let mut record_indices = change.record_indices.clone();
        let host = match later_incident.as_ref().or(reason.host_incident()) {
            Some(explained) => {
                // Leave out the records about the host's other workloads.
                let is_relevant = |index: &&usize| {
                    self.all.get(**index).and_then(workload_of).is_none_or(|workload| workload == name)
                };
                record_indices.extend(explained.incident.record_indices.iter().filter(is_relevant));
                explained.incident.host.clone()
            }
            None => details.main_host().to_owned(),
        };
        if scope == ReportScope::UpToNow {
            let (indices, steps) = self.replication_since(change, name);
            record_indices.extend(indices);
            summary = summary.with_steps(steps);
        }
        if let Some(order) = reason.host_order() {
            record_indices.extend(self.all.iter().position(|record| std::ptr::eq(record, order)));
        }
        record_indices.sort_unstable();
        record_indices.dedup();

        let incident = Incident {
            host,
            incarnation: None,
            is_serious: change.is_serious,
            start_index: record_indices.first().copied().unwrap_or(0),
            record_indices,
            is_ongoing: false,
            workload: Some(name.to_owned()),
        };
        Some(IncidentReport {
            needs_other_journal,
            ..build_report_with(self.all, &incident, self.names, |_| (cause, summary))
        })
    }

    /// Returns the indices of the records about the workload's replicas since `change` began, and steps
    /// about lost writes and stale replicas.
    fn replication_since(&self, change: &WorkloadChange, name: &str) -> (Vec<usize>, Vec<SummaryStep>) {
        let replica_records = replication::records_since(self.all, name, change.start_index());
        let mut indices: Vec<usize> = replica_records.iter().map(|(index, _)| *index).collect();
        let mut steps = Vec::new();
        if let Some((index, loss)) = replication::last_data_loss(self.all, name, change.start_index()) {
            indices.push(index);
            steps.push(wording::data_loss(&loss));
        }
        steps.extend(
            replication::out_of_sync_records(&replica_records).iter().map(wording::replica_out_of_sync),
        );
        (indices, steps)
    }
}

/// Returns every workload that a record is about.
pub fn mentioned_workloads(records: &[TimedRecord]) -> BTreeSet<String> {
    let stopped = records
        .iter()
        .filter_map(TypedRecord::<Desired>::from_record)
        .flat_map(|desired| &desired.record.stopped);
    let stopped = stopped.map(|workload| workload.name.as_str());
    let workloads: BTreeSet<&str> = records.iter().filter_map(workload_of).chain(stopped).collect();
    workloads.into_iter().map(str::to_owned).collect()
}

/// The workload that a record is about.
pub(super) fn workload_of(record: &TimedRecord) -> Option<&str> {
    let event = record.event.as_ref()?;
    let subject_workload = || {
        let order = event.as_kind().map(|order: &Operator| &order.subject);
        let alarm = event.as_kind().map(|alarm: &Alarm| &alarm.subject);
        let cleared = event.as_kind().map(|cleared: &AlarmCleared| &cleared.subject);
        order.or(alarm).or(cleared)?.workload.as_deref()
    };
    event.workload().map(|workload| workload.name.as_str()).or_else(subject_workload)
}

/// Returns the cause of a change, and a summary that says what happened, why, and where the workload is now.
fn explain_change(
    details: &ChangeDetails<'_>,
    reason: &ChangeReason<'_>,
) -> (IncidentCause, IncidentSummary) {
    let name = details.workload;
    let mut outage_start = details.first_record;
    let (cause, mut summary) = match reason {
        ChangeReason::Order(order) if order.refusal.is_some() => {
            return (IncidentCause::OrderRefused, wording::order_refused(name, order));
        }
        ChangeReason::Order(order) if !details.has_recorded_effect() => {
            (IncidentCause::WorkloadOrder, order_accepted(order))
        }
        ChangeReason::Order(order) => (
            IncidentCause::WorkloadOrder,
            wording::changed_by_operator(details).with_steps([order_step(order)]),
        ),
        ChangeReason::OrderReportedByPeer(desired) => {
            (IncidentCause::WorkloadOrder, wording::desired_state_changed(details, desired))
        }
        ChangeReason::Failed { count, last } => {
            // Measure the outage from the last time that the workload failed after being healthy. Later
            // failures are failed restarts within the same outage.
            outage_start = details
                .failures()
                .rfind(|failure| failure.last_healthy_ago_ms.is_some())
                .map_or(last.timed, |failure| failure.timed);
            (IncidentCause::WorkloadFailed, wording::failed(details, *count, last))
        }
        ChangeReason::ManualMigration => {
            return (IncidentCause::WorkloadOrder, wording::migrated_manually(details));
        }
        ChangeReason::HostGaveUpWorkload { reason: text, order } => {
            let summary = match order {
                Some(ExclusionOrder::Order(_)) => wording::changed_by_operator(details),
                Some(ExclusionOrder::ReportedByPeer(_)) | None => wording::given_up_by_host(details, text),
            };
            (IncidentCause::HostGaveUpWorkload, summary.with_cause(order.as_ref().map(exclusion_step)))
        }
        ChangeReason::Alarm { alarm, host_incident, unmet_needs } => {
            let summary = wording::alarm(name, alarm, host_incident.as_ref().map(|host| &host.summary));
            return (IncidentCause::WorkloadDown, summary.with_notes(unmet_needs.iter().cloned()));
        }
        ChangeReason::HostIncident(host) => {
            return (host.cause, wording::changed_by_host_incident(details, host.cause, &host.summary));
        }
        ChangeReason::Unknown { is_first_start } => {
            (IncidentCause::UnexplainedStart, wording::unexplained_change(details, *is_first_start))
        }
    };
    // After an order, the workload may have failed where it was to run.
    if cause != IncidentCause::WorkloadFailed
        && let Some(last) = details.failures().next_back()
    {
        summary = summary.with_steps([wording::last_failure(name, details.failures().count(), &last)]);
    }
    (cause, wording::with_outcome(summary, details, outage_start))
}
