//! Condenses the status of a cluster into a *verdict*: an overall condition, a title, and a list of problems
//! with their causes and remedies, worst first.
//!
//! `palisade status`, the API, monitoring and the web UI all use this verdict, so they always agree. The
//! verdict is computed from statuses alone, including those of earlier releases. The loss of a host is
//! *covered* if its workloads would restart elsewhere.

mod advice;
mod alarms;
mod causes;
mod coverage;
mod explanations;
mod live_restores;
mod outages;
mod reboot;
mod title;

use palisade_core::record::{AlarmCode, AlarmSubject};
use serde::{Deserialize, Serialize};

use crate::status::{CoverageGapCause, HostState, HostStatus, Status, WorkloadStatus};
pub use alarms::{STARTING_TOPIC_PREFIX, describe_unhealthy_probe};
pub use coverage::describe_coverage;
pub use outages::{candidate_hosts, fence_delay_left_ms, host_in_fence_delay};
pub use reboot::RebootVerdict;

/// Introduces a problem's remedy in `palisade status` and in notifications.
pub const REMEDY_LABEL: &str = "What to do: ";

/// The overall condition of a cluster as one host sees it, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterCondition {
    /// Every workload answers, and the loss of any one host is covered.
    #[default]
    Well,
    /// All workloads run, but something needs attention, or planned work has removed some protection.
    Alarm,
    /// A workload is down or has run on two hosts at once, or this host has no quorum.
    Down,
}

impl ClusterCondition {
    /// Returns the exit status by the convention of monitoring plug-ins: 0 is OK, 1 a warning, and 2
    /// critical.
    #[must_use]
    pub fn exit_status(self) -> u8 {
        match self {
            Self::Well => 0,
            Self::Alarm => 1,
            Self::Down => 2,
        }
    }
}

/// One problem in a verdict. Commands in its text are enclosed in backticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The severity. This is `Well` only for planned work that removes no protection.
    pub condition: ClusterCondition,
    /// Whether an operator has caused the problem on purpose.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub planned: bool,
    /// What is wrong, such as `db is down`.
    #[serde(rename = "what")]
    pub description: String,
    /// The code under which the manual lists the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<AlarmCode>,
    /// What would prevent a failover, if the problem is a gap in the coverage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<CoverageGapCause>,
    /// How long the problem has lasted, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "for_ms")]
    pub duration_ms: Option<u64>,
    /// The reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// What the cluster is doing about the problem, and when.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "now")]
    pub cluster_response: Option<String>,
    /// What a person can do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// Other problems that belong to this one, because it causes them or they explain it. Operators see only
    /// [`Self::shown_consequences`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "follows")]
    pub consequences: Vec<Self>,
    /// What the problem is about. Like `reported_by` and `headline`, this is not serialised.
    #[serde(skip)]
    pub topic: ProblemTopic,
    /// The hosts that report the problem.
    #[serde(skip)]
    pub reported_by: Vec<String>,
    /// The text for the verdict's title. By default, the beginning of `description` is used.
    #[serde(skip)]
    pub headline: Option<String>,
    /// The hosts whose absence the problem reports.
    #[serde(skip)]
    pub absent_hosts: Vec<String>,
    /// Whether `remedy` is only general advice, which a specific one replaces once the cause is known.
    #[serde(skip)]
    pub has_generic_remedy: bool,
}

/// Identifies a problem. The topic stays the same while the problem lasts, even if the description changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ProblemTopic {
    /// These workloads are down. The name `quorum` stands for a lost quorum.
    Down(Vec<String>),
    /// An alarm.
    Alarm(AlarmCode, AlarmSubject),
    /// This host is not connected.
    HostMissing(String),
    /// This probe of the reporting host fails.
    FailingProbe(String),
    /// The loss of a host is not covered, for all workloads or for these.
    CoverageGap(CoverageGapCause, Vec<String>),
    /// A state that has no alarm, identified by a stable name.
    NamedState(String),
    /// Anything else.
    #[default]
    Other,
}

impl Problem {
    /// Creates a problem that needs attention, although all workloads run.
    pub fn alarm(description: impl Into<String>) -> Self {
        Self { condition: ClusterCondition::Alarm, description: description.into(), ..Self::default() }
    }

    /// Returns the workloads that this problem reports as down. The name `quorum` stands for a lost quorum.
    #[must_use]
    pub fn workloads_down(&self) -> &[String] {
        if let ProblemTopic::Down(names) = &self.topic { names } else { &[] }
    }

    /// Returns the consequences that tell an operator something new.
    ///
    /// This uses only serialised fields, so it also works on a verdict that was received from an agent.
    pub fn shown_consequences(&self) -> impl Iterator<Item = &Self> {
        self.consequences.iter().filter(|consequence| {
            consequence.code != Some(AlarmCode::RunsNowhere)
                && !self.quotes(consequence)
                && !causes::is_implied(consequence, self)
        })
    }

    /// Returns the code to show with the problem: its own, or that of the alarm that explains it.
    #[must_use]
    pub fn shown_code(&self) -> Option<AlarmCode> {
        self.code.or_else(|| self.explanation()?.code)
    }

    /// Returns the alarm from which the problem has taken its reason.
    fn explanation(&self) -> Option<&Self> {
        self.consequences.iter().find(|consequence| self.quotes(consequence))
    }

    fn quotes(&self, other: &Self) -> bool {
        self.reason.as_ref().is_some_and(|reason| reason.starts_with(&other.description))
    }

    fn set_generic_remedy(&mut self, remedy: impl Into<String>) {
        self.remedy = Some(remedy.into());
        self.has_generic_remedy = true;
    }

    /// Sets the reason to the cause in `message`. If the message also has advice, that becomes the remedy.
    fn set_reason_and_remedy(&mut self, message: &str) {
        let (cause, advice) = advice::split(message);
        self.reason = Some(cause.to_owned());
        if advice.is_some() {
            self.remedy = advice;
            self.has_generic_remedy = false;
        }
    }

    /// Creates a problem from a message that may end with advice, which becomes the remedy.
    fn with_topic(topic: ProblemTopic, description: impl Into<String>) -> Self {
        let code = match &topic {
            ProblemTopic::Alarm(code, _) => Some(*code).filter(|code| *code != AlarmCode::Other),
            ProblemTopic::FailingProbe(_) => Some(AlarmCode::ProbeFailed),
            ProblemTopic::CoverageGap(..) => Some(AlarmCode::HostLossNotCovered),
            ProblemTopic::Down(_)
            | ProblemTopic::HostMissing(_)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => None,
        };
        let gap = if let ProblemTopic::CoverageGap(cause, _) = &topic { Some(*cause) } else { None };
        let message = description.into();
        let (cause, advice) = advice::split(&message);
        let remedy = advice.or_else(|| code.and_then(advice::for_alarm).map(str::to_owned));
        Self { topic, code, gap, remedy, ..Self::alarm(cause) }
    }

    fn with_topic_name(name: impl Into<String>, description: impl Into<String>) -> Self {
        Self::with_topic(ProblemTopic::NamedState(name.into()), description)
    }

    /// Whether two hosts report the same problem. Hosts describe a faulty device or a split brain in different
    /// words, so such alarms are also compared by their subject.
    fn is_same_as(&self, other: &Self) -> bool {
        if let (
            ProblemTopic::Alarm(AlarmCode::SplitBrain, subject),
            ProblemTopic::Alarm(AlarmCode::SplitBrain, other_subject),
        ) = (&self.topic, &other.topic)
        {
            return subject.workload == other_subject.workload;
        }
        let is_device_alarm =
            matches!(&self.topic, ProblemTopic::Alarm(_, subject) if subject.device.is_some());
        self.description == other.description || (is_device_alarm && self.topic == other.topic)
    }

    /// Whether the problem is about the reporting host itself.
    fn is_about_reporter(&self) -> bool {
        matches!(&self.topic, ProblemTopic::FailingProbe(_))
            || matches!(&self.topic, ProblemTopic::Alarm(_, subject) if subject.host.as_ref() == self.reported_by.first())
    }

    /// Returns a sort key that puts the most urgent problem first, and planned work last.
    fn rank(&self) -> impl Ord + use<> {
        let is_coverage_gap = |problem: &Self| matches!(problem.topic, ProblemTopic::CoverageGap(..));
        let is_outage = self.condition == ClusterCondition::Down && self.code.is_none();
        // `urgency` breaks ties between problems with the same condition, most important criterion first. All
        // outages get the same value, so that a stable sort keeps their order.
        let urgency = if is_outage {
            [false; 5]
        } else {
            [
                self.code == Some(AlarmCode::SplitBrain),
                self.code == Some(AlarmCode::NetworkLost),
                matches!(self.topic, ProblemTopic::HostMissing(_)),
                self.code == Some(AlarmCode::HostFailing),
                is_coverage_gap(self) || self.consequences.iter().any(is_coverage_gap),
            ]
        };
        (self.planned, std::cmp::Reverse((self.condition, urgency)))
    }

    /// Adds the reporting hosts to the description and the remedy if `local_host` is not among them, and to the
    /// description if several hosts report the same unplanned problem about themselves.
    fn label_with_reporters(&mut self, local_host: &str) {
        if !self.reported_by.iter().any(|reporter| reporter == local_host) {
            let hosts = self.reported_by.join(", ");
            self.description = format!("{hosts}: {}", self.description);
            if let Some(remedy) = &mut self.remedy
                && !self.planned
            {
                *remedy += &format!(" (reported by {hosts})");
            }
        } else if self.reported_by.len() > 1 && self.is_about_reporter() && !self.planned {
            let mut hosts = self.reported_by.clone();
            hosts.sort();
            self.description += &format!(" (on {})", crate::join_with_and(&hosts));
        }
    }

    fn outage(description: impl Into<String>) -> Self {
        Self { condition: ClusterCondition::Down, ..Self::alarm(description) }
    }
}

/// The overall assessment of a cluster or a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterVerdict {
    /// The condition of the worst problem.
    pub condition: ClusterCondition,
    /// A short summary, such as `All is well`, `Planned work`, `Alarm: c is off`, `DOWN: db, web` or
    /// `SPLIT BRAIN`.
    pub title: String,
    /// The problems, worst first.
    pub problems: Vec<Problem>,
}

impl ClusterVerdict {
    /// Computes the verdict from a single host's status.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let mut problems = find_problems(status, status);
        problems.extend(live_restores::problems(status));
        Self::from_problems(&status.host, [(status.host.as_str(), problems)])
    }

    /// Like [`Self::from_status`], but ignores the health of the other hosts for which `has_own_report` is
    /// true. The caller gets their problems in detail from [`Self::for_host`].
    #[must_use]
    pub fn for_cluster(status: &Status, has_own_report: impl Fn(&str) -> bool) -> Self {
        let mut filtered_status = status.clone();
        for host in &mut filtered_status.hosts {
            if host.name != status.host && has_own_report(&host.name) {
                host.needs_attention = false;
                host.health = None;
            }
        }
        Self::from_status(&filtered_status)
    }

    /// Computes the verdict on the reporting host alone: its alarms, and its workloads that are paused or
    /// fail their health check.
    ///
    /// Planned work, coverage, and the consequences of another host's absence are left to the cluster's
    /// verdict.
    #[must_use]
    pub fn for_host(status: &Status) -> Self {
        let mut local_status = Status { quorate: true, ..status.clone() };
        local_status.hosts.retain(|host| host.name == status.host);
        local_status.workloads.retain(|workload| {
            workload.check.is_some()
                || workload.guest.as_ref().is_some_and(|guest| guest.pause_reason.is_some())
        });
        if let Some(coverage) = &mut local_status.coverage {
            coverage.age_ms = Some(0);
            coverage.gaps.clear();
        }

        let mut local_problems = find_problems(&local_status, status);
        local_problems.retain(|problem| !problem.planned && causes::absent_host(problem, status).is_none());
        Self::from_problems(&status.host, [(status.host.as_str(), local_problems)])
    }

    /// Computes the verdict from `status` and from the statuses of the other members. A problem that other
    /// hosts report is labelled with their names.
    #[must_use]
    pub fn with_members(status: &Status, others: &[Status]) -> Self {
        let others: Vec<&Status> = others.iter().filter(|other| other.host != status.host).collect();

        // A migrating guest looks down to every host but its own, so take its state from that host.
        let mut merged_status = status.clone();
        for other in &others {
            if status.workloads.iter().any(|workload| workload.transitioning_hosts.contains(&other.host)) {
                merged_status.merge_guests_from(other);
            }
        }

        let mut cluster_verdict =
            Self::for_cluster(&merged_status, |name| others.iter().any(|other| other.host == name));
        let mut problems_by_host = Vec::new();
        for other in &others {
            problems_by_host.push((other.host.as_str(), cluster_verdict.add_details_from(other)));
        }
        problems_by_host.insert(0, (status.host.as_str(), cluster_verdict.problems));

        let mut verdict = Self::from_problems(&status.host, problems_by_host);
        for problem in &mut verdict.problems {
            if problem.condition != ClusterCondition::Down {
                problem.label_with_reporters(&status.host);
            }
        }
        verdict
    }

    /// Adds the causes and remedies that `member` knows to this verdict's problems. Returns the member's other
    /// problems, which need entries of their own.
    pub fn add_details_from(&mut self, member: &Status) -> Vec<Problem> {
        let mut alarms = Self::for_host(member).problems;
        explanations::adopt_outages(&mut self.problems, member, &mut alarms);
        explanations::merge_into(&mut self.problems, alarms)
    }

    /// Combines the problems that several hosts report into the verdict of `host`. A problem that several
    /// hosts report is listed once.
    #[must_use]
    pub fn from_problems<'a>(
        host: &str,
        problems_by_host: impl IntoIterator<Item = (&'a str, Vec<Problem>)>,
    ) -> Self {
        let mut merged: Vec<Problem> = Vec::new();
        for (reporter, problems) in problems_by_host {
            let count_from_earlier_hosts = merged.len();
            for problem in problems {
                match merged
                    .iter_mut()
                    .take(count_from_earlier_hosts)
                    .find(|existing| existing.is_same_as(&problem))
                {
                    Some(existing) if existing.reported_by.iter().any(|name| name == reporter) => {}
                    Some(existing) => existing.reported_by.push(reporter.to_owned()),
                    None => merged.push(Problem { reported_by: vec![reporter.to_owned()], ..problem }),
                }
            }
        }
        let mut problems = coverage::group_by_cause(explanations::merge(merged));
        problems.sort_by_key(Problem::rank);
        let condition = problems.iter().map(|problem| problem.condition).max().unwrap_or_default();
        Self { condition, title: title::from_problems(&problems, host), problems }
    }
}

/// An agent's response to a request for its status.
#[derive(Clone, Debug, Serialize)]
pub struct StatusWithVerdict {
    /// The verdict on the whole cluster.
    pub verdict: ClusterVerdict,
    /// The status of that agent.
    #[serde(flatten)]
    pub status: Status,
}

/// Finds the problems in `status`, which is either `full_status` or a filtered copy of it.
fn find_problems(status: &Status, full_status: &Status) -> Vec<Problem> {
    let outages = outages::find_outages(status);
    let mut alarms = alarms::find_problems(status, full_status, &outages);
    alarms.extend(coverage::problems(status));
    live_restores::remove_explained(&mut alarms, full_status);
    causes::group_by_cause(outages, alarms, full_status)
}

/// Returns the other members whose heartbeats say that they have a problem. Only their own statuses have the
/// details.
pub fn unhealthy_members(status: &Status) -> impl Iterator<Item = &str> {
    // A host that is not a member knows too little about the others.
    let others = status.hosts.iter().filter(|host| host.name != status.host && status.admitted);
    others
        .filter(|host| host.state == HostState::Member && host.maintenance_remaining_ms.is_none())
        .filter(|host| has_problem(host))
        .map(|host| host.name.as_str())
}

/// Whether an earlier `report` from another member still agrees with that member's heartbeats, as shown in
/// `status`.
#[must_use]
pub fn is_report_current(report: &Status, status: &Status) -> bool {
    let Some(reported) = report.host_named(&report.host) else { return false };
    let Some(current) = status.host_named(&report.host) else { return false };
    status.view.contains(&report.host)
        && reported.incarnation == current.incarnation
        && has_problem(reported) == has_problem(current)
        && reported.last_workloads == current.last_workloads
}

fn has_problem(host: &HostStatus) -> bool {
    host.needs_attention || alarms::is_unhealthy(host)
}

/// Returns the message with which a command declines to act on `workload`, if the workload is unmanaged.
#[must_use]
pub fn unmanaged_message(workload: &WorkloadStatus) -> Option<String> {
    let name = &workload.name;
    workload.unmanaged_remaining_ms.map(|_| {
        format!(
            "workload {name} is unmanaged. When the work on it is done, run `palisade workload manage {name}`"
        )
    })
}

/// Returns a note about the risk if any member has no hardware watchdog. This is a lasting property of the
/// cluster, so it is not an alarm.
#[must_use]
pub fn no_watchdog_note(status: &Status) -> Option<String> {
    let members = status.hosts.iter().filter(|host| host.state == HostState::Member);
    let without_watchdog: Vec<&str> =
        members.filter(|host| host.watchdog_bound_ms.is_none()).map(|host| host.name.as_str()).collect();
    if status.hosts.len() <= 1 || without_watchdog.is_empty() {
        return None;
    }
    Some(format!(
        "No hardware watchdog is active on {}. If such a host and its fence devices lose power together, its workloads wait until an operator runs `palisade confirm`",
        crate::join_with_and(&without_watchdog)
    ))
}

#[cfg(test)]
mod tests;
