//! Tracks which backups a repository should contain, and which have vanished from it.
//!
//! An inventory is part of the *ledger*, the record of a backup that all hosts share, so it survives a
//! failover. A backup is recognized by either its time or its id, because restic gives a snapshot a new id
//! when its tags change. A *pinned* backup is one that an operator has protected from deletion.

use std::collections::BTreeSet;
use std::ops::Not;

use palisade_config::Repository;
use palisade_os::time::from_unix_ms;
use serde::{Deserialize, Serialize};

use super::snapshot_marks::SnapshotMarks;
use super::{BackupSnapshot, SnapshotOwner};
use crate::time;

/// The maximum number of vanished backups remembered by name, which bounds the ledger's size (SAFE-12). Any
/// others are only counted.
const VANISHED_MAX: usize = 32;
/// The maximum number of vanished backups named in a warning.
const NAMES_PER_MESSAGE: usize = 8;
/// Ids are truncated to this many characters, because a custom backup program may print ids of any length.
const ID_MAX: usize = 64;

/// A backup, as it was when its repository last listed it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct KnownBackup {
    #[serde(rename = "ms")]
    pub(super) time_ms: u64,
    id: String,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) pinned: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    manual: bool,
    /// Whether the backup is part of a chain of full and incremental backups.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) in_chain: bool,
}

impl KnownBackup {
    fn new(snapshot: &BackupSnapshot) -> Self {
        Self {
            time_ms: snapshot.time_ms(),
            id: snapshot.short_id().chars().take(ID_MAX).collect(),
            pinned: snapshot.pin_note.is_some(),
            manual: snapshot.manual,
            in_chain: snapshot.chain.is_some(),
        }
    }

    /// Reconstructs a snapshot with the properties that matter for retention.
    pub(super) fn to_snapshot(&self, repository: &Repository) -> BackupSnapshot {
        let marks = SnapshotMarks { pinned: self.pinned, manual: self.manual, ..SnapshotMarks::default() };
        BackupSnapshot {
            owner: SnapshotOwner::Own,
            stored_marks: Some(marks),
            ..BackupSnapshot::new(self.id.clone(), from_unix_ms(self.time_ms), Vec::new(), repository)
        }
    }

    pub(super) fn describe(&self) -> String {
        let pin = if self.pinned { " (pinned)" } else { "" };
        format!("{} of {}{pin}", self.id, time::format_utc_ms(self.time_ms))
    }
}

/// Returns a predicate that tells whether a known backup is among `snapshots`.
fn is_among(snapshots: &[BackupSnapshot]) -> impl Fn(&KnownBackup) -> bool {
    let times: BTreeSet<u64> = snapshots.iter().map(BackupSnapshot::time_ms).collect();
    let ids: BTreeSet<&str> = snapshots.iter().map(BackupSnapshot::short_id).collect();
    move |known| times.contains(&known.time_ms) || ids.contains(known.id.as_str())
}

/// What the cluster knows about the content of one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupInventory {
    /// Sorted oldest first.
    expected: Vec<KnownBackup>,
    /// Sorted with the pinned backups first.
    vanished: Vec<KnownBackup>,
    /// The number of vanished backups for which `vanished` has no room.
    further_vanished: usize,
}

impl BackupInventory {
    /// Adds this cluster's complete backups, and the pinned ones, to the expected backups. An expected backup
    /// that is not `listed` remains expected, so that the next comparison reports it.
    pub(super) fn record(&mut self, listed: &[BackupSnapshot]) {
        // A backup dated in the future is not expected. The operator is asked to delete such a backup, and
        // doing so must not be reported as a loss.
        let is_expected = |snapshot: &&BackupSnapshot| match snapshot.owner {
            SnapshotOwner::Own => {
                snapshot.pin_note.is_some() || (snapshot.complete && snapshot.age().is_some())
            }
            SnapshotOwner::Unclaimed | SnapshotOwner::Manual => snapshot.pin_note.is_some(),
            SnapshotOwner::OtherCluster => false,
        };
        self.forget(listed);
        self.expected.extend(listed.iter().filter(is_expected).map(KnownBackup::new));
        self.expected.sort();
        self.expected.dedup_by_key(|known| known.time_ms);
    }

    /// Stops expecting the given backups.
    pub(super) fn forget(&mut self, snapshots: &[BackupSnapshot]) {
        let is_forgotten = is_among(snapshots);
        self.expected.retain(|known| !is_forgotten(known));
    }

    /// Returns the expected backups that are not `listed`.
    pub(super) fn missing_from(&self, listed: &[BackupSnapshot]) -> Vec<KnownBackup> {
        let is_listed = is_among(listed);
        self.expected.iter().filter(|known| !is_listed(known)).cloned().collect()
    }

    pub(super) fn newest_expected_ms(&self) -> Option<u64> {
        self.expected.last().map(|known| known.time_ms)
    }

    /// Stops expecting the `missing` backups. `lost` is the subset whose absence retention does not explain,
    /// and is recorded as vanished. Returns the newly recorded backups, which exclude any that another job
    /// has deleted or recorded in the meantime.
    pub(super) fn record_missing(
        &mut self,
        missing: &[KnownBackup],
        lost: &[KnownBackup],
    ) -> Vec<KnownBackup> {
        let times =
            |backups: &[KnownBackup]| backups.iter().map(|known| known.time_ms).collect::<BTreeSet<u64>>();
        let expected_ms = times(&self.expected);
        let missing_ms = times(missing);
        self.expected.retain(|known| !missing_ms.contains(&known.time_ms));

        let newly_vanished: Vec<KnownBackup> =
            lost.iter().filter(|known| expected_ms.contains(&known.time_ms)).cloned().collect();
        self.vanished.extend(newly_vanished.iter().cloned());
        self.vanished.sort_by_key(|known| (!known.pinned, known.time_ms));
        self.further_vanished += self.vanished.len().saturating_sub(VANISHED_MAX);
        self.vanished.truncate(VANISHED_MAX);
        newly_vanished
    }

    /// Takes the backups that are `listed` again off the list of vanished ones.
    pub(super) fn record_returned(&mut self, listed: &[BackupSnapshot]) {
        let is_listed = is_among(listed);
        self.vanished.retain(|known| !is_listed(known));
        if self.vanished.is_empty() {
            self.further_vanished = 0;
        }
    }

    /// Clears the list of vanished backups, and returns its entries.
    pub(super) fn accept_vanished(&mut self) -> Vec<KnownBackup> {
        self.further_vanished = 0;
        std::mem::take(&mut self.vanished)
    }

    /// Describes the backups that have vanished from the repository at `location`, if there are any.
    pub(super) fn describe_vanished(&self, location: &str) -> Option<String> {
        let count = self.vanished.len() + self.further_vanished;
        let subject = match count {
            0 => return None,
            1 => "a backup that should have been kept is".to_owned(),
            _ => format!("{count} backups that should have been kept are"),
        };
        let names: Vec<String> =
            self.vanished.iter().take(NAMES_PER_MESSAGE).map(KnownBackup::describe).collect();
        let mut text = format!("{subject} gone from {location}: {}", names.join(", "));
        if count > names.len() {
            text += &format!(", and {} more", count - names.len());
        }
        Some(text)
    }

    /// Returns the serialized size of the inventory.
    pub(super) fn stored_bytes(&self) -> usize {
        serde_json::to_vec(self).map_or(0, |bytes| bytes.len())
    }

    /// Drops every second expected backup until the inventory fits into `max_bytes`. The newest backup and
    /// the pinned ones are dropped last.
    pub(super) fn thin_out(&mut self, max_bytes: usize) {
        while !self.expected.is_empty() && self.stored_bytes() > max_bytes {
            let count = self.expected.len();
            let newest_ms = self.newest_expected_ms();
            let mut keep_this = true;
            self.expected.retain(|known| {
                if known.pinned || Some(known.time_ms) == newest_ms {
                    return true;
                }
                keep_this = !keep_this;
                keep_this
            });
            if self.expected.len() == count {
                self.expected.truncate(count / 2);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::snapshot;

    /// Returns hourly backups, of which the third is pinned.
    fn hourly_backups(count: u64) -> Vec<BackupSnapshot> {
        let backup = |hour: u64| BackupSnapshot {
            pin_note: if hour == 2 { Some(String::new()) } else { None },
            ..snapshot(&format!("{hour:08}"), from_unix_ms(hour * 3_600_000))
        };
        (0..count).map(backup).collect()
    }

    #[test]
    fn thinning_out_keeps_pinned_backups_the_newest_backup_and_a_sample() {
        let backups = hourly_backups(5000);
        let mut inventory = BackupInventory::default();
        inventory.record(&backups);
        inventory.thin_out(4000);
        assert!(inventory.stored_bytes() <= 4000);
        for (gone, case) in [(2..3, "pinned"), (4999..5000, "newest"), (1000..1100, "four days")] {
            let mut remaining = backups.clone();
            remaining.drain(gone);
            assert!(!inventory.missing_from(&remaining).is_empty(), "{case}");
        }
        inventory.thin_out(0);
        assert_eq!(inventory, BackupInventory::default());
    }

    #[test]
    fn vanished_backups_are_reported_pinned_first_until_they_return() {
        let backups = hourly_backups(41);
        let mut inventory = BackupInventory::default();
        inventory.record(&backups);
        inventory.record(&backups[40..]);
        let missing = inventory.missing_from(&backups[40..]);
        assert_eq!(inventory.record_missing(&missing, &missing).len(), 40);
        assert_eq!(inventory.record_missing(&missing, &missing), [], "another job has found the same");
        let text = inventory.describe_vanished("/r").unwrap();
        assert!(
            text.starts_with("40 backups that should have been kept are gone from /r: 00000002 of"),
            "{text}"
        );
        assert!(text.ends_with(", and 32 more"), "{text}");
        inventory.record_returned(&backups);
        assert_eq!(inventory.describe_vanished("/r"), None);
    }
}
