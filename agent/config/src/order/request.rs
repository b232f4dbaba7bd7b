//! The requests by which operators control the cluster, such as fencing a host or moving a workload.
//!
//! By the time a request reaches the engine, which makes the cluster's decisions, the names of hosts and
//! workloads have been resolved to ids. [`OrderRequest::to_order`] converts a request into the flat form that
//! is stored in the audit log.

use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use super::{OrderArguments, OrderKind};

/// An operator's request to the engine.
///
/// Recordings of the engine's input store variants and fields by position. Add new variants at the end, and
/// never add a field to an existing variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "`reason` is the operator's explanation, and `ordered_by` the local user or the signers"
)]
pub enum OrderRequest {
    /// Fence a host now.
    Fence {
        host: HostId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Stop a workload and keep it stopped, or start it again.
    #[serde(rename = "Desire")]
    SetDesiredState {
        workload: WorkloadId,
        #[serde(rename = "run")]
        should_run: bool,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Move a workload from this host to another one. Without `target_host`, the cluster chooses the host.
    Move {
        workload: WorkloadId,
        #[serde(rename = "to")]
        target_host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Confirm that a host is powered off. `statement` is an error if the operator's statement has expired or
    /// has a bad signature.
    #[serde(rename = "Confirm")]
    ConfirmDead {
        host: HostId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
        statement: Result<Option<VerifiedStatement>, String>,
    },
    /// Move all workloads off a host and keep them off, or allow workloads on it again.
    #[serde(rename = "Drain")]
    SetDrain {
        host: HostId,
        drain: bool,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Suspend automatic fencing for `disarm_for`. A duration of zero resumes it.
    #[serde(rename = "Arm")]
    SetDisarm {
        #[serde(rename = "disarmed")]
        disarm_for: Duration,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Let a fenced host return: restore its power, storage and network, and end its quarantine.
    Unfence {
        host: HostId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Take a host out of the cluster for about `duration`. `None` ends the maintenance.
    #[serde(rename = "Maintain")]
    SetMaintenance {
        host: HostId,
        #[serde(rename = "length")]
        duration: Option<Duration>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Start a workload from this host's replica, although it may lack acknowledged writes.
    /// `generation_nonce` is a new random number that distinguishes the data after this loss from the data
    /// before it.
    AcceptLoss {
        workload: WorkloadId,
        #[serde(rename = "loss")]
        generation_nonce: u64,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Delete a host's replica of a workload's data, and copy the data again. `host` defaults to the host
    /// that receives the request.
    #[serde(rename = "RebuildCopy")]
    RebuildReplica {
        workload: WorkloadId,
        #[serde(rename = "on")]
        host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// For `duration`, or until the host restarts, do not count a fence of the host towards the limit on
    /// fences or towards a quarantine. A duration of zero ends the exemption.
    #[serde(rename = "Exempt")]
    ExemptFromFenceBudget {
        host: HostId,
        #[serde(rename = "length")]
        duration: Duration,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Kill a workload on this host. The cluster then chooses a host to restart it on.
    Kill {
        workload: WorkloadId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Drain all hosts of a site, or let them run workloads again.
    #[serde(rename = "Site")]
    SetSiteDrain {
        site: String,
        #[serde(rename = "away")]
        drain: bool,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Run a task on the database server of a replica. `host` defaults to the host that receives the request.
    #[serde(rename = "CopyTask")]
    RunReplicaTask {
        workload: WorkloadId,
        #[serde(rename = "on")]
        host: Option<HostId>,
        task: ReplicaTask,
        reason: String,
        by: String,
    },
    /// Like [`Self::Move`], but a VM that cannot be migrated live is shut down and started on the other host.
    MoveOrRestart {
        workload: WorkloadId,
        #[serde(rename = "to")]
        target_host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Stop this host's workloads within `timeout`, and accept no new ones. A timeout of zero cancels this.
    PowerDown {
        #[serde(rename = "within")]
        timeout: Duration,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Suspend the checks, restarts and moves of a workload for about `duration`. `None` resumes them.
    #[serde(rename = "Unmanage")]
    SetUnmanaged {
        workload: WorkloadId,
        #[serde(rename = "length")]
        duration: Option<Duration>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Declare that the data on `host` supersedes all other replicas. `host` defaults to the host that
    /// receives the request.
    NewGeneration {
        workload: WorkloadId,
        #[serde(rename = "on")]
        host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
}

/// An operator's statement that a host is off. The daemon has verified that the statement is recent, refers
/// to the current run of the host's agent, and has a valid signature if it is signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedStatement {
    /// The full text and any signature, for the audit log.
    pub text: String,
    /// The evidence that the operator looked at.
    #[serde(rename = "checked")]
    pub evidence: String,
    /// The name of the operator who signed the statement.
    pub signer: Option<String>,
}

impl OrderRequest {
    /// The site that the request applies to, if any.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        if let Self::SetSiteDrain { site, .. } = self { Some(site) } else { None }
    }

    /// Returns the request as it is recorded: its kind, the host or workload that it applies to, and its
    /// other arguments.
    #[must_use]
    pub fn to_order(&self) -> (OrderKind, Option<HostId>, Option<WorkloadId>, OrderArguments) {
        let on_cluster = |kind, arguments| (kind, None, None, arguments);
        let on_host = |kind, host: &HostId, arguments| (kind, Some(*host), None, arguments);
        let on_workload = |kind, workload: &WorkloadId, arguments| (kind, None, Some(*workload), arguments);
        match self {
            Self::Fence { host, reason, ordered_by } => {
                on_host(OrderKind::Fence, host, arguments(reason, ordered_by))
            }
            Self::Unfence { host, reason, ordered_by } => {
                on_host(OrderKind::Unfence, host, arguments(reason, ordered_by))
            }
            Self::ConfirmDead { host, reason, ordered_by, statement: Ok(Some(statement)) } => {
                let reason = format!("{reason}; checked: {}", statement.evidence);
                let with_signer =
                    statement.signer.as_ref().map(|signer| format!("{signer} (signed) and {ordered_by}"));
                on_host(
                    OrderKind::Confirm,
                    host,
                    arguments(&reason, with_signer.as_ref().unwrap_or(ordered_by)),
                )
            }
            Self::ConfirmDead { host, reason, ordered_by, .. } => {
                on_host(OrderKind::Confirm, host, arguments(reason, ordered_by))
            }
            Self::SetDrain { host, drain, reason, ordered_by } => {
                let kind = if *drain { OrderKind::Drain } else { OrderKind::Undrain };
                on_host(kind, host, arguments(reason, ordered_by))
            }
            Self::SetMaintenance { host, duration: Some(duration), reason, ordered_by } => {
                on_host(OrderKind::MaintenanceOn, host, with_duration(*duration, reason, ordered_by))
            }
            Self::SetMaintenance { host, duration: None, reason, ordered_by } => {
                on_host(OrderKind::MaintenanceOff, host, arguments(reason, ordered_by))
            }
            Self::ExemptFromFenceBudget { host, duration, reason, ordered_by } => {
                let kind = if *duration == Duration(0) { OrderKind::EndExempt } else { OrderKind::Exempt };
                on_host(kind, host, with_duration(*duration, reason, ordered_by))
            }

            Self::SetDisarm { disarm_for, reason, ordered_by } => {
                let kind = if *disarm_for == Duration(0) { OrderKind::Arm } else { OrderKind::Disarm };
                on_cluster(kind, with_duration(*disarm_for, reason, ordered_by))
            }
            Self::PowerDown { timeout, reason, ordered_by } => {
                let kind =
                    if *timeout == Duration(0) { OrderKind::EndPowerDown } else { OrderKind::PowerDown };
                on_cluster(kind, with_duration(*timeout, reason, ordered_by))
            }
            Self::SetSiteDrain { drain, reason, ordered_by, .. } => {
                let kind = if *drain { OrderKind::SiteAway } else { OrderKind::SiteBack };
                on_cluster(kind, arguments(reason, ordered_by))
            }

            Self::SetDesiredState { workload, should_run, reason, ordered_by } => {
                let kind = if *should_run { OrderKind::Start } else { OrderKind::Stop };
                on_workload(kind, workload, arguments(reason, ordered_by))
            }
            Self::Move { workload, target_host, reason, ordered_by } => {
                on_workload(OrderKind::Move, workload, with_target(*target_host, reason, ordered_by))
            }
            Self::MoveOrRestart { workload, target_host, reason, ordered_by } => {
                on_workload(OrderKind::MoveOrRestart, workload, with_target(*target_host, reason, ordered_by))
            }
            Self::AcceptLoss { workload, reason, ordered_by, .. } => {
                on_workload(OrderKind::AcceptLoss, workload, arguments(reason, ordered_by))
            }
            Self::SetUnmanaged { workload, duration: Some(duration), reason, ordered_by } => {
                on_workload(OrderKind::Unmanage, workload, with_duration(*duration, reason, ordered_by))
            }
            Self::SetUnmanaged { workload, duration: None, reason, ordered_by } => {
                on_workload(OrderKind::Manage, workload, arguments(reason, ordered_by))
            }
            Self::Kill { workload, reason, ordered_by } => {
                on_workload(OrderKind::Kill, workload, arguments(reason, ordered_by))
            }
            Self::RunReplicaTask { workload, host, task, reason, by } => {
                on_workload(task.verb(), workload, with_target(*host, reason, by))
            }
            Self::NewGeneration { workload, host, reason, ordered_by } => {
                on_workload(OrderKind::NewGeneration, workload, with_target(*host, reason, ordered_by))
            }
            Self::RebuildReplica { workload, host, reason, ordered_by } => {
                on_workload(OrderKind::RebuildReplica, workload, with_target(*host, reason, ordered_by))
            }
        }
    }
}

fn arguments(reason: &str, ordered_by: &str) -> OrderArguments {
    OrderArguments {
        target_host: None,
        duration: Duration(0),
        reason: reason.to_owned(),
        ordered_by: ordered_by.to_owned(),
    }
}

fn with_duration(duration: Duration, reason: &str, ordered_by: &str) -> OrderArguments {
    OrderArguments { duration, ..arguments(reason, ordered_by) }
}

fn with_target(target_host: Option<HostId>, reason: &str, ordered_by: &str) -> OrderArguments {
    OrderArguments { target_host, ..arguments(reason, ordered_by) }
}

/// A step of `palisade replica restart` or `palisade replica reload`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaTask {
    /// See [`OrderKind::RestartReplica`].
    Restart,
    /// See [`OrderKind::ReloadReplica`].
    Reload,
    /// See [`OrderKind::CheckpointReplica`].
    Checkpoint,
    /// See [`OrderKind::ReleaseReplica`].
    Release,
}

impl ReplicaTask {
    /// The kind of order that requests this task.
    #[must_use]
    pub fn verb(self) -> OrderKind {
        match self {
            Self::Restart => OrderKind::RestartReplica,
            Self::Reload => OrderKind::ReloadReplica,
            Self::Checkpoint => OrderKind::CheckpointReplica,
            Self::Release => OrderKind::ReleaseReplica,
        }
    }

    pub(super) fn into_request(
        self,
        workload: WorkloadId,
        OrderArguments { target_host, reason, ordered_by, .. }: OrderArguments,
    ) -> OrderRequest {
        OrderRequest::RunReplicaTask { workload, host: target_host, task: self, reason, by: ordered_by }
    }
}
