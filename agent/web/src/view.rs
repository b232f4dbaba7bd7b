//! Combines the status reports of a cluster's hosts into one view of the cluster's health.
//!
//! Hosts can disagree, and the last report of a failed host may still say that all is well. So one fresh
//! report is chosen as the *deciding report*, which describes the cluster as a whole. The other members
//! contribute only their local problems, and the worst problem determines the state. Without a fresh report,
//! the state is unknown.
//!
//! This module does not read the clock. The caller passes in the current time.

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

/// The health of a cluster or of a part of it, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HealthState {
    #[serde(rename = "well")]
    Healthy,
    /// An operator has caused the condition on purpose, as with maintenance.
    Planned,
    /// The service works, but needs attention.
    Alarm,
    Unknown,
    Down,
}

impl HealthState {
    fn from_problem(problem: &Problem) -> Self {
        match problem.condition {
            ClusterCondition::Down => Self::Down,
            _ if problem.planned => Self::Planned,
            ClusterCondition::Alarm | ClusterCondition::Well => Self::Alarm,
        }
    }
}

/// A problem, with its severity and the hosts that report it.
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
    /// The state in a few words, such as `DOWN: db`.
    pub(crate) verdict_title: String,
    /// The report that describes the cluster as a whole. If the state is unknown, this is the newest stale
    /// report.
    pub(crate) deciding_report: Option<&'a HostReport>,
    /// The problems of the cluster, worst first.
    pub(crate) findings: Vec<ClusterFinding<'a>>,
    /// The names of the workloads that are down, or the word `quorum` if the quorum is lost.
    pub(crate) down_names: Vec<&'a str>,
}

/// The part of a cluster that a page or an API response is about.
#[derive(Clone, Copy)]
pub(crate) enum ViewScope<'a> {
    All,
    Host(&'a str),
    Workload(&'a str),
}

impl ViewScope<'_> {
    /// Whether this scope includes an item that belongs to the given hosts and workload.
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

    pub(crate) fn contains_finding(self, finding: &ClusterFinding<'_>) -> bool {
        let is_in_scope = |problem: &Problem| self.contains_problem(problem, &finding.reported_by);
        match self {
            Self::All => true,
            Self::Host(_) => is_in_scope(&finding.problem),
            Self::Workload(_) => {
                is_in_scope(&finding.problem) || finding.problem.consequences.iter().any(is_in_scope)
            }
        }
    }

    fn contains_problem(self, problem: &Problem, reported_by: &[&str]) -> bool {
        // A host is affected by the problems that it reports. Planned work is an exception, because every
        // member reports it.
        let is_reporting_host =
            !problem.planned && matches!(self, Self::Host(name) if reported_by.contains(&name));
        match &problem.topic {
            ProblemTopic::Down(workloads) => workloads.iter().any(|name| self.contains(None, Some(name))),
            ProblemTopic::CoverageGap(_, workloads) => {
                workloads.iter().any(|name| self.contains(None, Some(name)))
            }
            ProblemTopic::HostMissing(host) => self.contains([host], None),
            ProblemTopic::Alarm(_, subject) => {
                // If several hosts raise the same alarm about themselves, the alarms are merged into one
                // finding whose subject is only one of those hosts. Such a finding concerns every host that
                // reported it.
                let concerns_reporters =
                    subject.host.as_ref().is_none_or(|host| reported_by.contains(&host.as_str()));
                self.contains(&subject.host, subject.workload.as_ref())
                    || (concerns_reporters && is_reporting_host)
            }
            ProblemTopic::FailingProbe(_) | ProblemTopic::NamedState(_) | ProblemTopic::Other => {
                is_reporting_host
            }
        }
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

/// A configured backup, as one host reports it.
pub(crate) struct ReportedBackup<'a> {
    pub(crate) name: &'a str,
    pub(crate) report: &'a HostReport,
    pub(crate) backup_job: &'a JobStatus,
    pub(crate) restore_test_job: Option<&'a JobStatus>,
    /// Whether this host is currently responsible for making the backup.
    pub(crate) is_assigned: bool,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(name: &'a str, cluster: &'a ClusterData, now: Instant) -> Self {
        let newest_report = cluster.reports.values().map(Box::as_ref).min_by_key(|report| report.age(now));
        let mut view = Self {
            name,
            cluster,
            now,
            state: HealthState::Unknown,
            verdict_title: "Unknown".to_owned(),
            deciding_report: newest_report,
            findings: Vec::new(),
            down_names: Vec::new(),
        };
        if let Some(report) = view.choose_deciding_report() {
            view.assess_health(report);
        }
        view
    }

    /// Fills in the state and the findings from the deciding report and the reports of the other members.
    fn assess_health(&mut self, deciding_report: &'a HostReport) {
        let mut reports = vec![(deciding_report, &deciding_report.cluster_problems)];
        let mut silent_members = Vec::new();
        if deciding_report.is_quorate {
            for member in deciding_report.connected_hosts.iter().filter(|host| **host != deciding_report.host)
            {
                match self.fresh_report(member) {
                    Some(report) => reports.push((report, &report.host_problems)),
                    None => silent_members.push((member.as_str(), vec![self.missing_report_problem(member)])),
                }
            }
        }

        let problems_by_host = reports.iter().map(|(report, problems)| {
            (report.host.as_str(), with_age_added(problems, report.age_ms(self.now)))
        });
        let ClusterVerdict { title, problems, .. } =
            ClusterVerdict::from_problems(&deciding_report.host, problems_by_host.chain(silent_members));

        for name in reports.iter().flat_map(|&(_, problems)| &problems.down_names) {
            if !self.down_names.contains(&name.as_str()) {
                self.down_names.push(name);
            }
        }
        for problem in problems {
            let hosts = reports.iter().map(|&(report, _)| report.host.as_str());
            let reported_by =
                hosts.filter(|host| problem.reported_by.iter().any(|name| name == host)).collect();
            self.findings.push(ClusterFinding {
                state: HealthState::from_problem(&problem),
                problem,
                reported_by,
            });
        }
        self.state = self.findings.first().map_or(HealthState::Healthy, |worst| worst.state);
        self.verdict_title = title;
        self.deciding_report = Some(deciding_report);
    }

    /// Whether the view is based on a fresh report, so that it describes the cluster's current state.
    pub(crate) fn is_fresh(&self) -> bool {
        self.state != HealthState::Unknown
    }

    /// Returns the deciding report, unless it is stale.
    pub(crate) fn current_report(&self) -> Option<&'a HostReport> {
        if self.is_fresh() { self.deciding_report } else { None }
    }

    pub(crate) fn fresh_reports(&self) -> impl Iterator<Item = &'a HostReport> {
        self.cluster.reports.values().map(Box::as_ref).filter(|report| report.is_fresh(self.now))
    }

    /// Returns the report of `host`, unless it is stale.
    pub(crate) fn fresh_report(&self, host: &str) -> Option<&'a HostReport> {
        self.cluster.reports.get(host).map(Box::as_ref).filter(|report| report.is_fresh(self.now))
    }

    /// Returns the resource usage of `host`, unless it is stale.
    pub(crate) fn fresh_load(&self, host: &str) -> Option<&'a HostLoad> {
        self.cluster.loads.get(host).filter(|load| load.is_fresh(self.now))
    }

    /// Chooses the newest report of a host that has quorum, because an older report may come from a host that
    /// has failed since. If the report of the coordinator (the host that leads the cluster) agrees with the
    /// newest one, it is chosen instead, because it has more details about fencing. If no host has quorum,
    /// any fresh report of a host without quorum is chosen.
    fn choose_deciding_report(&self) -> Option<&'a HostReport> {
        let now = self.now;
        // Once a member has lost quorum, earlier reports that claim a quorum may no longer be true.
        let quorum_lost_ago_ms = self
            .fresh_reports()
            .filter_map(|report| Some(report.without_quorum_for_ms?.saturating_add(report.age_ms(now))))
            .min()
            .unwrap_or(u64::MAX);
        let has_quorum = |report: &&HostReport| report.is_quorate && report.age_ms(now) < quorum_lost_ago_ms;
        let Some(newest) = self.fresh_reports().filter(has_quorum).min_by_key(|report| report.age(now))
        else {
            return self.fresh_reports().find(|report| !report.is_quorate);
        };

        let agrees_with_newest = |report: &&HostReport| {
            report.cluster_problems.down_names == newest.cluster_problems.down_names
                && report.connected_hosts == newest.connected_hosts
        };
        let coordinator_report = newest.coordinator.as_ref().and_then(|host| self.fresh_report(host));
        Some(coordinator_report.filter(has_quorum).filter(agrees_with_newest).unwrap_or(newest))
    }

    fn missing_report_problem(&self, member: &str) -> Problem {
        Problem {
            duration_ms: self.cluster.reports.get(member).map(|report| report.age_ms(self.now)),
            remedy: Some(format!("Run `palisade status` on {member}")),
            headline: Some(format!("{member} is not reporting")),
            ..Problem::alarm(format!(
                "{member} is in the cluster but is not reporting its status, so its alarms are unknown"
            ))
        }
    }

    /// Returns how long the cluster has been in its current state, if that is known.
    pub(crate) fn state_duration_ms(&self) -> Option<u64> {
        if self.state == HealthState::Unknown {
            return self.deciding_report.map(|report| report.age_ms(self.now));
        }
        let worst_findings = self.findings.iter().filter(|finding| finding.state == self.state);
        worst_findings.filter_map(|finding| finding.problem.duration_ms).max()
    }

    /// Describes the age and the content of the last report, for a cluster whose state is unknown.
    pub(crate) fn describe_last_report(&self) -> String {
        let Some(report) = self.deciding_report else { return "No report has been received".to_owned() };
        let summary =
            report.cluster_problems.all.first().map_or("all was well", |problem| &problem.description);
        format!("The last report is {} old: {summary}", format_duration(report.age_ms(self.now)))
    }

    /// Returns the headers of the cluster's *notes*, the replicated documents about drills, plans and
    /// notifications.
    pub(crate) fn note_heads(&self) -> &'a [NoteHead] {
        self.deciding_report.map_or(&[], |report| &report.status().notes)
    }

    /// Returns the status of the named host, together with the deciding report that contains it.
    pub(crate) fn host(&self, name: &str) -> Result<(&'a HostReport, &'a HostStatus), RequestError> {
        let found = self.deciding_report.and_then(|report| Some((report, report.status().host_named(name)?)));
        found.ok_or_else(|| {
            RequestErrorKind::NotFound.with_detail(format!("{} has no host `{name}`", self.name))
        })
    }

    /// Returns the status of the named workload, together with the deciding report that contains it.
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
                .with_detail("this server has no report of this drill. Run `palisade drill report` on a host")
        })
    }

    pub(crate) fn plan(&self, name: &str) -> Result<&'a PrintablePlan, RequestError> {
        let plan = self.cluster.notes.plans.iter().find(|plan| plan.name == name);
        plan.ok_or_else(|| {
            RequestErrorKind::NotFound
                .with_detail("this server has no plan with this name. Run `palisade plan list` on a host")
        })
    }

    /// Like [`Self::status_with_unprotected_guests`], but also merges in what each host reports about its
    /// replicas and the VMs of its workloads.
    pub(crate) fn status_with_replicas(&self, status: &Status) -> Status {
        let mut merged = self.status_with_unprotected_guests(status);
        for report in self.fresh_reports() {
            merged.merge_replicas_from(report.status());
            merged.merge_guests_from(report.status());
        }
        merged
    }

    /// Returns a copy of `status` that includes every host's test results and unprotected guests (VMs that
    /// belong to no workload).
    pub(crate) fn status_with_unprotected_guests(&self, status: &Status) -> Status {
        let mut merged = status.clone();
        for report in self.fresh_reports() {
            merged.merge_unprotected_from(report.status());
            merged.merge_test_results_from(report.status());
        }
        merged
    }

    /// Returns remarks about the hardware parts whose health the hosts cannot check.
    pub(crate) fn unchecked_parts_notes(&self) -> Vec<String> {
        palisade_client::health::summary::unchecked_notes(self.fresh_reports().map(|report| report.status()))
    }

    /// Returns the hosts that refuse `workload` only because it has failed there before. An operator can
    /// still move the workload to such a host, which makes the host try again.
    pub(crate) fn hosts_to_retry(&self, workload: &WorkloadStatus) -> Vec<String> {
        let is_current_or_candidate = |host: &String| {
            workload.busy_hosts.contains(host)
                || workload.takeover_candidates.iter().flatten().any(|candidate| candidate == host)
        };
        self.fresh_reports()
            .filter(|report| report.is_quorate && !is_current_or_candidate(&report.host))
            .filter(|report| refuses_only_for_failures(report.status(), &workload.name))
            .map(|report| report.host.clone())
            .collect()
    }

    /// Returns the backups, sorted by name. Each is listed once for every host that currently makes it. A
    /// backup that no host makes is listed once, so that the reason can be shown.
    pub(crate) fn backups(&self) -> Vec<ReportedBackup<'a>> {
        let mut backups: Vec<_> =
            self.cluster.reports.values().flat_map(|report| backups_in(report)).collect();
        // After a failover, the stale report of the failed host still says that this host makes the backup.
        let is_active = |backup: &ReportedBackup<'_>| backup.is_assigned && backup.report.is_fresh(self.now);
        backups.sort_by_key(|backup| (backup.name, !is_active(backup), !backup.is_assigned));
        backups.dedup_by(|backup, previous| backup.name == previous.name && !is_active(backup));
        backups
    }
}

/// Returns a backup for each backup job in one host's report.
fn backups_in(report: &HostReport) -> Vec<ReportedBackup<'_>> {
    let status = report.status();
    let job_name_prefix = BackupTask::Save.job_name("");
    let mut backups = Vec::new();
    for backup_job in &status.jobs {
        let Some(name) = backup_job.name.strip_prefix(&job_name_prefix) else { continue };
        let restore_test_job =
            status.jobs.iter().find(|job| job.name == BackupTask::RestoreTest.job_name(name));
        // The host that runs a workload also makes its backup. Use that rule where possible, because the
        // job's own state can be a minute older than the report.
        let is_assigned = match backup_job.workload.as_ref().and_then(|name| status.workload_named(name)) {
            Some(workload) => workload.running_host() == Some(&report.host),
            None => backup_job.not_run_here_reason.is_none(),
        };
        backups.push(ReportedBackup { name, report, backup_job, restore_test_job, is_assigned });
    }
    backups
}

/// Returns a report's problems with their durations extended by the report's age.
fn with_age_added(problems: &ReportedProblems, age_ms: u64) -> Vec<Problem> {
    let add_age = |problem: &Problem| Problem {
        duration_ms: problem.duration_ms.map(|ms| ms.saturating_add(age_ms)),
        ..problem.clone()
    };
    problems.all.iter().map(add_age).collect()
}

#[cfg(test)]
mod tests;
