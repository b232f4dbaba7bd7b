//! What is known of a backup stands in its repository too, as tags or annotations, so that it outlasts the cluster. The ledger has the newest
//! word, until the repository has taken it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use palisade_os::wait;

use super::guest::restore::RUNS;
use super::ledger::Ledger;
use super::tool::{self, Tool};
use super::{BackupHere, Owner, Snapshot, repository};
use crate::job::Stopped;
use crate::run::Run;

/// So long new marks wait for other runs on this host. Otherwise the last of these stores them.
const OTHER_RUNS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROVEN: &str = "palisade-proven";
pub(super) const SHRUNK: &str = "palisade-shrunk";
pub(super) const BY_HAND: &str = "palisade-by-hand";
pub(super) const PINNED: &str = "palisade-pinned";
/// A backup in which files are missing.
pub(super) const INCOMPLETE: &str = "incomplete";

/// The marks of one backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Marks {
    pub(super) proven: bool,
    pub(super) shrunk: bool,
    pub(super) incomplete: bool,
    pub(super) by_hand: bool,
    pub(super) pinned: bool,
}

impl Marks {
    pub(super) fn read(has: impl Fn(&str) -> bool) -> Self {
        Self {
            proven: has(PROVEN),
            shrunk: has(SHRUNK),
            incomplete: has(INCOMPLETE),
            by_hand: has(BY_HAND),
            pinned: has(PINNED),
        }
    }

    /// Each name, and whether the backup has that mark.
    pub(super) fn by_name(self) -> [(&'static str, bool); 5] {
        [
            (PROVEN, self.proven),
            (SHRUNK, self.shrunk),
            (INCOMPLETE, self.incomplete),
            (BY_HAND, self.by_hand),
            (PINNED, self.pinned),
        ]
    }
}

/// A tag gives a snapshot of restic another id. While this file is open, no run on this host changes a mark of the backup.
pub(super) fn hold(backup: &BackupHere) -> Option<File> {
    lock_file(backup).filter(|file| file.lock_shared().is_ok())
}

fn lock_file(backup: &BackupHere) -> Option<File> {
    File::create(Path::new(RUNS).join(format!("marks-{}", backup.settings.name))).ok()
}

/// Whether the repository lacks a change of the marks. Another cluster decides about its own backups.
pub(super) fn is_behind(one: &Snapshot) -> bool {
    one.stored_marks.is_some_and(|stored| {
        stored != wanted(one) && (one.owner == Owner::Own || (stored.proven && one.owner == Owner::Unclaimed))
    })
}

fn wanted(one: &Snapshot) -> Marks {
    Marks {
        proven: one.proven,
        shrunk: one.shrunk,
        incomplete: !one.complete,
        by_hand: one.by_hand,
        pinned: one.pinned.is_some(),
    }
}

/// Writes the changes of the ledger into the repositories. After a failure, the next job of the backup tries again.
pub(super) fn store(backup: &BackupHere, run: &Run<'_>) {
    let stored = Ledger::read(backup).series(backup).repositories;
    let mut tools = tool::all(backup);
    tools.retain(|tool| stored.get(&tool.repository().location).is_some_and(|stored| stored.has_new_marks));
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

fn store_in(backup: &BackupHere, tool: &dyn Tool, run: &Run<'_>) -> Result<(), Stopped> {
    let (ledger, place) = (Ledger::read(backup), &tool.repository().location);
    let mut all = repository::list(backup, tool, &ledger, run)?;
    let mut changes: BTreeMap<Marks, Vec<Snapshot>> = BTreeMap::new();
    for one in all.iter().filter(|one| is_behind(one) && !tool.repository().append_only) {
        changes.entry(wanted(one)).or_default().push(one.clone());
    }
    if !changes.is_empty() {
        changes.iter().try_for_each(|(marks, snapshots)| tool.mark(snapshots, *marks, run))?;
        all = repository::list(backup, tool, &ledger, run)?;
    }
    let is_left = !changes.is_empty() && all.iter().any(is_behind);
    Ledger::change(backup, None, |ledger| {
        ledger.stored_mut(backup, place).has_new_marks = is_left;
        if backup.workload.is_some() {
            ledger.note_listed(backup, place, &all);
        }
    })?;
    if is_left { Err("it has not taken the marks".to_owned().into()) } else { Ok(()) }
}
