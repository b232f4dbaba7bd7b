//! The progress of an operator's `palisade fence` or `palisade unfence` command.
//!
//! `fence` powers a host off, or failing that, isolates it from storage or the network. `unfence` lets the
//! host return to the cluster.

use serde::{Deserialize, Serialize};

/// The last `fence` or `unfence` command that the reporting agent has executed for one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualFenceStatus {
    /// The progress of the command.
    pub state: ManualFenceState,
    /// The time since the operator sent the command.
    pub age_ms: u64,
    /// The errors from the devices that failed. Empty until the fence has ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "setbacks")]
    pub device_failures: String,
}

crate::states! {
    /// The progress of a `fence` or `unfence` command.
    pub ManualFenceState {
        /// The fence is in progress.
        Fencing = "fencing",
        /// The power devices have confirmed that the host is off.
        Off = "off",
        /// The power devices have failed, but the host has been isolated.
        Isolated = "isolated",
        /// The fence is no longer needed, because other evidence has shown that the host is dead.
        Superseded = "superseded",
        /// All devices have failed. The agent will try again.
        Failed = "failed",
        /// The fence has ended without confirming that the host is off or isolated.
        GivenUp = "given_up",
        /// The host may return, but the agent has no device with which to power it on.
        MayReturn = "allowed",
        /// The host is being powered on.
        PoweringOn = "powering_on",
        /// The power devices have confirmed that the host is on.
        On = "on",
        /// A device has failed to power the host on. The agent will try again.
        PowerOnFailed = "stays_off",
    }
}
