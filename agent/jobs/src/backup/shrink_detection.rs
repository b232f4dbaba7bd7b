//! Decides whether a backup has lost its data, as happens when a file system is not mounted. From then on
//! nothing is deleted, until an operator accepts the size. It reads no clock and no file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{BackupSnapshot, format_size};
use crate::time;

/// Below this size, a backup halves when a single file is tidied up.
const SHRINKS_FROM: u64 = 64 << 10;
/// A backup is compared with the largest one of about so long before, so that data that disappears in steps
/// is noticed too.
const MEMORY_MS: u64 = 7 * 24 * 3_600_000;
/// The most runs of shrunk backups, and of directories that may be empty, that are remembered (SAFE-12).
const REMEMBERED_MAX: usize = 64;

/// The size of one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SizeSample {
    pub(super) time_ms: u64,
    pub(super) bytes: u64,
    /// The saved directories and the mount points in them, as far as they had content.
    pub(super) filled: Vec<PathBuf>,
    /// The bytes on each disk of a guest that are not zeros.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "disks")]
    pub(super) disk_bytes: BTreeMap<PathBuf, u64>,
}

impl SizeSample {
    pub(super) fn new(snapshot: &BackupSnapshot, bytes: u64, filled: Vec<PathBuf>) -> Self {
        Self { time_ms: snapshot.time_ms(), bytes, filled, disk_bytes: BTreeMap::new() }
    }
}

/// Backups in a row that have shrunk to about the same size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Shrunk {
    from_ms: u64,
    until_ms: u64,
    bytes: u64,
}

/// What is known of the sizes of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SizeHistory {
    /// What the next backup is compared with. A backup that has shrunk never takes its place by itself.
    #[serde(rename = "usual")]
    pub(super) baseline: Option<SizeSample>,
    /// The newest backup.
    pub(super) last: Option<SizeSample>,
    /// The directories that have lost their content in the newest backup.
    emptied: Vec<PathBuf>,
    /// An operator has accepted that these are empty at times.
    may_be_empty: BTreeSet<PathBuf>,
    shrunk: Vec<Shrunk>,
    /// A repository may still mark these as shrunk.
    accepted: Vec<Shrunk>,
    /// Why nothing is deleted.
    hold: Option<String>,
}

impl SizeHistory {
    /// Notes a new backup. `empty` are the directories of [`Self::watched_folders`] that have no content now.
    pub(super) fn record(&mut self, new: SizeSample, empty: &[PathBuf]) {
        self.emptied = empty.to_vec();
        match self.baseline.as_ref().and_then(|usual| loss(usual, &new, empty)) {
            Some(why) => {
                let goes_on = self.is_last_shrunk();
                match self
                    .shrunk
                    .last_mut()
                    .filter(|run| goes_on && !halves(run.bytes, new.bytes) && !halves(new.bytes, run.bytes))
                {
                    Some(run) if run.until_ms <= new.time_ms => run.until_ms = new.time_ms,
                    Some(_) | None => self.shrunk.push(Shrunk {
                        from_ms: new.time_ms,
                        until_ms: new.time_ms,
                        bytes: new.bytes,
                    }),
                }
                self.shrunk.drain(..self.shrunk.len().saturating_sub(REMEMBERED_MAX));
                self.hold = Some(why);
            }
            None => {
                let stays = |usual: &SizeSample| {
                    usual.bytes > new.bytes && usual.time_ms.abs_diff(new.time_ms) < MEMORY_MS
                };
                let larger = self.baseline.take().filter(stays).unwrap_or_else(|| new.clone());
                self.baseline = Some(SizeSample {
                    filled: new.filled.clone(),
                    disk_bytes: new.disk_bytes.clone(),
                    ..larger
                });
            }
        }
        self.last = Some(new);
    }

    /// An operator says that the size of the newest backup is right. Earlier backups that were much smaller
    /// still count as shrunk.
    pub(super) fn accept_last_size(&mut self) {
        if self.is_last_shrunk() {
            self.accepted.extend(self.shrunk.pop());
            self.accepted.drain(..self.accepted.len().saturating_sub(REMEMBERED_MAX));
        }
        let room = REMEMBERED_MAX.saturating_sub(self.may_be_empty.len());
        self.may_be_empty.extend(self.emptied.drain(..).take(room));
        (self.baseline, self.hold) = (self.last.clone(), None);
    }

    /// The directories that must not lose their content.
    pub(super) fn watched_folders(&self) -> impl Iterator<Item = &PathBuf> {
        self.baseline.iter().flat_map(|usual| &usual.filled).filter(|path| !self.may_be_empty.contains(*path))
    }

    /// Why nothing may be deleted.
    pub(super) fn deletion_hold_reason(&self) -> Option<&str> {
        self.hold.as_deref()
    }

    pub(super) fn is_shrunk(&self, time_ms: u64) -> bool {
        self.shrunk.iter().any(|run| (run.from_ms..=run.until_ms).contains(&time_ms))
    }

    pub(super) fn is_accepted(&self, time_ms: u64) -> bool {
        self.accepted.iter().any(|run| (run.from_ms..=run.until_ms).contains(&time_ms))
    }

    pub(super) fn is_last_shrunk(&self) -> bool {
        self.last.as_ref().zip(self.shrunk.last()).is_some_and(|(last, run)| run.until_ms == last.time_ms)
    }
}

fn halves(before: u64, now: u64) -> bool {
    (before >= SHRINKS_FROM && now < before / 2) || (before > 0 && now == 0)
}

fn loss(usual: &SizeSample, new: &SizeSample, empty: &[PathBuf]) -> Option<String> {
    let time = time::format_utc_ms(new.time_ms);
    if halves(usual.bytes, new.bytes) {
        let (now, before) = (format_size(new.bytes), format_size(usual.bytes));
        return Some(format!(
            "the backup of {time} has {now}, so it is less than half as large as the one before ({before})"
        ));
    }
    let is_wiped = |(disk, now): &(&PathBuf, &u64)| {
        usual.disk_bytes.get(*disk).is_some_and(|before| halves(*before, **now))
    };
    if let Some((disk, _)) = new.disk_bytes.iter().find(is_wiped) {
        return Some(format!(
            "the disk {} has lost more than half of its data in the backup of {time}",
            disk.display()
        ));
    }
    Some(format!("{} has lost its content in the backup of {time}", empty.first()?.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shrink_holds_until_an_operator_accepts_the_size() {
        // One backup a day with so many MiB. `a`: accepted. `e`: a small directory is empty. The result marks
        // the shrunk ones.
        for (history, shrunk, holds) in [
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
            let (mut sizes, mut times) = (SizeHistory::default(), Vec::new());
            for word in history.split(' ') {
                if word == "a" {
                    sizes.accept_last_size();
                    continue;
                }
                let (time_ms, uploads) =
                    (times.len() as u64 * 24 * 3_600_000, vec![PathBuf::from("/uploads")]);
                let (filled, empty) = if word == "e" {
                    (Vec::new(), sizes.watched_folders().cloned().collect())
                } else {
                    (uploads, Vec::new())
                };
                sizes.record(
                    SizeSample {
                        time_ms,
                        bytes: word.parse().unwrap_or(8) << 20,
                        filled,
                        disk_bytes: BTreeMap::new(),
                    },
                    &empty,
                );
                times.push(time_ms);
            }
            let marks: String =
                times.iter().map(|time| if sizes.is_shrunk(*time) { 's' } else { '.' }).collect();
            assert_eq!(
                (marks.as_str(), sizes.deletion_hold_reason().is_some()),
                (shrunk, holds),
                "{history}"
            );
        }
    }
}
