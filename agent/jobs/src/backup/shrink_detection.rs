//! Detects that a backup has lost much of its data, as happens when a file system is not mounted.
//!
//! Such backups succeed, so retention would eventually delete the last ones that have the data. A backup that
//! has *shrunk* to less than half of the baseline, or in which a directory has become empty, therefore
//! suspends all deletion until an operator accepts the new size. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{BackupSnapshot, format_size};
use crate::time;

/// Halving is ignored below this size, because removing a single file can cause it.
const HALVING_BYTES_MIN: u64 = 64 << 10;
/// The baseline is the largest backup of roughly this period, so that a loss in several steps is noticed too.
const BASELINE_LIFETIME_MS: u64 = 7 * 24 * 3_600_000;
/// The maximum length of each list in a [`SizeHistory`], which bounds its stored size (SAFE-12).
const LIST_ENTRIES_MAX: usize = 64;

/// The size of one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SizeSample {
    pub(super) time_ms: u64,
    pub(super) bytes: u64,
    /// The saved directories, and the mount points inside them, that were not empty.
    #[serde(rename = "filled")]
    pub(super) non_empty_folders: Vec<PathBuf>,
    /// The amount of non-zero data on each disk of a guest.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "disks")]
    pub(super) disk_bytes: BTreeMap<PathBuf, u64>,
}

impl SizeSample {
    pub(super) fn new(snapshot: &BackupSnapshot, bytes: u64, non_empty_folders: Vec<PathBuf>) -> Self {
        Self { time_ms: snapshot.time_ms(), bytes, non_empty_folders, disk_bytes: BTreeMap::new() }
    }
}

/// Consecutive backups that have shrunk to about the same size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ShrunkPeriod {
    from_ms: u64,
    until_ms: u64,
    bytes: u64,
}

/// The size history of one configured backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SizeHistory {
    /// The size that the next backup is compared with. A shrunk backup becomes the baseline only if an
    /// operator accepts it.
    #[serde(rename = "usual")]
    pub(super) baseline: Option<SizeSample>,
    /// The newest backup.
    pub(super) last: Option<SizeSample>,
    /// The directories that have lost their content in the newest backup.
    emptied: Vec<PathBuf>,
    /// The directories that an operator has accepted as being empty at times.
    may_be_empty: BTreeSet<PathBuf>,
    shrunk: Vec<ShrunkPeriod>,
    /// The periods of shrunk backups whose size an operator has accepted. A repository may still mark their
    /// backups as shrunk.
    accepted: Vec<ShrunkPeriod>,
    /// The reason why deletion is suspended.
    hold: Option<String>,
}

impl SizeHistory {
    /// Records a new backup. `emptied_folders` lists the [watched folders](Self::watched_folders) that are
    /// now empty.
    pub(super) fn record(&mut self, new: SizeSample, emptied_folders: &[PathBuf]) {
        self.emptied = emptied_folders.to_vec();
        match self.baseline.as_ref().and_then(|baseline| describe_loss(baseline, &new, emptied_folders)) {
            Some(reason) => {
                self.record_shrunk(&new);
                self.hold = Some(reason);
            }
            None => self.update_baseline(&new),
        }
        self.last = Some(new);
    }

    /// Extends the latest period of shrunk backups, or begins a new one.
    fn record_shrunk(&mut self, new: &SizeSample) {
        if self.is_last_shrunk()
            && let Some(period) = self.shrunk.last_mut()
            && !has_halved(period.bytes, new.bytes)
            && !has_halved(new.bytes, period.bytes)
            && period.until_ms <= new.time_ms
        {
            period.until_ms = new.time_ms;
        } else {
            self.shrunk.push(ShrunkPeriod { from_ms: new.time_ms, until_ms: new.time_ms, bytes: new.bytes });
        }
        self.shrunk.drain(..self.shrunk.len().saturating_sub(LIST_ENTRIES_MAX));
    }

    /// Makes `new` the baseline. If the old baseline is larger and has not expired, its time and total size
    /// are kept, and only the folders and disks are taken from `new`.
    fn update_baseline(&mut self, new: &SizeSample) {
        let is_larger_and_recent = |baseline: &SizeSample| {
            baseline.bytes > new.bytes && baseline.time_ms.abs_diff(new.time_ms) < BASELINE_LIFETIME_MS
        };
        let larger = self.baseline.take().filter(is_larger_and_recent).unwrap_or_else(|| new.clone());
        self.baseline = Some(SizeSample {
            non_empty_folders: new.non_empty_folders.clone(),
            disk_bytes: new.disk_bytes.clone(),
            ..larger
        });
    }

    /// Accepts the size of the newest backup as correct. Earlier backups that were much smaller still count
    /// as shrunk.
    pub(super) fn accept_last_size(&mut self) {
        if self.is_last_shrunk() {
            self.accepted.extend(self.shrunk.pop());
            self.accepted.drain(..self.accepted.len().saturating_sub(LIST_ENTRIES_MAX));
        }
        let free_slots = LIST_ENTRIES_MAX.saturating_sub(self.may_be_empty.len());
        self.may_be_empty.extend(self.emptied.drain(..).take(free_slots));
        self.baseline = self.last.clone();
        self.hold = None;
    }

    /// Returns the directories that must not become empty.
    pub(super) fn watched_folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.baseline
            .iter()
            .flat_map(|baseline| &baseline.non_empty_folders)
            .filter(|path| !self.may_be_empty.contains(*path))
    }

    /// Returns the reason if deletion is suspended.
    pub(super) fn deletion_hold_reason(&self) -> Option<&str> {
        self.hold.as_deref()
    }

    pub(super) fn is_shrunk(&self, time_ms: u64) -> bool {
        self.shrunk.iter().any(|period| (period.from_ms..=period.until_ms).contains(&time_ms))
    }

    pub(super) fn is_accepted(&self, time_ms: u64) -> bool {
        self.accepted.iter().any(|period| (period.from_ms..=period.until_ms).contains(&time_ms))
    }

    pub(super) fn is_last_shrunk(&self) -> bool {
        self.last
            .as_ref()
            .zip(self.shrunk.last())
            .is_some_and(|(last, period)| period.until_ms == last.time_ms)
    }
}

fn has_halved(before: u64, now: u64) -> bool {
    (before >= HALVING_BYTES_MIN && now < before / 2) || (before > 0 && now == 0)
}

/// Describes the data that `new` has lost compared with `baseline`, if the loss is significant.
fn describe_loss(baseline: &SizeSample, new: &SizeSample, emptied_folders: &[PathBuf]) -> Option<String> {
    let time = time::format_utc_ms(new.time_ms);
    if has_halved(baseline.bytes, new.bytes) {
        let now = format_size(new.bytes);
        let before = format_size(baseline.bytes);
        return Some(format!(
            "the backup of {time} has {now}, less than half the size of the previous one ({before})"
        ));
    }
    let is_wiped = |(disk, now): &(&PathBuf, &u64)| {
        baseline.disk_bytes.get(*disk).is_some_and(|before| has_halved(*before, **now))
    };
    if let Some((disk, _)) = new.disk_bytes.iter().find(is_wiped) {
        return Some(format!(
            "the disk {} has lost more than half of its data in the backup of {time}",
            disk.display()
        ));
    }
    Some(format!("{} has lost its content in the backup of {time}", emptied_folders.first()?.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shrunk_backup_suspends_deletion_until_its_size_is_accepted() {
        // `history` lists daily backups by their size in MiB. `e` is a backup in which a small directory is
        // empty, and `a` is an operator's acceptance. `shrunk` has an `s` for each shrunk backup.
        for (history, shrunk, is_deletion_suspended) in [
            ("8 9 5", "...", false),
            ("8 0 0", ".ss", true),
            ("8 0 8", ".s.", true),
            ("8 0 8 a 8", ".s..", false),
            ("8 3 3 a 3", "....", false),
            ("8 0 3 a 3", ".s..", false),
            ("8 6 5 3", "...s", true),
            ("8 7 7 6 6 5 5 5 4 4 3", "...........", false),
            ("8 e", ".s", true),
            ("8 e a 8 e", "....", false),
        ] {
            let mut sizes = SizeHistory::default();
            let mut times = Vec::new();
            for word in history.split(' ') {
                if word == "a" {
                    sizes.accept_last_size();
                    continue;
                }
                let time_ms = times.len() as u64 * 24 * 3_600_000;
                let uploads = vec![PathBuf::from("/uploads")];
                let (non_empty_folders, emptied_folders) = if word == "e" {
                    (Vec::new(), sizes.watched_folders().cloned().collect())
                } else {
                    (uploads, Vec::new())
                };
                sizes.record(
                    SizeSample {
                        time_ms,
                        bytes: word.parse().unwrap_or(8) << 20,
                        non_empty_folders,
                        disk_bytes: BTreeMap::new(),
                    },
                    &emptied_folders,
                );
                times.push(time_ms);
            }
            let marks: String =
                times.iter().map(|time| if sizes.is_shrunk(*time) { 's' } else { '.' }).collect();
            assert_eq!(
                (marks.as_str(), sizes.deletion_hold_reason().is_some()),
                (shrunk, is_deletion_suspended),
                "{history}"
            );
        }
    }
}
