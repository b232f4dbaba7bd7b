//! Deletes the backups that the retention policy no longer needs, and verifies that exactly those are gone.
//!
//! [`super::retention`] selects the backups. This module also builds the warnings that explain why nothing is
//! being deleted. The *ledger* is the cluster's shared record of a backup. It lists the backups that an
//! operator has pinned, and has an *inventory* of the backups that each repository should contain.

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

/// The maximum number of deleted backups named in one audit record, and in the summary of a run.
const NAMES_PER_MESSAGE: usize = 8;
const SECONDS_PER_DAY: u64 = 24 * 3600;
/// A locked repository causes no warning if it was last pruned at most this many days ago.
const LOCK_GRACE_DAYS: u64 = 2;

/// Applies the retention policy to one repository.
///
/// `snapshots` lists the repository's backups. The deleted ones are removed from the list and named in
/// `summary`. Callers report an error as a warning, because it does not affect the new backup.
pub(super) fn run(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    snapshots: &mut Vec<BackupSnapshot>,
    ledger: &BackupLedger,
    summary: &mut String,
    run: &JobRun<'_>,
) -> Result<(), JobError> {
    let series = ledger.series(backup);
    let Some(policy) = backup.settings.retention else { return Ok(()) };
    if series.sizes.deletion_hold_reason().is_some() || is_being_read(backup) {
        return Ok(());
    }

    run.report_step("deleting old backups");
    let add_context = |error: JobError| error.with_prefix("old backups were not deleted");
    // The ledger is read again, because an operator may have pinned a backup since the run began.
    *snapshots = BackupLedger::read(backup).annotate_snapshots(backup, std::mem::take(snapshots));
    let mut outdated = retention::find_outdated(snapshots, &policy, &series, SystemTime::now());
    if !outdated.is_empty() {
        outdated.exclude(&tool.backups_needed_for_wal(run).map_err(add_context)?);
    }
    let location = &tool.repository().location;
    let today = time::unix_seconds(SystemTime::now()) / SECONDS_PER_DAY;
    let was_pruned_recently =
        run.history.borrow().pruned_day.get(location).is_some_and(|day| day + LOCK_GRACE_DAYS >= today);

    let expects_deletions = !outdated.is_empty() && !tool.repository().append_only;
    if expects_deletions {
        // The backups are removed from the inventory first, so that no host reports them as vanished. If the
        // deletion fails, the next run adds them again. A failure to update the ledger, for example on a full
        // disk, must not prevent the deletion.
        let updated = BackupLedger::update(backup, None, |ledger| {
            let state = ledger.repository_entry_mut(backup, location);
            for inventory in state.inventories.values_mut() {
                inventory.forget(&outdated);
            }
        });
        if let Err(error) = updated {
            eprintln!("warning: {error}");
        }
    }

    let deletion_result = match tool.delete(&outdated, run) {
        // Another backup in this repository is being made or read. The lock is reported only if it has
        // prevented pruning for days.
        Err(JobError::Failed(failure))
            if failure.cause == JobFailureCause::Locked
                && was_pruned_recently
                && !run.is_requested_by_operator =>
        {
            return Ok(());
        }
        result => result.map_err(add_context),
    };
    if !expects_deletions {
        return deletion_result;
    }

    // The repository is listed even after a failure, because the tool may have deleted some backups.
    let remaining = match tool.snapshots(run) {
        Ok(remaining) => remaining,
        Err(error) => return deletion_result.and(Err(error)),
    };
    let verification_result = verify_deletion(snapshots, &outdated, &remaining);
    let remaining_ids = ids_of(&remaining);
    snapshots.retain(|snapshot| remaining_ids.contains(&snapshot.id));
    let deleted: Vec<&BackupSnapshot> =
        outdated.iter().filter(|snapshot| !remaining_ids.contains(&snapshot.id)).collect();
    let report_result = report_deleted(backup, location, &deleted, summary);

    deletion_result?;
    verification_result?;
    Ok(report_result?)
}

/// Names the deleted backups in the summary of the run and in the audit log.
fn report_deleted(
    backup: &LocalBackup,
    location: &str,
    deleted: &[&BackupSnapshot],
    summary: &mut String,
) -> Result<(), String> {
    let names: Vec<String> = deleted
        .iter()
        .map(|snapshot| format!("{} of {}", snapshot.short_id(), time::format_utc(snapshot.time)))
        .collect();
    if let Some(first) = names.chunks(NAMES_PER_MESSAGE).next() {
        *summary += &format!(". Retention has deleted {}", first.join(", "));
    }
    if names.len() > NAMES_PER_MESSAGE {
        *summary += &format!(", and {} more listed in the audit log", names.len() - NAMES_PER_MESSAGE);
    }

    let name = &backup.settings.name;
    for batch in names.chunks(NAMES_PER_MESSAGE) {
        backup.write_to_journal(&format!(
            "the retention of backup {name} has deleted from {location}: {}",
            batch.join(", ")
        ))?;
    }
    Ok(())
}

/// Returns a warning if a backup is dated in the future.
pub(super) fn future_date_warning(snapshots: &[BackupSnapshot]) -> Option<String> {
    let future = snapshots
        .iter()
        .rfind(|snapshot| snapshot.owner != SnapshotOwner::OtherCluster && snapshot.age().is_none())?;
    let effect = if future.owner == SnapshotOwner::Own { ", so no old backups are deleted" } else { "" };
    Some(format!(
        "backup {} is dated {}, in the future{effect}. Correct the clock of this host, or delete that backup",
        future.short_id(),
        time::format_utc(future.time)
    ))
}

/// Checks that the outdated backups are gone, and that all other backups of this cluster still exist.
fn verify_deletion(
    before: &[BackupSnapshot],
    outdated: &[BackupSnapshot],
    after: &[BackupSnapshot],
) -> Result<(), String> {
    let outdated_ids = ids_of(outdated);
    let remaining_ids = ids_of(after);
    let is_unexpected = |snapshot: &&BackupSnapshot| {
        let should_remain = !outdated_ids.contains(&snapshot.id);
        snapshot.owner == SnapshotOwner::Own && remaining_ids.contains(&snapshot.id) != should_remain
    };
    match before.iter().find(is_unexpected) {
        None => Ok(()),
        Some(snapshot) if remaining_ids.contains(&snapshot.id) => Err(format!(
            "old backups were not deleted: the repository still lists {}. Check that this host has permission to delete there",
            snapshot.short_id()
        )),
        Some(snapshot) => Err(format!(
            "backup {} should have been kept, but disappeared after old backups were deleted. Check the program that deletes them",
            snapshot.short_id()
        )),
    }
}

fn ids_of(snapshots: &[BackupSnapshot]) -> BTreeSet<&String> {
    snapshots.iter().map(|snapshot| &snapshot.id).collect()
}

/// Returns the warning that every run repeats after a backup has shrunk sharply, until an operator accepts
/// the new size.
pub(super) fn shrink_warning(backup: &LocalBackup, ledger: &BackupLedger) -> Option<JobFailure> {
    let sizes = ledger.series(backup).sizes;
    let name = &backup.settings.name;
    let hint = if sizes.is_last_shrunk() {
        "Check that no data is missing, and that its file systems are mounted. If the size is right, run"
    } else {
        "The newest backup has its usual size again. To resume deleting, run"
    };
    let text = format!(
        "{}, so no old backups are deleted. {hint} `palisade backup accept {name}`",
        sizes.deletion_hold_reason()?
    );
    Some(JobFailure::new(JobFailureCause::BackupShrank, text))
}

/// Returns an addition to the summary if there are backups that cannot be attributed to this cluster. Such
/// backups never expire unless an operator adopts them.
pub(super) fn describe_unclaimed(backup: &LocalBackup, snapshots: &[BackupSnapshot]) -> String {
    let count = snapshots.iter().filter(|snapshot| snapshot.owner == SnapshotOwner::Unclaimed).count();
    if count == 0 || backup.settings.retention.is_none() {
        return String::new();
    }
    format!(
        ". Earlier backups that will not expire until you run `palisade backup adopt {}`: {count}",
        backup.settings.name
    )
}

/// Whether a job on this host may be reading old backups. If so, deletion is left to the next run.
fn is_being_read(backup: &LocalBackup) -> bool {
    backup.is_job_running(BackupTask::RestoreTest)
        || backup.is_job_running(BackupTask::VerifyRepository)
        || JobFiles(RESTORE_JOB).is_running()
        || backup.check_no_live_restore().is_err()
}
