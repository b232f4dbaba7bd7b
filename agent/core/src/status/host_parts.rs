//! What the status tells about the parts of the reporting host, such as its drives, in addition to their alarms.

use serde::{Deserialize, Serialize};

/// The parts that have lost redundancy, and those that cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostPartsStatus {
    /// The ids of the parts whose alarm is about a lost redundancy.
    pub lost_redundancy: Vec<String>,
    /// One entry for each check that cannot read some of its parts.
    pub not_checked: Vec<UncheckedParts>,
}

impl HostPartsStatus {
    /// Whether there is nothing to tell.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lost_redundancy.is_empty() && self.not_checked.is_empty()
    }
}

/// The parts that one check cannot read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncheckedParts {
    /// The name of the check, such as `smart`.
    pub check: String,
    /// The groups of the parts, such as `drives`.
    pub groups: Vec<String>,
    /// Why the first of the parts cannot be read.
    pub reason: String,
    /// How many further parts cannot be read, for reasons of their own.
    pub more: usize,
}
