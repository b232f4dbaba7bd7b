//! Reasons and answers for programs, beside the sentences that tell people the same. A code keeps its name and its meaning; a reader
//! that does not know one takes it for `other`.

use palisade_ladder::{DeviceError, DeviceReading, DeviceResponse};
use serde::de::{IntoDeserializer, value};
use serde::{Deserialize, Deserializer, Serialize};

use crate::config::OrderKind;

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
    NotLinked,
    /// An operator ordered it.
    Operator {
        /// Who.
        by: String,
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
pub enum DeviceAnswer {
    /// The device took the order.
    Acknowledged,
    /// Refused: it was so already.
    AlreadySo,
    /// It reads on.
    ReadsOn,
    /// It reads off.
    ReadsOff,
    /// It reads neither on nor off.
    ReadsUnknown,
    /// The path to it works.
    Works,
    /// It failed or did not answer.
    Failed,
    /// One of a later version.
    #[serde(other)]
    Other,
}

impl From<&Result<DeviceResponse, DeviceError>> for DeviceAnswer {
    fn from(answer: &Result<DeviceResponse, DeviceError>) -> Self {
        match answer {
            Ok(DeviceResponse::Acknowledged) => Self::Acknowledged,
            Ok(DeviceResponse::AlreadyInState) => Self::AlreadySo,
            Ok(DeviceResponse::Reading(DeviceReading::On)) => Self::ReadsOn,
            Ok(DeviceResponse::Reading(DeviceReading::Off)) => Self::ReadsOff,
            Ok(DeviceResponse::Reading(DeviceReading::Unknown)) => Self::ReadsUnknown,
            Ok(DeviceResponse::PathVerified(_)) => Self::Works,
            Err(_) => Self::Failed,
        }
    }
}

/// The evidence of a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum Basis {
    /// These devices read off after an order.
    Devices {
        /// By name.
        devices: Vec<String>,
        /// They read off before anything was ordered.
        was_off: bool,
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
        by: String,
        /// The statement.
        statement: String,
    },
    /// Another host holds the proof.
    Told {
        /// Which.
        by: String,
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
    TimeOver,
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
    Order,
    /// The off: the device was only read.
    Off,
    /// To take the host for dead or cut off.
    Proof,
    /// To give the host its power back.
    PowerBack,
    /// One of a later version.
    #[serde(other)]
    Other,
}

/// Why it was not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hindrance {
    /// The host is proven dead.
    Dead,
    /// The host is back.
    Returned,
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
    WasOff,
    /// Each connected host may be about to lose its own power.
    OffUnderWay,
    /// The host may still return within `fence_delay`.
    Delayed,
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
pub enum Refusal {
    /// This host has no quorum.
    NoQuorum,
    /// The host can be reached: it is alive.
    Reachable,
    /// The host is not counted.
    NotCounted,
    /// The order is about this host itself.
    Itself,
    /// No device fences the host.
    NoDevice,
    /// The statement or the signed order is not valid.
    NotValid,
    /// An operator has to sign it.
    NotSigned,
    /// The journal cannot be written.
    JournalFailed,
    /// A fence of the host is under way.
    UnderWay,
    /// Another host has to be asked.
    AskElsewhere,
    /// The host is still counted.
    StillCounted,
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
    TooLong,
    /// The copies of the workload's data do not allow it.
    Copy,
    /// One of a later version.
    #[serde(other)]
    Other,
}
