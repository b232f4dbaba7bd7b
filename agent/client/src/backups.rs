//! Lists the backups of a workload, and predicts which one a restore would use.
//!
//! `palisade-jobs` records a workload's backups in a *ledger*, which is stored as a note (see
//! [`crate::notes`]). The types here are the part of the ledger that other programs read.

use std::collections::BTreeMap;
use std::path::PathBuf;

use palisade_os::time::from_unix_ms;
use serde::{Deserialize, Serialize};

use crate::RestorePoint;
use crate::restore::{RestorePlan, WalReplay};

/// The prefix of a ledger's note name. The name of the backup follows it.
pub const LEDGER_NOTE_PREFIX: &str = "backup-";

/// The backups of a workload that can be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupListing {
    /// The newest backups in each repository, as listed after the last backup. The key is the repository's
    /// location.
    #[serde(default)]
    #[serde(rename = "listed")]
    pub by_repository: BTreeMap<String, Vec<ListedBackup>>,
    /// What the backups have in common. Absent if the ledger was last written by release 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<BackupScope>,
}

/// What the backups of a workload have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScope {
    /// The locations of the repositories, in the order in which a restore tries them.
    pub repositories: Vec<String>,
    /// The paths that the newest backup contains.
    pub paths: Vec<PathBuf>,
    /// Whether PostgreSQL's write-ahead log (WAL) is archived, so that a restore can replay later writes.
    #[serde(rename = "has_log")]
    pub has_wal_archive: bool,
}

/// One backup in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedBackup {
    /// The id that an operator passes as `snapshot ID`.
    pub id: String,
    /// When the backup was made, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether the backup has passed a restore test.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "proven")]
    pub is_restore_tested: bool,
    /// Whether the backup is much smaller than the previous ones, which suggests that data is missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "shrunk")]
    pub has_shrunk: bool,
}

impl BackupListing {
    /// The maximum number of backups that are listed for one repository.
    pub const MAX_BACKUPS: usize = 100;

    /// Returns the time of the oldest backup, or `None` if there is none or the listing may be truncated.
    #[must_use]
    pub fn oldest_ms(&self) -> Option<u64> {
        let may_be_truncated = self.by_repository.values().any(|backups| backups.len() >= Self::MAX_BACKUPS);
        if may_be_truncated {
            return None;
        }
        self.by_repository.values().flatten().map(|backup| backup.time_ms).min()
    }

    /// Predicts what a restore of `point` on `host` would do. Returns `None` if no listed backup matches.
    #[must_use]
    pub fn restore_plan(&self, point: &RestorePoint, host: &str) -> Option<RestorePlan> {
        let BackupScope { repositories, paths, has_wal_archive } = self.scope.as_ref()?;
        let (repository, backup) = repositories.iter().find_map(|repository| {
            let backup = choose_backup(self.by_repository.get(repository)?, point)?;
            Some((repository, backup))
        })?;

        let wal_replay = WalReplay::from_choice(point.time(), point.snapshot().is_some());
        Some(RestorePlan {
            backup_time: from_unix_ms(backup.time_ms),
            backup_id: backup.id.clone(),
            repository: repository.clone(),
            wal_replay: if *has_wal_archive { Some(wal_replay) } else { None },
            host: host.to_owned(),
            paths: paths.clone(),
            is_restore_tested: backup.is_restore_tested,
        })
    }

    /// Returns the backups of all repositories, newest first.
    #[must_use]
    pub fn newest_first(&self) -> Vec<&ListedBackup> {
        let mut backups: Vec<&ListedBackup> = self.by_repository.values().flatten().collect();
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.time_ms));
        backups
    }
}

/// Chooses the backup from which to restore `point`.
///
/// A backup made in exactly the requested second wins, because the operator evidently means it. Otherwise,
/// the newest backup wins, but those that have shrunk are a last resort.
fn choose_backup<'a>(backups: &'a [ListedBackup], point: &RestorePoint) -> Option<&'a ListedBackup> {
    let requested_second = point.time().map(crate::time::unix_seconds);
    backups
        .iter()
        .filter(|backup| point.snapshot().is_none_or(|id| id == backup.id))
        .filter(|backup| requested_second.is_none_or(|second| backup.time_ms / 1000 <= second))
        .max_by_key(|backup| {
            let is_exact_match = requested_second == Some(backup.time_ms / 1000);
            (is_exact_match, !backup.has_shrunk, backup.time_ms)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_uses_the_backup_that_matches_the_restore_point() {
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
