//! The verdict on a cluster: what is down, since when, why, and what helps, the worst first. `palisade status`, the API and a page say the
//! same, because they all take it from here. It is made of a status alone, also of one of an earlier release.

mod alarms;
mod outages;
mod reboot;

use palisade_core::record::{AlarmCode, Subject};
use serde::{Deserialize, Serialize};

use crate::status::{Prediction, Status};
pub use alarms::unhealthy_probe_in_words;
pub use outages::could_start_on;
pub use reboot::Reboot;

/// How a cluster is, as far as one host sees it. The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// Nothing to do.
    Well,
    /// All workloads run, but a person should look.
    Alarm,
    /// A workload that should run does not, or this host has no quorum.
    Down,
}

/// One thing that is not well. Commands in its sentences stand in backticks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// `alarm` or `down`.
    pub condition: Condition,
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
    fn alarm(what: impl Into<String>) -> Self {
        let (condition, what) = (Condition::Alarm, what.into());
        Self { condition, what, for_ms: None, why: None, now: None, remedy: None, topic: Topic::Other }
    }

    fn named(name: impl Into<String>, what: impl Into<String>) -> Self {
        Self { topic: Topic::Named(name.into()), ..Self::alarm(what) }
    }

    /// Whether an operator has wanted it.
    #[must_use]
    pub fn is_planned(&self) -> bool {
        matches!(self.topic, Topic::Alarm(AlarmCode::HostDrained | AlarmCode::HostInMaintenance, _))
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
    /// In a few words: `All is well`, `DOWN: db, web` or `2 alarms`.
    pub title: String,
    /// The worst first.
    pub problems: Vec<Problem>,
}

impl Verdict {
    /// The verdict on what `status` tells.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        let outages = outages::all(status);
        let down: Vec<String> = outages.iter().flat_map(|outage| outage.names.clone()).collect();
        let mut problems = alarms::all(status, &outages);
        problems.splice(
            0..0,
            outages.into_iter().map(|outage| Problem { topic: Topic::Down(outage.names), ..outage.problem }),
        );
        let condition = problems.iter().map(|problem| problem.condition).max().unwrap_or(Condition::Well);
        let title = match (condition, problems.len()) {
            (Condition::Well, _) => "All is well".to_owned(),
            (Condition::Alarm, 1) => "1 alarm".to_owned(),
            (Condition::Alarm, many) => format!("{many} alarms"),
            (Condition::Down, _) => format!("DOWN: {}", down.join(", ")),
        };
        Self { condition, title, problems }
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

    /// The verdict on the reporting host alone: its alarms, and its workloads that are paused or do not answer.
    #[must_use]
    pub fn of_host(status: &Status) -> Self {
        let mut told = Status { quorate: true, ..status.clone() };
        told.hosts.retain(|host| host.name == status.host);
        told.workloads.retain(|workload| {
            workload.check.is_some() || workload.guest.as_ref().is_some_and(|guest| guest.paused.is_some())
        });
        Self::of(&told)
    }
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
