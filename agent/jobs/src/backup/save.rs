//! The job `backup-NAME`: makes a backup in each repository, and deletes the old ones.

use std::path::PathBuf;
use std::time::Duration;

use palisade_client::jobs::{JobFiles, ms};
use palisade_client::span;
use palisade_core::config::BackupTask;

use super::restore::RESTORE;
use super::tool::{Snapshot, Tool};
use super::{BackupHere, size};
use crate::job::{Stopped, Succeeded};
use crate::run::Run;
use crate::{disks, time};

/// The step in which the data is read.
pub(super) const SAVING: &str = "saving";
/// Below this size, a backup halves when a single file is tidied up.
const SHRINKS_FROM: u64 = 64 << 10;

pub(super) fn run(backup: &BackupHere, run: &Run<'_>) -> Result<Succeeded, Stopped> {
    let own = run.memory.borrow().saved.clone();
    let mut is_first = true;
    backup.with_each(|tool| save(backup, tool, own.as_ref(), std::mem::take(&mut is_first), run))
}

/// `own`: the last backup that this host has made in the first repository, and its size.
fn save(
    backup: &BackupHere,
    tool: &dyn Tool,
    own: Option<&(String, u64)>,
    is_first: bool,
    run: &Run<'_>,
) -> Result<Succeeded, Stopped> {
    check(tool, run).map_err(|why| format!("nothing was saved: {why}"))?;
    run.step("asking the repository");
    let earlier = tool.snapshots(run)?;
    let last = earlier.iter().rfind(|one| one.complete && one.age().is_some());
    // The repository is the only memory that all hosts share. The next run of this host is never quite an interval after its own backup.
    let every = Duration::from_millis(backup.settings.schedule.longest().0);
    if let Some(age) = last.and_then(Snapshot::age).filter(|age| !run.is_asked && *age < every.mul_f32(0.9)) {
        let result =
            format!("the last backup was made {} ago, so the next one is not due yet", span(ms(age)));
        return Ok(Succeeded { done_ago: Some(age), ..result.into() });
    }
    let known = |last: &Snapshot| own.filter(|(id, _)| last.id.starts_with(id)).map(|(_, bytes)| *bytes);
    let before =
        last.filter(|_| is_first).and_then(|last| known(last).or_else(|| tool.bytes(last, run))).unwrap_or(0);

    run.count(SAVING, 0, 0);
    let saved = tool.save(&earlier, run)?;
    if is_first {
        run.memory.borrow_mut().saved = Some((saved.id.clone(), saved.bytes));
    }
    let new = saved.new_bytes.map(|bytes| format!(", of which {} are new", size(bytes))).unwrap_or_default();
    let result = format!("saved {} in snapshot {}{new}", size(saved.bytes), saved.id);

    // In both cases, `keep` could delete the good backups and keep the wrong ones.
    let warning = if before >= SHRINKS_FROM && saved.bytes < before / 2 {
        Some(format!(
            "the backup has {}, so it is less than half as large as the one before ({}). Check that no data is missing, and that its file systems are mounted",
            size(saved.bytes),
            size(before)
        ))
    } else if let Some(future) = earlier.iter().find(|one| one.age().is_none()) {
        Some(format!(
            "backup {} is dated {}, in the future, so no old backups are deleted. Correct the clock of this host, or delete that backup",
            future.short_id(),
            time::shown(future.time)
        ))
    } else if let Some(keep) = backup.settings.keep.as_ref().filter(|_| !is_being_read(backup)) {
        run.step("deleting old backups");
        tool.delete(&super::keep::outdated(&tool.snapshots(run)?, keep), run)
            .err()
            .map(|why| format!("old backups were not deleted: {why}"))
    } else {
        None
    };
    Ok(Succeeded { warning, ..result.into() })
}

/// These read without a lock, so the next backup deletes what is too old.
fn is_being_read(backup: &BackupHere) -> bool {
    backup.runs(BackupTask::Prove) || backup.runs(BackupTask::Verify) || JobFiles(RESTORE).runs()
}

/// Why the backup would be worth nothing, or less than it seems.
fn check(tool: &dyn Tool, run: &Run<'_>) -> Result<(), Stopped> {
    let sources = tool.sources(run)?;
    are_there(&sources)?;
    let Some(directory) = tool.repository().directory() else { return Ok(()) };
    let there = directory.ancestors().find(|folder| folder.exists()).unwrap_or(directory);
    match sources.iter().find(|path| disks::share_one(there, path).unwrap_or(false)) {
        Some(path) => Err(format!(
            "the repository {} is on the same disk as {}: if the disk breaks, both are lost. Use a repository on another disk, or better on another machine",
            directory.display(),
            path.display()
        ).into()),
        None => Ok(()),
    }
}

/// Tools end with status 0 if only some of their paths are missing.
pub(super) fn are_there(paths: &[PathBuf]) -> Result<(), String> {
    for path in paths {
        let shown = path.display();
        let file = path.symlink_metadata().map_err(|error| {
            format!("{shown} is missing: {error}. Correct cluster.toml, or mount the file system")
        })?;
        if file.is_symlink() {
            return Err(format!(
                "{shown} is a symbolic link, of which only the link would be saved. Write the path to which the link leads"
            ));
        }
    }
    Ok(())
}
