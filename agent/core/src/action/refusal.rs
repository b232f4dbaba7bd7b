//! The error that the engine returns when it refuses an operator's command.
//!
//! Each error has a message that tells the operator how to proceed, and a stable code for programs.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_proto::Duration;

use crate::record::RefusalCode;

/// The reason why the engine refused an operator's command.
///
/// The *target* is the host that the command acts on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestRefusedError {
    /// This host has no quorum, so the command could conflict with a decision of the other hosts.
    NotQuorate,
    /// An operator cannot confirm that the target is off, because a member still receives its heartbeats.
    HostStillHeard {
        /// The member that receives the heartbeats.
        heard_by: String,
    },
    /// The target is not a voting member, so there is no need to fence it or to confirm that it is off.
    NotInElectorate,
    /// The target is this host, which cannot fence itself.
    CannotFenceSelf {
        /// Another host on which the operator could run the command.
        other_host: Option<String>,
    },
    /// The target is this host, which is evidently running and cannot be confirmed off.
    CannotDeclareSelfDead,
    /// The target has no fence device.
    NoFenceDevice,
    /// The command was rejected for a reason that has no variant of its own.
    Rejected(String),
    /// The configuration lists operators' keys, and the command is not signed with any of them (SAFE-7).
    Unsigned,
    /// The command must be logged before it is carried out (SAFE-5), but writing the audit log fails with
    /// this error.
    JournalFailing(String),
    /// The target is already being fenced.
    FenceUnderWay,
    /// Only the coordinator, the member that is in charge of fencing, can carry out the command.
    NotCoordinator {
        /// The name of the coordinator.
        coordinator: String,
    },
    /// The cluster is being formed, and another host decides which hosts take part.
    NotColdStartDecider {
        /// The name of that host.
        decider: String,
    },
    /// The target cannot be unfenced (allowed to return after a fence), because it is still a voting member.
    StillInElectorate {
        /// `true` if the target is reachable, and so needs no unfencing. `false` if it is unreachable, but
        /// has not been confirmed to be off yet.
        is_connected: bool,
    },
    /// The target is leaving the cluster, and is still running.
    HostIsLeaving,
    /// Fencing is in shadow mode, in which decisions are recorded but no device is switched.
    ShadowMode,
    /// Another host runs an older agent that would not understand the change.
    OlderAgentsPresent,
    /// The target is in maintenance.
    InMaintenance,
    /// The target is the last member, so it cannot go into maintenance.
    LastHost,
    /// The workload runs on another host.
    RunsOnOtherHost {
        /// The name of that host.
        host: String,
    },
    /// The workload is not running on any host.
    NotRunning {
        /// An explanation for the operator.
        reason: String,
    },
    /// The requested host cannot run the workload now. If no host was requested, none of the candidates can.
    NoDestination {
        /// An explanation of why each host cannot run the workload.
        reason: String,
    },
    /// The requested duration exceeds the limit.
    DurationTooLong {
        /// The longest allowed duration.
        max: Duration,
    },
    /// The state of the workload's replicas does not allow the command.
    ReplicaStateForbids {
        /// An explanation for the operator.
        reason: String,
    },
}

impl RequestRefusedError {
    /// Returns the machine-readable code for this error.
    #[must_use]
    pub fn code(&self) -> RefusalCode {
        match self {
            Self::NotQuorate => RefusalCode::NoQuorum,
            Self::HostStillHeard { .. } => RefusalCode::HostReachable,
            Self::NotInElectorate => RefusalCode::NotInElectorate,
            Self::CannotFenceSelf { .. } | Self::CannotDeclareSelfDead => RefusalCode::TargetsLocalHost,
            Self::NoFenceDevice => RefusalCode::NoDevice,
            Self::Rejected(_) => RefusalCode::NotValid,
            Self::Unsigned => RefusalCode::NotSigned,
            Self::JournalFailing(_) => RefusalCode::JournalFailed,
            Self::FenceUnderWay => RefusalCode::FenceInProgress,
            Self::NotCoordinator { .. }
            | Self::NotColdStartDecider { .. }
            | Self::RunsOnOtherHost { .. }
            | Self::NotRunning { .. } => RefusalCode::AskAnotherHost,
            Self::StillInElectorate { .. } => RefusalCode::StillInElectorate,
            Self::HostIsLeaving => RefusalCode::HasLeft,
            Self::ShadowMode => RefusalCode::ShadowMode,
            Self::OlderAgentsPresent => RefusalCode::OlderAgents,
            Self::InMaintenance => RefusalCode::Maintenance,
            Self::LastHost => RefusalCode::LastHost,
            Self::NoDestination { .. } => RefusalCode::NoOtherHost,
            Self::DurationTooLong { .. } => RefusalCode::DurationTooLong,
            Self::ReplicaStateForbids { .. } => RefusalCode::ReplicaState,
        }
    }
}

impl core::fmt::Display for RequestRefusedError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::NotQuorate => f.write_str("this host has no quorum: run the command on a host that has quorum"),
            Self::HostStillHeard { heard_by } => write!(f, "{heard_by} can still reach that host, so the host is running and cannot be confirmed off"),
            Self::NotInElectorate => {
                f.write_str("that host is not a cluster member, so there is no need to fence it or to confirm it off")
            }
            Self::CannotFenceSelf { other_host } => {
                f.write_str("this cannot be done on the host that it affects: run the command on another host")?;
                if let Some(other_host) = other_host { write!(f, ", such as {other_host}")?; } Ok(())
            }
            Self::CannotDeclareSelfDead => f.write_str("this host is running, so it cannot be confirmed off"),
            Self::NoFenceDevice => f.write_str("the configuration has no fence device for that host: add a [[device]] to cluster.toml"),
            Self::JournalFailing(error) => {
                write!(f, "the command was not carried out, because the audit log cannot be written ({error}): check the disk of /var/lib/palisade")
            }
            Self::Rejected(reason) | Self::ReplicaStateForbids { reason } => f.write_str(reason),
            Self::Unsigned => f.write_str(
                "an operator whose key is in the configuration ([[operator]]) must sign this command: add `--key FILE` to it",
            ),
            Self::FenceUnderWay => f.write_str("that host is already being fenced"),
            Self::NotCoordinator { coordinator } => {
                write!(f, "only the coordinator can carry this out: run the command on {coordinator}")
            }
            Self::NotColdStartDecider { decider } => write!(f, "{decider} decides which hosts form the cluster: run the command on {decider}"),
            Self::StillInElectorate { is_connected: true } => {
                f.write_str("that host is a connected cluster member, so there is no need to unfence it")
            }
            Self::StillInElectorate { is_connected: false } => f.write_str(
                "that host cannot be unfenced yet, because it is not confirmed off: see `palisade status`",
            ),
            Self::HostIsLeaving => f.write_str("that host is leaving the cluster: wait until it is off, then repeat the command"),
            Self::OlderAgentsPresent => f.write_str("another host runs an older agent, which does not know this command: upgrade that agent first"),
            Self::InMaintenance => f.write_str("that host is in maintenance: first run `palisade maintenance off HOST`"),
            Self::LastHost => f.write_str("the host cannot go into maintenance, because no other member would remain. To stop the whole cluster, run `systemctl stop palisade` on each host"),
            Self::RunsOnOtherHost { host } => write!(f, "the workload runs on {host}: run the command on {host}"),
            Self::NotRunning { reason } => write!(f, "there is nothing to move: {reason}"),
            Self::NoDestination { reason } => write!(f, "the workload was not moved: {reason}"),
            Self::DurationTooLong { max } => write!(f, "the given time is too long: at most {max} is allowed"),
            Self::ShadowMode => f.write_str("fencing is in shadow mode, so Palisade does not power hosts off or on: first run `palisade enforce`"),
        }
    }
}
