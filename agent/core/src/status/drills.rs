//! What the engine tells a drill.

use serde::{Deserialize, Serialize};

/// The host whose fence counts neither in the budget nor towards a quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetExemption {
    /// Its name.
    pub host: String,
    /// Only a fence of this life does not count.
    pub incarnation: String,
    /// For how much longer.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}
