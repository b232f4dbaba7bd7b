//! The copies of a workload's data, for `palisade status --json`.

use serde::{Deserialize, Serialize};

/// The copies of one workload's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiesStatus {
    /// One for each host that has a copy, or is to have one.
    pub hosts: Vec<CopyStatus>,
    /// For how long no second copy has had every acknowledged write; absent while there is one, or if that began before this host was a
    /// member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub single_for_ms: Option<u64>,
    /// Why no host may start the workload now, with the way out. Absent while it runs, or can start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// The host that is or last was the primary. A stopped workload starts there again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_primary: Option<String>,
}

/// The copy on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// The host.
    pub host: String,
    /// `primary` (it accepts writes), `standby`, `partial` (it is being made), `absent`, or `unknown` while the host does not tell.
    pub state: String,
    /// Whether it has every acknowledged write, as far as this host knows.
    pub complete: bool,
    /// For how long it has lacked acknowledged writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incomplete_for_ms: Option<u64>,
    /// By how many bytes it is behind the primary. Only the primary's host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_bytes: Option<u64>,
    /// What happens to the copy now, in words. Only its own host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub does: Option<String>,
    /// Until when a standby has all writes, in ms since 1970. Only its own host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_write_ms: Option<u64>,
    /// Folders with writes that only this copy had, and that are in no copy now. Only its own host knows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_aside: Vec<String>,
}

impl CopiesStatus {
    /// Whether two copies have every acknowledged write.
    #[must_use]
    pub fn has_second(&self) -> bool {
        self.hosts.iter().filter(|copy| copy.complete).count() > 1
    }

    /// The copy of this host.
    #[must_use]
    pub fn of(&self, host: &str) -> Option<&CopyStatus> {
        self.hosts.iter().find(|copy| copy.host == host)
    }
}
