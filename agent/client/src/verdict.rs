//! The verdict on a cluster: what is down, since when, why, and what helps, the worst first. `palisade status`, the API and a page say the
//! same, because they all take it from here. It is made of a status alone, also of one of an earlier release.

mod alarms;
mod causes;
mod outages;
mod reboot;

use palisade_core::record::{AlarmCode, Subject};
use serde::{Deserialize, Serialize};

use crate::status::{HostState, Prediction, Status, WorkloadStatus};
pub use alarms::unhealthy_probe_in_words;
pub use outages::{could_start_on, spared_host, spared_ms};
pub use reboot::Reboot;

/// How a cluster is, as far as one host sees it. The worst comes last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// Nothing to do.
    #[default]
    Well,
    /// All workloads run, but a person should look, or planned work has taken protection away.
    Alarm,
    /// A workload that should run does not, it has run twice, or this host has no quorum.
    Down,
}

/// One thing that is not well. Commands in its sentences stand in backticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// `well` only for planned work that takes no protection away.
    pub condition: Condition,
    /// Whether an operator has wanted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub planned: bool,
    /// What is wrong, such as `db is down`.
    pub what: String,
    /// For how long, as far as this is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// The reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// What the cluster does about it, and when.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now: Option<String>,
    /// What a person can do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// Its consequences, which end with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub follows: Vec<Self>,
    /// What it is about. Only the program that has made the verdict knows this.
    #[serde(skip)]
    pub topic: Topic,
}

/// What a problem is about. Its words change while it lasts, and this does not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Topic {
    /// These workloads are down, or `quorum`.
    Down(Vec<String>),
    /// An alarm.
    Alarm(AlarmCode, Subject),
    /// This host is not connected.
    Missing(String),
    /// This probe of the reporting host fails.
    Probe(String),
    /// A state without an alarm, by a name that never changes.
    Named(String),
    /// Anything else.
    #[default]
    Other,
}

impl Problem {
    /// A problem that needs a person, although all workloads run.
    pub fn alarm(what: impl Into<String>) -> Self {
        Self { condition: Condition::Alarm, what: what.into(), ..Self::default() }
    }

    fn named(name: impl Into<String>, what: impl Into<String>) -> Self {
        Self { topic: Topic::Named(name.into()), ..Self::alarm(what) }
    }

    fn down(what: impl Into<String>) -> Self {
        Self { condition: Condition::Down, ..Self::alarm(what) }
    }
}

/// The verdict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// That of the worst problem.
    pub condition: Condition,
    /// In a few words: `All is well`, `Planned work`, `2 alarms`, `DOWN: db, web` or `SPLIT BRAIN`.
    pub title: String,
    /// The worst first.
    pub problems: Vec<Problem>,
}

impl Verdict {
    /// The verdict on what `status` tells.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        Self::on(problems(status, status))
    }

    /// The verdict without the alarms of the other hosts for which `has_own_report` is true. [`Self::of_host`] tells these.
    #[must_use]
    pub fn of_cluster(status: &Status, has_own_report: impl Fn(&str) -> bool) -> Self {
        let mut told = status.clone();
        for other in
            told.hosts.iter_mut().filter(|host| host.name != status.host && has_own_report(&host.name))
        {
            (other.needs_attention, other.health) = (false, None);
        }
        Self::of(&told)
    }

    /// The verdict on the reporting host alone: its alarms, and its workloads that are paused or do not answer. Planned work, and what
    /// follows from the absence of another host, belong to the cluster.
    #[must_use]
    pub fn of_host(status: &Status) -> Self {
        let mut told = Status { quorate: true, ..status.clone() };
        told.hosts.retain(|host| host.name == status.host);
        told.workloads.retain(|workload| {
            workload.check.is_some() || workload.guest.as_ref().is_some_and(|guest| guest.paused.is_some())
        });
        let mut own = problems(&told, status);
        own.retain(|problem| !problem.planned && causes::absent_host(problem, status).is_none());
        Self::on(own)
    }

    /// The verdict with the problems of these other members, each after the name of its host.
    #[must_use]
    pub fn of_members(status: &Status, others: &[Status]) -> Self {
        let mut all = Self::of_cluster(status, |name| others.iter().any(|other| other.host == name)).problems;
        let mut told: Vec<String> = all.iter().map(|problem| problem.what.clone()).collect();
        for other in others {
            for mut problem in Self::of_host(other).problems {
                if matches!(problem.topic, Topic::Probe(_)) || !told.contains(&problem.what) {
                    told.push(problem.what.clone());
                    if problem.condition != Condition::Down {
                        problem.what = format!("{}: {}", other.host, problem.what);
                    }
                    all.push(problem);
                }
            }
        }
        Self::on(all)
    }

    fn on(mut problems: Vec<Problem>) -> Self {
        let is_split = |problem: &Problem| matches!(problem.topic, Topic::Alarm(AlarmCode::SplitBrain, _));
        problems.sort_by_key(|problem| {
            (problem.planned, std::cmp::Reverse((problem.condition, is_split(problem))))
        });
        let condition = problems.iter().map(|problem| problem.condition).max().unwrap_or_default();
        let down = problems.iter().flat_map(|problem| match &problem.topic {
            Topic::Down(names) => names.as_slice(),
            Topic::Alarm(..) | Topic::Missing(_) | Topic::Probe(_) | Topic::Named(_) | Topic::Other => &[],
        });
        let title = match problems.iter().filter(|problem| !problem.planned).count() {
            _ if problems.iter().any(is_split) => "SPLIT BRAIN".to_owned(),
            _ if condition == Condition::Down => {
                format!("DOWN: {}", down.map(String::as_str).collect::<Vec<_>>().join(", "))
            }
            0 if problems.is_empty() => "All is well".to_owned(),
            0 => "Planned work".to_owned(),
            1 => "1 alarm".to_owned(),
            many => format!("{many} alarms"),
        };
        Self { condition, title, problems }
    }
}

/// The problems in `told`, which is `whole` or a part of it.
fn problems(told: &Status, whole: &Status) -> Vec<Problem> {
    let outages = outages::all(told);
    let alarms = alarms::all(told, whole, &outages);
    causes::fold(outages, alarms, whole)
}

/// The other members that say that they have a problem. Only they know which.
pub fn ailing(status: &Status) -> impl Iterator<Item = &str> {
    let others = status.hosts.iter().filter(|host| host.name != status.host && status.admitted);
    others
        .filter(|host| host.state == HostState::Member && host.maintenance_ms.is_none())
        .filter(|host| host.needs_attention || alarms::is_ill(host))
        .map(|host| host.name.as_str())
}

/// Why a command leaves this workload alone, if it is unmanaged.
#[must_use]
pub fn unmanaged(workload: &WorkloadStatus) -> Option<String> {
    let name = &workload.name;
    workload.unmanaged_ms.map(|_| {
        format!(
            "workload {name} is unmanaged. When the work on it is done, run `palisade workload manage {name}`"
        )
    })
}

/// What a pulled cord leads to, if a member has no hardware watchdog. It is a property of the cluster, and no alarm.
#[must_use]
pub fn without_watchdog(status: &Status) -> Option<String> {
    let members = status.hosts.iter().filter(|host| host.state == HostState::Member);
    let bare: Vec<&str> =
        members.filter(|host| host.watchdog_bound_ms.is_none()).map(|host| host.name.as_str()).collect();
    (status.hosts.len() > 1 && !bare.is_empty()).then(|| {
        format!(
            "No hardware watchdog is armed on {}. If such a host and its fence devices lose their power together, as by a pulled cord, its workloads wait until an operator runs `palisade confirm`",
            crate::all_of(&bare)
        )
    })
}

/// What a cluster that is well could lose. `predictions` has the crash of each member, and is empty where no agent can be asked.
#[must_use]
pub fn outlook(status: &Status, predictions: &[Prediction]) -> String {
    let runs = status.workloads.iter().filter(|workload| workload.is_wanted());
    let (running, members) = (runs.clone().count(), status.view.len());
    let counted = |count: usize, what: &str| match count {
        1 => format!("1 {what} runs"),
        _ => format!("{count} {what}s run"),
    };
    let hosts = if members == 1 { "1 host" } else { &format!("{members} hosts") };
    let first = format!("{} on {hosts}.", counted(running, "workload"));
    match crate::status::outlook(predictions) {
        Some(forecast) => format!("{first} {forecast}"),
        None => first,
    }
}

#[cfg(test)]
mod tests;
