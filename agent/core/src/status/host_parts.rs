//! The status of the reporting host's components, such as its drives. This supplements the alarms about them.

use serde::{Deserialize, Serialize};

/// The components that have lost redundancy, and those that cannot be checked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostPartsStatus {
    /// The ids of the components that have an alarm about lost redundancy.
    pub lost_redundancy: Vec<String>,
    /// One entry for each check that cannot read some of its components.
    pub not_checked: Vec<UncheckedParts>,
}

impl HostPartsStatus {
    /// Whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lost_redundancy.is_empty() && self.not_checked.is_empty()
    }
}

/// The components that one check cannot read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncheckedParts {
    /// The name of the check, such as `smart`.
    pub check: String,
    /// The categories of the components, such as `drives`.
    pub groups: Vec<String>,
    /// Why the first of the components cannot be read.
    pub reason: String,
    /// The number of further components that cannot be read, possibly for other reasons.
    pub more: usize,
}
