//! The status of a failover drill, in which a host is fenced deliberately to test recovery.

use serde::{Deserialize, Serialize};

/// An exemption for the host that a drill fences. That fence does not count against the limit on the number
/// of fences within a period, and cannot cause the host to be quarantined (kept off for being fenced too
/// often).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetExemption {
    /// The name of the host.
    pub host: String,
    /// The host's identity in the cluster. The identity changes when the host reboots, so the exemption does
    /// not apply to later fences.
    pub incarnation: String,
    /// The time until the exemption expires.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}
