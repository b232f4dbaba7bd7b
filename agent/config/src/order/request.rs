//! The orders as the engine gets them, with ids instead of names.

use palisade_proto::{Duration, HostId, WorkloadId};
use serde::{Deserialize, Serialize};

use super::{Given, Verb};

/// A request to the engine. Recordings keep the variants by their position: a new variant comes last, and no variant gets another field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "`reason` has the operator's words, and `by` the local user or the operators who signed"
)]
pub enum Request {
    /// Fence a host now.
    Fence { host: HostId, reason: String, by: String },
    /// Stop a workload for good, or start it again.
    Desire { workload: WorkloadId, run: bool, reason: String, by: String },
    /// Have this host give a workload to another one. Without `to`, the coordinator places it.
    Move { workload: WorkloadId, to: Option<HostId>, reason: String, by: String },
    /// State that a host is dead. An error in `statement` says why the statement is not valid, as clock and signature tell.
    Confirm { host: HostId, reason: String, by: String, statement: Result<Option<Statement>, String> },
    /// Have a host give its workloads away and take none, or let it run some again.
    Drain { host: HostId, drain: bool, reason: String, by: String },
    /// Stop all automatic fencing for a while. After zero, it goes on.
    Arm { disarmed: Duration, reason: String, by: String },
    /// Let a host return that is kept out: give it its power and paths back, and end its quarantine.
    Unfence { host: HostId, reason: String, by: String },
    /// Have a host leave and stay out for about `length`. `None` ends that.
    Maintain { host: HostId, length: Option<Duration>, reason: String, by: String },
    /// Start a workload with this host's copy, which may lack acknowledged writes. `loss` is a new random number, which names their loss.
    AcceptLoss { workload: WorkloadId, loss: u64, reason: String, by: String },
    /// Remove the copy of a workload's data on a host, and make it anew. Without `on`, it is the host that takes the order.
    RebuildCopy { workload: WorkloadId, on: Option<HostId>, reason: String, by: String },
    /// For `length`, a fence of the present life of a host counts neither in the budget nor towards a quarantine. Zero ends that.
    Exempt { host: HostId, length: Duration, reason: String, by: String },
    /// Kill a workload on this host. The coordinator places it anew.
    Kill { workload: WorkloadId, reason: String, by: String },
    /// Drain all hosts of a site, or let them run workloads again.
    Site { site: String, away: bool, reason: String, by: String },
    /// Do something with the database server of the copy on a host. Without `on`, it is the host that takes the order.
    CopyTask { workload: WorkloadId, on: Option<HostId>, task: CopyTask, reason: String, by: String },
    /// As [`Self::Move`]. A guest that cannot be migrated live is shut down, and starts on the other host.
    MoveOrRestart { workload: WorkloadId, to: Option<HostId>, reason: String, by: String },
    /// This host takes no workloads, and stops its own within this time. Zero ends that.
    PowerDown { within: Duration, reason: String, by: String },
    /// Leave a workload alone for about `length`. `None` ends that.
    Unmanage { workload: WorkloadId, length: Option<Duration>, reason: String, by: String },
    /// The data on a host supersedes all other copies. Without `on`, it is the host that takes the order.
    NewGeneration { workload: WorkloadId, on: Option<HostId>, reason: String, by: String },
}

/// An operator's statement. The shell has read it: it is about that host and its life, made just now, and the signature is good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// Word by word, with the signature under it if there is one: for the record.
    pub text: String,
    /// The evidence that the operator looked at.
    pub checked: String,
    /// Which of the configured operators has signed it.
    pub signer: Option<String>,
}

impl Request {
    /// The site that the order is about.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        if let Self::Site { site, .. } = self { Some(site) } else { None }
    }

    /// The request for its record: which order it is, the host or the workload that it is about, and the rest.
    #[must_use]
    pub fn told(&self) -> (Verb, Option<HostId>, Option<WorkloadId>, Given) {
        let given = |reason: &str, by: &str| {
            let (reason, by) = (reason.to_owned(), by.to_owned());
            Given { to: None, length: Duration(0), reason, by }
        };
        let host = |verb, host: &HostId, given| (verb, Some(*host), None, given);
        let workload = |verb, workload: &WorkloadId, given| (verb, None, Some(*workload), given);
        match self {
            Self::Fence { host: id, reason, by } => host(Verb::Fence, id, given(reason, by)),
            Self::Unfence { host: id, reason, by } => host(Verb::Unfence, id, given(reason, by)),
            Self::Confirm { host: id, reason, by, statement: Ok(Some(stated)) } => {
                let reason = format!("{reason}; checked: {}", stated.checked);
                let signed = stated.signer.as_ref().map(|signer| format!("{signer} (signed) and {by}"));
                host(Verb::Confirm, id, given(&reason, signed.as_ref().unwrap_or(by)))
            }
            Self::Confirm { host: id, reason, by, .. } => host(Verb::Confirm, id, given(reason, by)),
            Self::Drain { host: id, drain: true, reason, by } => host(Verb::Drain, id, given(reason, by)),
            Self::Drain { host: id, drain: false, reason, by } => host(Verb::Undrain, id, given(reason, by)),
            Self::Maintain { host: id, length: Some(length), reason, by } => {
                host(Verb::MaintenanceOn, id, Given { length: *length, ..given(reason, by) })
            }
            Self::Maintain { host: id, length: None, reason, by } => {
                host(Verb::MaintenanceOff, id, given(reason, by))
            }
            Self::Arm { disarmed: Duration(0), reason, by } => (Verb::Arm, None, None, given(reason, by)),
            Self::Arm { disarmed, reason, by } => {
                (Verb::Disarm, None, None, Given { length: *disarmed, ..given(reason, by) })
            }
            Self::Desire { workload: id, run: true, reason, by } => {
                workload(Verb::Start, id, given(reason, by))
            }
            Self::Desire { workload: id, run: false, reason, by } => {
                workload(Verb::Stop, id, given(reason, by))
            }
            Self::Move { workload: id, to, reason, by } => {
                workload(Verb::Move, id, Given { to: *to, ..given(reason, by) })
            }
            Self::MoveOrRestart { workload: id, to, reason, by } => {
                workload(Verb::MoveOrRestart, id, Given { to: *to, ..given(reason, by) })
            }
            Self::AcceptLoss { workload: id, reason, by, .. } => {
                workload(Verb::AcceptLoss, id, given(reason, by))
            }
            Self::Exempt { host: id, length: Duration(0), reason, by } => {
                host(Verb::EndExempt, id, given(reason, by))
            }
            Self::Exempt { host: id, length, reason, by } => {
                host(Verb::Exempt, id, Given { length: *length, ..given(reason, by) })
            }
            Self::PowerDown { within: Duration(0), reason, by } => {
                (Verb::EndPowerDown, None, None, given(reason, by))
            }
            Self::PowerDown { within, reason, by } => {
                (Verb::PowerDown, None, None, Given { length: *within, ..given(reason, by) })
            }
            Self::Unmanage { workload: id, length: Some(length), reason, by } => {
                workload(Verb::Unmanage, id, Given { length: *length, ..given(reason, by) })
            }
            Self::Unmanage { workload: id, length: None, reason, by } => {
                workload(Verb::Manage, id, given(reason, by))
            }
            Self::Site { away: true, reason, by, .. } => (Verb::SiteAway, None, None, given(reason, by)),
            Self::Site { away: false, reason, by, .. } => (Verb::SiteBack, None, None, given(reason, by)),
            Self::Kill { workload: id, reason, by } => workload(Verb::Kill, id, given(reason, by)),
            Self::CopyTask { workload: id, on, task, reason, by } => {
                workload(task.verb(), id, Given { to: *on, ..given(reason, by) })
            }
            Self::NewGeneration { workload: id, on, reason, by } => {
                workload(Verb::NewGeneration, id, Given { to: *on, ..given(reason, by) })
            }
            Self::RebuildCopy { workload: id, on, reason, by } => {
                workload(Verb::RebuildCopy, id, Given { to: *on, ..given(reason, by) })
            }
        }
    }
}

/// A step of `palisade copy restart` or `palisade copy reload`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyTask {
    /// See [`Verb::RestartCopy`].
    Restart,
    /// See [`Verb::ReloadCopy`].
    Reload,
    /// See [`Verb::CheckpointCopy`].
    Checkpoint,
    /// See [`Verb::ReleaseCopy`].
    Release,
}

impl CopyTask {
    /// The order for it.
    #[must_use]
    pub fn verb(self) -> Verb {
        match self {
            Self::Restart => Verb::RestartCopy,
            Self::Reload => Verb::ReloadCopy,
            Self::Checkpoint => Verb::CheckpointCopy,
            Self::Release => Verb::ReleaseCopy,
        }
    }

    pub(super) fn request(self, workload: WorkloadId, Given { to, reason, by, .. }: Given) -> Request {
        Request::CopyTask { workload, on: to, task: self, reason, by }
    }
}
