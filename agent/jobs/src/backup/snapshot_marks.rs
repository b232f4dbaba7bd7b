//! What is known of a backup stands in its repository too, as tags or annotations, so that it outlasts the
//! cluster. The ledger has the newest word, until the repository has taken it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use palisade_os::wait;

use super::guest::restore::RUNTIME_FOLDER;
use super::ledger::BackupLedger;
use super::tool::{self, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, repository};
use crate::job::JobError;
use crate::run::JobRun;

/// So long new marks wait for other runs on this host. Otherwise the last of these stores them.
const OTHER_RUNS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROVEN: &str = "palisade-proven";
pub(super) const SHRUNK_MARK: &str = "palisade-shrunk";
pub(super) const MANUAL_MARK: &str = "palisade-by-hand";
pub(super) const PINNED_MARK: &str = "palisade-pinned";
/// A backup in which files are missing.
pub(super) const INCOMPLETE_MARK: &str = "incomplete";

/// The marks of one backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SnapshotMarks {
    pub(super) restore_tested: bool,
    pub(super) shrunk: bool,
    pub(super) incomplete: bool,
    pub(super) manual: bool,
    pub(super) pinned: bool,
}

impl SnapshotMarks {
    pub(super) fn from_lookup(has: impl Fn(&str) -> bool) -> Self {
        Self {
            restore_tested: has(PROVEN),
            shrunk: has(SHRUNK_MARK),
            incomplete: has(INCOMPLETE_MARK),
            manual: has(MANUAL_MARK),
            pinned: has(PINNED_MARK),
        }
    }

    /// Each name, and whether the backup has that mark.
    pub(super) fn named_flags(self) -> [(&'static str, bool); 5] {
        [
            (PROVEN, self.restore_tested),
            (SHRUNK_MARK, self.shrunk),
            (INCOMPLETE_MARK, self.incomplete),
            (MANUAL_MARK, self.manual),
            (PINNED_MARK, self.pinned),
        ]
    }
}

/// A tag gives a snapshot of restic another id. While this file is open, no run on this host changes a mark
/// of the backup.
pub(super) fn lock_marks(backup: &LocalBackup) -> Option<File> {
    lock_file(backup).filter(|file| file.lock_shared().is_ok())
}

fn lock_file(backup: &LocalBackup) -> Option<File> {
    File::create(Path::new(RUNTIME_FOLDER).join(format!("marks-{}", backup.settings.name))).ok()
}

/// Whether the repository lacks a change of the marks. Another cluster decides about its own backups.
pub(super) fn has_unstored_marks(one: &BackupSnapshot) -> bool {
    one.stored_marks.is_some_and(|stored| {
        stored != wanted(one)
            && (one.owner == SnapshotOwner::Own
                || (stored.restore_tested && one.owner == SnapshotOwner::Unclaimed))
    })
}

fn wanted(one: &BackupSnapshot) -> SnapshotMarks {
    SnapshotMarks {
        restore_tested: one.restore_tested,
        shrunk: one.shrunk,
        incomplete: !one.complete,
        manual: one.manual,
        pinned: one.pin_note.is_some(),
    }
}

/// Writes the changes of the ledger into the repositories. After a failure, the next job of the backup tries
/// again.
pub(super) fn store(backup: &LocalBackup, run: &JobRun<'_>) {
    let stored = BackupLedger::read(backup).series(backup).repositories;
    let mut tools = tool::tools_for(backup);
    tools.retain(|tool| {
        stored.get(&tool.repository().location).is_some_and(|stored| stored.has_unstored_marks)
    });
    let is_free =
        |file: &File| wait::until_true(OTHER_RUNS_TIMEOUT, POLL_INTERVAL, || file.try_lock().is_ok());
    let Some(_alone) = lock_file(backup).filter(|file| !tools.is_empty() && is_free(file)) else { return };
    for tool in tools {
        if let Err(why) = store_in(backup, tool.as_ref(), run) {
            eprintln!(
                "warning: {} does not say yet which backups are tested, pinned, shrunk or incomplete: {why}",
                tool.repository().location
            );
        }
    }
}

fn store_in(backup: &LocalBackup, tool: &dyn RepositoryTool, run: &JobRun<'_>) -> Result<(), JobError> {
    let (ledger, place) = (BackupLedger::read(backup), &tool.repository().location);
    let mut all = repository::list_snapshots(backup, tool, &ledger, run)?;
    let mut changes: BTreeMap<SnapshotMarks, Vec<BackupSnapshot>> = BTreeMap::new();
    for one in all.iter().filter(|one| has_unstored_marks(one) && !tool.repository().append_only) {
        changes.entry(wanted(one)).or_default().push(one.clone());
    }
    if !changes.is_empty() {
        changes.iter().try_for_each(|(marks, snapshots)| tool.set_marks(snapshots, *marks, run))?;
        all = repository::list_snapshots(backup, tool, &ledger, run)?;
    }
    let is_left = !changes.is_empty() && all.iter().any(has_unstored_marks);
    BackupLedger::update(backup, None, |ledger| {
        ledger.repository_entry_mut(backup, place).has_unstored_marks = is_left;
        if backup.workload.is_some() {
            ledger.record_listing(backup, place, &all);
        }
    })?;
    if is_left { Err("it has not taken the marks".to_owned().into()) } else { Ok(()) }
}
