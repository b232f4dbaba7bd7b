//! How a cluster is, by the reports of all of its hosts. The worst part decides, and an old report never says that all is well.
//!
//! Decides: which host's report counts, and which reports are too old. Never: reads a clock, or judges a report.

use std::time::Instant;

use palisade_client::drills::Drill;
use palisade_client::format_duration;
use palisade_client::move_retry::refuses_only_for_failures;
use palisade_client::plans::PrintablePlan;
use palisade_client::status::{HostStatus, NoteHead, Status, WorkloadStatus};
use palisade_client::verdict::{ClusterCondition, ClusterVerdict, Problem, ProblemTopic};
use palisade_config::BackupTask;
use palisade_config::job::JobStatus;
use serde::Serialize;

use crate::clusters::ClusterData;
use crate::host_load::HostLoad;
use crate::host_report::{HostReport, ReportedProblems};
use crate::incidents::IncidentTimeline;
use crate::request_error::{RequestError, RequestErrorKind};

/// The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HealthState {
    #[serde(rename = "well")]
    Healthy,
    /// An operator wanted it.
    Planned,
    /// It works, but needs a person.
    Alarm,
    Unknown,
    Down,
}

impl HealthState {
    fn of(problem: &Problem) -> Self {
        match problem.condition {
            ClusterCondition::Down => Self::Down,
            _ if problem.planned => Self::Planned,
            ClusterCondition::Alarm | ClusterCondition::Well => Self::Alarm,
        }
    }
}

/// One thing that is not well.
#[derive(Debug, Serialize)]
pub(crate) struct ClusterFinding<'a> {
    pub(crate) state: HealthState,
    #[serde(flatten)]
    pub(crate) problem: Problem,
    pub(crate) reported_by: Vec<&'a str>,
}

pub(crate) struct ClusterView<'a> {
    pub(crate) name: &'a str,
    pub(crate) cluster: &'a ClusterData,
    pub(crate) now: Instant,
    pub(crate) state: HealthState,
    /// The verdict in a few words.
    pub(crate) verdict_title: String,
    /// The report that counts. If the state is unknown, it is the last one.
    pub(crate) deciding_report: Option<&'a HostReport>,
    /// The worst first.
    pub(crate) findings: Vec<ClusterFinding<'a>>,
    /// The workloads that are down, or `quorum`.
    pub(crate) down_names: Vec<&'a str>,
}

/// The part of a cluster that a page or an answer is about.
#[derive(Clone, Copy)]
pub(crate) enum ViewScope<'a> {
    All,
    Host(&'a str),
    Workload(&'a str),
}

impl ViewScope<'_> {
    /// Whether it has something that belongs to these hosts, and to this workload.
    pub(crate) fn contains<'n>(
        self,
        hosts: impl IntoIterator<Item = &'n String>,
        workload: Option<&String>,
    ) -> bool {
        match self {
            Self::All => true,
            Self::Host(name) => hosts.into_iter().any(|host| host == name),
            Self::Workload(name) => workload.is_some_and(|workload| workload == name),
        }
    }

    pub(crate) fn contains_finding(
        self,
        ClusterFinding { problem, reported_by, .. }: &ClusterFinding<'_>,
    ) -> bool {
        let has_topic = |problem: &Problem| match &problem.topic {
            ProblemTopic::Down(names) => names.iter().any(|name| self.contains(None, Some(name))),
            ProblemTopic::HostMissing(host) => self.contains([host], None),
            ProblemTopic::CoverageGap(_, names) => names.iter().any(|name| self.contains(None, Some(name))),
            ProblemTopic::Alarm(_, about) if let Some(host) = &about.host => {
                // Hosts that say the same, each about itself, share one finding.
                let is_shared = !problem.planned && reported_by.contains(&host.as_str());
                self.contains([host], about.workload.as_ref())
                    || matches!(self, Self::Host(name) if is_shared && reported_by.contains(&name))
            }
            ProblemTopic::Alarm(_, about) if self.contains(None, about.workload.as_ref()) => true,
            ProblemTopic::Alarm(..)
            | ProblemTopic::FailingProbe(_)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => {
                matches!(self, Self::Host(name) if !problem.planned && reported_by.contains(&name))
            }
        };
        matches!(self, Self::All)
            || has_topic(problem)
            || (matches!(self, Self::Workload(_)) && problem.consequences.iter().any(has_topic))
    }

    pub(crate) fn contains_incident(self, incident: &IncidentTimeline) -> bool {
        match self {
            Self::All => true,
            Self::Host(name) => incident.report.host == name,
            Self::Workload(name) => incident.concerns_workload(name),
        }
    }

    pub(crate) fn contains_backup(self, backup: &ReportedBackup<'_>) -> bool {
        self.contains([&backup.report.host], backup.backup_job.workload.as_ref())
    }
}

/// A backup, as the host that makes it reports it.
pub(crate) struct ReportedBackup<'a> {
    pub(crate) name: &'a str,
    pub(crate) report: &'a HostReport,
    pub(crate) backup_job: &'a JobStatus,
    pub(crate) restore_test_job: Option<&'a JobStatus>,
    /// Whether this host makes it now. The state of a job is up to a minute older than the report.
    pub(crate) is_assigned: bool,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(name: &'a str, cluster: &'a ClusterData, now: Instant) -> Self {
        let last = cluster.reports.values().map(Box::as_ref).min_by_key(|report| report.age(now));
        let (title, (findings, down)) = ("Unknown".to_owned(), Default::default());
        let mut view = Self {
            name,
            cluster,
            now,
            state: HealthState::Unknown,
            verdict_title: title,
            deciding_report: last,
            findings,
            down_names: down,
        };
        let Some(report) = view.best_report() else { return view };
        let mut reports = vec![(report, &report.cluster_problems)];
        let mut silences = Vec::new();
        for member in
            report.connected_hosts.iter().filter(|member| report.is_quorate && **member != report.host)
        {
            match view.fresh_report(member) {
                Some(own) => reports.push((own, &own.host_problems)),
                None => silences.push((member.as_str(), vec![view.silence(member)])),
            }
        }
        let parts = reports
            .iter()
            .map(|(report, problems)| (report.host.as_str(), aged(problems, report.age_ms(now))));
        let ClusterVerdict { title, problems, .. } =
            ClusterVerdict::from_problems(&report.host, parts.chain(silences));
        for name in reports.iter().flat_map(|&(_, problems)| &problems.down_names) {
            view.down_names.extend((!view.down_names.contains(&name.as_str())).then_some(name.as_str()));
        }
        let finding = |problem: Problem| {
            let hosts = reports.iter().map(|&(report, _)| report.host.as_str());
            let reported_by =
                hosts.filter(|host| problem.reported_by.iter().any(|name| name == host)).collect();
            ClusterFinding { state: HealthState::of(&problem), problem, reported_by }
        };
        view.findings = problems.into_iter().map(finding).collect();
        view.state = view.findings.first().map_or(HealthState::Healthy, |worst| worst.state);
        (view.verdict_title, view.deciding_report) = (title, Some(report));
        view
    }

    /// The report of this host, unless it is too old.
    pub(crate) fn fresh_report(&self, host: &str) -> Option<&'a HostReport> {
        self.cluster.reports.get(host).map(Box::as_ref).filter(|report| report.is_fresh(self.now))
    }

    /// The load of this host, unless it is too old.
    pub(crate) fn fresh_load(&self, host: &str) -> Option<&'a HostLoad> {
        self.cluster.loads.get(host).filter(|load| load.is_fresh(self.now))
    }

    /// The newest report of a host with a quorum, because an older one may be the last word of a dead host. The coordinator knows more about
    /// a fence, so its report counts if it agrees.
    fn best_report(&self) -> Option<&'a HostReport> {
        let now = self.now;
        let fresh =
            || self.cluster.reports.values().map(Box::as_ref).filter(move |report| report.is_fresh(now));
        let lost_quorum_ms =
            |report: &HostReport| Some(report.without_quorum_for_ms?.saturating_add(report.age_ms(now)));
        // If a member has lost its quorum, earlier reports of a quorum say nothing about the present.
        let last_loss_ms = fresh().filter_map(lost_quorum_ms).min().unwrap_or(u64::MAX);
        let has_quorum = |report: &&HostReport| report.is_quorate && report.age_ms(now) < last_loss_ms;
        let Some(newest) = fresh().filter(has_quorum).min_by_key(|report| report.age(now)) else {
            return fresh().find(|report| !report.is_quorate);
        };
        let coordinator =
            newest.coordinator.as_ref().and_then(|host| self.fresh_report(host)).filter(has_quorum);
        let agrees = |other: &&HostReport| {
            other.cluster_problems.down_names == newest.cluster_problems.down_names
                && other.connected_hosts == newest.connected_hosts
        };
        coordinator.filter(agrees).or(Some(newest))
    }

    fn silence(&self, member: &str) -> Problem {
        Problem {
            duration_ms: self.cluster.reports.get(member).map(|report| report.age_ms(self.now)),
            remedy: Some(format!("Run `palisade status` on {member}")),
            headline: Some(format!("{member} does not report")),
            ..Problem::alarm(format!("{member} is a member, but does not report, so its alarms are unknown"))
        }
    }

    /// For how long the cluster has been in this state, as far as this is known.
    pub(crate) fn state_duration_ms(&self) -> Option<u64> {
        if self.state == HealthState::Unknown {
            return self.deciding_report.map(|last| last.age_ms(self.now));
        }
        let worst = self.findings.iter().filter(|finding| finding.state == self.state);
        worst.filter_map(|finding| finding.problem.duration_ms).max()
    }

    /// What the last report of a cluster said, whose state is unknown now.
    pub(crate) fn describe_last_report(&self) -> String {
        let Some(last) = self.deciding_report else { return "No report is known".to_owned() };
        let said = last.cluster_problems.all.first().map_or("all was well", |problem| &problem.description);
        format!("The last report is {} old: {said}", format_duration(last.age_ms(self.now)))
    }

    /// The heads of the notes in the report that counts.
    pub(crate) fn note_heads(&self) -> &'a [NoteHead] {
        self.deciding_report.map_or(&[], |report| &report.status().notes)
    }

    pub(crate) fn host(&self, name: &str) -> Result<(&'a HostReport, &'a HostStatus), RequestError> {
        let found = self.deciding_report.and_then(|report| Some((report, report.status().host_named(name)?)));
        found.ok_or_else(|| {
            RequestErrorKind::NotFound.with_detail(format!("{} has no host `{name}`", self.name))
        })
    }

    pub(crate) fn workload(&self, name: &str) -> Result<(&'a HostReport, &'a WorkloadStatus), RequestError> {
        let found =
            self.deciding_report.and_then(|report| Some((report, report.status().workload_named(name)?)));
        found.ok_or_else(|| {
            RequestErrorKind::NotFound.with_detail(format!("{} has no workload `{name}`", self.name))
        })
    }

    pub(crate) fn drill(&self, number: &str) -> Result<&'a Drill, RequestError> {
        let drill = number.parse().ok().and_then(|number| self.cluster.notes.drills.get(&number));
        drill.ok_or_else(|| {
            RequestErrorKind::NotFound
                .with_detail("this server does not know this drill. Run `palisade drill report` on a host")
        })
    }

    pub(crate) fn plan(&self, name: &str) -> Result<&'a PrintablePlan, RequestError> {
        let plan = self.cluster.notes.plans.iter().find(|plan| plan.name == name);
        plan.ok_or_else(|| {
            RequestErrorKind::NotFound
                .with_detail("this server does not know this plan. Run `palisade plan list` on a host")
        })
    }

    /// This status with what only the other hosts know about the copies of workloads' data, and about their guests.
    pub(crate) fn with_replicas(&self, status: &Status) -> Status {
        let mut all = self.with_unprotected_guests(status);
        for report in self.cluster.reports.values().filter(|report| report.is_fresh(self.now)) {
            all.merge_replicas_from(report.status());
            all.merge_guests_from(report.status());
        }
        all
    }

    /// This status with the unprotected guests of the other hosts.
    pub(crate) fn with_unprotected_guests(&self, status: &Status) -> Status {
        let mut all = status.clone();
        for report in self.cluster.reports.values().filter(|report| report.is_fresh(self.now)) {
            all.merge_unprotected_from(report.status());
            all.merge_test_results_from(report.status());
        }
        all
    }

    /// The notes about the parts that the hosts do not check.
    pub(crate) fn unchecked_parts_notes(&self) -> Vec<String> {
        let fresh = self.cluster.reports.values().filter(|report| report.is_fresh(self.now));
        palisade_client::health::summary::unchecked_notes(fresh.map(|report| report.status()))
    }

    /// The hosts that refuse a workload only for its earlier failures. An operator's move tries them again.
    pub(crate) fn hosts_to_retry(&self, workload: &WorkloadStatus) -> Vec<String> {
        let is_offered = |host: &String| {
            workload.busy_hosts.contains(host)
                || workload.takeover_candidates.iter().flatten().any(|able| able == host)
        };
        let members =
            self.cluster.reports.values().filter(|report| report.is_fresh(self.now) && report.is_quorate);
        members
            .filter(|report| {
                !is_offered(&report.host) && refuses_only_for_failures(report.status(), &workload.name)
            })
            .map(|report| report.host.clone())
            .collect()
    }

    /// The backups by their names. One that no host makes at present is listed with the reason.
    pub(crate) fn backups(&self) -> Vec<ReportedBackup<'a>> {
        let prefix = BackupTask::Save.job_name("");
        let mut all = Vec::new();
        for report in self.cluster.reports.values() {
            for save in &report.status().jobs {
                let Some(name) = save.name.strip_prefix(&prefix) else { continue };
                let prove = report
                    .status()
                    .jobs
                    .iter()
                    .find(|job| job.name == BackupTask::RestoreTest.job_name(name));
                let workload = save.workload.as_ref().and_then(|name| report.status().workload_named(name));
                let is_here = workload.map_or(save.not_run_here_reason.is_none(), |one| {
                    one.running_host() == Some(&report.host)
                });
                all.push(ReportedBackup {
                    name,
                    report,
                    backup_job: save,
                    restore_test_job: prove,
                    is_assigned: is_here,
                });
            }
        }
        let is_made = |backup: &ReportedBackup<'_>| backup.is_assigned && backup.report.is_fresh(self.now);
        // After a failover, the report of the dead host still says that it makes the backup.
        all.sort_by_key(|backup| (backup.name, !is_made(backup), !backup.is_assigned));
        all.dedup_by(|later, first| later.name == first.name && !is_made(later));
        all
    }
}

/// The problems of a report that is so old.
fn aged(problems: &ReportedProblems, age_ms: u64) -> Vec<Problem> {
    let aged = |problem: &Problem| Problem {
        duration_ms: problem.duration_ms.map(|ms| ms.saturating_add(age_ms)),
        ..problem.clone()
    };
    problems.all.iter().map(aged).collect()
}

#[cfg(test)]
mod tests;
