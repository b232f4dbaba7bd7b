//! Deletes the backups that `keep` has found outdated, and looks afterwards that just these are gone.

use std::collections::BTreeSet;
use std::time::SystemTime;

use palisade_client::jobs::{JobFailureCause, JobFiles};
use palisade_config::BackupTask;

use super::ledger::BackupLedger;
use super::restore::RESTORE_JOB;
use super::tool::RepositoryTool;
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, retention};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// So many deleted backups are named in one record, and in the result of a run.
const NAMED_MAX: usize = 8;

/// `all` are the backups of the repository, and lose those that are deleted. The `result` of the run gets a sentence about these. An error
/// is a warning of a backup that has succeeded.
pub(super) fn run(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    all: &mut Vec<BackupSnapshot>,
    ledger: &BackupLedger,
    result: &mut String,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let series = ledger.series(backup);
    let Some(keep) = backup.settings.retention else { return Ok(()) };
    if series.sizes.deletion_hold_reason().is_some() || is_being_read(backup) {
        return Ok(());
    }
    run.report_step("deleting old backups");
    let undeleted = |why: JobError| why.with_prefix("old backups were not deleted");
    // An operator may have pinned one while another repository got its backup.
    *all = BackupLedger::read(backup).annotate_snapshots(backup, std::mem::take(all));
    let mut outdated = retention::find_outdated(all, &keep, &series, SystemTime::now());
    if !outdated.is_empty() {
        outdated.exclude(&tool.backups_needed_for_wal(run).map_err(undeleted)?);
    }
    let today = time::unix_seconds(SystemTime::now()) / (24 * 3600);
    let may_wait =
        run.history.borrow().pruned_day.get(&tool.repository().location).is_some_and(|day| day + 2 >= today);
    if !outdated.is_empty() && !tool.repository().append_only {
        // No host is to miss these backups. If they stay, the next backup expects them again. A full disk must not prevent the deletion.
        let noted = BackupLedger::update(backup, None, |ledger| {
            let stored = ledger.repository_entry_mut(backup, &tool.repository().location);
            for inventory in stored.inventories.values_mut() {
                inventory.forget(&outdated);
            }
        });
        if let Err(why) = noted {
            eprintln!("warning: {why}");
        }
    }
    let deleted = match tool.delete(&outdated, run) {
        // Another backup in this repository is being made or read. That is worth an alarm only if it lasts for days.
        Err(JobError::Failed(why))
            if why.cause == JobFailureCause::Locked && may_wait && !run.is_requested_by_operator =>
        {
            return Ok(());
        }
        deleted => deleted.map_err(undeleted),
    };
    if outdated.is_empty() || tool.repository().append_only {
        return deleted;
    }
    // A tool that has failed may have deleted some.
    let after = match tool.snapshots(run) {
        Ok(after) => after,
        Err(why) => return deleted.and(Err(why)),
    };
    let compared = compare(all, &outdated, &after);
    let after: BTreeSet<&String> = after.iter().map(|one| &one.id).collect();
    all.retain(|one| after.contains(&one.id));
    let gone: Vec<&BackupSnapshot> = outdated.iter().filter(|one| !after.contains(&one.id)).collect();
    let recorded = tell_deleted(backup, &tool.repository().location, &gone, result);
    deleted?;
    Ok(compared.and(recorded)?)
}

fn tell_deleted(
    backup: &LocalBackup,
    place: &str,
    gone: &[&BackupSnapshot],
    result: &mut String,
) -> Result<(), String> {
    let names: Vec<String> =
        gone.iter().map(|one| format!("{} of {}", one.short_id(), time::format_utc(one.time))).collect();
    if let Some(first) = names.chunks(NAMED_MAX).next() {
        *result += &format!(". Retention has deleted {}", first.join(", "));
    }
    if names.len() > NAMED_MAX {
        *result += &format!(", and {} more, which the audit log names", names.len() - NAMED_MAX);
    }
    names.chunks(NAMED_MAX).try_for_each(|some| {
        let name = &backup.settings.name;
        backup.write_to_journal(&format!(
            "the retention of backup {name} has deleted from {place}: {}",
            some.join(", ")
        ))
    })
}

/// The warning about a backup that is dated in the future.
pub(super) fn future_date_warning(all: &[BackupSnapshot]) -> Option<String> {
    let future = all.iter().rfind(|one| one.owner != SnapshotOwner::OtherCluster && one.age().is_none())?;
    let effect = if future.owner == SnapshotOwner::Own { ", so no old backups are deleted" } else { "" };
    Some(format!(
        "backup {} is dated {}, in the future{effect}. Correct the clock of this host, or delete that backup",
        future.short_id(),
        time::format_utc(future.time)
    ))
}

fn compare(
    before: &[BackupSnapshot],
    outdated: &[BackupSnapshot],
    after: &[BackupSnapshot],
) -> Result<(), String> {
    let ids =
        |snapshots: &[BackupSnapshot]| snapshots.iter().map(|one| one.id.clone()).collect::<BTreeSet<_>>();
    let (outdated, after) = (ids(outdated), ids(after));
    match before
        .iter()
        .find(|one| one.owner == SnapshotOwner::Own && outdated.contains(&one.id) == after.contains(&one.id))
    {
        None => Ok(()),
        Some(one) if after.contains(&one.id) => Err(format!(
            "old backups were not deleted: the repository still lists {}. Check that this host may delete there",
            one.short_id()
        )),
        Some(one) => Err(format!(
            "backup {} was to be kept, but is gone after old backups were deleted. Check the program that deletes them",
            one.short_id()
        )),
    }
}

/// The warning of every run, from a shrink until an operator accepts the size.
pub(super) fn shrink_warning(backup: &LocalBackup, ledger: &BackupLedger) -> Option<JobFailure> {
    let (sizes, name) = (ledger.series(backup).sizes, &backup.settings.name);
    let way_out = match sizes.is_last_shrunk() {
        true => {
            "Check that no data is missing, and that its file systems are mounted. If the size is right, run"
        }
        false => "The newest backup has its usual size again. To go on deleting, run",
    };
    let text = format!(
        "{}, so no old backups are deleted. {way_out} `palisade backup accept {name}`",
        sizes.deletion_hold_reason()?
    );
    Some(JobFailure::new(JobFailureCause::BackupShrank, text))
}

/// Tells of the backups that would expire if they were adopted.
pub(super) fn describe_unclaimed(backup: &LocalBackup, all: &[BackupSnapshot]) -> String {
    match all.iter().filter(|one| one.owner == SnapshotOwner::Unclaimed).count() {
        count if count == 0 || backup.settings.retention.is_none() => String::new(),
        count => format!(
            ". Earlier backups that do not expire until `palisade backup adopt {}` has run: {count}",
            backup.settings.name
        ),
    }
}

/// While one of these reads, the next backup deletes what is too old.
fn is_being_read(backup: &LocalBackup) -> bool {
    backup.is_job_running(BackupTask::RestoreTest)
        || backup.is_job_running(BackupTask::VerifyRepository)
        || JobFiles(RESTORE_JOB).is_running()
        || backup.check_no_live_restore().is_err()
}
