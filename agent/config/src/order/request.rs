//! The orders as the engine gets them, with ids instead of names.

use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use super::{OrderArguments, OrderKind};

/// A request to the engine. Recordings keep the variants by their position: a new variant comes last, and no variant gets another field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "`reason` has the operator's words, and `by` the local user or the operators who signed"
)]
pub enum OrderRequest {
    /// Fence a host now.
    Fence {
        host: HostId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Stop a workload for good, or start it again.
    #[serde(rename = "Desire")]
    SetDesiredState {
        workload: WorkloadId,
        #[serde(rename = "run")]
        should_run: bool,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Have this host give a workload to another one. Without `target_host`, the coordinator places it.
    Move {
        workload: WorkloadId,
        #[serde(rename = "to")]
        target_host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// State that a host is dead. An error in `statement` says why the statement is not valid, as clock and signature tell.
    #[serde(rename = "Confirm")]
    ConfirmDead {
        host: HostId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
        statement: Result<Option<VerifiedStatement>, String>,
    },
    /// Have a host give its workloads away and take none, or let it run some again.
    #[serde(rename = "Drain")]
    SetDrain {
        host: HostId,
        drain: bool,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Stop all automatic fencing for a while. After zero, it goes on.
    #[serde(rename = "Arm")]
    SetDisarm {
        #[serde(rename = "disarmed")]
        disarm_for: Duration,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Let a host return that is kept out: give it its power and paths back, and end its quarantine.
    Unfence {
        host: HostId,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Have a host leave and stay out for about `duration`. `None` ends that.
    #[serde(rename = "Maintain")]
    SetMaintenance {
        host: HostId,
        #[serde(rename = "length")]
        duration: Option<Duration>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Start a workload with this host's copy, which may lack acknowledged writes. `generation_nonce` is a new random number, which names their loss.
    AcceptLoss {
        workload: WorkloadId,
        #[serde(rename = "loss")]
        generation_nonce: u64,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Remove the copy of a workload's data on a host, and make it anew. Without `host`, it is the host that takes the order.
    #[serde(rename = "RebuildCopy")]
    RebuildReplica {
        workload: WorkloadId,
        #[serde(rename = "on")]
        host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// For `duration`, a fence of the present life of a host counts neither in the budget nor towards a quarantine. Zero ends that.
    #[serde(rename = "Exempt")]
    ExemptFromFenceBudget {
        host: HostId,
        #[serde(rename = "length")]
        duration: Duration,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Kill a workload on this host. The coordinator places it anew.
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
    /// Do something with the database server of the copy on a host. Without `host`, it is the host that takes the order.
    #[serde(rename = "CopyTask")]
    RunReplicaTask {
        workload: WorkloadId,
        #[serde(rename = "on")]
        host: Option<HostId>,
        task: ReplicaTask,
        reason: String,
        by: String,
    },
    /// As [`Self::Move`]. A guest that cannot be migrated live is shut down, and starts on the other host.
    MoveOrRestart {
        workload: WorkloadId,
        #[serde(rename = "to")]
        target_host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// This host takes no workloads, and stops its own within this time. Zero ends that.
    PowerDown {
        #[serde(rename = "within")]
        timeout: Duration,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// Leave a workload alone for about `duration`. `None` ends that.
    #[serde(rename = "Unmanage")]
    SetUnmanaged {
        workload: WorkloadId,
        #[serde(rename = "length")]
        duration: Option<Duration>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
    /// The data on a host supersedes all other copies. Without `host`, it is the host that takes the order.
    NewGeneration {
        workload: WorkloadId,
        #[serde(rename = "on")]
        host: Option<HostId>,
        reason: String,
        #[serde(rename = "by")]
        ordered_by: String,
    },
}

/// An operator's statement. The shell has read it: it is about that host and its life, made just now, and the signature is good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedStatement {
    /// Word by word, with the signature under it if there is one: for the record.
    pub text: String,
    /// The evidence that the operator looked at.
    #[serde(rename = "checked")]
    pub evidence: String,
    /// Which of the configured operators has signed it.
    pub signer: Option<String>,
}

impl OrderRequest {
    /// The site that the order is about.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        if let Self::SetSiteDrain { site, .. } = self { Some(site) } else { None }
    }

    /// The request for its record: which order it is, the host or the workload that it is about, and the rest.
    #[must_use]
    pub fn to_order(&self) -> (OrderKind, Option<HostId>, Option<WorkloadId>, OrderArguments) {
        let given = |reason: &str, by: &str| {
            let (reason, by) = (reason.to_owned(), by.to_owned());
            OrderArguments { target_host: None, duration: Duration(0), reason, ordered_by: by }
        };
        let host = |verb, host: &HostId, given| (verb, Some(*host), None, given);
        let workload = |verb, workload: &WorkloadId, given| (verb, None, Some(*workload), given);
        match self {
            Self::Fence { host: id, reason, ordered_by: by } => host(OrderKind::Fence, id, given(reason, by)),
            Self::Unfence { host: id, reason, ordered_by: by } => {
                host(OrderKind::Unfence, id, given(reason, by))
            }
            Self::ConfirmDead { host: id, reason, ordered_by: by, statement: Ok(Some(stated)) } => {
                let reason = format!("{reason}; checked: {}", stated.evidence);
                let signed = stated.signer.as_ref().map(|signer| format!("{signer} (signed) and {by}"));
                host(OrderKind::Confirm, id, given(&reason, signed.as_ref().unwrap_or(by)))
            }
            Self::ConfirmDead { host: id, reason, ordered_by: by, .. } => {
                host(OrderKind::Confirm, id, given(reason, by))
            }
            Self::SetDrain { host: id, drain: true, reason, ordered_by: by } => {
                host(OrderKind::Drain, id, given(reason, by))
            }
            Self::SetDrain { host: id, drain: false, reason, ordered_by: by } => {
                host(OrderKind::Undrain, id, given(reason, by))
            }
            Self::SetMaintenance { host: id, duration: Some(length), reason, ordered_by: by } => {
                host(OrderKind::MaintenanceOn, id, OrderArguments { duration: *length, ..given(reason, by) })
            }
            Self::SetMaintenance { host: id, duration: None, reason, ordered_by: by } => {
                host(OrderKind::MaintenanceOff, id, given(reason, by))
            }
            Self::SetDisarm { disarm_for: Duration(0), reason, ordered_by: by } => {
                (OrderKind::Arm, None, None, given(reason, by))
            }
            Self::SetDisarm { disarm_for: disarmed, reason, ordered_by: by } => {
                (OrderKind::Disarm, None, None, OrderArguments { duration: *disarmed, ..given(reason, by) })
            }
            Self::SetDesiredState { workload: id, should_run: true, reason, ordered_by: by } => {
                workload(OrderKind::Start, id, given(reason, by))
            }
            Self::SetDesiredState { workload: id, should_run: false, reason, ordered_by: by } => {
                workload(OrderKind::Stop, id, given(reason, by))
            }
            Self::Move { workload: id, target_host: to, reason, ordered_by: by } => {
                workload(OrderKind::Move, id, OrderArguments { target_host: *to, ..given(reason, by) })
            }
            Self::MoveOrRestart { workload: id, target_host: to, reason, ordered_by: by } => workload(
                OrderKind::MoveOrRestart,
                id,
                OrderArguments { target_host: *to, ..given(reason, by) },
            ),
            Self::AcceptLoss { workload: id, reason, ordered_by: by, .. } => {
                workload(OrderKind::AcceptLoss, id, given(reason, by))
            }
            Self::ExemptFromFenceBudget { host: id, duration: Duration(0), reason, ordered_by: by } => {
                host(OrderKind::EndExempt, id, given(reason, by))
            }
            Self::ExemptFromFenceBudget { host: id, duration: length, reason, ordered_by: by } => {
                host(OrderKind::Exempt, id, OrderArguments { duration: *length, ..given(reason, by) })
            }
            Self::PowerDown { timeout: Duration(0), reason, ordered_by: by } => {
                (OrderKind::EndPowerDown, None, None, given(reason, by))
            }
            Self::PowerDown { timeout: within, reason, ordered_by: by } => {
                (OrderKind::PowerDown, None, None, OrderArguments { duration: *within, ..given(reason, by) })
            }
            Self::SetUnmanaged { workload: id, duration: Some(length), reason, ordered_by: by } => {
                workload(OrderKind::Unmanage, id, OrderArguments { duration: *length, ..given(reason, by) })
            }
            Self::SetUnmanaged { workload: id, duration: None, reason, ordered_by: by } => {
                workload(OrderKind::Manage, id, given(reason, by))
            }
            Self::SetSiteDrain { drain: true, reason, ordered_by: by, .. } => {
                (OrderKind::SiteAway, None, None, given(reason, by))
            }
            Self::SetSiteDrain { drain: false, reason, ordered_by: by, .. } => {
                (OrderKind::SiteBack, None, None, given(reason, by))
            }
            Self::Kill { workload: id, reason, ordered_by: by } => {
                workload(OrderKind::Kill, id, given(reason, by))
            }
            Self::RunReplicaTask { workload: id, host: on, task, reason, by } => {
                workload(task.verb(), id, OrderArguments { target_host: *on, ..given(reason, by) })
            }
            Self::NewGeneration { workload: id, host: on, reason, ordered_by: by } => workload(
                OrderKind::NewGeneration,
                id,
                OrderArguments { target_host: *on, ..given(reason, by) },
            ),
            Self::RebuildReplica { workload: id, host: on, reason, ordered_by: by } => workload(
                OrderKind::RebuildReplica,
                id,
                OrderArguments { target_host: *on, ..given(reason, by) },
            ),
        }
    }
}

/// A step of `palisade copy restart` or `palisade copy reload`.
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
    /// The order for it.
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
        OrderArguments { target_host: to, reason, ordered_by: by, .. }: OrderArguments,
    ) -> OrderRequest {
        OrderRequest::RunReplicaTask { workload, host: to, task: self, reason, by }
    }
}
