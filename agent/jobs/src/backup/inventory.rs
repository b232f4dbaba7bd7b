//! The backups that a repository is expected to have, and those that have vanished from it. This module reads no clock and no file.
//!
//! An inventory is a part of the ledger, so the next host of a workload knows it too. A backup is recognised by its time or its id, because a
//! new tag gives a snapshot of restic another id.

use std::collections::BTreeSet;
use std::ops::Not;

use palisade_config::Repository;
use palisade_os::time::from_unix_ms;
use serde::{Deserialize, Serialize};

use super::snapshot_marks::SnapshotMarks;
use super::{BackupSnapshot, SnapshotOwner};
use crate::time;

/// The most vanished backups that are remembered by name (SAFE-12). Further ones are only counted.
const VANISHED_MAX: usize = 32;
/// The most vanished backups that a warning names.
const NAMED_MAX: usize = 8;
/// The most letters of an id. An administrator's own program may print ids of any length.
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

    /// The backup as its repository would list it, as far as retention cares.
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

/// Returns a test of whether a known backup is among `snapshots`.
fn is_among(snapshots: &[BackupSnapshot]) -> impl Fn(&KnownBackup) -> bool {
    let times: BTreeSet<u64> = snapshots.iter().map(BackupSnapshot::time_ms).collect();
    let ids: BTreeSet<&str> = snapshots.iter().map(BackupSnapshot::short_id).collect();
    move |known| times.contains(&known.time_ms) || ids.contains(known.id.as_str())
}

/// What the cluster knows of the content of one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupInventory {
    /// The oldest one comes first.
    expected: Vec<KnownBackup>,
    /// The pinned ones come first.
    vanished: Vec<KnownBackup>,
    /// The number of vanished backups for which `vanished` has no room.
    further_vanished: usize,
}

impl BackupInventory {
    /// Expects the complete backups of this cluster from now on, and all pinned ones. An expected backup that is not `listed` stays
    /// expected, so that the next comparison misses it.
    pub(super) fn record(&mut self, listed: &[BackupSnapshot]) {
        // Another warning tells the operator to delete a backup that is dated in the future.
        let is_expected = |one: &&BackupSnapshot| match one.owner {
            SnapshotOwner::Own => one.pin_note.is_some() || (one.complete && one.age().is_some()),
            SnapshotOwner::Unclaimed | SnapshotOwner::Manual => one.pin_note.is_some(),
            SnapshotOwner::OtherCluster => false,
        };
        self.forget(listed);
        self.expected.extend(listed.iter().filter(is_expected).map(KnownBackup::new));
        self.expected.sort();
        self.expected.dedup_by_key(|known| known.time_ms);
    }

    /// No longer expects these backups.
    pub(super) fn forget(&mut self, snapshots: &[BackupSnapshot]) {
        let is_meant = is_among(snapshots);
        self.expected.retain(|known| !is_meant(known));
    }

    /// The expected backups that are not `listed`.
    pub(super) fn missing_from(&self, listed: &[BackupSnapshot]) -> Vec<KnownBackup> {
        let is_listed = is_among(listed);
        self.expected.iter().filter(|known| !is_listed(known)).cloned().collect()
    }

    pub(super) fn newest_expected_ms(&self) -> Option<u64> {
        self.expected.last().map(|known| known.time_ms)
    }

    /// Stops expecting the `missing` backups, and notes the `lost` ones among them as vanished. Returns those that it has newly noted:
    /// another job may have deleted or noted some meanwhile.
    pub(super) fn note_missing(&mut self, missing: &[KnownBackup], lost: &[KnownBackup]) -> Vec<KnownBackup> {
        let times = |all: &[KnownBackup]| all.iter().map(|known| known.time_ms).collect::<BTreeSet<u64>>();
        let expected_ms = times(&self.expected);
        let missing_ms = times(missing);
        self.expected.retain(|known| !missing_ms.contains(&known.time_ms));

        let new: Vec<KnownBackup> =
            lost.iter().filter(|known| expected_ms.contains(&known.time_ms)).cloned().collect();
        self.vanished.extend(new.iter().cloned());
        self.vanished.sort_by_key(|known| (!known.pinned, known.time_ms));
        self.further_vanished += self.vanished.len().saturating_sub(VANISHED_MAX);
        self.vanished.truncate(VANISHED_MAX);
        new
    }

    /// Ends the warning for the vanished backups that are `listed` again.
    pub(super) fn note_returned(&mut self, listed: &[BackupSnapshot]) {
        let is_listed = is_among(listed);
        self.vanished.retain(|known| !is_listed(known));
        if self.vanished.is_empty() {
            self.further_vanished = 0;
        }
    }

    /// Ends the warning, and returns the backups that it was about.
    pub(super) fn accept_vanished(&mut self) -> Vec<KnownBackup> {
        self.further_vanished = 0;
        std::mem::take(&mut self.vanished)
    }

    /// A sentence about the backups that have vanished from the repository at `place`, if there are any.
    pub(super) fn describe_vanished(&self, place: &str) -> Option<String> {
        let count = self.vanished.len() + self.further_vanished;
        let subject = match count {
            0 => return None,
            1 => "a backup that was to be kept is".to_owned(),
            _ => format!("{count} backups that were to be kept are"),
        };
        let names: Vec<String> = self.vanished.iter().take(NAMED_MAX).map(KnownBackup::describe).collect();
        let mut text = format!("{subject} gone from {place}: {}", names.join(", "));
        if count > names.len() {
            text += &format!(", and {} more", count - names.len());
        }
        Some(text)
    }

    /// The room that the inventory takes in the ledger.
    pub(super) fn stored_bytes(&self) -> usize {
        serde_json::to_vec(self).map_or(0, |bytes| bytes.len())
    }

    /// Shrinks the inventory to an even sample of the expected backups. The newest one and the pinned ones are the last to be left out.
    pub(super) fn thin_out(&mut self, max_bytes: usize) {
        while !self.expected.is_empty() && self.stored_bytes() > max_bytes {
            let count = self.expected.len();
            let newest_ms = self.newest_expected_ms();
            let mut keeps = true;
            self.expected.retain(|known| {
                if known.pinned || Some(known.time_ms) == newest_ms {
                    return true;
                }
                keeps = !keeps;
                keeps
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

    /// Hourly backups, of which the third one is pinned.
    fn backups(count: u64) -> Vec<BackupSnapshot> {
        let backup = |hour: u64| BackupSnapshot {
            pin_note: (hour == 2).then(String::new),
            ..snapshot(&format!("{hour:08}"), from_unix_ms(hour * 3_600_000))
        };
        (0..count).map(backup).collect()
    }

    #[test]
    fn a_large_inventory_keeps_the_pinned_backups_the_newest_one_and_a_sample() {
        let all = backups(5000);
        let mut inventory = BackupInventory::default();
        inventory.record(&all);
        inventory.thin_out(4000);
        assert!(inventory.stored_bytes() <= 4000);
        for (gone, case) in [(2..3, "pinned"), (4999..5000, "newest"), (1000..1100, "four days")] {
            let mut left = all.clone();
            left.drain(gone);
            assert!(!inventory.missing_from(&left).is_empty(), "{case}");
        }
        inventory.thin_out(0);
        assert_eq!(inventory, BackupInventory::default());
    }

    #[test]
    fn a_warning_names_pinned_backups_first_and_ends_when_all_are_back() {
        let all = backups(41);
        let mut inventory = BackupInventory::default();
        inventory.record(&all);
        inventory.record(&all[40..]);
        let missing = inventory.missing_from(&all[40..]);
        assert_eq!(inventory.note_missing(&missing, &missing).len(), 40);
        assert_eq!(inventory.note_missing(&missing, &missing), [], "another job has found the same");
        let text = inventory.describe_vanished("/r").unwrap();
        assert!(text.starts_with("40 backups that were to be kept are gone from /r: 00000002 of"), "{text}");
        assert!(text.ends_with(", and 32 more"), "{text}");
        inventory.note_returned(&all);
        assert_eq!(inventory.describe_vanished("/r"), None);
    }
}
