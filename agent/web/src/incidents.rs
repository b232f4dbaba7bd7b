//! Builds the incidents of a cluster from its journal records.
//!
//! `palisade_journal` groups the records into incident reports, as it does for the command `palisade why`.
//! This module adds what the web UI needs: an id for links, and the *milestones* of a failover, which show
//! how long each phase took. Offsets in milliseconds count from the last contact with the lost host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use palisade_client::{Status, join_with_and};
use palisade_config::OrderKind;
use palisade_core::record::{Event, FenceFailed, Operator, Workload, WorkloadChangeReason, WorkloadState};
use palisade_journal::incident::{
    self, ClusterNames, IncidentReport, TimedRecord, TimelineStep, WorkloadNeeds,
};
use palisade_os::time::checked_unix_ms;
use serde::Serialize;

use crate::request_error::{RequestError, RequestErrorKind};
use crate::view::ClusterView;

/// The maximum number of planned incidents, and of unplanned ones, that are built from the recent records.
const MAX_RECENT_INCIDENTS: usize = 20;
/// The start time of an incident can shift by up to this much as the records of more hosts arrive.
const MAX_START_TIME_SHIFT: Duration = Duration::from_secs(120);

#[derive(Debug, Serialize)]
pub(crate) struct IncidentTimeline {
    /// The name of the host or workload, followed by the time of the first record as `-YYYYMMDDhhmmss`.
    pub(crate) id: String,
    /// Whether an operator caused the incident on purpose.
    pub(crate) planned: bool,
    #[serde(flatten)]
    pub(crate) report: IncidentReport,
    pub(crate) milestones: Vec<Milestone>,
    /// The time of the last contact with the host, or of the workload's first failure. The first record of
    /// the incident may be older.
    #[serde(rename = "began")]
    pub(crate) began_at: Option<String>,
    /// The offset at which a host with quorum decided to fence the lost host.
    #[serde(skip)]
    pub(crate) fence_decided_after_ms: Option<i64>,
    /// The offset at which the lost host became a member again.
    #[serde(skip)]
    pub(crate) rejoined_after_ms: Option<i64>,
    /// The time of the last record, according to the clock of the host that wrote it.
    #[serde(skip)]
    pub(crate) last_record_at: Option<SystemTime>,
    /// The operator's order that caused or ended the incident.
    #[serde(skip)]
    pub(crate) operator_order: Option<Operator>,
    /// The responses of the fence devices in the last failed attempt to fence.
    #[serde(skip)]
    pub(crate) fence_answers: Option<String>,
    /// The names of all workloads that the incident's records mention.
    #[serde(skip)]
    workloads: BTreeSet<String>,
}

/// The end of one phase of a recovery.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Milestone {
    #[serde(rename = "at_ms")]
    pub(crate) since_last_contact_ms: i64,
    #[serde(rename = "what")]
    pub(crate) phase: RecoveryPhase,
    pub(crate) detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum RecoveryPhase {
    #[serde(rename = "Lost")]
    HostLost,
    #[serde(rename = "Noticed")]
    LossNoticed,
    #[serde(rename = "Confirmed off")]
    HostOff,
    Isolated,
    #[serde(rename = "Workloads back")]
    WorkloadsBack,
    #[serde(rename = "Clients back")]
    ClientsBack,
}

impl IncidentTimeline {
    /// Returns the name of the workload if the incident is about one, and otherwise the name of the host.
    pub(crate) fn subject(&self) -> &str {
        self.report.workload.as_ref().unwrap_or(&self.report.host)
    }

    fn started_at(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.report.started_at.as_ref()?).ok()
    }

    pub(crate) fn milestone(&self, phase: RecoveryPhase) -> Option<&Milestone> {
        self.milestones.iter().find(|milestone| milestone.phase == phase)
    }

    /// Returns the time from the last contact with the host until all of its workloads were back, or `None`
    /// if they are not all back.
    pub(crate) fn failover_ms(&self) -> Option<i64> {
        if self.report.new_host_by_workload.values().any(Option::is_none) {
            return None;
        }
        let final_phases = [RecoveryPhase::WorkloadsBack, RecoveryPhase::ClientsBack].into_iter();
        final_phases.filter_map(|phase| Some(self.milestone(phase)?.since_last_contact_ms)).max()
    }

    /// Whether the incident affects this workload, either directly or through the workload's host.
    pub(crate) fn concerns_workload(&self, workload: &str) -> bool {
        self.workloads.contains(workload)
    }

    /// Whether both describe the same incident, although they may have been built from different sets of
    /// records.
    fn is_same_incident(&self, other: &Self) -> bool {
        if self.id == other.id {
            return true;
        }
        self.subject() == other.subject()
            && self.report.cause == other.report.cause
            && self.report.timeline.iter().any(|step| other.contains_record_of(step))
    }

    fn contains_record_of(&self, step: &TimelineStep) -> bool {
        step.record_number.is_some()
            && self.report.timeline.iter().any(|own_step| {
                own_step.record_number == step.record_number && own_step.recorded_by == step.recorded_by
            })
    }

    /// Whether this version of an incident starts earlier than `other` and ends no earlier.
    fn is_more_complete_than(&self, other: &Self) -> bool {
        self.report.started_at < other.report.started_at && self.last_record_at >= other.last_record_at
    }
}

impl<'a> ClusterView<'a> {
    /// Returns all known incidents, newest first.
    ///
    /// There are two sources, which overlap: the buffer of recent records is always up to date, and the
    /// summary of the complete journals goes back further.
    pub(crate) fn incidents(&self) -> Vec<&'a IncidentTimeline> {
        let recent = self.cluster.records.incidents.get_or_init(|| self.build_recent_incidents());
        let mut incidents: Vec<&IncidentTimeline> = recent.iter().collect();
        for historic in &self.cluster.journal_history.summary.incidents {
            let duplicate =
                incidents.iter_mut().take(recent.len()).find(|incident| incident.is_same_incident(historic));
            match duplicate {
                // The buffer of recent records may start in the middle of an incident.
                Some(duplicate) if historic.is_more_complete_than(duplicate) => *duplicate = historic,
                Some(_) => {}
                None => incidents.push(historic),
            }
        }
        incidents.sort_by(|left, right| right.report.started_at.cmp(&left.report.started_at));
        incidents
    }

    fn build_recent_incidents(&self) -> Vec<IncidentTimeline> {
        let records = self.cluster.records.arrived_after(0).parse();
        let status = self.deciding_report.map(|report| report.status());
        let mut incidents = from_records(incident::newest_reports, &records, status, MAX_RECENT_INCIDENTS);
        incidents.retain(|incident| incident.planned);
        // Unplanned incidents are collected separately, so that many planned incidents cannot use up the
        // limit.
        incidents.extend(from_records(
            incident::newest_unplanned_reports,
            &records,
            status,
            MAX_RECENT_INCIDENTS,
        ));
        incidents
    }

    /// Finds an incident by its id.
    ///
    /// The id contains the start time, which can shift as more records arrive. To keep earlier links working,
    /// this falls back to the incident with the same subject and the closest start time.
    pub(crate) fn incident(&self, id: &str) -> Result<&'a IncidentTimeline, RequestError> {
        let (subject, timestamp) = id.rsplit_once('-').unwrap_or_default();
        let start_time_shift = |incident: &IncidentTimeline| {
            let requested_time = crate::parse_compact_time(timestamp)?;
            Some(
                incident
                    .started_at()?
                    .duration_since(requested_time)
                    .unwrap_or_else(|earlier| earlier.duration()),
            )
        };
        let is_close_match = |incident: &IncidentTimeline| {
            incident.subject() == subject
                && start_time_shift(incident).is_some_and(|shift| shift < MAX_START_TIME_SHIFT)
        };
        self.incidents()
            .into_iter()
            .filter(|incident| incident.id == id || is_close_match(incident))
            .min_by_key(|incident| (incident.id != id, start_time_shift(incident)))
            .ok_or_else(|| {
                RequestErrorKind::NotFound
                    .with_detail("this server has no record of this incident. Run `palisade why` on a host")
            })
    }
}

/// Builds a timeline for each of the at most `limit` incidents that `find_reports` finds in `records`.
pub(crate) fn from_records(
    find_reports: fn(&[TimedRecord], &ClusterNames, usize) -> Vec<IncidentReport>,
    records: &[TimedRecord],
    status: Option<&Status>,
    limit: usize,
) -> Vec<IncidentTimeline> {
    let reports = find_reports(records, &status.map(cluster_names).unwrap_or_default(), limit);
    reports.into_iter().map(|report| build_timeline(report, records, status)).collect()
}

fn cluster_names(status: &Status) -> ClusterNames {
    let workloads = status.workloads.iter().map(|workload| {
        let hosts = workload
            .busy_hosts
            .iter()
            .chain(workload.takeover_candidates.iter().flatten())
            .cloned()
            .collect();
        (workload.name.clone(), WorkloadNeeds { hosts, ..WorkloadNeeds::default() })
    });
    ClusterNames {
        host_by_device: status
            .fence_paths
            .iter()
            .map(|path| (path.device.clone(), path.fenced_host.clone()))
            .collect(),
        hosts: status.hosts.iter().map(|host| host.name.clone()).collect(),
        site_by_host: status
            .hosts
            .iter()
            .filter_map(|host| Some((host.name.clone(), host.site.clone()?)))
            .collect(),
        workloads: workloads.collect(),
    }
}

fn build_timeline(
    report: IncidentReport,
    all_records: &[TimedRecord],
    status: Option<&Status>,
) -> IncidentTimeline {
    let records: Vec<&TimedRecord> =
        report.record_indices.iter().filter_map(|index| all_records.get(*index)).collect();
    let events = || records.iter().filter_map(|record| record.event());

    let steps = steps_since_last_contact(&report, &records);
    let fence_decided_after_ms = first_offset_ms(&steps, |event| matches!(event, Event::FenceDecided(_)));
    let rejoined_after_ms = first_offset_ms(
        &steps,
        |event| matches!(event, Event::Electorate(change) if change.joined.iter().any(|member| member.host == report.host)),
    );
    let began_at = start_time(&report, &records, &steps)
        .and_then(|time| crate::page::rfc3339(checked_unix_ms(time)?))
        .or(report.started_at.clone());

    let operator_order = events().filter_map(Event::as_kind::<Operator>).find(|order| {
        let is_fence_or_confirmation = matches!(order.order, Some(OrderKind::Fence | OrderKind::Confirm));
        order.refusal.is_none() && (is_fence_or_confirmation || report.cause.is_planned())
    });
    let last_fence_failure = events()
        .filter_map(Event::as_kind::<FenceFailed>)
        .rfind(|failure| !failure.device_answers.is_empty());
    let workloads = events()
        .filter_map(|event| Some(event.workload()?.name.clone()))
        .chain(report.workload.clone())
        .collect();

    IncidentTimeline {
        id: incident_id(&report),
        planned: report.cause.is_planned(),
        milestones: milestones(&report, &steps, status),
        began_at,
        fence_decided_after_ms,
        rejoined_after_ms,
        last_record_at: records.last().and_then(|record| record_time(record)),
        operator_order: operator_order.cloned(),
        fence_answers: last_fence_failure.map(|failure| failure.device_answers.clone()),
        workloads,
        report,
    }
}

fn incident_id(report: &IncidentReport) -> String {
    /// The length of `YYYY-MM-DDThh:mm:ss`.
    const DATE_TIME_LEN: usize = 19;
    let started_at = report.started_at.as_deref().unwrap_or_default();
    let timestamp: String = started_at.chars().take(DATE_TIME_LEN).filter(char::is_ascii_digit).collect();
    format!("{}-{timestamp}", report.workload.as_ref().unwrap_or(&report.host))
}

fn record_time(record: &TimedRecord) -> Option<SystemTime> {
    humantime::parse_rfc3339(&record.line.time).ok()
}

/// A step of an incident's timeline, together with the journal record that it describes.
struct RecordedStep<'a> {
    offset_ms: i64,
    record: &'a TimedRecord,
}

/// Returns the steps whose record is available. Steps before the last contact with the host are left out. If
/// a link was flapping, they describe earlier losses of contact from which the host recovered.
fn steps_since_last_contact<'a>(
    report: &IncidentReport,
    records: &[&'a TimedRecord],
) -> Vec<RecordedStep<'a>> {
    let mut steps = Vec::new();
    for step in report.timeline.iter().filter(|step| step.since_start_ms >= 0) {
        let record = records.iter().find(|record| {
            record.line.host == step.recorded_by && Some(record.line.number) == step.record_number
        });
        if let Some(record) = record {
            steps.push(RecordedStep { offset_ms: step.since_start_ms, record });
        }
    }
    steps
}

/// Returns the offset of the first step whose event satisfies `predicate`.
fn first_offset_ms(steps: &[RecordedStep<'_>], predicate: impl Fn(&Event) -> bool) -> Option<i64> {
    steps.iter().find(|step| step.record.event().is_some_and(&predicate)).map(|step| step.offset_ms)
}

/// Returns the time of the workload's first failure, or else the time from which the offsets count.
fn start_time(
    report: &IncidentReport,
    records: &[&TimedRecord],
    steps: &[RecordedStep<'_>],
) -> Option<SystemTime> {
    // The timeline of a workload may begin with its last start, long before anything went wrong.
    if report.workload.is_some()
        && !report.cause.is_planned()
        && let Some(failure) = records.iter().find(|record| is_failure_or_alarm(record))
    {
        return record_time(failure);
    }
    let first_step = steps.first()?;
    record_time(first_step.record)?.checked_sub(Duration::from_millis(first_step.offset_ms.unsigned_abs()))
}

fn is_failure_or_alarm(record: &TimedRecord) -> bool {
    match record.event() {
        Some(Event::Workload(workload)) => workload.state == WorkloadState::Failed,
        other => matches!(other, Some(Event::Alarm(_))),
    }
}

/// Returns the milestones that the recovery has reached so far. Empty unless the incident is the loss of a
/// host.
fn milestones(
    report: &IncidentReport,
    steps: &[RecordedStep<'_>],
    status: Option<&Status>,
) -> Vec<Milestone> {
    let host = &report.host;
    let milestone_at = |step: &RecordedStep<'_>, phase| Milestone {
        since_last_contact_ms: step.offset_ms,
        phase,
        detail: format!("by {}", step.record.line.host),
    };
    // Each search below continues where the previous one stopped.
    let mut events = steps.iter().filter_map(|step| Some((step, incident::parse_event(&step.record.line)?)));

    let loss = events.find(|(_, event)| {
        matches!(event, Event::View(view) if view.lost.iter().any(|lost| lost.incarnation.host == *host))
    });
    let Some((loss_step, _)) = loss else { return Vec::new() };
    let mut milestones = vec![
        Milestone { since_last_contact_ms: 0, phase: RecoveryPhase::HostLost, detail: String::new() },
        milestone_at(loss_step, RecoveryPhase::LossNoticed),
    ];

    for (step, event) in events.by_ref() {
        if matches!(&event, Event::Dead(dead) if dead.victim.host == *host) {
            milestones.push(milestone_at(step, RecoveryPhase::HostOff));
            break;
        }
        if matches!(&event, Event::Isolated(isolated) if isolated.victim.host == *host) {
            milestones.push(milestone_at(step, RecoveryPhase::Isolated));
            break;
        }
    }

    let mut running_events = Vec::new();
    for (step, event) in events {
        if let Event::Workload(change) = event
            && change.state == WorkloadState::Running
            && report.new_host_by_workload.contains_key(&change.workload.name)
        {
            running_events.push((step, change));
        }
    }
    milestones.extend(workloads_back_milestone(&running_events));
    milestones.extend(clients_back_milestone(&running_events, status));
    milestones
}

/// Returns the milestone at which the last workload started on its new host.
fn workloads_back_milestone(running_events: &[(&RecordedStep<'_>, Workload)]) -> Option<Milestone> {
    // A workload is recorded as running a second time when its health checks pass. That is not a start.
    let starts: Vec<&RecordedStep<'_>> = running_events
        .iter()
        .filter(|(_, change)| change.reason != Some(WorkloadChangeReason::ChecksPass))
        .map(|(step, _)| *step)
        .collect();
    let hosts: BTreeSet<&str> = starts.iter().map(|step| step.record.line.host.as_str()).collect();
    Some(Milestone {
        since_last_contact_ms: starts.last()?.offset_ms,
        phase: RecoveryPhase::WorkloadsBack,
        detail: format!("on {}", join_with_and(&Vec::from_iter(hosts))),
    })
}

/// Returns the milestone at which clients could reach all workloads again, or `None` while a health check is
/// pending.
///
/// A workload with health checks is reachable once they pass. Otherwise it is reachable once its virtual IP
/// has been announced. A workload with neither is ignored.
fn clients_back_milestone(
    running_events: &[(&RecordedStep<'_>, Workload)],
    status: Option<&Status>,
) -> Option<Milestone> {
    let mut last_event_by_workload = BTreeMap::new();
    for (step, change) in running_events {
        last_event_by_workload.insert(change.workload.name.as_str(), (step.offset_ms, &change.reason));
    }

    let mut latest_offset_ms = None;
    let mut endpoints = Vec::new();
    for (name, (offset_ms, reason)) in last_event_by_workload {
        let virtual_ip = status
            .and_then(|status| {
                status.workload_named(name)?.addresses.iter().find(|address| address.site.is_none())
            })
            .map(|address| address.ip.to_string());
        let endpoint = match reason {
            Some(WorkloadChangeReason::ChecksPending) => return None,
            Some(WorkloadChangeReason::ChecksPass) => Some(virtual_ip.unwrap_or_else(|| name.to_owned())),
            Some(_) | None => virtual_ip,
        };
        if let Some(endpoint) = endpoint {
            latest_offset_ms = latest_offset_ms.max(Some(offset_ms));
            endpoints.push(endpoint);
        }
    }
    Some(Milestone {
        since_last_contact_ms: latest_offset_ms?,
        phase: RecoveryPhase::ClientsBack,
        detail: format!("at {}", join_with_and(&endpoints)),
    })
}
