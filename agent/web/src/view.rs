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
use palisade_core::config::BackupTask;
use palisade_core::config::job::JobStatus;
use serde::Serialize;

use crate::clusters::Cluster;
use crate::incidents::Incident;
use crate::load::Load;
use crate::refusal::{Reason, Refusal};
use crate::report::{Problems, Report};

/// The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    Well,
    /// An operator wanted it.
    Planned,
    /// It works, but needs a person.
    Alarm,
    Unknown,
    Down,
}

impl State {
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
pub(crate) struct Finding<'a> {
    pub(crate) state: State,
    #[serde(flatten)]
    pub(crate) problem: Problem,
    pub(crate) reported_by: Vec<&'a str>,
}

pub(crate) struct View<'a> {
    pub(crate) name: &'a str,
    pub(crate) cluster: &'a Cluster,
    pub(crate) now: Instant,
    pub(crate) state: State,
    /// The verdict in a few words.
    pub(crate) title: String,
    /// The report that counts. If the state is unknown, it is the last one.
    pub(crate) report: Option<&'a Report>,
    /// The worst first.
    pub(crate) findings: Vec<Finding<'a>>,
    /// The workloads that are down, or `quorum`.
    pub(crate) down: Vec<&'a str>,
}

/// The part of a cluster that a page or an answer is about.
#[derive(Clone, Copy)]
pub(crate) enum Part<'a> {
    All,
    Host(&'a str),
    Workload(&'a str),
}

impl Part<'_> {
    /// Whether it has something that belongs to these hosts, and to this workload.
    pub(crate) fn has<'n>(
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

    pub(crate) fn has_finding(self, Finding { problem, reported_by, .. }: &Finding<'_>) -> bool {
        let has_topic = |problem: &Problem| match &problem.topic {
            ProblemTopic::Down(names) => names.iter().any(|name| self.has(None, Some(name))),
            ProblemTopic::HostMissing(host) => self.has([host], None),
            ProblemTopic::CoverageGap(_, names) => names.iter().any(|name| self.has(None, Some(name))),
            ProblemTopic::Alarm(_, about) if let Some(host) = &about.host => {
                // Hosts that say the same, each about itself, share one finding.
                let is_shared = !problem.planned && reported_by.contains(&host.as_str());
                self.has([host], about.workload.as_ref())
                    || matches!(self, Self::Host(name) if is_shared && reported_by.contains(&name))
            }
            ProblemTopic::Alarm(_, about) if self.has(None, about.workload.as_ref()) => true,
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

    pub(crate) fn has_incident(self, incident: &Incident) -> bool {
        match self {
            Self::All => true,
            Self::Host(name) => incident.account.host == name,
            Self::Workload(name) => incident.concerns(name),
        }
    }

    pub(crate) fn has_backup(self, backup: &Backup<'_>) -> bool {
        self.has([&backup.report.host], backup.save.workload.as_ref())
    }
}

/// A backup, as the host that makes it reports it.
pub(crate) struct Backup<'a> {
    pub(crate) name: &'a str,
    pub(crate) report: &'a Report,
    pub(crate) save: &'a JobStatus,
    pub(crate) prove: Option<&'a JobStatus>,
    /// Whether this host makes it now. The state of a job is up to a minute older than the report.
    pub(crate) is_here: bool,
}

impl<'a> View<'a> {
    pub(crate) fn of(name: &'a str, cluster: &'a Cluster, now: Instant) -> Self {
        let last = cluster.reports.values().map(Box::as_ref).min_by_key(|report| report.age(now));
        let (title, (findings, down)) = ("Unknown".to_owned(), Default::default());
        let mut view =
            Self { name, cluster, now, state: State::Unknown, title, report: last, findings, down };
        let Some(report) = view.best_report() else { return view };
        let mut reports = vec![(report, &report.of_cluster)];
        let mut silences = Vec::new();
        for member in report.view.iter().filter(|member| report.is_quorate && **member != report.host) {
            match view.fresh(member) {
                Some(own) => reports.push((own, &own.of_host)),
                None => silences.push((member.as_str(), vec![view.silence(member)])),
            }
        }
        let parts = reports
            .iter()
            .map(|(report, problems)| (report.host.as_str(), aged(problems, report.age_ms(now))));
        let ClusterVerdict { title, problems, .. } =
            ClusterVerdict::from_problems(&report.host, parts.chain(silences));
        for name in reports.iter().flat_map(|&(_, problems)| &problems.down) {
            view.down.extend((!view.down.contains(&name.as_str())).then_some(name.as_str()));
        }
        let finding = |problem: Problem| {
            let hosts = reports.iter().map(|&(report, _)| report.host.as_str());
            let reported_by =
                hosts.filter(|host| problem.reported_by.iter().any(|name| name == host)).collect();
            Finding { state: State::of(&problem), problem, reported_by }
        };
        view.findings = problems.into_iter().map(finding).collect();
        view.state = view.findings.first().map_or(State::Well, |worst| worst.state);
        (view.title, view.report) = (title, Some(report));
        view
    }

    /// The report of this host, unless it is too old.
    pub(crate) fn fresh(&self, host: &str) -> Option<&'a Report> {
        self.cluster.reports.get(host).map(Box::as_ref).filter(|report| report.is_fresh(self.now))
    }

    /// The load of this host, unless it is too old.
    pub(crate) fn load(&self, host: &str) -> Option<&'a Load> {
        self.cluster.loads.get(host).filter(|load| load.is_fresh(self.now))
    }

    /// The newest report of a host with a quorum, because an older one may be the last word of a dead host. The coordinator knows more about
    /// a fence, so its report counts if it agrees.
    fn best_report(&self) -> Option<&'a Report> {
        let now = self.now;
        let fresh =
            || self.cluster.reports.values().map(Box::as_ref).filter(move |report| report.is_fresh(now));
        let lost_quorum_ms =
            |report: &Report| Some(report.lost_quorum_ms?.saturating_add(report.age_ms(now)));
        // If a member has lost its quorum, earlier reports of a quorum say nothing about the present.
        let last_loss_ms = fresh().filter_map(lost_quorum_ms).min().unwrap_or(u64::MAX);
        let has_quorum = |report: &&Report| report.is_quorate && report.age_ms(now) < last_loss_ms;
        let Some(newest) = fresh().filter(has_quorum).min_by_key(|report| report.age(now)) else {
            return fresh().find(|report| !report.is_quorate);
        };
        let coordinator = newest.coordinator.as_ref().and_then(|host| self.fresh(host)).filter(has_quorum);
        let agrees =
            |other: &&Report| other.of_cluster.down == newest.of_cluster.down && other.view == newest.view;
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
    pub(crate) fn for_ms(&self) -> Option<u64> {
        if self.state == State::Unknown {
            return self.report.map(|last| last.age_ms(self.now));
        }
        let worst = self.findings.iter().filter(|finding| finding.state == self.state);
        worst.filter_map(|finding| finding.problem.duration_ms).max()
    }

    /// What the last report of a cluster said, whose state is unknown now.
    pub(crate) fn last_word(&self) -> String {
        let Some(last) = self.report else { return "No report is known".to_owned() };
        let said = last.of_cluster.all.first().map_or("all was well", |problem| &problem.description);
        format!("The last report is {} old: {said}", format_duration(last.age_ms(self.now)))
    }

    /// The heads of the notes in the report that counts.
    pub(crate) fn heads(&self) -> &'a [NoteHead] {
        self.report.map_or(&[], |report| &report.status().notes)
    }

    pub(crate) fn host(&self, name: &str) -> Result<(&'a Report, &'a HostStatus), Refusal> {
        let found = self.report.and_then(|report| Some((report, report.status().host_named(name)?)));
        found.ok_or_else(|| Reason::NotFound.because(format!("{} has no host `{name}`", self.name)))
    }

    pub(crate) fn workload(&self, name: &str) -> Result<(&'a Report, &'a WorkloadStatus), Refusal> {
        let found = self.report.and_then(|report| Some((report, report.status().workload_named(name)?)));
        found.ok_or_else(|| Reason::NotFound.because(format!("{} has no workload `{name}`", self.name)))
    }

    pub(crate) fn drill(&self, number: &str) -> Result<&'a Drill, Refusal> {
        let drill = number.parse().ok().and_then(|number| self.cluster.notes.drills.get(&number));
        drill.ok_or_else(|| {
            Reason::NotFound
                .because("this server does not know this drill. Run `palisade drill report` on a host")
        })
    }

    pub(crate) fn plan(&self, name: &str) -> Result<&'a PrintablePlan, Refusal> {
        let plan = self.cluster.notes.plans.iter().find(|plan| plan.name == name);
        plan.ok_or_else(|| {
            Reason::NotFound
                .because("this server does not know this plan. Run `palisade plan list` on a host")
        })
    }

    /// This status with what only the other hosts know about the copies of workloads' data, and about their guests.
    pub(crate) fn with_copies(&self, status: &Status) -> Status {
        let mut all = self.with_unprotected(status);
        for report in self.cluster.reports.values().filter(|report| report.is_fresh(self.now)) {
            all.merge_replicas_from(report.status());
            all.merge_guests_from(report.status());
        }
        all
    }

    /// This status with the unprotected guests of the other hosts.
    pub(crate) fn with_unprotected(&self, status: &Status) -> Status {
        let mut all = status.clone();
        for report in self.cluster.reports.values().filter(|report| report.is_fresh(self.now)) {
            all.merge_unprotected_from(report.status());
            all.merge_test_results_from(report.status());
        }
        all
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
    pub(crate) fn backups(&self) -> Vec<Backup<'a>> {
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
                all.push(Backup { name, report, save, prove, is_here });
            }
        }
        let is_made = |backup: &Backup<'_>| backup.is_here && backup.report.is_fresh(self.now);
        // After a failover, the report of the dead host still says that it makes the backup.
        all.sort_by_key(|backup| (backup.name, !is_made(backup), !backup.is_here));
        all.dedup_by(|later, first| later.name == first.name && !is_made(later));
        all
    }
}

/// The problems of a report that is so old.
fn aged(problems: &Problems, age_ms: u64) -> Vec<Problem> {
    let aged = |problem: &Problem| Problem {
        duration_ms: problem.duration_ms.map(|ms| ms.saturating_add(age_ms)),
        ..problem.clone()
    };
    problems.all.iter().map(aged).collect()
}

#[cfg(test)]
mod tests;
