//! Machine-readable codes that accompany the messages in audit log records.
//!
//! Messages may be reworded in any release, but a code never changes its serialised name or its meaning. A
//! code that was added by a later release is deserialised as `Other`.

use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse};
use serde::de::{IntoDeserializer, value};
use serde::{Deserialize, Deserializer, Serialize};

use palisade_config::OrderKind;

/// The reason why a host must be fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum FenceReason {
    /// The host has stopped sending heartbeats.
    Unreachable {
        /// How long the host has been unreachable.
        silent_ms: u64,
    },
    /// The host is a voting member, but has not been reachable since this agent started.
    NeverReached,
    /// The host did not finish joining the cluster in time.
    NotAdmitted {
        /// The time limit that the host exceeded.
        within_ms: u64,
    },
    /// The host announced a restart of its agent, and did not return in time.
    NotReturned {
        /// The time limit that the host exceeded.
        within_ms: u64,
    },
    /// Only some of the members can reach the host.
    #[serde(rename = "not_linked")]
    PartlyConnected,
    /// The host's virtual machines hang on storage that another host can still read.
    LostStorage,
    /// The host has lost its storage, and no fence device can power it off, so it is told to reboot itself.
    LostStorageWithoutDevice,
    /// An operator requested the fence.
    Operator {
        /// The operator's name.
        #[serde(rename = "by")]
        ordered_by: String,
        /// The reason that the operator gave.
        reason: String,
    },
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// The result of a command to a fence device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceAnswerCode {
    /// The device accepted the command.
    Acknowledged,
    /// The device declined the command, because it was already in the requested state.
    #[serde(rename = "already_so")]
    AlreadyInState,
    /// The device reports `on`.
    ReadsOn,
    /// The device reports `off`.
    ReadsOff,
    /// The device reports a state that is neither `on` nor `off`.
    ReadsUnknown,
    /// The test of the connection to the device succeeded.
    #[serde(rename = "works")]
    PathWorks,
    /// The device returned an error, or did not answer.
    Failed,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

impl From<&Result<DeviceResponse, DeviceError>> for DeviceAnswerCode {
    fn from(answer: &Result<DeviceResponse, DeviceError>) -> Self {
        match answer {
            Ok(DeviceResponse::Acknowledged) => Self::Acknowledged,
            Ok(DeviceResponse::AlreadyInState) => Self::AlreadyInState,
            Ok(DeviceResponse::Reading(DeviceReading::On)) => Self::ReadsOn,
            Ok(DeviceResponse::Reading(DeviceReading::Off)) => Self::ReadsOff,
            Ok(DeviceResponse::Reading(DeviceReading::Unknown)) => Self::ReadsUnknown,
            Ok(DeviceResponse::PathVerified(_)) => Self::PathWorks,
            Err(_) => Self::Failed,
        }
    }
}

/// The evidence that a host is dead, or is isolated from storage or network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum ProofBasis {
    /// The host's fence devices have reported `off`.
    #[serde(rename = "devices")]
    DevicesReadOff {
        /// The names of the devices.
        devices: Vec<String>,
        /// Whether the devices already reported `off` before any command was sent.
        #[serde(rename = "was_off")]
        was_already_off: bool,
    },
    /// The host announced that it was leaving the cluster.
    Left {
        /// The health probes that were failing on the host.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[serde(rename = "ails")]
        failed_probes: Vec<String>,
    },
    /// The host has reappeared under a new identity, so its previous membership has ended.
    Reborn,
    /// The host has been unreachable for so long that its hardware watchdog must have reset it.
    Watchdog {
        /// How long the host has been unreachable.
        silent_ms: u64,
        /// The time within which the watchdog resets the host after it has lost its quorum.
        bound_ms: u64,
    },
    /// An operator has confirmed that the host is off.
    Operator {
        /// The operator's name.
        #[serde(rename = "by")]
        stated_by: String,
        /// The text of the confirmation.
        statement: String,
    },
    /// Another member has obtained the evidence, and has reported the result.
    #[serde(rename = "told")]
    ReportedByPeer {
        /// The name of that member.
        #[serde(rename = "by")]
        reported_by: String,
    },
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// The reason why an attempt to fence a host failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceFailure {
    /// The devices did not confirm that the host is off or isolated.
    NotConfirmed,
    /// The attempt exceeded its time limit.
    #[serde(rename = "time_over")]
    TimedOut,
    /// The host has no usable fence device.
    NoDevice,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// A step of fencing that the agent deliberately skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WithheldStep {
    /// Continuing with the fence.
    Fence,
    /// Sending a command to a fence device.
    #[serde(rename = "order")]
    DeviceOrder,
    /// Switching the host off. The agent only read the state of the device.
    #[serde(rename = "off")]
    PowerOff,
    /// Accepting that the host is dead or isolated.
    #[serde(rename = "proof")]
    AcceptProof,
    /// Powering the host on again.
    #[serde(rename = "power_back")]
    RestorePower,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// The reason why the agent skipped a [`WithheldStep`]. The *target* is the host that is being fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WithheldReason {
    /// The target has already been proven dead.
    #[serde(rename = "dead")]
    AlreadyDead,
    /// The target is reachable again.
    #[serde(rename = "returned")]
    HostReturned,
    /// An operator has suspended automatic fencing.
    Disarmed,
    /// Fencing is in shadow mode, in which decisions are recorded but no device is switched.
    ShadowMode,
    /// This host has lost its quorum.
    QuorumLost,
    /// This host is no longer the coordinator, the member that is in charge of fencing.
    NotCoordinator,
    /// A command must be written to the audit log before it is sent, and that write took too long.
    JournalSlow,
    /// The limit on the number of fences within a period has been reached.
    BudgetSpent,
    /// The evidence that the target is off or isolated is insufficient.
    NotConfirmed,
    /// The target is in maintenance.
    Maintenance,
    /// The target has been fenced too often, and stays off until an operator lets it return.
    Quarantined,
    /// The target was already off before any command was sent.
    #[serde(rename = "was_off")]
    AlreadyOff,
    /// A power-off command may still be pending for this host and for every host that it can reach. Powering
    /// off the target too could leave no host running.
    #[serde(rename = "off_under_way")]
    OwnPowerOffPending,
    /// The target still has time to return, because `fence_delay` has not elapsed.
    #[serde(rename = "delayed")]
    WithinFenceDelay,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

/// Deserialises the kind of an operator's command. An unknown kind becomes `None` instead of an error, so that
/// records from later releases remain readable.
pub(super) fn deserialize_order_kind<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<OrderKind>, D::Error> {
    let Some(name) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    let name_deserializer: value::StringDeserializer<value::Error> = name.into_deserializer();
    Ok(OrderKind::deserialize(name_deserializer).ok())
}

/// The reason why an operator's command was refused. The *target* is the host that the command acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalCode {
    /// This host has no quorum.
    NoQuorum,
    /// The target is reachable, so it cannot be off.
    #[serde(rename = "reachable")]
    HostReachable,
    /// The target is not a voting member.
    #[serde(rename = "not_counted")]
    NotInElectorate,
    /// The target is the host that received the command.
    #[serde(rename = "itself")]
    TargetsLocalHost,
    /// The target has no fence device.
    NoDevice,
    /// The operator's statement or signed command is not valid.
    NotValid,
    /// The command requires an operator's signature.
    NotSigned,
    /// The audit log cannot be written.
    JournalFailed,
    /// The target is already being fenced.
    #[serde(rename = "under_way")]
    FenceInProgress,
    /// The command must be sent to another host.
    #[serde(rename = "ask_elsewhere")]
    AskAnotherHost,
    /// The target is still a voting member.
    #[serde(rename = "still_counted")]
    StillInElectorate,
    /// The target is leaving the cluster.
    HasLeft,
    /// Fencing is in shadow mode.
    ShadowMode,
    /// Another host runs an agent that is too old for the command.
    OlderAgents,
    /// The target is in maintenance.
    Maintenance,
    /// No other member would remain.
    LastHost,
    /// No other host can run the workload.
    NoOtherHost,
    /// The requested duration exceeds the limit.
    #[serde(rename = "too_long")]
    DurationTooLong,
    /// The state of the workload's replicas does not allow the command.
    #[serde(rename = "copy")]
    ReplicaState,
    /// A code from a later release.
    #[serde(other)]
    Other,
}
