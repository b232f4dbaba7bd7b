//! What has become of an operator's `fence` or `unfence`.

use serde::{Deserialize, Serialize};

/// The last `fence` or `unfence` of one host that the reporting agent has carried out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualFenceStatus {
    /// How far it is.
    pub state: ManualFenceState,
    /// How long ago it was ordered.
    pub age_ms: u64,
    /// Of a fence that has ended: the answers of the devices that have failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "setbacks")]
    pub device_failures: String,
}

crate::states! {
    /// How far an operator's `fence` or `unfence` is.
    pub ManualFenceState {
        /// The fence runs.
        Fencing = "fencing",
        /// The power devices have read `off`.
        Off = "off",
        /// The power devices have failed, and the host is isolated.
        Isolated = "isolated",
        /// Another proof of the host's death has ended the fence.
        Superseded = "superseded",
        /// Each device has failed. The agent tries again.
        Failed = "failed",
        /// The fence has ended without a proof.
        GivenUp = "given_up",
        /// The host may return, and the agent has no device that powers it on.
        MayReturn = "allowed",
        /// The host is being powered on.
        PoweringOn = "powering_on",
        /// The power devices have read `on`.
        On = "on",
        /// A device has failed to power the host on. The agent tries again.
        PowerOnFailed = "stays_off",
    }
}
