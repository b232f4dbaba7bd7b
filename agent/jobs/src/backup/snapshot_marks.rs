//! Stores properties of snapshots, such as "pinned" or "restore tested", in the repository itself.
//!
//! These *marks* are restic tags or pgBackRest annotations, so they survive the loss of the whole cluster. A
//! change is first made in the ledger (the cluster's shared record of a backup), which takes precedence until
//! the repository has been updated.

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

/// How long to wait for other jobs on this host to release their lock on the marks. After that, the last of
/// those jobs to finish stores the pending changes.
const OTHER_RUNS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RESTORE_TESTED_MARK: &str = "palisade-proven";
pub(super) const SHRUNK_MARK: &str = "palisade-shrunk";
pub(super) const MANUAL_MARK: &str = "palisade-by-hand";
pub(super) const PINNED_MARK: &str = "palisade-pinned";
/// Marks a snapshot in which files are missing.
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
    pub(super) fn from_lookup(has_mark: impl Fn(&str) -> bool) -> Self {
        Self {
            restore_tested: has_mark(RESTORE_TESTED_MARK),
            shrunk: has_mark(SHRUNK_MARK),
            incomplete: has_mark(INCOMPLETE_MARK),
            manual: has_mark(MANUAL_MARK),
            pinned: has_mark(PINNED_MARK),
        }
    }

    /// Returns the name of each mark, and whether it is set.
    pub(super) fn named_flags(self) -> [(&'static str, bool); 5] {
        [
            (RESTORE_TESTED_MARK, self.restore_tested),
            (SHRUNK_MARK, self.shrunk),
            (INCOMPLETE_MARK, self.incomplete),
            (MANUAL_MARK, self.manual),
            (PINNED_MARK, self.pinned),
        ]
    }
}

/// Keeps all runs on this host from changing the backup's marks until the returned file is closed. Readers
/// need this because changing a tag gives a restic snapshot a new id.
pub(super) fn lock_marks(backup: &LocalBackup) -> Option<File> {
    open_lock_file(backup).filter(|file| file.lock_shared().is_ok())
}

fn open_lock_file(backup: &LocalBackup) -> Option<File> {
    File::create(Path::new(RUNTIME_FOLDER).join(format!("marks-{}", backup.settings.name))).ok()
}

/// Whether the marks in the repository have to be updated. Marks are changed only on this cluster's
/// snapshots, and on those of unknown origin (`Unclaimed`) that are marked as restore tested.
pub(super) fn has_unstored_marks(snapshot: &BackupSnapshot) -> bool {
    let Some(stored) = snapshot.stored_marks else { return false };
    let may_change = snapshot.owner == SnapshotOwner::Own
        || (stored.restore_tested && snapshot.owner == SnapshotOwner::Unclaimed);
    may_change && stored != desired_marks(snapshot)
}

fn desired_marks(snapshot: &BackupSnapshot) -> SnapshotMarks {
    SnapshotMarks {
        restore_tested: snapshot.restore_tested,
        shrunk: snapshot.shrunk,
        incomplete: !snapshot.complete,
        manual: snapshot.manual,
        pinned: snapshot.pin_note.is_some(),
    }
}

/// Writes the pending changes from the ledger to the repositories. After a failure, the backup's next job
/// tries again.
pub(super) fn store(backup: &LocalBackup, run: &JobRun<'_>) {
    let states = BackupLedger::read(backup).series(backup).repositories;
    let mut tools = tool::tools_for(backup);
    tools
        .retain(|tool| states.get(&tool.repository().location).is_some_and(|state| state.has_unstored_marks));

    let Some(lock_file) = open_lock_file(backup) else { return };
    if tools.is_empty()
        || !wait::until_true(OTHER_RUNS_TIMEOUT, POLL_INTERVAL, || lock_file.try_lock().is_ok())
    {
        return;
    }
    for tool in tools {
        if let Err(error) = store_in_repository(backup, tool.as_ref(), run) {
            eprintln!(
                "warning: {} does not yet record which backups are tested, pinned, shrunk or incomplete: {error}",
                tool.repository().location
            );
        }
    }
}

fn store_in_repository(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let ledger = BackupLedger::read(backup);
    let location = &tool.repository().location;
    let mut snapshots = repository::list_snapshots(backup, tool, &ledger, run)?;
    // An unchecked snapshot may still pass its check on another host, and a stored mark would outlast that.
    let state = ledger.series(backup).repositories.remove(location).unwrap_or_default();
    let unchecked = state.find_unchecked(&snapshots).and_then(|index| snapshots.get(index));
    let unchecked_time = unchecked.map(|snapshot| snapshot.time);
    let needs_update =
        |snapshot: &BackupSnapshot| has_unstored_marks(snapshot) && Some(snapshot.time) != unchecked_time;

    let mut changes: BTreeMap<SnapshotMarks, Vec<BackupSnapshot>> = BTreeMap::new();
    for snapshot in
        snapshots.iter().filter(|snapshot| needs_update(snapshot) && !tool.repository().append_only)
    {
        changes.entry(desired_marks(snapshot)).or_default().push(snapshot.clone());
    }
    if !changes.is_empty() {
        for (marks, group) in &changes {
            tool.set_marks(group, *marks, run)?;
        }
        snapshots = repository::list_snapshots(backup, tool, &ledger, run)?;
    }

    let is_still_pending = !changes.is_empty() && snapshots.iter().any(needs_update);
    BackupLedger::update(backup, None, |ledger| {
        ledger.repository_entry_mut(backup, location).has_unstored_marks = is_still_pending;
        if backup.workload.is_some() {
            ledger.record_listing(backup, location, &snapshots);
        }
    })?;
    if is_still_pending { Err("it did not store the marks".to_owned().into()) } else { Ok(()) }
}
