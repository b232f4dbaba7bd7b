//! The part of a backup's ledger that other programs read.

use std::collections::BTreeMap;
use std::path::PathBuf;

use palisade_os::time::from_unix_ms;
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
use crate::restore::{RestorePlan, WalReplay};

/// The name of the note is this, followed by the name of the backup.
pub const LEDGER_NOTE_PREFIX: &str = "backup-";

/// The backups of a workload that can be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupListing {
    /// The newest ones that each repository has listed after the last backup, by its place.
    #[serde(default)]
    #[serde(rename = "listed")]
    pub by_repository: BTreeMap<String, Vec<ListedBackup>>,
    /// Absent if release 0.4.0 has changed the ledger last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<BackupScope>,
}

/// What the backups of a workload have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScope {
    /// The places of the repositories, in the order in which a restore tries them.
    pub repositories: Vec<String>,
    /// What the newest backup has saved.
    pub paths: Vec<PathBuf>,
    /// Whether the WAL leads on from each backup.
    #[serde(rename = "has_log")]
    pub has_wal_archive: bool,
}

/// One backup in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedBackup {
    /// What `snapshot ID` takes.
    pub id: String,
    /// When it was made, in ms since 1970.
    pub time_ms: u64,
    /// Whether it was proven by restoring it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "proven")]
    pub is_restore_tested: bool,
    /// Whether it has much less data than the ones before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "shrunk")]
    pub has_shrunk: bool,
}

impl BackupListing {
    /// So many backups of a repository are listed.
    pub const MAX_BACKUPS: usize = 100;

    /// When the oldest backup was made. `None`: there may be older ones than those that are listed.
    #[must_use]
    pub fn oldest_ms(&self) -> Option<u64> {
        let is_whole = self.by_repository.values().all(|all| all.len() < Self::MAX_BACKUPS);
        self.by_repository.values().flatten().map(|one| one.time_ms).min().filter(|_| is_whole)
    }

    /// What a restore on this host would do. `None`: no listed backup has that data.
    #[must_use]
    pub fn restore_plan(&self, point: &RestorePoint, host: &str) -> Option<RestorePlan> {
        let BackupScope { repositories, paths, has_wal_archive: has_log } = self.scope.as_ref()?;
        let second = point.time().map(crate::time::unix_seconds);
        let fits = |one: &&ListedBackup| {
            point.snapshot().is_none_or(|id| id == one.id)
                && second.is_none_or(|second| one.time_ms / 1000 <= second)
        };
        let rank = |one: &&ListedBackup| (second == Some(one.time_ms / 1000), !one.has_shrunk, one.time_ms);
        let (place, chosen) = repositories.iter().find_map(|place| {
            Some((place, self.by_repository.get(place)?.iter().filter(fits).max_by_key(rank)?))
        })?;
        Some(RestorePlan {
            backup_time: from_unix_ms(chosen.time_ms),
            backup_id: chosen.id.clone(),
            repository: place.clone(),
            wal_replay: has_log.then(|| WalReplay::from_choice(point.time(), point.snapshot().is_some())),
            host: host.to_owned(),
            paths: paths.clone(),
            is_restore_tested: chosen.is_restore_tested,
        })
    }

    /// Those of all repositories, the newest first.
    #[must_use]
    pub fn newest_first(&self) -> Vec<&ListedBackup> {
        let mut all: Vec<&ListedBackup> = self.by_repository.values().flatten().collect();
        all.sort_by_key(|one| std::cmp::Reverse(one.time_ms));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_names_the_backup_that_a_time_leads_to() {
        let listing: BackupListing = serde_json::from_str(
            r#"{"scope":{"repositories":["/z","/a"],"paths":[],"has_log":false},"listed":{
            "/z":[{"id":"3","time_ms":30500,"shrunk":true},{"id":"2","time_ms":20500}],
            "/a":[{"id":"4","time_ms":21000},{"id":"1","time_ms":10000}]}}"#,
        )
        .unwrap();
        for (point, expected) in [
            ("newest", Some("2")),
            ("1970-01-01T00:00:20Z", Some("2")),
            ("1970-01-01T00:00:30Z", Some("3")),
            ("1970-01-01T00:00:19Z", Some("1")),
            ("1970-01-01T00:00:09Z", None),
            ("snapshot 4", Some("4")),
        ] {
            assert_eq!(
                listing.restore_plan(&point.parse().unwrap(), "a").map(|plan| plan.backup_id).as_deref(),
                expected,
                "{point}"
            );
        }
    }
}
