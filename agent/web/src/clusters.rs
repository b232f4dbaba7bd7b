//! The last report of each host, and the newest records of each cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_client::Status;
use palisade_client::backups::Listing;
use palisade_client::drills::Drill;
use palisade_client::notices::Notices;
use palisade_client::plans::{PlanRun, PlanText};
use palisade_client::status::Prediction;
use palisade_client::verdict::{Condition, Problem, Topic, Verdict};

use crate::history::History;
use crate::records::Records;
use crate::refusal::{Reason, Refusal};
use crate::view::{State, View};

/// A value is unknown after so many intervals without a report: after two missed reports, and so early that the page shows it within three.
const MISSED_INTERVALS: f32 = 2.5;

/// What one host has said last.
pub(crate) struct Report {
    pub(crate) status: Status,
    /// The problems of the cluster, without those that other hosts know better.
    pub(crate) of_cluster: Problems,
    /// The problems of this host alone.
    pub(crate) of_host: Problems,
    pub(crate) received: Instant,
    /// Its age when it was received. A broker keeps the last report of a host for ever.
    pub(crate) age_then: Duration,
    /// The time between two reports of this host.
    pub(crate) interval: Duration,
    /// The broker has lost its connection to the host since.
    pub(crate) is_withdrawn: bool,
}

/// The problems that a report tells.
pub(crate) struct Problems {
    /// The workloads that are down, or `quorum`.
    pub(crate) down: Vec<String>,
    pub(crate) all: Vec<(State, Problem)>,
}

impl Report {
    pub(crate) fn new(status: Status, interval: Duration, received: Instant) -> Self {
        let of_cluster = Problems::of(Verdict::of_cluster(&status, |_| true));
        let of_host = Problems::of(Verdict::of_host(&status));
        Self {
            status,
            of_cluster,
            of_host,
            received,
            age_then: Duration::ZERO,
            interval,
            is_withdrawn: false,
        }
    }

    pub(crate) fn age(&self, now: Instant) -> Duration {
        self.age_then.saturating_add(now.duration_since(self.received))
    }

    pub(crate) fn age_ms(&self, now: Instant) -> u64 {
        u64::try_from(self.age(now).as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        !self.is_withdrawn && self.age(now) < self.interval.mul_f32(MISSED_INTERVALS)
    }
}

impl Problems {
    fn of(Verdict { problems, .. }: Verdict) -> Self {
        let state = |problem: &Problem| match problem.condition {
            Condition::Down => State::Down,
            _ if problem.planned => State::Planned,
            Condition::Alarm | Condition::Well => State::Alarm,
        };
        let down = problems
            .iter()
            .filter_map(|problem| if let Topic::Down(names) = &problem.topic { Some(names) } else { None });
        Self {
            down: down.flatten().cloned().collect(),
            all: problems.into_iter().map(|problem| (state(&problem), problem)).collect(),
        }
    }
}

#[derive(Default)]
pub(crate) struct Cluster {
    /// By the name of the host.
    pub(crate) reports: BTreeMap<String, Report>,
    pub(crate) records: Records,
    /// Only the agent's socket tells it.
    pub(crate) history: History,
    pub(crate) notes: Notes,
    /// What the crash of each member would lead to. Only the agent's socket tells it.
    pub(crate) predictions: Vec<Prediction>,
}

/// The drills, plans, notifications and backups of a cluster. Only the agent's socket tells them. The broker has just the heads in the reports.
#[derive(Default)]
pub(crate) struct Notes {
    pub(crate) drills: BTreeMap<u32, Drill>,
    pub(crate) plans: Vec<PlanText>,
    /// The last run of each plan.
    pub(crate) runs: BTreeMap<String, PlanRun>,
    pub(crate) notices: Notices,
    /// By the name of the backup.
    pub(crate) listings: BTreeMap<String, Listing>,
}

#[derive(Default)]
pub(crate) struct Clusters {
    /// By their names.
    pub(crate) all: BTreeMap<String, Cluster>,
    /// The host whose agent is asked.
    pub(crate) here: Option<String>,
    /// Why no reports arrive, or not all.
    pub(crate) trouble: Option<String>,
}

impl Clusters {
    /// The cluster of this name. Without a name, it is the only one.
    pub(crate) fn view(&self, name: Option<&str>, now: Instant) -> Result<View<'_>, Refusal> {
        let found = match name {
            Some(name) => self.all.get_key_value(name).ok_or_else(|| {
                Reason::NotFound.because(format!("no host has reported a cluster with the name `{name}`"))
            }),
            None if self.all.len() > 1 => {
                Err(Reason::NotValid.because("there are several clusters. Add ?cluster=NAME to the address"))
            }
            None => self.all.first_key_value().ok_or_else(|| {
                Reason::Unavailable.because(self.trouble.as_deref().unwrap_or("no host has reported yet"))
            }),
        };
        found.map(|(name, cluster)| View::of(name, cluster, now))
    }

    /// The clusters whose name contains `part`, the worst first.
    pub(crate) fn views(&self, part: &str, now: Instant) -> Vec<View<'_>> {
        let part = part.trim().to_lowercase();
        let wanted = self.all.iter().filter(|(name, _)| name.to_lowercase().contains(&part));
        let mut views: Vec<View<'_>> = wanted.map(|(name, cluster)| View::of(name, cluster, now)).collect();
        views.sort_by_key(|view| std::cmp::Reverse(view.state));
        views
    }
}
