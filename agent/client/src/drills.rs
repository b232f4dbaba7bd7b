//! A drill and its report, as the note `drill-NUMBER` has them, and their words.

use std::fmt;

pub use palisade_core::config::DrillKind;
use serde::{Deserialize, Serialize};

use crate::status::NoteState;
use crate::words::{all_of, seconds};

/// The fault of a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Its kind.
    pub kind: DrillKind,
    /// The host or the workload.
    pub about: String,
}

impl Fault {
    /// The host on which the fault is a rule of the kernel.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        (self.kind != DrillKind::Workload).then_some(&self.about)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let about = &self.about;
        match self.kind {
            DrillKind::Host => write!(f, "the loss of host {about}"),
            DrillKind::Link => write!(f, "the loss of each link of {about}"),
            DrillKind::Workload => write!(f, "the crash of workload {about}"),
        }
    }
}

/// How far a drill is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// No program works on it yet.
    Ordered,
    /// The clients measure, and nothing was done to the cluster.
    Preparing,
    /// The fault is to begin, or has begun.
    Fault,
    /// No fault may begin any more. The drill waits until everything is back.
    Ending,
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
    pub fault: Fault,
    /// The operator, or the schedule.
    pub by: String,
    /// Their words.
    pub reason: String,
    /// Whether the schedule began it.
    pub is_scheduled: bool,
    /// The host that leads the drill, and measures.
    pub led_by: String,
    /// The life of the fault's host when the drill began.
    pub incarnation: Option<String>,
    /// How far it is.
    pub stage: Stage,
    /// When it was ordered.
    pub began_ms: u64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// Absent while it runs.
    pub verdict: Option<DrillVerdict>,
    /// Why it was ended early.
    pub aborted: Option<String>,
    /// What went wrong, apart from the workloads.
    pub failure: Option<String>,
    /// Whether the fault may have begun.
    pub has_fault_begun: bool,
    /// Whether the host of the fault has removed its rules.
    pub has_fault_ended: bool,
    /// What has happened, the oldest first.
    pub events: Vec<DrillEvent>,
    /// The workloads that the fault has hit, and others whose clients have noticed it.
    pub workloads: Vec<Measured>,
    /// An operator has ended the alarm about it.
    pub is_dismissed: bool,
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
pub struct Measured {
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
    pub why: Option<String>,
    /// What its client has asked, and from which host. Absent in a report of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked: Option<String>,
}

impl Measured {
    /// The recovery and the loss for a table, each with its target.
    #[must_use]
    pub fn cells(&self) -> [String; 2] {
        [(self.recovery_ms, self.recovery_target_ms), (self.loss_ms, self.loss_target_ms)].map(
            |(measured, target)| {
                let target = target.map(|ms| format!(" (target {})", seconds(ms))).unwrap_or_default();
                measured.map_or_else(|| "not measured".to_owned(), seconds) + &target
            },
        )
    }
}

impl Drill {
    /// The verdict, or `running`.
    #[must_use]
    pub fn state(&self) -> NoteState {
        self.verdict.map_or(NoteState::Running, NoteState::from)
    }

    /// The result in a sentence, or the last event while it runs.
    #[must_use]
    pub fn result(&self) -> String {
        let with = |verdict| self.workloads.iter().filter(move |one| one.verdict == verdict);
        match self.verdict {
            None => self.events.last().map(|event| event.text.clone()).unwrap_or_default(),
            Some(DrillVerdict::Aborted) => self.aborted.clone().unwrap_or_default(),
            Some(DrillVerdict::Failed) => {
                let why = with(DrillVerdict::Failed).filter_map(|one| one.why.clone());
                self.failure.iter().cloned().chain(why.take(3)).collect::<Vec<_>>().join(", and ")
            }
            Some(DrillVerdict::NoData) => {
                let names: Vec<&str> = with(DrillVerdict::NoData).map(|one| one.name.as_str()).collect();
                format!("everything came back, but no client could measure {}", all_of(&names))
            }
            Some(DrillVerdict::Passed) => match self.workloads.iter().filter_map(|one| one.recovery_ms).max()
            {
                Some(ms @ 1..) => format!("all clients were back after {}", seconds(ms)),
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
        format!("drill {} ({}) {state}: {}", self.number, self.fault, self.result())
    }
}
