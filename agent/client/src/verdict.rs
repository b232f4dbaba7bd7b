//! The verdict on a cluster: what is down, which loss is not covered, since when, why, and what helps, the worst first. `palisade status`,
//! the API, monitoring and the web UI all take it from here. It is made of statuses alone, also of those of an earlier release.

mod alarms;
mod causes;
mod coverage;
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

/// How a cluster is, as far as one host sees it. The worst comes last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterCondition {
    /// Every workload answers, and the loss of any one host is covered.
    #[default]
    Well,
    /// All workloads run, but a person should look, or planned work has taken protection away.
    Alarm,
    /// A workload that should run does not, it has run twice, or this host has no quorum.
    Down,
}

impl ClusterCondition {
    /// As monitoring plug-ins tell it: 0 is OK, 1 a warning, and 2 critical.
    #[must_use]
    pub fn exit_status(self) -> u8 {
        match self {
            Self::Well => 0,
            Self::Alarm => 1,
            Self::Down => 2,
        }
    }
}

/// One thing that is not well. Commands in its sentences stand in backticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// `well` only for planned work that takes no protection away.
    pub condition: ClusterCondition,
    /// Whether an operator has wanted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub planned: bool,
    /// What is wrong, such as `db is down`.
    #[serde(rename = "what")]
    pub description: String,
    /// The code by which the manual lists it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<AlarmCode>,
    /// For how long, as far as this is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "for_ms")]
    pub duration_ms: Option<u64>,
    /// The reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// What the cluster does about it, and when.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "now")]
    pub cluster_response: Option<String>,
    /// What a person can do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// Its consequences, which end with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "follows")]
    pub consequences: Vec<Self>,
    /// What it is about. Only the program that has made the verdict knows this, and the next two.
    #[serde(skip)]
    pub topic: ProblemTopic,
    /// The hosts that have it.
    #[serde(skip)]
    pub reported_by: Vec<String>,
    /// Its words in a title, if they are not the beginning of `description`.
    #[serde(skip)]
    pub headline: Option<String>,
}

/// What a problem is about. Its words change while it lasts, and this does not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ProblemTopic {
    /// These workloads are down, or `quorum`.
    Down(Vec<String>),
    /// An alarm.
    Alarm(AlarmCode, AlarmSubject),
    /// This host is not connected.
    HostMissing(String),
    /// This probe of the reporting host fails.
    FailingProbe(String),
    /// The loss of a host is not covered, for all workloads or for these.
    CoverageGap(CoverageGapCause, Vec<String>),
    /// A state without an alarm, by a name that never changes.
    NamedState(String),
    /// Anything else.
    #[default]
    Other,
}

impl Problem {
    /// A problem that needs a person, although all workloads run.
    pub fn alarm(what: impl Into<String>) -> Self {
        Self { condition: ClusterCondition::Alarm, description: what.into(), ..Self::default() }
    }

    /// The workloads of which it says that they are down, or `quorum`.
    #[must_use]
    pub fn workloads_down(&self) -> &[String] {
        if let ProblemTopic::Down(names) = &self.topic { names } else { &[] }
    }

    fn with_topic(topic: ProblemTopic, what: impl Into<String>) -> Self {
        let code = match &topic {
            ProblemTopic::Alarm(code, _) => Some(*code).filter(|code| *code != AlarmCode::Other),
            ProblemTopic::FailingProbe(_) => Some(AlarmCode::ProbeFailed),
            ProblemTopic::CoverageGap(..) => Some(AlarmCode::HostLossNotCovered),
            ProblemTopic::Down(_)
            | ProblemTopic::HostMissing(_)
            | ProblemTopic::NamedState(_)
            | ProblemTopic::Other => None,
        };
        Self { topic, code, ..Self::alarm(what) }
    }

    fn with_topic_name(name: impl Into<String>, what: impl Into<String>) -> Self {
        Self::with_topic(ProblemTopic::NamedState(name.into()), what)
    }

    /// Whether two hosts report one problem. Each has its own words for an alarm about a third thing.
    fn is_same_as(&self, other: &Self) -> bool {
        let is_of_device = matches!(&self.topic, ProblemTopic::Alarm(_, about) if about.device.is_some());
        self.description == other.description || (is_of_device && self.topic == other.topic)
    }

    /// Whether it is about each host that reports it.
    fn is_local(&self) -> bool {
        matches!(&self.topic, ProblemTopic::FailingProbe(_))
            || matches!(&self.topic, ProblemTopic::Alarm(_, about) if about.host.as_ref() == self.reported_by.first())
    }

    /// The lowest value comes first: an outage, a cause of other problems, a failing host, a problem that spoils a failover, and then the rest.
    fn rank(&self) -> impl Ord + use<> {
        let is_uncovered = |problem: &Self| matches!(problem.topic, ProblemTopic::CoverageGap(..));
        let urgency = [
            self.code == Some(AlarmCode::SplitBrain),
            self.code == Some(AlarmCode::NetworkLost),
            matches!(self.topic, ProblemTopic::HostMissing(_)),
            self.code == Some(AlarmCode::HostFailing),
            is_uncovered(self) || self.consequences.iter().any(is_uncovered),
        ];
        let is_down = self.condition == ClusterCondition::Down && self.code.is_none();
        (self.planned, std::cmp::Reverse((self.condition, if is_down { [false; 5] } else { urgency })))
    }

    fn outage(what: impl Into<String>) -> Self {
        Self { condition: ClusterCondition::Down, ..Self::alarm(what) }
    }
}

/// The verdict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterVerdict {
    /// That of the worst problem.
    pub condition: ClusterCondition,
    /// In a few words: `All is well`, `Planned work`, `Alarm: c is off`, `DOWN: db, web` or `SPLIT BRAIN`.
    pub title: String,
    /// The worst first.
    pub problems: Vec<Problem>,
}

impl ClusterVerdict {
    /// The verdict on what `status` tells.
    #[must_use]
    pub fn from_status(status: &Status) -> Self {
        let mut all = problems(status, status);
        all.extend(live_restores::problems(status));
        Self::from_problems(&status.host, [(status.host.as_str(), all)])
    }

    /// The verdict without the alarms of the other hosts for which `has_own_report` is true. [`Self::for_host`] tells these.
    #[must_use]
    pub fn for_cluster(status: &Status, has_own_report: impl Fn(&str) -> bool) -> Self {
        let mut told = status.clone();
        for other in
            told.hosts.iter_mut().filter(|host| host.name != status.host && has_own_report(&host.name))
        {
            (other.needs_attention, other.health) = (false, None);
        }
        Self::from_status(&told)
    }

    /// The verdict on the reporting host alone: its alarms, and its workloads that are paused or do not answer. Planned work, the
    /// forecast, and what follows from the absence of another host belong to the cluster.
    #[must_use]
    pub fn for_host(status: &Status) -> Self {
        let mut told = Status { quorate: true, ..status.clone() };
        told.hosts.retain(|host| host.name == status.host);
        told.workloads.retain(|workload| {
            workload.check.is_some()
                || workload.guest.as_ref().is_some_and(|guest| guest.pause_reason.is_some())
        });
        told.coverage
            .iter_mut()
            .for_each(|coverage| (coverage.age_ms, coverage.gaps) = (Some(0), Vec::new()));
        let mut own = problems(&told, status);
        own.retain(|problem| !problem.planned && causes::absent_host(problem, status).is_none());
        Self::from_problems(&status.host, [(status.host.as_str(), own)])
    }

    /// The verdict with the problems of these other members, each with the names of its hosts.
    #[must_use]
    pub fn with_members(status: &Status, others: &[Status]) -> Self {
        let others = || others.iter().filter(|other| other.host != status.host);
        // Only its own host knows that a guest migrates, and so is not down.
        let mut known = status.clone();
        let sends = |other: &&Status| {
            status.workloads.iter().any(|one| one.transitioning_hosts.contains(&other.host))
        };
        others().filter(sends).for_each(|other| known.merge_guests_from(other));
        let own = Self::for_cluster(&known, |name| others().any(|other| other.host == name));
        let theirs = others().map(|other| (other.host.as_str(), Self::for_host(other).problems));
        let mut verdict = Self::from_problems(
            &status.host,
            [(status.host.as_str(), own.problems)].into_iter().chain(theirs),
        );
        for problem in
            verdict.problems.iter_mut().filter(|problem| problem.condition != ClusterCondition::Down)
        {
            if !problem.reported_by.contains(&status.host) {
                problem.description = format!("{}: {}", problem.reported_by.join(", "), problem.description);
            } else if problem.reported_by.len() > 1 && problem.is_local() && !problem.planned {
                problem.description += &format!(" (on {})", crate::join_with_and(&problem.reported_by));
            }
        }
        verdict
    }

    /// The verdict that `host` gives on the problems of the cluster and of its members, each with the host that reports them.
    #[must_use]
    pub fn from_problems<'a>(host: &str, parts: impl IntoIterator<Item = (&'a str, Vec<Problem>)>) -> Self {
        let mut all: Vec<Problem> = Vec::new();
        for (reporter, problems) in parts {
            let earlier = all.len();
            for problem in problems {
                match all.iter_mut().take(earlier).find(|known| known.is_same_as(&problem)) {
                    Some(known) if known.reported_by.iter().any(|name| name == reporter) => {}
                    Some(known) => known.reported_by.push(reporter.to_owned()),
                    None => all.push(Problem { reported_by: vec![reporter.to_owned()], ..problem }),
                }
            }
        }
        let mut problems = coverage::group_by_cause(all);
        problems.sort_by_key(Problem::rank);
        let condition = problems.iter().map(|problem| problem.condition).max().unwrap_or_default();
        Self { condition, title: title::from_problems(&problems, host), problems }
    }
}

/// The answer of an agent to the question for its status.
#[derive(Clone, Debug, Serialize)]
pub struct StatusWithVerdict {
    /// The verdict on the whole cluster.
    pub verdict: ClusterVerdict,
    /// The status of that agent.
    #[serde(flatten)]
    pub status: Status,
}

/// The problems in `told`, which is `whole` or a part of it.
fn problems(told: &Status, whole: &Status) -> Vec<Problem> {
    let outages = outages::find_outages(told);
    let mut alarms = alarms::find_problems(told, whole, &outages);
    alarms.extend(coverage::problems(told));
    live_restores::remove_explained(&mut alarms, whole);
    causes::group_by_cause(outages, alarms, whole)
}

/// The other members that say that they have a problem. Only they know which.
pub fn unhealthy_members(status: &Status) -> impl Iterator<Item = &str> {
    let others = status.hosts.iter().filter(|host| host.name != status.host && status.admitted);
    others
        .filter(|host| host.state == HostState::Member && host.maintenance_remaining_ms.is_none())
        .filter(|host| ails(host))
        .map(|host| host.name.as_str())
}

/// Whether an earlier `report` of another member still agrees with what its heartbeats tell in `status`.
#[must_use]
pub fn is_report_current(report: &Status, status: &Status) -> bool {
    let (then, now) = (report.host_named(&report.host), status.host_named(&report.host));
    status.view.contains(&report.host)
        && then.zip(now).is_some_and(|(then, now)| {
            then.incarnation == now.incarnation
                && ails(then) == ails(now)
                && then.last_workloads == now.last_workloads
        })
}

fn ails(host: &HostStatus) -> bool {
    host.needs_attention || alarms::is_unhealthy(host)
}

/// Why a command leaves this workload alone, if it is unmanaged.
#[must_use]
pub fn unmanaged_message(workload: &WorkloadStatus) -> Option<String> {
    let name = &workload.name;
    workload.unmanaged_remaining_ms.map(|_| {
        format!(
            "workload {name} is unmanaged. When the work on it is done, run `palisade workload manage {name}`"
        )
    })
}

/// What a pulled cord leads to, if a member has no hardware watchdog. It is a property of the cluster, and no alarm.
#[must_use]
pub fn no_watchdog_note(status: &Status) -> Option<String> {
    let members = status.hosts.iter().filter(|host| host.state == HostState::Member);
    let bare: Vec<&str> =
        members.filter(|host| host.watchdog_bound_ms.is_none()).map(|host| host.name.as_str()).collect();
    (status.hosts.len() > 1 && !bare.is_empty()).then(|| {
        format!(
            "No hardware watchdog is armed on {}. If such a host and its fence devices lose their power together, as by a pulled cord, its workloads wait until an operator runs `palisade confirm`",
            crate::join_with_and(&bare)
        )
    })
}

#[cfg(test)]
mod tests;
