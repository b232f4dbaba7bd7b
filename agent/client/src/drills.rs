//! A drill and its report, as the note `drill-NUMBER` has them, and their words.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use palisade_config::DrillKind;
use serde::{Deserialize, Serialize};

use crate::duration::format_seconds;
use crate::status::{HostState, NoteState, Status};
use crate::wording::join_with_and;

/// The fault of a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillFault {
    /// Its kind.
    pub kind: DrillKind,
    /// The host, the workload or the site.
    #[serde(rename = "about")]
    pub target: String,
}

impl DrillFault {
    /// The host on which the fault is a rule of the kernel.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        matches!(self.kind, DrillKind::Host | DrillKind::Link).then_some(&self.target)
    }

    /// The site that gives its workloads up.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        matches!(self.kind, DrillKind::Site | DrillKind::SiteCut).then_some(&self.target)
    }

    /// The hosts that it concerns: its host, those of its site, or the one that runs its workload.
    #[must_use]
    pub fn hosts<'a>(&'a self, status: &'a Status) -> Vec<&'a str> {
        match self.site() {
            Some(site) => status.hosts_at(site).map(|host| host.name.as_str()).collect(),
            None => self
                .host()
                .or_else(|| status.workload_named(&self.target)?.running_host())
                .into_iter()
                .collect(),
        }
    }
}

impl fmt::Display for DrillFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let about = &self.target;
        match self.kind {
            DrillKind::Host => write!(f, "the loss of host {about}"),
            DrillKind::Link => write!(f, "the loss of each link of {about}"),
            DrillKind::Workload => write!(f, "the crash of workload {about}"),
            DrillKind::Site => write!(f, "a switchover from site {about}"),
            DrillKind::SiteCut => write!(f, "the loss of the link to site {about}"),
        }
    }
}

/// How far a drill is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillStage {
    /// No program works on it yet.
    Ordered,
    /// The clients measure, and nothing was done to the cluster.
    Preparing,
    /// The fault is to begin, or has begun.
    #[serde(rename = "fault")]
    InjectingFault,
    /// No fault may begin any more. The drill waits until everything is back.
    #[serde(rename = "ending")]
    Recovering,
    /// The report is complete.
    Ended,
}

/// The result of a drill, or of one workload in it. The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillVerdict {
    /// All clients were back within their targets.
    Passed,
    /// No client could measure it.
    NoData,
    /// A target was missed, or something did not come back.
    Failed,
    /// The drill was ended early, or did not begin.
    Aborted,
}

impl From<DrillVerdict> for NoteState {
    fn from(verdict: DrillVerdict) -> Self {
        match verdict {
            DrillVerdict::Passed => Self::Passed,
            DrillVerdict::NoData => Self::NoData,
            DrillVerdict::Failed => Self::Failed,
            DrillVerdict::Aborted => Self::Aborted,
        }
    }
}

impl fmt::Display for DrillVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(NoteState::from(*self).name())
    }
}

/// One drill. Times are in ms since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drill {
    /// The first drill of a cluster has the number 1.
    pub number: u32,
    /// Its fault.
    pub fault: DrillFault,
    /// The operator, or the schedule.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// Their words.
    pub reason: String,
    /// Whether the schedule began it.
    pub is_scheduled: bool,
    /// The host that leads the drill, and measures.
    pub led_by: String,
    /// The life of the fault's host when the drill began.
    pub incarnation: Option<String>,
    /// The life of each host of a site that is cut off, when the drill began.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "lives")]
    pub site_incarnations: BTreeMap<String, String>,
    /// Those of them that are ready for the cut.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "ready")]
    pub hosts_ready_for_cut: BTreeSet<String>,
    /// The numbered writes to each database, while the drill measures.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "writes")]
    pub test_writes: BTreeMap<String, TestWrites>,
    /// How far it is.
    pub stage: DrillStage,
    /// When it was ordered.
    pub began_ms: u64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// Absent while it runs.
    pub verdict: Option<DrillVerdict>,
    /// Why it was ended early.
    #[serde(rename = "aborted")]
    pub abort_reason: Option<String>,
    /// What went wrong, apart from the workloads.
    pub failure: Option<String>,
    /// Whether the fault may have begun.
    pub has_fault_begun: bool,
    /// Whether the host of the fault has removed its rules.
    pub has_fault_ended: bool,
    /// What has happened, the oldest first.
    pub events: Vec<DrillEvent>,
    /// The workloads that the fault has hit, and others whose clients have noticed it.
    pub workloads: Vec<WorkloadMeasurement>,
    /// An operator has ended the alarm about it.
    pub is_dismissed: bool,
}

/// The numbered writes to one database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestWrites {
    /// The host that writes.
    #[serde(rename = "by")]
    pub writer_host: String,
    /// How far they are.
    pub stage: TestWritesStage,
}

impl TestWrites {
    /// Their result.
    #[must_use]
    pub fn counts(&self) -> Option<&WriteCounts> {
        if let TestWritesStage::Counted(counted) = &self.stage { Some(counted) } else { None }
    }
}

/// How far the numbered writes are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestWritesStage {
    /// The primary's host has to make the table.
    #[serde(rename = "wanted")]
    Requested,
    /// The table exists.
    Prepared,
    /// The first writes were acknowledged.
    Writing,
    /// The writer has to count.
    Stopping,
    /// It has.
    Counted(WriteCounts),
    /// It cannot, for this reason.
    Failed(String),
}

/// The result of numbered writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCounts {
    /// So many writes were acknowledged.
    pub acknowledged: usize,
    /// So many of them are missing at the end.
    pub lost: usize,
    /// They are the writes of this time.
    #[serde(rename = "lost_ms")]
    pub loss_window_ms: u64,
    /// For so long, no write was acknowledged.
    pub outage_ms: u64,
    /// Whether writes succeed again.
    #[serde(rename = "is_steady")]
    pub has_recovered: bool,
}

/// One thing that has happened in a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillEvent {
    /// When, by the clock of the host that tells it.
    pub time_ms: u64,
    /// What.
    pub text: String,
}

/// One workload in a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadMeasurement {
    /// Its name.
    pub name: String,
    /// Its result.
    pub verdict: DrillVerdict,
    /// For how long its client got no answer.
    pub recovery_ms: Option<u64>,
    /// The target for this.
    pub recovery_target_ms: Option<u64>,
    /// The writes of so long a time were lost. Only known for data that the hosts copy.
    pub loss_ms: Option<u64>,
    /// The target for this.
    pub loss_target_ms: Option<u64>,
    /// Why it has failed, or was not measured.
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// What its client has asked, and from which host. Absent in a report of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "asked")]
    pub request_description: Option<String>,
    /// How many numbered writes were acknowledged and are missing. Only known for PostgreSQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_writes: Option<usize>,
    /// Whether this is about its move home, after the takeover from a site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_return")]
    pub is_failback: bool,
}

impl WorkloadMeasurement {
    /// Its name for a table.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{}{}", self.name, if self.is_failback { " (return)" } else { "" })
    }

    /// The recovery and the loss for a table, each with its target.
    #[must_use]
    pub fn table_cells(&self) -> [String; 2] {
        let is_down = self.verdict == DrillVerdict::Failed && self.request_description.is_some();
        let recovery =
            (self.recovery_ms, self.recovery_target_ms, if is_down { "not back" } else { "not measured" });
        [recovery, (self.loss_ms, self.loss_target_ms, "not measured")].map(|(measured, target, missing)| {
            let target = target.map(|ms| format!(" (target {})", format_seconds(ms))).unwrap_or_default();
            measured.map_or_else(|| missing.to_owned(), format_seconds) + &target
        })
    }
}

impl Drill {
    /// Whether the life of this host that the fault was for is over.
    #[must_use]
    pub fn has_incarnation_ended(&self, host: &str, status: &Status) -> bool {
        let life = self.site_incarnations.get(host).or(self.incarnation.as_ref());
        status.host_named(host).is_some_and(|host| {
            host.incarnation.as_ref() != life || matches!(host.state, HostState::Dead | HostState::Left)
        })
    }

    /// The verdict, or `running`.
    #[must_use]
    pub fn state(&self) -> NoteState {
        self.verdict.map_or(NoteState::Running, NoteState::from)
    }

    /// The result in a sentence, or the last event while it runs.
    #[must_use]
    pub fn describe_result(&self) -> String {
        let with = |verdict| self.workloads.iter().filter(move |one| one.verdict == verdict);
        match self.verdict {
            None => self.events.last().map(|event| event.text.clone()).unwrap_or_default(),
            Some(DrillVerdict::Aborted) => self.abort_reason.clone().unwrap_or_default(),
            Some(DrillVerdict::Failed) => {
                let why = with(DrillVerdict::Failed).filter_map(|one| one.reason.clone());
                self.failure.iter().cloned().chain(why.take(3)).collect::<Vec<_>>().join(", and ")
            }
            Some(DrillVerdict::NoData) => {
                let names: Vec<String> = with(DrillVerdict::NoData).map(WorkloadMeasurement::label).collect();
                format!("everything came back, but no client could measure {}", join_with_and(&names))
            }
            Some(DrillVerdict::Passed) => match self.workloads.iter().filter_map(|one| one.recovery_ms).max()
            {
                Some(ms @ 1..) => format!("all clients were back after {}", format_seconds(ms)),
                Some(0) => "no client has missed an answer".to_owned(),
                None => "no workload was affected".to_owned(),
            },
        }
    }

    /// All of it in a sentence.
    #[must_use]
    pub fn summary(&self) -> String {
        let state = match self.verdict {
            None => "is running",
            Some(DrillVerdict::Passed) => "has passed",
            Some(DrillVerdict::NoData) => "has no data",
            Some(DrillVerdict::Failed) => "has failed",
            Some(DrillVerdict::Aborted) => "was aborted",
        };
        format!("drill {} ({}) {state}: {}", self.number, self.fault, self.describe_result())
    }
}
