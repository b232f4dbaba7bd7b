//! Whose a backup is.

use serde::{Deserialize, Serialize};

/// The origin that a backup names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maker {
    /// The name of the cluster.
    pub cluster: String,
    /// The `machine` of the host. It tells a cluster from a copy with the same name.
    pub machine: String,
}
