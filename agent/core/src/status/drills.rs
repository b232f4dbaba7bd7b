//! What the engine tells a drill.

use serde::{Deserialize, Serialize};

/// The host whose fence counts neither in the budget nor towards a quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exempt {
    /// Its name.
    pub host: String,
    /// Only a fence of this life does not count.
    pub incarnation: String,
    /// For how much longer.
    pub left_ms: u64,
}

/// What the loss of a host would lead to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prediction {
    /// The workloads that may run there, in the order in which they are placed.
    pub workloads: Vec<PredictedWorkload>,
}

/// One workload of a lost host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PredictedWorkload {
    /// Its name.
    pub name: String,
    /// The host that takes it over.
    pub starts_on: Option<String>,
    /// Why no host does, or why that host should not.
    pub trouble: Option<String>,
}
