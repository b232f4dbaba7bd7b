//! The incidents of a cluster, as `palisade why` tells them, and how long their parts took.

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

/// The most incidents that the newest records tell, and as many without planned work.
const INCIDENTS_MAX: usize = 20;
/// The beginning of an incident moves by less when the journals of more hosts arrive.
const MOVES: Duration = Duration::from_secs(120);

#[derive(Debug, Serialize)]
pub(crate) struct IncidentTimeline {
    /// The host or the workload, and the time of the first record.
    pub(crate) id: String,
    /// Whether operators did this on purpose.
    pub(crate) planned: bool,
    #[serde(flatten)]
    pub(crate) report: IncidentReport,
    pub(crate) milestones: Vec<Milestone>,
    /// The last contact with the host, or the first failure of the workload. The first record may be older.
    #[serde(rename = "began")]
    pub(crate) began_at: Option<String>,
    /// When a host with a quorum decided to fence, since the last contact.
    #[serde(skip)]
    pub(crate) fence_decided_after_ms: Option<i64>,
    /// When the host was a member again, since the last contact.
    #[serde(skip)]
    pub(crate) rejoined_after_ms: Option<i64>,
    /// The time of the last record, by the clock of its host.
    #[serde(skip)]
    pub(crate) last_record_at: Option<SystemTime>,
    /// The order that has caused or ended it.
    #[serde(skip)]
    pub(crate) operator_order: Option<Operator>,
    /// What the fence devices have answered in the last attempt that failed.
    #[serde(skip)]
    pub(crate) fence_answers: Option<String>,
    #[serde(skip)]
    workloads: BTreeSet<String>,
}

/// The end of one part of a recovery.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Milestone {
    /// Since the last contact with the lost host.
    #[serde(rename = "at_ms")]
    pub(crate) since_last_contact_ms: i64,
    #[serde(rename = "what")]
    pub(crate) phase: RecoveryPhase,
    pub(crate) detail: String,
}

/// The parts of a recovery, with their names in the API.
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
    /// The name of the workload, or else of the host.
    pub(crate) fn subject(&self) -> &str {
        self.report.workload.as_ref().unwrap_or(&self.report.host)
    }

    fn first_record(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.report.started_at.as_ref()?).ok()
    }

    pub(crate) fn milestone(&self, phase: RecoveryPhase) -> Option<&Milestone> {
        self.milestones.iter().find(|one| one.phase == phase)
    }

    /// From the last contact with the host until all of its workloads were back.
    pub(crate) fn failover_ms(&self) -> Option<i64> {
        if self.report.new_host_by_workload.values().any(Option::is_none) {
            return None;
        }
        let ends = [RecoveryPhase::WorkloadsBack, RecoveryPhase::ClientsBack].into_iter();
        ends.filter_map(|phase| Some(self.milestone(phase)?.since_last_contact_ms)).max()
    }

    /// Whether it tells of this workload, also as one of several on a host.
    pub(crate) fn concerns_workload(&self, workload: &str) -> bool {
        self.workloads.contains(workload)
    }

    /// Whether both tell the same, perhaps by other records.
    fn is(&self, other: &Self) -> bool {
        let has = |step: &TimelineStep| {
            other.report.timeline.iter().any(|its| {
                step.record_number.is_some()
                    && (its.record_number, &its.recorded_by) == (step.record_number, &step.recorded_by)
            })
        };
        self.id == other.id
            || (self.subject() == other.subject()
                && self.report.cause == other.report.cause
                && self.report.timeline.iter().any(has))
    }
}

impl<'a> ClusterView<'a> {
    /// The newest first. Those of the newest records are told at once, and the history adds older ones.
    pub(crate) fn incidents(&self) -> Vec<&'a IncidentTimeline> {
        let records = &self.cluster.records;
        let newest = records.incidents.get_or_init(|| {
            let (moments, status) =
                (records.arrived_after(0).parse(), self.deciding_report.map(|report| report.status()));
            let planned = from_records(incident::newest_reports, &moments, status, INCIDENTS_MAX)
                .into_iter()
                .filter(|one| one.planned);
            planned
                .chain(from_records(incident::newest_unplanned_reports, &moments, status, INCIDENTS_MAX))
                .collect()
        });
        let mut all: Vec<&IncidentTimeline> = newest.iter().collect();
        for old in &self.cluster.journal_history.summary.incidents {
            match all.iter_mut().take(newest.len()).find(|known| known.is(old)) {
                // The newest records may begin in the middle of an incident.
                Some(known)
                    if known.last_record_at <= old.last_record_at
                        && known.report.started_at > old.report.started_at =>
                {
                    *known = old
                }
                Some(_) => {}
                None => all.push(old),
            }
        }
        all.sort_by(|one, other| other.report.started_at.cmp(&one.report.started_at));
        all
    }

    /// A link that was sent during an incident leads to it afterwards too.
    pub(crate) fn incident(&self, id: &str) -> Result<&'a IncidentTimeline, RequestError> {
        let (subject, digits) = id.rsplit_once('-').unwrap_or_default();
        let apart = |incident: &IncidentTimeline| {
            let meant = crate::parse_compact_time(digits)?;
            Some(incident.first_record()?.duration_since(meant).unwrap_or_else(|earlier| earlier.duration()))
        };
        let near = self.incidents().into_iter().filter(|one| {
            one.id == id || (one.subject() == subject && apart(one).is_some_and(|apart| apart < MOVES))
        });
        near.min_by_key(|one| (one.id != id, apart(one))).ok_or_else(|| {
            RequestErrorKind::NotFound
                .with_detail("this server does not know this incident. Run `palisade why` on a host")
        })
    }
}

/// The incidents that `find` finds.
pub(crate) fn from_records(
    find: fn(&[TimedRecord], &ClusterNames, usize) -> Vec<IncidentReport>,
    moments: &[TimedRecord],
    status: Option<&Status>,
    most: usize,
) -> Vec<IncidentTimeline> {
    let accounts = find(moments, &status.map(names).unwrap_or_default(), most);
    accounts.into_iter().map(|account| told(account, moments, status)).collect()
}

fn names(status: &Status) -> ClusterNames {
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

fn told(account: IncidentReport, moments: &[TimedRecord], status: Option<&Status>) -> IncidentTimeline {
    let own: Vec<&TimedRecord> = account.record_indices.iter().filter_map(|at| moments.get(*at)).collect();
    let time: String = account
        .started_at
        .iter()
        .flat_map(|time| time.chars().take(19))
        .filter(char::is_ascii_digit)
        .collect();
    let recorded = || {
        let moment_of = |step: &TimelineStep| {
            own.iter()
                .find(|one| one.line.host == step.recorded_by && Some(one.line.number) == step.record_number)
        };
        account
            .timeline
            .iter()
            .filter(|step| step.since_start_ms >= 0)
            .filter_map(move |step| Some((step.since_start_ms, moment_of(step)?)))
    };
    // The steps of a workload may begin with its last start.
    let is_trouble = |moment: &&&TimedRecord| match moment.event() {
        Some(Event::Workload(workload)) => workload.state == WorkloadState::Failed,
        other => matches!(other, Some(Event::Alarm(_))),
    };
    let trouble =
        own.iter().find(is_trouble).filter(|_| account.workload.is_some() && !account.cause.is_planned());
    let began = trouble.map(|moment| (0, moment)).or(recorded().next()).and_then(|(at_ms, moment)| {
        humantime::parse_rfc3339(&moment.line.time)
            .ok()?
            .checked_sub(Duration::from_millis(at_ms.unsigned_abs()))
    });
    let decision = recorded().find(|(_, moment)| matches!(moment.event(), Some(Event::FenceDecided(_))));
    let rejoin = recorded().find(|(_, moment)| {
        matches!(moment.event(), Some(Event::Electorate(now)) if now.joined.iter().any(|who| who.host == account.host))
    });
    let events = || own.iter().filter_map(|moment| moment.event());
    let order = events().filter_map(Event::as_kind::<Operator>).find(|order| {
        let is_decisive = matches!(order.order, Some(OrderKind::Fence | OrderKind::Confirm));
        order.refusal.is_none() && (is_decisive || account.cause.is_planned())
    });
    let failure =
        events().filter_map(Event::as_kind::<FenceFailed>).rfind(|one| !one.device_answers.is_empty());
    IncidentTimeline {
        operator_order: order.cloned(),
        fence_answers: failure.map(|failure| failure.device_answers.clone()),
        began_at: began
            .and_then(|time| crate::page::rfc3339(checked_unix_ms(time)?))
            .or(account.started_at.clone()),
        fence_decided_after_ms: decision.map(|(at_ms, _)| at_ms),
        rejoined_after_ms: rejoin.map(|(at_ms, _)| at_ms),
        id: format!("{}-{time}", account.workload.as_ref().unwrap_or(&account.host)),
        planned: account.cause.is_planned(),
        workloads: own
            .iter()
            .filter_map(|moment| Some(moment.event()?.workload()?.name.clone()))
            .chain(account.workload.clone())
            .collect(),
        milestones: milestones(&account, &own, status),
        last_record_at: own.last().and_then(|moment| humantime::parse_rfc3339(&moment.line.time).ok()),
        report: account,
    }
}

/// Empty unless a host was lost.
fn milestones(account: &IncidentReport, moments: &[&TimedRecord], status: Option<&Status>) -> Vec<Milestone> {
    let event = |step: &TimelineStep| {
        let moment = moments.iter().find(|moment| {
            moment.line.host == step.recorded_by && Some(moment.line.number) == step.record_number
        })?;
        incident::parse_event(&moment.line)
    };
    // A link that flaps has losses before the last contact.
    let since_contact = account.timeline.iter().filter(|step| step.since_start_ms >= 0);
    let mut steps = since_contact.filter_map(|step| Some((step, event(step)?)));
    let host = &account.host;
    let loses = |event: &Event| matches!(event, Event::View(view) if view.lost.iter().any(|lost| lost.incarnation.host == *host));
    let Some((noticed, _)) = steps.find(|(_, event)| loses(event)) else { return Vec::new() };
    let by = |step: &TimelineStep, what| Milestone {
        since_last_contact_ms: step.since_start_ms,
        phase: what,
        detail: format!("by {}", step.recorded_by),
    };
    let mut all = vec![
        Milestone { since_last_contact_ms: 0, phase: RecoveryPhase::HostLost, detail: String::new() },
        by(noticed, RecoveryPhase::LossNoticed),
    ];
    all.extend(steps.find_map(|(step, event)| {
        let is_dead = matches!(&event, Event::Dead(dead) if dead.victim.host == *host);
        let is_isolated = matches!(&event, Event::Isolated(isolated) if isolated.victim.host == *host);
        (is_dead || is_isolated)
            .then(|| by(step, if is_dead { RecoveryPhase::HostOff } else { RecoveryPhase::Isolated }))
    }));
    let runs =
        |(step, event)| if let Event::Workload(workload) = event { Some((step, workload)) } else { None };
    let has_failed_over = |run: &Workload| {
        run.state == WorkloadState::Running && account.new_host_by_workload.contains_key(&run.workload.name)
    };
    let runs: Vec<(&TimelineStep, Workload)> =
        steps.filter_map(runs).filter(|(_, run)| has_failed_over(run)).collect();
    let starts = || {
        runs.iter()
            .filter(|(_, workload)| workload.reason != Some(WorkloadChangeReason::ChecksPass))
            .map(|(step, _)| *step)
    };
    let hosts: BTreeSet<&str> = starts().map(|step| step.recorded_by.as_str()).collect();
    let detail = format!("on {}", join_with_and(&Vec::from_iter(hosts)));
    all.extend(starts().next_back().map(|last| Milestone {
        since_last_contact_ms: last.since_start_ms,
        phase: RecoveryPhase::WorkloadsBack,
        detail,
    }));
    all.extend(clients_back(&runs, status));
    all
}

/// When the last workload with an address or a check could be reached: at the first answer to its check, or else once its address was
/// announced. Absent while a check has no answer.
fn clients_back(runs: &[(&TimelineStep, Workload)], status: Option<&Status>) -> Option<Milestone> {
    let last: BTreeMap<&str, _> = runs
        .iter()
        .map(|(step, run)| (run.workload.name.as_str(), (step.since_start_ms, &run.reason)))
        .collect();
    let (mut at_ms, mut places) = (None, Vec::new());
    for (name, (time_ms, reason)) in last {
        let address = status
            .and_then(|status| {
                status.workload_named(name)?.addresses.iter().find(|address| address.site.is_none())
            })
            .map(|address| address.ip.to_string());
        let place = match reason {
            Some(WorkloadChangeReason::ChecksPending) => return None,
            Some(WorkloadChangeReason::ChecksPass) => Some(address.unwrap_or_else(|| name.to_owned())),
            Some(_) | None => address,
        };
        at_ms = at_ms.max(place.as_ref().map(|_| time_ms));
        places.extend(place);
    }
    Some(Milestone {
        since_last_contact_ms: at_ms?,
        phase: RecoveryPhase::ClientsBack,
        detail: format!("at {}", join_with_and(&places)),
    })
}
