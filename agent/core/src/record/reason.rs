//! Reasons and answers for programs, beside the sentences that tell people the same. A code keeps its name and its meaning; a reader
//! that does not know one takes it for `other`.

use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse};
use serde::de::{IntoDeserializer, value};
use serde::{Deserialize, Deserializer, Serialize};

use palisade_config::OrderKind;

/// Why a host is to be fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum FenceReason {
    /// It cannot be reached.
    Unreachable {
        /// For how long, in ms.
        silent_ms: u64,
    },
    /// It is counted, and this process has never reached it.
    NeverReached,
    /// It did not become a member in time.
    NotAdmitted {
        /// The time it had, in ms.
        within_ms: u64,
    },
    /// It announced a restart of its agent and did not return in time.
    NotReturned {
        /// The time it had, in ms.
        within_ms: u64,
    },
    /// It can be reached, but not from every member.
    #[serde(rename = "not_linked")]
    PartlyConnected,
    /// Its guests hang on a storage that another host can read.
    LostStorage,
    /// The host has lost its storage, and no fence device can power it off, so the coordinator orders it to reboot.
    LostStorageWithoutDevice,
    /// An operator ordered it.
    Operator {
        /// Who.
        #[serde(rename = "by")]
        ordered_by: String,
        /// The operator's words.
        reason: String,
    },
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// The result of an order to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceAnswerCode {
    /// The device took the order.
    Acknowledged,
    /// Refused: it was so already.
    #[serde(rename = "already_so")]
    AlreadyInState,
    /// It reads on.
    ReadsOn,
    /// It reads off.
    ReadsOff,
    /// It reads neither on nor off.
    ReadsUnknown,
    /// The path to it works.
    #[serde(rename = "works")]
    PathWorks,
    /// It failed or did not answer.
    Failed,
    /// One of a later version.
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

/// The evidence of a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum ProofBasis {
    /// These devices read off after an order.
    #[serde(rename = "devices")]
    DevicesReadOff {
        /// By name.
        devices: Vec<String>,
        /// They read off before anything was ordered.
        #[serde(rename = "was_off")]
        was_already_off: bool,
    },
    /// The host said that it leaves.
    Left {
        /// The failing probes of the host.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[serde(rename = "ails")]
        failed_probes: Vec<String>,
    },
    /// Its machine speaks as another life.
    Reborn,
    /// Its hardware watchdog must have reset it.
    Watchdog {
        /// For how long it was not in the view, in ms.
        silent_ms: u64,
        /// After how long without a quorum the watchdog has reset it, in ms.
        bound_ms: u64,
    },
    /// An operator stated it.
    Operator {
        /// Who.
        #[serde(rename = "by")]
        stated_by: String,
        /// The statement.
        statement: String,
    },
    /// Another host holds the proof.
    #[serde(rename = "told")]
    ReportedByPeer {
        /// Which.
        #[serde(rename = "by")]
        reported_by: String,
    },
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// Why a fence came to no proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceFailure {
    /// No device confirmed it.
    NotConfirmed,
    /// The time for it was over.
    #[serde(rename = "time_over")]
    TimedOut,
    /// There is no device to use.
    NoDevice,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// The action that was not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WithheldStep {
    /// The rest of a fence.
    Fence,
    /// An order to a device.
    #[serde(rename = "order")]
    DeviceOrder,
    /// The off: the device was only read.
    #[serde(rename = "off")]
    PowerOff,
    /// To take the host for dead or cut off.
    #[serde(rename = "proof")]
    AcceptProof,
    /// To give the host its power back.
    #[serde(rename = "power_back")]
    RestorePower,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// Why it was not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WithheldReason {
    /// The host is proven dead.
    #[serde(rename = "dead")]
    AlreadyDead,
    /// The host is back.
    #[serde(rename = "returned")]
    HostReturned,
    /// An operator has disarmed fencing.
    Disarmed,
    /// Fencing is in shadow mode.
    ShadowMode,
    /// This host has lost its quorum.
    QuorumLost,
    /// This host does not coordinate any more.
    NotCoordinator,
    /// The journal took too long.
    JournalSlow,
    /// The fence budget is spent.
    BudgetSpent,
    /// The devices did not confirm it.
    NotConfirmed,
    /// The host is in maintenance.
    Maintenance,
    /// The host was fenced too often.
    Quarantined,
    /// The host was off before anything was ordered.
    #[serde(rename = "was_off")]
    AlreadyOff,
    /// Each connected host may be about to lose its own power.
    #[serde(rename = "off_under_way")]
    OwnPowerOffPending,
    /// The host may still return within `fence_delay`.
    #[serde(rename = "delayed")]
    WithinFenceDelay,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// An operator's order, unless it is one of a later version.
pub(super) fn known<'de, D: Deserializer<'de>>(from: D) -> Result<Option<OrderKind>, D::Error> {
    let name = Option::<String>::deserialize(from)?;
    Ok(name.and_then(|name| {
        OrderKind::deserialize(IntoDeserializer::<value::Error>::into_deserializer(name)).ok()
    }))
}

/// Why an operator's order was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalCode {
    /// This host has no quorum.
    NoQuorum,
    /// The host can be reached: it is alive.
    #[serde(rename = "reachable")]
    HostReachable,
    /// The host is not counted.
    #[serde(rename = "not_counted")]
    NotInElectorate,
    /// The order is about this host itself.
    #[serde(rename = "itself")]
    TargetsLocalHost,
    /// No device fences the host.
    NoDevice,
    /// The statement or the signed order is not valid.
    NotValid,
    /// An operator has to sign it.
    NotSigned,
    /// The journal cannot be written.
    JournalFailed,
    /// A fence of the host is under way.
    #[serde(rename = "under_way")]
    FenceInProgress,
    /// Another host has to be asked.
    #[serde(rename = "ask_elsewhere")]
    AskAnotherHost,
    /// The host is still counted.
    #[serde(rename = "still_counted")]
    StillInElectorate,
    /// The host has left and returns by itself.
    HasLeft,
    /// Fencing is in shadow mode.
    ShadowMode,
    /// The agent of another host is too old.
    OlderAgents,
    /// The host is in maintenance.
    Maintenance,
    /// No other host would be left.
    LastHost,
    /// No other host can run the workload.
    NoOtherHost,
    /// It would last too long.
    #[serde(rename = "too_long")]
    DurationTooLong,
    /// The copies of the workload's data do not allow it.
    #[serde(rename = "copy")]
    ReplicaState,
    /// One of a later version.
    #[serde(other)]
    Other,
}
