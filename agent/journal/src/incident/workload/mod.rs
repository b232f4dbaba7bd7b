//! Why something happened to a workload: its last change, the order or the fault behind that, and where the workload runs now.
//!
//! A change that follows from the end of a host is told together with what happened to the host. Where the journals at hand do not tell the
//! reason, the answer says so.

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
use super::wording::headline::join_clauses;
use super::wording::workload as words;
use super::wording::{exclusion_order, operator_order};
use super::{ClusterNames, IncidentCause, IncidentReport, TimedRecord, build_report_with};
use changes::WorkloadChange;
pub(super) use details::{ChangeDetails, FinalState};
use reason::ChangeReason;

/// The records in which changes of workloads are looked for.
pub(super) struct ChangeSearch<'a> {
    all: &'a [TimedRecord],
    names: &'a ClusterNames,
    /// What happened to each host. It is looked for once, and only if a workload changed because of that.
    hosts: OnceCell<Vec<Incident>>,
}

impl<'a> ChangeSearch<'a> {
    pub(super) fn new(all: &'a [TimedRecord], names: &'a ClusterNames) -> Self {
        Self { all, names, hosts: OnceCell::new() }
    }

    /// The last change of the workload. `None`: no record is about it.
    pub(super) fn last_change(&self, name: &str) -> Option<IncidentReport> {
        let changes = changes::find_changes(self.all, name);
        let last = changes.iter().rfind(|change| change.is_serious).or(changes.last())?;
        self.account(last, name, true)
    }

    /// The place of the first record of the last change in which something was done with the workload.
    pub(super) fn last_change_start(&self, name: &str) -> Option<usize> {
        changes::find_changes(self.all, name)
            .iter()
            .rfind(|change| change.is_serious)
            .map(WorkloadChange::start_index)
    }

    /// The change to which the record at this place belongs.
    pub(super) fn change_containing(&self, at: usize, name: &str) -> Option<IncidentReport> {
        let changes = changes::find_changes(self.all, name);
        let change = changes.iter().find(|change| change.record_indices.contains(&at))?;
        self.account(change, name, false)
    }

    /// The newest changes of all workloads with the places of their first records, at most `most` of each workload. A change that follows
    /// from what happened to a host is told with the host.
    pub(super) fn newest_changes(&self, most: usize, only_unplanned: bool) -> Vec<(usize, IncidentReport)> {
        let mut newest = Vec::new();
        for name in &mentioned_workloads(self.all) {
            let changes = changes::find_changes(self.all, name);
            let own = changes
                .iter()
                .rev()
                .filter(|change| change.is_serious && self.is_own(change, name, only_unplanned));
            newest.extend(
                own.take(most)
                    .filter_map(|change| Some((change.start_index(), self.account(change, name, false)?))),
            );
        }
        newest
    }

    /// What keeps the workload from running, if something does.
    fn down_reason(&self, name: &str) -> Option<String> {
        let changes = changes::find_changes(self.all, name);
        let course = ChangeDetails::new(self.all, changes.iter().rfind(|change| change.is_serious)?, name)?;
        if let FinalState::Down(alarm) = course.final_state() { Some(alarm.message.clone()) } else { None }
    }

    fn is_own(&self, change: &WorkloadChange, name: &str, only_unplanned: bool) -> bool {
        ChangeDetails::new(self.all, change, name).is_some_and(|course| match course.reason(self) {
            ChangeReason::Order(_) | ChangeReason::OrderReportedByPeer(_) | ChangeReason::ManualMigration => {
                !only_unplanned
            }
            ChangeReason::Failed { .. } | ChangeReason::Alarm { host_incident: None, .. } => true,
            ChangeReason::HostGaveUpWorkload { .. }
            | ChangeReason::Alarm { .. }
            | ChangeReason::HostIncident(_)
            | ChangeReason::Unknown { .. } => false,
        })
    }

    /// What happened to hosts, the newest first.
    fn host_incidents(&self) -> impl Iterator<Item = &Incident> {
        let find = || {
            let mut hosts = grouping::mentioned_hosts(self.all);
            hosts.extend(self.names.hosts.iter().cloned());
            let found = hosts.iter().flat_map(|host| grouping::find_incidents(self.all, host, self.names));
            let mut found: Vec<Incident> = found.filter(|incident| incident.is_serious).collect();
            found.sort_by_key(|incident| Reverse(incident.start_index));
            found
        };
        self.hosts.get_or_init(find).iter()
    }

    /// `is_last`: what has happened to its host since then is told, too.
    fn account(&self, change: &WorkloadChange, name: &str, is_last: bool) -> Option<IncidentReport> {
        let course = ChangeDetails::new(self.all, change, name)?;
        let reason = course.reason(self);
        let (mut cause, mut headline) = tell(&course, &reason);
        let mut moments = change.record_indices.clone();
        let since = course.later_host_incident(self).filter(|_| is_last);
        if let Some(since) = &since {
            cause = since.cause;
            headline = words::join_sentences([&words::previous_location(&course), &since.headline]);
        }
        let host = match since.as_ref().or(reason.host_incident()) {
            Some(behind) => {
                // The other workloads of the host say nothing about this one.
                let is_its = |at: &&usize| {
                    self.all.get(**at).and_then(workload_of).is_none_or(|workload| workload == name)
                };
                moments.extend(behind.incident.record_indices.iter().filter(is_its));
                behind.incident.host.clone()
            }
            None => course.main_host().to_owned(),
        };
        if is_last {
            let copies = replication::records_since(self.all, name, change.start_index());
            moments.extend(copies.iter().map(|(at, _)| *at));
            let left_out = replication::out_of_sync_records(&copies);
            let left_out: Vec<String> = left_out.iter().map(words::replica_out_of_sync).collect();
            let loss = replication::last_data_loss(self.all, name, change.start_index());
            moments.extend(loss.iter().map(|(at, _)| *at));
            let loss = loss.map(|(_, loss)| words::data_loss(&loss));
            headline = words::join_sentences([&headline].into_iter().chain(&loss).chain(&left_out));
        }
        let order = reason.host_order();
        moments.extend(
            self.all.iter().position(|moment| order.is_some_and(|order| std::ptr::eq(moment, order))),
        );
        moments.sort_unstable();
        moments.dedup();
        let began = moments.first().copied().unwrap_or(0);
        let workload = Some(name.to_owned());
        let (grave, goes_on) = (change.is_serious, false);
        let incident = Incident {
            host,
            incarnation: None,
            is_serious: grave,
            record_indices: moments,
            start_index: began,
            is_ongoing: goes_on,
            workload,
        };
        let is_open = since.map_or_else(
            || reason.needs_other_journal() || course.needs_other_journal(),
            |since| since.cause.is_unexplained(),
        );
        Some(IncidentReport {
            needs_other_journal: is_open,
            ..build_report_with(self.all, &incident, self.names, |_| (cause, headline))
        })
    }
}

/// Every workload that a record is about.
pub fn mentioned_workloads(all: &[TimedRecord]) -> BTreeSet<String> {
    let stopped =
        all.iter().filter_map(TypedRecord::<Desired>::from_record).flat_map(|one| &one.record.stopped);
    let stopped = stopped.map(|workload| workload.name.as_str());
    let workloads: BTreeSet<&str> = all.iter().filter_map(workload_of).chain(stopped).collect();
    workloads.into_iter().map(str::to_owned).collect()
}

/// The workload that a record is about.
pub(super) fn workload_of(moment: &TimedRecord) -> Option<&str> {
    let event = moment.event.as_ref()?;
    let about = || {
        let order = event.as_kind().map(|order: &Operator| &order.subject);
        let alarm = event.as_kind().map(|alarm: &Alarm| &alarm.subject);
        let cleared = event.as_kind().map(|cleared: &AlarmCleared| &cleared.subject);
        order.or(alarm).or(cleared)?.workload.as_deref()
    };
    event.workload().map(|workload| workload.name.as_str()).or_else(about)
}

/// What happened, why, and where the workload is now.
fn tell(course: &ChangeDetails<'_>, reason: &ChangeReason<'_>) -> (IncidentCause, String) {
    let now = course.final_state();
    let mut since = course.first_record;
    let (cause, head) = match reason {
        ChangeReason::Order(order) if order.refusal.is_some() => {
            return (IncidentCause::OrderRefused, words::order_refused(course.workload, order));
        }
        ChangeReason::Order(order) => {
            (IncidentCause::WorkloadOrder, words::change_with_reason(course, &now, &operator_order(order)))
        }
        ChangeReason::OrderReportedByPeer(wanted) => (
            IncidentCause::WorkloadOrder,
            words::change_with_reason(course, &now, &words::desired_state_changed(wanted, &now)),
        ),
        ChangeReason::Failed { count, last } => {
            // A start that has failed does not end the outage.
            since = course
                .failures()
                .rfind(|one| one.last_healthy_ago_ms.is_some())
                .map_or(last.timed, |one| one.timed);
            (IncidentCause::WorkloadFailed, words::failed(course.workload, *count, last))
        }
        ChangeReason::ManualMigration => {
            return (IncidentCause::WorkloadOrder, words::changed_by_hand(course, &now));
        }
        ChangeReason::HostGaveUpWorkload { reason: why, order } => {
            let why = match order {
                Some(ExclusionOrder::Order(order)) => &operator_order(order),
                Some(ExclusionOrder::ReportedByPeer(_)) | None => why,
            };
            (IncidentCause::HostGaveUpWorkload, words::change_with_reason(course, &now, why))
        }
        ChangeReason::Alarm { alarm, host_incident: host, unmet_needs: lacks } => {
            let host = host.iter().map(|host| &host.headline);
            return (
                IncidentCause::WorkloadDown,
                words::join_sentences([&words::alarm(alarm)].into_iter().chain(host).chain(lacks)),
            );
        }
        ChangeReason::HostIncident(host) => {
            let at = if let FinalState::Runs { record: on, .. } = now { on } else { since };
            return (
                host.cause,
                words::join_sentences([&words::change_summary(course, &now, at), &host.headline]),
            );
        }
        ChangeReason::Unknown { is_first: first } => {
            (IncidentCause::UnexplainedStart, words::unexplained_change(course, &now, *first))
        }
    };
    // After an order, the workload may have failed where it was to run.
    let failures =
        || Some(words::failed(course.workload, course.failures().count(), &course.failures().next_back()?));
    let failures = (cause != IncidentCause::WorkloadFailed).then(failures).flatten();
    let reported = if let ChangeReason::HostGaveUpWorkload {
        order: Some(order @ ExclusionOrder::ReportedByPeer(_)),
        ..
    } = reason
    {
        Some(exclusion_order(order))
    } else {
        None
    };
    (cause, join_clauses(head, [reported, failures, words::current_location(course, &now, since)]))
}
