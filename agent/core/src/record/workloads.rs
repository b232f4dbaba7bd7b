//! Audit log records about the placement and state of workloads.
//!
//! A *workload* is a service or virtual machine that runs on one host at a time. A start produces these
//! records in order: the coordinator (the member that assigns workloads) chooses a host ([`Placed`]), that
//! host announces the start to the others ([`Claimed`]), logs that it is about to start the workload
//! ([`StartIntended`]), and then reports each change of state ([`Workload`]).
//!
//! Tags such as SAFE-5 refer to the safety rules in `agent/ARCHITECTURE.md`.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{NamedIncarnation, NamedWorkload, Record, THIS_HOST};

/// The coordinator has chosen the host that should run a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    /// The workload to run.
    pub workload: NamedWorkload,
    /// The chosen host.
    #[serde(rename = "on")]
    pub host: NamedIncarnation,
    /// Why the workload needs a host, and why this one was chosen.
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

/// This host has announced that it is about to start a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claimed {
    /// The workload to start.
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

/// This host has withdrawn its announcement, and will not start the workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimDropped {
    /// The workload that was announced.
    pub workload: NamedWorkload,
    /// Why the workload will not be started.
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

/// This host is about to start a workload. The start waits until this record is on disk (SAFE-5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartIntended {
    /// The workload to start.
    pub workload: NamedWorkload,
    /// Why the start is safe. The text lists the hosts that do not run the workload, and those that are
    /// proven dead (SAFE-1).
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

/// The state of a workload on this host has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The affected workload.
    pub workload: NamedWorkload,
    /// The new state.
    pub state: WorkloadState,
    /// Further information for the operator, which may be empty.
    pub detail: String,
    /// The reason for the change, if it is not evident from the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<WorkloadChangeReason>,
    /// Whether the workload is leaving this host by live migration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "migrates")]
    pub is_live_migration: bool,
    /// For a failed workload, how long before this record it was last known to be healthy. The daemon fills
    /// this in.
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
        self.reason = None;
        self.is_live_migration = false;
        self.last_healthy_ago_ms = None;
    }
}

/// The state of a workload on the host that reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkloadState {
    /// The workload is being started.
    Starting,
    /// The workload is running.
    Running,
    /// The workload is being stopped, migrated or killed.
    Stopping,
    /// The workload has been stopped.
    Stopped,
    /// The workload failed to start, or has ended unexpectedly.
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

/// The reason why a workload's state has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum WorkloadChangeReason {
    /// An operator has stopped the workload.
    Stopped,
    /// An operator is moving the workload to another host.
    Moved {
        /// The operator's name.
        #[serde(rename = "by")]
        ordered_by: String,
        /// The destination, if the operator named one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "to")]
        target_host: Option<String>,
    },
    /// The host is leaving the cluster.
    HostLeaves,
    /// The workload is moving away, because its host is unhealthy or has been drained.
    #[serde(rename = "given_away")]
    Evacuated {
        /// Why the host cannot keep the workload.
        #[serde(rename = "why")]
        reason: String,
        /// Whether an operator has drained the host.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        drained: bool,
    },
    /// The workload has failed.
    Failed {
        /// The number of failures so far.
        count: u32,
    },
    /// The workload was already running when the agent started.
    #[serde(rename = "found")]
    AlreadyRunning,
    /// The workload was running before its host joined the cluster.
    #[serde(rename = "found_too_early")]
    RanBeforeAdmission,
    /// The workload has been migrated from another host, or has been started manually.
    #[serde(rename = "arrived")]
    FoundRunning,
    /// A live migration has failed, so the workload is being shut down instead.
    #[serde(rename = "not_migrated")]
    MigrationFailedStopping,
    /// A live migration ended without a clear result. The workload is killed on this host, because it may
    /// already be running on the other one.
    MayHaveMigrated,
    /// The workload is running, but has not passed its health checks yet.
    #[serde(rename = "not_answered")]
    ChecksPending,
    /// The workload passes its health checks.
    #[serde(rename = "answers")]
    ChecksPass,
    /// A failover drill has killed the workload.
    #[serde(rename = "killed")]
    KilledByDrill {
        /// The user or program that sent the command.
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// A live migration has failed, and the workload keeps running on this host.
    #[serde(rename = "not_moved")]
    MigrationFailedStillRunning,
    /// The virtual machine has been shut down from within, and will stay off.
    #[serde(rename = "shut_down")]
    GuestShutDown,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// Describes the reason from the point of view of the host that writes the record.
impl fmt::Display for WorkloadChangeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_description(THIS_HOST, f)
    }
}

impl WorkloadChangeReason {
    /// Describes the reason, using `host` as the name of the host that wrote the record.
    #[must_use]
    pub fn describe(&self, host: &str) -> String {
        fmt::from_fn(|f| self.write_description(host, f)).to_string()
    }

    fn write_description(&self, host: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped => f.write_str("an operator stopped the workload"),
            Self::Moved { ordered_by, target_host } => {
                let target_host = target_host.as_deref().unwrap_or("another host");
                write!(f, "operator {ordered_by} moves the workload: {target_host} takes it over")
            }
            Self::HostLeaves => write!(f, "{host} leaves the cluster"),
            Self::Evacuated { reason, .. } => write!(f, "the workload moves to another host: {reason}"),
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
                write!(f, "the workload could not be migrated, and is still running on {host}")
            }
            Self::GuestShutDown => f.write_str("the guest has shut down from inside, and stays off"),
            Self::ChecksPending => f.write_str("the service has not answered its check yet"),
            Self::ChecksPass => f.write_str("the service answers its check"),
            Self::KilledByDrill { ordered_by } => {
                write!(f, "a drill started by {ordered_by} kills the workload")
            }
            Self::Other => f.write_str("another reason"),
        }
    }
}
