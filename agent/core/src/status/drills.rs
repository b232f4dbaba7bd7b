//! The status of a failover drill, in which a host is fenced deliberately to test recovery.

use serde::{Deserialize, Serialize};

/// The target of a drill. Fencing it does not count against the limit on fences, and cannot cause the host to
/// be quarantined for being fenced too often.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetExemption {
    /// The name of the host.
    pub host: String,
    /// The host's identity in the cluster. This changes when the host reboots, so later fences count as
    /// usual.
    pub incarnation: String,
    /// The time until the exemption expires.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}
