//! Keeps a snapshot from counting as complete until its job has checked it.
//!
//! A tool stores its snapshot before the job can check it, and the job or its host may die in between. The
//! job therefore records in the ledger that a save has begun, and removes that record after the check.

use super::ledger::{BackupLedger, RepositoryState};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner};

impl RepositoryState {
    /// Returns the index of the snapshot that an unfinished save has left. `snapshots` lists this repository.
    ///
    /// A save makes only one snapshot. If there are several since it began, later runs have followed, and
    /// this copy of the ledger has missed them. It then says nothing about any of those snapshots.
    pub(super) fn find_unchecked(&self, snapshots: &[BackupSnapshot]) -> Option<usize> {
        let since_ms = self.unfinished_save_since_ms?;
        let mut candidates = snapshots.iter().enumerate().filter(|(_, snapshot)| {
            matches!(snapshot.owner, SnapshotOwner::Own | SnapshotOwner::Unclaimed)
                && snapshot.time_ms() >= since_ms
                && snapshot.age().is_some()
        });
        let (index, _) = candidates.next()?;
        if candidates.next().is_some() { None } else { Some(index) }
    }
}

impl BackupLedger {
    /// Records that a save begins, whose snapshot will be dated `since_ms` or later. If the previous save has
    /// left an unchecked snapshot among the `earlier` ones, that snapshot becomes incomplete for good.
    pub(super) fn begin_save(
        &mut self,
        backup: &LocalBackup,
        location: &str,
        earlier: &[BackupSnapshot],
        since_ms: u64,
    ) {
        let state = self.repository_entry_mut(backup, location);
        let unchecked = state.find_unchecked(earlier).and_then(|index| earlier.get(index));
        state.unfinished_save_since_ms = Some(since_ms);
        if let Some(snapshot) = unchecked {
            self.record_incomplete(backup, snapshot);
        }
    }
}

#[cfg(test)]
mod tests {
    use palisade_os::time::from_unix_ms;

    use super::*;
    use crate::backup::testing::snapshot;

    #[test]
    fn an_outdated_ledger_does_not_devalue_later_backups() {
        let mut state = RepositoryState::default();
        state.unfinished_save_since_ms = Some(2_000);
        let find = |times_ms: &[u64]| {
            let snapshots: Vec<_> = times_ms.iter().map(|ms| snapshot("id", from_unix_ms(*ms))).collect();
            state.find_unchecked(&snapshots)
        };

        assert_eq!(find(&[1_000]), None);
        assert_eq!(find(&[1_000, 2_000]), Some(1));
        assert_eq!(find(&[1_000, 2_000, 3_000]), None);
    }
}
