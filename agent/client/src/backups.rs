//! The part of a backup's ledger that other programs read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The name of the note is this, followed by the name of the backup.
pub const LEDGER: &str = "backup-";

/// The backups of a workload that can be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The newest ones that each repository has listed after the last backup, by its place.
    #[serde(default)]
    pub listed: BTreeMap<String, Vec<Listed>>,
}

/// One backup in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// What `snapshot ID` takes.
    pub id: String,
    /// When it was made, in ms since 1970.
    pub time_ms: u64,
    /// Whether it was proven by restoring it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proven: bool,
}

impl Listing {
    /// So many backups of a repository are listed.
    pub const MAX: usize = 100;

    /// When the oldest backup was made. `None`: there may be older ones than those that are listed.
    #[must_use]
    pub fn oldest_ms(&self) -> Option<u64> {
        let is_whole = self.listed.values().all(|all| all.len() < Self::MAX);
        self.listed.values().flatten().map(|one| one.time_ms).min().filter(|_| is_whole)
    }

    /// Those of all repositories, the newest first.
    #[must_use]
    pub fn newest_first(&self) -> Vec<&Listed> {
        let mut all: Vec<&Listed> = self.listed.values().flatten().collect();
        all.sort_by_key(|one| std::cmp::Reverse(one.time_ms));
        all
    }
}
