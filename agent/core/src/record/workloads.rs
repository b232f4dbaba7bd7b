//! Records of workloads: where they are to run, and their state on this host.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{NamedIncarnation, NamedWorkload, Record, THIS_HOST};

/// The coordinator chose the host that is to run a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    /// The workload.
    pub workload: NamedWorkload,
    /// The host.
    #[serde(rename = "on")]
    pub host: NamedIncarnation,
    /// The reason for this host and this time.
    #[serde(rename = "because")]
    pub reason: String,
}

impl Record for Placed {
    fn sentence(&self) -> String {
        format!("{} is to run on {}: {}", self.workload, self.host, self.reason)
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// This host announces that it is about to start a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claimed {
    /// The workload.
    pub workload: NamedWorkload,
}

impl Record for Claimed {
    fn sentence(&self) -> String {
        self.sentence_with_writer(THIS_HOST)
    }

    fn sentence_with_writer(&self, writer: &str) -> String {
        format!("{writer} announces that it will run {}", self.workload)
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }
}

/// This host does not start a workload that it had announced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimDropped {
    /// The workload.
    pub workload: NamedWorkload,
    /// The reason.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for ClaimDropped {
    fn sentence(&self) -> String {
        self.sentence_with_writer(THIS_HOST)
    }

    fn sentence_with_writer(&self, writer: &str) -> String {
        format!("{writer} will not run {}: {}", self.workload, self.reason)
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// This host is about to start a workload. Nothing has started yet (SAFE-5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartIntended {
    /// The workload.
    pub workload: NamedWorkload,
    /// Why the start is safe: the hosts that do not run the workload, and the hosts that are proven dead (SAFE-1).
    #[serde(rename = "cleared_by")]
    pub safety_evidence: String,
}

impl Record for StartIntended {
    fn sentence(&self) -> String {
        format!(
            "this host starts {}, because no other host runs it or can still damage its data: {}",
            self.workload, self.safety_evidence
        )
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }

    fn strip_wording(&mut self) {
        self.safety_evidence.clear();
    }
}

/// The state of a workload on this host changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The workload.
    pub workload: NamedWorkload,
    /// The new state.
    pub state: WorkloadState,
    /// Details.
    pub detail: String,
    /// The reason, if the state alone does not tell it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<WorkloadChangeReason>,
    /// Whether it leaves by a live migration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "migrates")]
    pub is_live_migration: bool,
    /// If it has failed: how long before this record it was last seen to be well. The agent's shell adds this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "well_before_ms")]
    pub last_healthy_ago_ms: Option<u64>,
}

impl Record for Workload {
    fn sentence(&self) -> String {
        let Self { workload, state, detail, .. } = self;
        let detail = if detail.is_empty() { String::new() } else { format!(": {detail}") };
        format!("{workload} is {state}{detail}")
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }

    fn strip_wording(&mut self) {
        self.detail.clear();
        (self.reason, self.is_live_migration, self.last_healthy_ago_ms) = (None, false, None);
    }
}

/// The state of a workload on the host that reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkloadState {
    /// Its driver starts it.
    Starting,
    /// It runs.
    Running,
    /// Its driver stops, migrates or kills it.
    Stopping,
    /// It was stopped.
    Stopped,
    /// It did not start, or ended by itself.
    Failed,
}

impl fmt::Display for WorkloadState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
        })
    }
}

/// Why a workload's state changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum WorkloadChangeReason {
    /// An operator stopped it.
    Stopped,
    /// An operator moves it.
    Moved {
        /// Who.
        #[serde(rename = "by")]
        ordered_by: String,
        /// The host that takes it, if the operator named one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "to")]
        target_host: Option<String>,
    },
    /// The host leaves.
    HostLeaves,
    /// The host cannot serve, or an operator drains it.
    #[serde(rename = "given_away")]
    Evacuated {
        /// The problem of the host.
        #[serde(rename = "why")]
        reason: String,
        /// Whether an operator drains the host.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        drained: bool,
    },
    /// It failed.
    Failed {
        /// How often so far.
        count: u32,
    },
    /// It ran on the host before this agent process began.
    #[serde(rename = "found")]
    AlreadyRunning,
    /// It ran on the host before that was a member.
    #[serde(rename = "found_too_early")]
    RanBeforeAdmission,
    /// It came from another host, or was started by hand.
    #[serde(rename = "arrived")]
    FoundRunning,
    /// It could not be migrated, and is shut down instead.
    #[serde(rename = "not_migrated")]
    MigrationFailedStopping,
    /// Another host may have taken it by a migration whose end is not known, and it is killed here.
    MayHaveMigrated,
    /// It runs, and its checks have not succeeded yet.
    #[serde(rename = "not_answered")]
    ChecksPending,
    /// Its checks succeed.
    #[serde(rename = "answers")]
    ChecksPass,
    /// A drill has killed it.
    #[serde(rename = "killed")]
    KilledByDrill {
        /// The caller that gave the order.
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// It could not be migrated, and goes on running.
    #[serde(rename = "not_moved")]
    MigrationFailedStillRunning,
    /// Its guest has shut down from inside, and stays off.
    #[serde(rename = "shut_down")]
    GuestShutDown,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// The words for a workload's record; what is only known there is added there.
impl fmt::Display for WorkloadChangeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(THIS_HOST, f)
    }
}

impl WorkloadChangeReason {
    /// The words, with the name of the host that wrote the record.
    #[must_use]
    pub fn describe(&self, host: &str) -> String {
        fmt::from_fn(|f| self.write(host, f)).to_string()
    }

    fn write(&self, host: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped => f.write_str("an operator stopped the workload"),
            Self::Moved { ordered_by: by, target_host: to } => {
                let to = to.as_deref().unwrap_or("another host");
                write!(f, "operator {by} moves the workload: {to} takes it over")
            }
            Self::HostLeaves => write!(f, "{host} leaves the cluster"),
            Self::Evacuated { reason: why, .. } => write!(f, "the workload moves to another host: {why}"),
            Self::Failed { count } => write!(f, "failure {count}"),
            Self::AlreadyRunning => f.write_str("the workload was already running when the agent started"),
            Self::RanBeforeAdmission => {
                write!(f, "the workload was running before {host} joined the cluster")
            }
            Self::FoundRunning => write!(f, "the workload was found running on {host}"),
            Self::MigrationFailedStopping => {
                f.write_str("the workload could not be migrated, and is shut down instead")
            }
            Self::MayHaveMigrated => write!(
                f,
                "the workload is killed on {host}, because the other host may already run it after a live migration without a clear result",
            ),
            Self::MigrationFailedStillRunning => {
                write!(f, "the workload could not be migrated, and goes on running on {host}")
            }
            Self::GuestShutDown => f.write_str("the guest has shut down from inside, and stays off"),
            Self::ChecksPending => f.write_str("the service has not answered its check yet"),
            Self::ChecksPass => f.write_str("the service answers its check"),
            Self::KilledByDrill { ordered_by: by } => {
                write!(f, "a drill kills the workload, by a command of {by}")
            }
            Self::Other => f.write_str("another reason"),
        }
    }
}
