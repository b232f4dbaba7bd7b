//! Identifies, lists and creates the repositories of a backup.
//!
//! A location alone does not identify a repository, because an empty mount point or another disk may be at
//! the same path. The id of each repository is therefore compared with those in the *ledger*, the cluster's
//! shared record of a backup.

use std::path::{Path, PathBuf};

use palisade_client::jobs::{JobFailureCause, JobFiles};
use palisade_config::{BackupTask, Repository};
use palisade_os::host;

use super::ledger::{BackupLedger, RepositoryVerdict};
use super::tool::restic::ReadLock;
use super::tool::{self, RepositoryIdentity, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, sources};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::mounts::{MountLayout, resolve_path};
use crate::run::JobRun;

/// Returns the identity of the repository. Fails unless it is known to hold this cluster's backups.
pub(super) fn check_known(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<RepositoryIdentity, JobError> {
    let identity = identify(backup, tool, ledger, run)?;
    match unknown_repository_reason(&identity, backup, tool.repository(), ledger) {
        Some(reason) => Err(reason.into()),
        None => Ok(identity),
    }
}

/// Returns the identity of the repository, which may be an unknown one. Fails if the repository is missing.
/// An unknown repository also counts as missing if its mount point has changed, since the file system with
/// the expected repository is then probably not mounted.
pub(super) fn identify(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<RepositoryIdentity, JobError> {
    ledger.check_format()?;
    let identity = tool.identity(run)?;
    let repository = tool.repository();

    let state = ledger.series(backup).repositories.remove(&repository.location);
    let last_mount_point = state.and_then(|state| state.last_mount_point);
    let has_mount_changed = || last_mount_point.is_some() && last_mount_point != mount_point(repository);
    if identity == RepositoryIdentity::Missing
        || (!is_known(&identity, backup, repository, ledger) && has_mount_changed())
    {
        return Err(missing_message(backup, repository, ledger).into());
    }
    Ok(identity)
}

/// Returns the mount point of the file system that holds a repository's directory.
pub(super) fn mount_point(repository: &Repository) -> Option<PathBuf> {
    Some(MountLayout::read().ok()?.mount_point_of(&resolve_path(repository.local_directory()?)))
}

/// Returns a message for the operator if the repository is not a known one.
pub(super) fn unknown_repository_reason(
    identity: &RepositoryIdentity,
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> Option<String> {
    if is_known(identity, backup, repository, ledger) {
        return None;
    }
    Some(format!(
        "the repository at {} is not the one that has the earlier backups. Check that the right share or disk is mounted there. To use this repository too, run `palisade backup adopt {}`",
        repository.location, backup.settings.name
    ))
}

/// Whether the repository is accepted at its location. The first one found there is always
/// accepted.
pub(super) fn is_known(
    identity: &RepositoryIdentity,
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> bool {
    let ids =
        ledger.series(backup).repositories.remove(&repository.location).unwrap_or_default().repository_ids;
    ids.is_empty() || matches!(identity, RepositoryIdentity::Id(id) if ids.contains(id))
}

/// Returns a mount point at or above `path` that is listed in /etc/fstab, but is not mounted.
fn find_unmounted_ancestor(path: &Path) -> Result<Option<PathBuf>, String> {
    let mounted = host::mounts()?;
    let is_mounted = |point: &PathBuf| {
        let point = point.canonicalize().unwrap_or_else(|_| point.clone());
        point.parent().is_none() || mounted.iter().any(|mount| mount.mount_point == point)
    };
    Ok(host::fstab_mount_points()?.into_iter().find(|point| path.starts_with(point) && !is_mounted(point)))
}

/// Returns the reason, if any, to believe that a missing repository exists but is unavailable.
pub(super) fn unavailable_reason(
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> Option<String> {
    let location = &repository.location;
    if let Some(directory) = repository.local_directory() {
        match find_unmounted_ancestor(directory) {
            Ok(None) => {}
            Ok(Some(point)) => {
                return Some(format!(
                    "the repository {location} is on {}, which is not mounted. Run `mount {}`",
                    point.display(),
                    point.display()
                ));
            }
            Err(error) => {
                return Some(format!(
                    "the repository {location} may be on a file system that is not mounted: {error}"
                ));
            }
        }
    }

    if !ledger.series(backup).repositories.contains_key(location) {
        return None;
    }
    let name = &backup.settings.name;
    Some(format!(
        "the repository {location}, which has the earlier backups, is missing on this host. If it is on a share or a disk, mount it. If it is lost for good, run `palisade backup run {name} --init --anew`"
    ))
}

/// Returns the reason, if any, why a missing repository must not be created.
fn creation_obstacle(backup: &LocalBackup, repository: &Repository, ledger: &BackupLedger) -> Option<String> {
    if let Some(reason) = unavailable_reason(backup, repository, ledger) {
        return Some(reason);
    }
    // The backup's `before` hook may mount the source paths. If there is such a hook, the disks that the
    // paths are on now may not be the ones that get backed up.
    match sources::check_separate_storage(&backup.paths, repository) {
        Err(reason) if backup.settings.pre_command.is_none() => Some(reason),
        Ok(()) | Err(_) => None,
    }
}

/// Returns the error message for a missing repository.
pub(super) fn missing_message(
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> String {
    creation_obstacle(backup, repository, ledger).unwrap_or_else(|| {
        format!(
            "the repository {} does not exist. If it is on a share or a disk, mount it. If it is new, run `palisade backup run {} --init`",
            repository.location, backup.settings.name
        )
    })
}

/// Lists the snapshots in a repository, oldest first, annotated with what the ledger knows about them.
pub(super) fn list_snapshots(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<Vec<BackupSnapshot>, JobError> {
    ledger.check_format()?;
    let mut snapshots = tool.snapshots(run)?;
    // Version 0.3 recorded passed restore tests only in the record of their job.
    let passed_tests = JobFiles(&BackupTask::RestoreTest.job_name(&backup.settings.name))
        .read_record()
        .unwrap_or_default()
        .history
        .passed_restore_tests;
    for snapshot in snapshots
        .iter_mut()
        .filter(|snapshot| snapshot.origin.is_none() && snapshot.owner == SnapshotOwner::Unclaimed)
    {
        snapshot.restore_tested |= passed_tests.iter().any(|test| test.snapshot == snapshot.short_id());
    }
    Ok(ledger.annotate_snapshots(backup, snapshots))
}

/// Runs `read`, and records in the ledger if it finds the repository damaged. A broken connection can look
/// like damage, so `read` is called a second time after such a failure, and must then start from scratch.
pub(super) fn read_recording_damage<T>(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    lock: Option<&ReadLock>,
    mut read: impl FnMut() -> Result<T, JobError>,
) -> Result<T, JobError> {
    match read() {
        Err(JobError::Failed(failure)) if failure.cause == JobFailureCause::Corrupt => {
            eprintln!("warning: {} returned bad data, so it is being read again", tool.repository().location);
        }
        result @ (Ok(_) | Err(JobError::Failed(_) | JobError::NoLongerAssigned(_))) => return result,
    }
    let mut failure = match read() {
        Err(JobError::Failed(failure)) if failure.cause == JobFailureCause::Corrupt => failure,
        result @ (Ok(_) | Err(JobError::Failed(_) | JobError::NoLongerAssigned(_))) => return result,
    };

    let was_locked_by_other = lock.is_some_and(ReadLock::was_refused);
    let verdict = if was_locked_by_other {
        RepositoryVerdict::MaybeDamaged
    } else {
        RepositoryVerdict::Damaged(&failure.message)
    };
    let record_result = BackupLedger::record_verdict(backup, tool, verdict);

    if was_locked_by_other {
        let hint = "Another program locked the repository in the meantime, and may have deleted that data. Try again first";
        failure = failure.combine(JobFailure::new(JobFailureCause::Locked, hint.to_owned()));
    }
    if let Err(error) = record_result {
        failure = failure.combine(error.into());
    }
    Err(failure.into())
}

impl LocalBackup {
    /// Lists the snapshots in each repository, oldest first and regardless of their owner.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Result<Vec<BackupSnapshot>, String>> {
        let run = JobRun::for_queries();
        let ledger = BackupLedger::read(self);
        tool::tools_for(self)
            .iter()
            .map(|tool| list_snapshots(self, tool.as_ref(), &ledger, &run).map_err(|error| error.to_string()))
            .collect()
    }

    /// Describes each period within which a database can be restored to any second.
    #[must_use]
    pub fn describe_recovery_windows(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for tool in tool::tools_for(self) {
            let location = &tool.repository().location;
            match tool.recovery_windows(&JobRun::for_queries()) {
                Ok(periods) => sentences.extend(periods.iter().map(|period| {
                    let [from, until] = [period.start(), period.end()]
                        .map(|second| crate::time::format_utc_ms(second.saturating_mul(1000)));
                    format!("Any point in time from {from} to {until} can be restored from {location}")
                })),
                Err(error) => sentences.push(format!("The WAL in {location} cannot be listed: {error}")),
            }
        }
        sentences
    }

    /// Creates the missing repositories and returns their locations. If `anew` is set, this also recreates
    /// repositories that used to hold backups.
    ///
    /// # Errors
    /// Fails if a repository cannot be created, or may merely be unmounted.
    pub fn create_repositories(&self, anew: bool) -> Result<Vec<String>, JobError> {
        let run = JobRun::for_queries();
        let tools = tool::tools_for(self);
        let ledger = if anew { BackupLedger::default() } else { BackupLedger::read(self) };
        ledger.check_format()?;

        let mut missing = Vec::new();
        for tool in &tools {
            if tool.identity(&run)? == RepositoryIdentity::Missing {
                if let Some(obstacle) = creation_obstacle(self, tool.repository(), &ledger) {
                    return Err(format!("nothing was created: {obstacle}").into());
                }
                missing.push(tool);
            }
        }

        for tool in &missing {
            let location = &tool.repository().location;
            tool.create_repository(&run)?;
            match tool.identity(&run)? {
                RepositoryIdentity::Missing => {
                    return Err(
                        format!("the repository {location} is still missing after it was created").into()
                    );
                }
                RepositoryIdentity::WithoutId => {}
                RepositoryIdentity::Id(id) => {
                    BackupLedger::update(self, None, |ledger| {
                        let state = ledger.repository_entry_mut(self, location);
                        state.repository_ids.insert(id.clone());
                        // Damage that was recorded without a repository id cannot concern the new repository.
                        state.damage.remove("");
                    })?;
                }
            }
        }
        Ok(missing.iter().map(|tool| tool.repository().location.clone()).collect())
    }
}
