//! A repository is known by its own id, not by its place: an empty mount point or another disk may be at the
//! same place.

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

/// Checks that the repository at its place is one that has this cluster's backups, and returns which one it
/// is.
pub(super) fn check_known(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<RepositoryIdentity, JobError> {
    let found = identify(backup, tool, ledger, run)?;
    Ok(unknown_repository_reason(&found, backup, tool.repository(), ledger).map_or(Ok(found), Err)?)
}

/// The repository at its place, which may be an unknown one. One that lies below the mount point of a missing
/// share counts as missing.
pub(super) fn identify(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<RepositoryIdentity, JobError> {
    ledger.check_format()?;
    let (found, repository) = (tool.identity(run)?, tool.repository());
    let earlier = ledger
        .series(backup)
        .repositories
        .remove(&repository.location)
        .and_then(|stored| stored.last_mount_point);
    let has_moved = || earlier.is_some() && earlier != mount_point(repository);
    match found == RepositoryIdentity::Missing
        || (!is_known(&found, backup, repository, ledger) && has_moved())
    {
        true => Err(missing_message(backup, repository, ledger).into()),
        false => Ok(found),
    }
}

/// The mount point of a repository's directory.
pub(super) fn mount_point(repository: &Repository) -> Option<PathBuf> {
    Some(MountLayout::read().ok()?.mount_point_of(&resolve_path(repository.local_directory()?)))
}

/// Why a repository that was found does not count.
pub(super) fn unknown_repository_reason(
    found: &RepositoryIdentity,
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> Option<String> {
    (!is_known(found, backup, repository, ledger)).then(|| {
        format!(
            "the repository at {} is not the one that has the earlier backups. Check that the right share or disk is mounted there. To use this repository too, run `palisade backup adopt {}`",
            repository.location, backup.settings.name
        )
    })
}

/// The first repository that is found at a place is the right one.
pub(super) fn is_known(
    found: &RepositoryIdentity,
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> bool {
    let ids =
        ledger.series(backup).repositories.remove(&repository.location).unwrap_or_default().repository_ids;
    ids.is_empty() || matches!(found, RepositoryIdentity::Id(id) if ids.contains(id))
}

/// A file system that /etc/fstab wants at or above this path, and that is not mounted.
fn unmounted_above(path: &Path) -> Result<Option<PathBuf>, String> {
    let mounted = host::mounts()?;
    let is_mounted = |point: &PathBuf| {
        let point = point.canonicalize().unwrap_or_else(|_| point.clone());
        point.parent().is_none() || mounted.iter().any(|mount| mount.mount_point == point)
    };
    Ok(host::fstab_mount_points()?.into_iter().find(|point| path.starts_with(point) && !is_mounted(point)))
}

/// Why a repository that is not at its place probably exists all the same.
pub(super) fn unavailable_reason(
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> Option<String> {
    let (place, name) = (&repository.location, &backup.settings.name);
    let unmounted = match repository.local_directory().map_or(Ok(None), unmounted_above) {
        Ok(point) => point,
        Err(why) => {
            return Some(format!(
                "the repository {place} may be on a file system that is not mounted: {why}"
            ));
        }
    };
    if let Some(point) = unmounted {
        return Some(format!(
            "the repository {place} is on {}, which is not mounted. Run `mount {}`",
            point.display(),
            point.display()
        ));
    }
    ledger.series(backup).repositories.contains_key(place).then(|| {
        format!(
            "the repository {place}, which has the earlier backups, is not there on this host. If it is on a share or a disk, mount it. If it is lost for good, run `palisade backup run {name} --init --anew`"
        )
    })
}

/// Why a repository must not be created.
fn objection(backup: &LocalBackup, repository: &Repository, ledger: &BackupLedger) -> Option<String> {
    // The paths may be mounted only by `before`.
    let on_same_disk = || {
        sources::check_separate_storage(&backup.paths, repository)
            .err()
            .filter(|_| backup.settings.pre_command.is_none())
    };
    unavailable_reason(backup, repository, ledger).or_else(on_same_disk)
}

/// The message for a repository that is not at its place.
pub(super) fn missing_message(
    backup: &LocalBackup,
    repository: &Repository,
    ledger: &BackupLedger,
) -> String {
    objection(backup, repository, ledger).unwrap_or_else(|| {
        format!(
            "the repository {} does not exist. If it is on a share or a disk, mount it. If it is new, run `palisade backup run {} --init`",
            repository.location, backup.settings.name
        )
    })
}

/// The backups in a repository, with whose they are and what is known of them. The oldest one comes first.
pub(super) fn list_snapshots(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<Vec<BackupSnapshot>, JobError> {
    ledger.check_format()?;
    let mut snapshots = tool.snapshots(run)?;
    // Version 0.3 has noted its proofs only in the record of their job.
    let proofs = JobFiles(&BackupTask::RestoreTest.job_name(&backup.settings.name))
        .read_record()
        .unwrap_or_default()
        .history
        .passed_restore_tests;
    for one in
        snapshots.iter_mut().filter(|one| one.origin.is_none() && one.owner == SnapshotOwner::Unclaimed)
    {
        one.restore_tested |= proofs.iter().any(|proof| proof.snapshot == one.short_id());
    }
    Ok(ledger.annotate_snapshots(backup, snapshots))
}

/// Reads from a repository under its `lock`. If the tool meets damage twice, no backup there stays proven. A
/// connection that breaks looks like damage, so `work` is repeated, and has to begin anew.
pub(super) fn read_recording_damage<T>(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    lock: Option<&ReadLock>,
    mut work: impl FnMut() -> Result<T, JobError>,
) -> Result<T, JobError> {
    match work() {
        Err(JobError::Failed(why)) if why.cause == JobFailureCause::Corrupt => {
            eprintln!("warning: {} has returned bad data, which is read again", tool.repository().location);
        }
        ended @ (Ok(_) | Err(JobError::Failed(_) | JobError::NoLongerAssigned(_))) => return ended,
    }
    let why = match work() {
        Err(JobError::Failed(why)) if why.cause == JobFailureCause::Corrupt => why,
        ended @ (Ok(_) | Err(JobError::Failed(_) | JobError::NoLongerAssigned(_))) => return ended,
    };
    let is_certain = !lock.is_some_and(ReadLock::was_refused);
    let verdict =
        if is_certain { RepositoryVerdict::Damaged(&why.message) } else { RepositoryVerdict::MaybeDamaged };
    let unnoted = BackupLedger::record_verdict(backup, tool, verdict).err().map(JobFailure::from);
    let doubt = "Another program had locked the repository meanwhile, and may have deleted that data. Try again first";
    let doubt = (!is_certain).then(|| JobFailure::new(JobFailureCause::Locked, doubt.to_owned()));
    Err(doubt.into_iter().chain(unnoted).fold(why, JobFailure::combine).into())
}

impl LocalBackup {
    /// The backups of any owner in each repository, the oldest first, or why a repository does not tell.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Result<Vec<BackupSnapshot>, String>> {
        let (run, ledger) = (JobRun::for_queries(), BackupLedger::read(self));
        tool::tools_for(self)
            .iter()
            .map(|tool| list_snapshots(self, tool.as_ref(), &ledger, &run).map_err(|why| why.to_string()))
            .collect()
    }

    /// A sentence for each period to whose every second a database can be restored.
    #[must_use]
    pub fn describe_recovery_windows(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for tool in tool::tools_for(self) {
            let place = &tool.repository().location;
            match tool.recovery_windows(&JobRun::for_queries()) {
                Ok(periods) => sentences.extend(periods.iter().map(|period| {
                    let [from, until] = [period.start(), period.end()]
                        .map(|second| crate::time::format_utc_ms(second.saturating_mul(1000)));
                    format!("Every second from {from} to {until} can be restored from {place}")
                })),
                Err(why) => sentences.push(format!("The WAL in {place} cannot be listed: {why}")),
            }
        }
        sentences
    }

    /// Creates the repositories that do not exist yet, and returns their places. `anew`: also one that has
    /// had backups.
    ///
    /// # Errors
    /// A repository cannot be created, or may only be unmounted.
    pub fn create_repositories(&self, anew: bool) -> Result<Vec<String>, JobError> {
        let (run, tools) = (JobRun::for_queries(), tool::tools_for(self));
        let ledger = if anew { BackupLedger::default() } else { BackupLedger::read(self) };
        ledger.check_format()?;
        let mut missing = Vec::new();
        for tool in &tools {
            if tool.identity(&run)? == RepositoryIdentity::Missing {
                objection(self, tool.repository(), &ledger)
                    .map_or(Ok(()), |why| Err(format!("nothing was created: {why}")))?;
                missing.push(tool);
            }
        }
        for tool in &missing {
            let place = &tool.repository().location;
            tool.create_repository(&run)?;
            match tool.identity(&run)? {
                RepositoryIdentity::Missing => {
                    return Err(
                        format!("the repository {place} is still missing after it was created").into()
                    );
                }
                RepositoryIdentity::WithoutId => {}
                RepositoryIdentity::Id(id) => drop(BackupLedger::update(self, None, |ledger| {
                    let stored = ledger.repository_entry_mut(self, place);
                    stored.repository_ids.insert(id.clone());
                    stored.damage.remove("");
                })?),
            }
        }
        Ok(missing.iter().map(|tool| tool.repository().location.clone()).collect())
    }
}
