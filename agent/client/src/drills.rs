//! The state and the report of a drill.
//!
//! A drill injects a fault on purpose, while test clients measure how long each workload takes to recover.
//! The hosts coordinate the drill through the note `drill-NUMBER` (see [`crate::notes`]), which holds a
//! [`Drill`]. An *incarnation* is one run of a host, until it reboots or its agent is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use palisade_config::DrillKind;
use serde::{Deserialize, Serialize};

use crate::duration::format_seconds;
use crate::status::{HostState, NoteState, Status};
use crate::wording::join_with_and;

/// The fault that a drill injects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillFault {
    /// The kind of fault.
    pub kind: DrillKind,
    /// The name of the affected host, workload or site.
    #[serde(rename = "about")]
    pub target: String,
}

impl DrillFault {
    /// Returns the target host of a host or link drill. That host injects the fault with packet filter rules.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        match self.kind {
            DrillKind::Host | DrillKind::Link => Some(&self.target),
            DrillKind::Workload | DrillKind::Site | DrillKind::SiteCut => None,
        }
    }

    /// Returns the site that gives up its workloads, for a site drill.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        match self.kind {
            DrillKind::Site | DrillKind::SiteCut => Some(&self.target),
            DrillKind::Host | DrillKind::Link | DrillKind::Workload => None,
        }
    }

    /// Returns the affected hosts: the target host, the hosts of the target site, or the host that runs the
    /// target workload.
    #[must_use]
    pub fn hosts<'a>(&'a self, status: &'a Status) -> Vec<&'a str> {
        if let Some(site) = self.site() {
            return status.hosts_at(site).map(|host| host.name.as_str()).collect();
        }
        let host = self.host().or_else(|| status.workload_named(&self.target)?.running_host());
        host.into_iter().collect()
    }
}

impl fmt::Display for DrillFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = &self.target;
        match self.kind {
            DrillKind::Host => write!(f, "the loss of host {target}"),
            DrillKind::Link => write!(f, "the loss of each link of {target}"),
            DrillKind::Workload => write!(f, "the crash of workload {target}"),
            DrillKind::Site => write!(f, "a switchover from site {target}"),
            DrillKind::SiteCut => write!(f, "the loss of the link to site {target}"),
        }
    }
}

/// The stages of a drill, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillStage {
    /// The drill has been requested, but no process has picked it up yet.
    Ordered,
    /// The test clients are measuring, and the cluster is still undisturbed.
    Preparing,
    /// The fault is about to begin, or has begun.
    #[serde(rename = "fault")]
    InjectingFault,
    /// The fault is over, and must not be injected again. The drill waits for the cluster to recover.
    #[serde(rename = "ending")]
    Recovering,
    /// The report is complete.
    Ended,
}

/// The result of a drill, or of one workload in a drill, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillVerdict {
    /// All clients recovered within their targets.
    Passed,
    /// No client could measure the recovery.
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

/// The state of one drill. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drill {
    /// The drill's sequence number in the cluster, starting at 1.
    pub number: u32,
    /// The fault to inject.
    pub fault: DrillFault,
    /// Who requested the drill: an operator or the schedule.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// The reason given for the drill.
    pub reason: String,
    /// Whether the schedule started the drill.
    pub is_scheduled: bool,
    /// The host that leads the drill and runs the test clients.
    pub led_by: String,
    /// The incarnation of the target host when the drill began.
    pub incarnation: Option<String>,
    /// In a drill that disconnects a site: the incarnation of each of the site's hosts when the drill began.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "lives")]
    pub site_incarnations: BTreeMap<String, String>,
    /// The hosts in `site_incarnations` that are ready to be disconnected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "ready")]
    pub hosts_ready_for_cut: BTreeSet<String>,
    /// The test writes to each database.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "writes")]
    pub test_writes: BTreeMap<String, TestWrites>,
    /// The current stage.
    pub stage: DrillStage,
    /// When the drill was requested.
    pub began_ms: u64,
    /// When the drill ended.
    pub ended_ms: Option<u64>,
    /// The result, or `None` while the drill is running.
    pub verdict: Option<DrillVerdict>,
    /// Why the drill was ended early.
    #[serde(rename = "aborted")]
    pub abort_reason: Option<String>,
    /// A failure that does not belong to any one workload.
    pub failure: Option<String>,
    /// Whether the fault may have begun.
    pub has_fault_begun: bool,
    /// Whether the target host has removed the rules that injected the fault.
    pub has_fault_ended: bool,
    /// The drill's log, oldest entry first.
    pub events: Vec<DrillEvent>,
    /// The workloads that the fault hit, and any others whose clients noticed it.
    pub workloads: Vec<WorkloadMeasurement>,
    /// Whether an operator has dismissed the alarm about this drill.
    pub is_dismissed: bool,
}

/// A stream of numbered writes to one database. Gaps in the numbers reveal the writes that a failover has
/// lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestWrites {
    /// The host that sends the writes.
    #[serde(rename = "by")]
    pub writer_host: String,
    /// The current stage.
    pub stage: TestWritesStage,
}

impl TestWrites {
    /// Returns the result, once the writer has counted the writes.
    #[must_use]
    pub fn counts(&self) -> Option<&WriteCounts> {
        if let TestWritesStage::Counted(counts) = &self.stage { Some(counts) } else { None }
    }
}

/// The stages of the test writes, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestWritesStage {
    /// The host of the primary database has to create the test table.
    #[serde(rename = "wanted")]
    Requested,
    /// The table exists.
    Prepared,
    /// The first writes were acknowledged.
    Writing,
    /// The writer has to stop and count the writes.
    Stopping,
    /// The writer has counted the acknowledged and the lost writes.
    Counted(WriteCounts),
    /// The test writes have failed for the given reason.
    Failed(String),
}

/// The result of the test writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCounts {
    /// The number of writes that the database acknowledged.
    pub acknowledged: usize,
    /// The number of acknowledged writes that are missing at the end.
    pub lost: usize,
    /// The length of the period that the lost writes cover.
    #[serde(rename = "lost_ms")]
    pub loss_window_ms: u64,
    /// How long the database acknowledged no writes.
    pub outage_ms: u64,
    /// Whether writes succeed again.
    #[serde(rename = "is_steady")]
    pub has_recovered: bool,
}

/// One entry in a drill's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillEvent {
    /// When the event happened, by the clock of the host that reports it.
    pub time_ms: u64,
    /// The description of the event.
    pub text: String,
}

/// What a drill has measured for one workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadMeasurement {
    /// The name of the workload.
    pub name: String,
    /// The result for this workload.
    pub verdict: DrillVerdict,
    /// How long the test client got no response.
    pub recovery_ms: Option<u64>,
    /// The configured limit for `recovery_ms`.
    pub recovery_target_ms: Option<u64>,
    /// The length of the period whose writes were lost. Only known for replicated data.
    pub loss_ms: Option<u64>,
    /// The configured limit for `loss_ms`.
    pub loss_target_ms: Option<u64>,
    /// Why the workload failed the drill, or was not measured.
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// The request that the test client sent, and from which host. Absent in reports of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "asked")]
    pub request_description: Option<String>,
    /// The number of acknowledged test writes that are missing. Only known for PostgreSQL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_writes: Option<usize>,
    /// Whether this measures the workload's move back to its own site, after the other site had taken over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_return")]
    pub is_failback: bool,
}

impl WorkloadMeasurement {
    /// Returns the label of this measurement's row in a table.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{}{}", self.name, if self.is_failback { " (return)" } else { "" })
    }

    /// Formats the recovery time and the data loss for a table, each with its target.
    #[must_use]
    pub fn table_cells(&self) -> [String; 2] {
        let is_down = self.verdict == DrillVerdict::Failed && self.request_description.is_some();
        let missing_recovery = if is_down { "not back" } else { "not measured" };
        [
            format_cell(self.recovery_ms, self.recovery_target_ms, missing_recovery),
            format_cell(self.loss_ms, self.loss_target_ms, "not measured"),
        ]
    }
}

fn format_cell(measured_ms: Option<u64>, target_ms: Option<u64>, placeholder: &str) -> String {
    let target = target_ms.map(|ms| format!(" (target {})", format_seconds(ms))).unwrap_or_default();
    measured_ms.map_or_else(|| placeholder.to_owned(), format_seconds) + &target
}

impl Drill {
    /// Whether the incarnation that `host` had at the start of the drill has ended.
    #[must_use]
    pub fn has_incarnation_ended(&self, host: &str, status: &Status) -> bool {
        let original_incarnation = self.site_incarnations.get(host).or(self.incarnation.as_ref());
        status.host_named(host).is_some_and(|host| {
            host.incarnation.as_ref() != original_incarnation
                || matches!(host.state, HostState::Dead | HostState::Left)
        })
    }

    /// Returns the verdict as a note state, or `Running` if there is no verdict yet.
    #[must_use]
    pub fn state(&self) -> NoteState {
        self.verdict.map_or(NoteState::Running, NoteState::from)
    }

    /// Describes the result in a sentence. While the drill is running, returns the last event instead.
    #[must_use]
    pub fn describe_result(&self) -> String {
        let workloads_with =
            |verdict| self.workloads.iter().filter(move |workload| workload.verdict == verdict);
        match self.verdict {
            None => self.events.last().map(|event| event.text.clone()).unwrap_or_default(),
            Some(DrillVerdict::Aborted) => self.abort_reason.clone().unwrap_or_default(),
            Some(DrillVerdict::Failed) => {
                let reasons =
                    workloads_with(DrillVerdict::Failed).filter_map(|workload| workload.reason.clone());
                self.failure.iter().cloned().chain(reasons.take(3)).collect::<Vec<_>>().join(", and ")
            }
            Some(DrillVerdict::NoData) => {
                let names: Vec<String> =
                    workloads_with(DrillVerdict::NoData).map(WorkloadMeasurement::label).collect();
                format!("everything came back, but no client could measure {}", join_with_and(&names))
            }
            Some(DrillVerdict::Passed) => {
                let slowest_recovery_ms =
                    self.workloads.iter().filter_map(|workload| workload.recovery_ms).max();
                match slowest_recovery_ms {
                    Some(ms @ 1..) => format!("all clients were back after {}", format_seconds(ms)),
                    Some(0) => "no client has missed an answer".to_owned(),
                    None => "no workload was affected".to_owned(),
                }
            }
        }
    }

    /// Describes the drill, its fault and its result in one sentence.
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
