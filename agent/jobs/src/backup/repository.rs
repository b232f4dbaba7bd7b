//! A repository is known by its own id, not by its place: an empty mount point or another disk may be at the same place.

use std::path::{Path, PathBuf};

use palisade_client::jobs::{JobFailureCause, JobFiles};
use palisade_core::config::{BackupTask, Repository};
use palisade_os::host;

use super::ledger::{Ledger, Verdict};
use super::tool::restic::ReadLock;
use super::tool::{self, Identity, Tool};
use super::{BackupHere, Owner, Snapshot, sources};
use crate::job::Stopped;
use crate::layout::{Layout, resolved};
use crate::run::Run;
use crate::trouble::Trouble;

/// Checks that the repository at its place is one that has this cluster's backups.
pub(super) fn open(
    backup: &BackupHere,
    tool: &dyn Tool,
    ledger: &Ledger,
    run: &Run<'_>,
) -> Result<(), Stopped> {
    let found = find(backup, tool, ledger, run)?;
    Ok(unknown(&found, backup, tool.repository(), ledger).map_or(Ok(()), Err)?)
}

/// The repository at its place, which may be an unknown one. One that lies below the mount point of a missing share counts as missing.
pub(super) fn find(
    backup: &BackupHere,
    tool: &dyn Tool,
    ledger: &Ledger,
    run: &Run<'_>,
) -> Result<Identity, Stopped> {
    ledger.check_format()?;
    let (found, repository) = (tool.identity(run)?, tool.repository());
    let earlier =
        ledger.series(backup).repositories.remove(&repository.location).and_then(|stored| stored.mount);
    let has_moved = || earlier.is_some() && earlier != mount(repository);
    match found == Identity::Missing || (!is_known(&found, backup, repository, ledger) && has_moved()) {
        true => Err(missing(backup, repository, ledger).into()),
        false => Ok(found),
    }
}

/// The mount point of a repository's directory.
pub(super) fn mount(repository: &Repository) -> Option<PathBuf> {
    Some(Layout::read().ok()?.point_of(&resolved(repository.local_directory()?)))
}

/// Why a repository that was found does not count.
pub(super) fn unknown(
    found: &Identity,
    backup: &BackupHere,
    repository: &Repository,
    ledger: &Ledger,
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
    found: &Identity,
    backup: &BackupHere,
    repository: &Repository,
    ledger: &Ledger,
) -> bool {
    let ids = ledger.series(backup).repositories.remove(&repository.location).unwrap_or_default().ids;
    ids.is_empty() || matches!(found, Identity::Id(id) if ids.contains(id))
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
pub(super) fn is_away(backup: &BackupHere, repository: &Repository, ledger: &Ledger) -> Option<String> {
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
fn objection(backup: &BackupHere, repository: &Repository, ledger: &Ledger) -> Option<String> {
    // The paths may be mounted only by `before`.
    let on_same_disk = || {
        sources::are_apart(&backup.paths, repository).err().filter(|_| backup.settings.pre_command.is_none())
    };
    is_away(backup, repository, ledger).or_else(on_same_disk)
}

/// The message for a repository that is not at its place.
pub(super) fn missing(backup: &BackupHere, repository: &Repository, ledger: &Ledger) -> String {
    objection(backup, repository, ledger).unwrap_or_else(|| {
        format!(
            "the repository {} does not exist. If it is on a share or a disk, mount it. If it is new, run `palisade backup run {} --init`",
            repository.location, backup.settings.name
        )
    })
}

/// The backups in a repository, with whose they are and what is known of them. The oldest one comes first.
pub(super) fn list(
    backup: &BackupHere,
    tool: &dyn Tool,
    ledger: &Ledger,
    run: &Run<'_>,
) -> Result<Vec<Snapshot>, Stopped> {
    ledger.check_format()?;
    let mut snapshots = tool.snapshots(run)?;
    // Version 0.3 has noted its proofs only in the record of their job.
    let proofs = JobFiles(&BackupTask::RestoreTest.job_name(&backup.settings.name))
        .read_record()
        .unwrap_or_default()
        .history
        .passed_restore_tests;
    for one in snapshots.iter_mut().filter(|one| one.maker.is_none() && one.owner == Owner::Unclaimed) {
        one.proven |= proofs.iter().any(|proof| proof.snapshot == one.short_id());
    }
    Ok(ledger.marked(backup, snapshots))
}

/// Reads from a repository under its `lock`. If the tool meets damage twice, no backup there stays proven. A connection that breaks
/// looks like damage, so `work` is repeated, and has to begin anew.
pub(super) fn read<T>(
    backup: &BackupHere,
    tool: &dyn Tool,
    lock: Option<&ReadLock>,
    mut work: impl FnMut() -> Result<T, Stopped>,
) -> Result<T, Stopped> {
    match work() {
        Err(Stopped::Failed(why)) if why.cause == JobFailureCause::Corrupt => {
            eprintln!("warning: {} has returned bad data, which is read again", tool.repository().location);
        }
        ended @ (Ok(_) | Err(Stopped::Failed(_) | Stopped::NotHere(_))) => return ended,
    }
    let why = match work() {
        Err(Stopped::Failed(why)) if why.cause == JobFailureCause::Corrupt => why,
        ended @ (Ok(_) | Err(Stopped::Failed(_) | Stopped::NotHere(_))) => return ended,
    };
    let is_certain = !lock.is_some_and(ReadLock::was_refused);
    let verdict = if is_certain { Verdict::Damaged(&why.text) } else { Verdict::Doubtful };
    let unnoted = Ledger::note_verdict(backup, tool, verdict).err().map(Trouble::from);
    let doubt = "Another program had locked the repository meanwhile, and may have deleted that data. Try again first";
    let doubt = (!is_certain).then(|| Trouble::new(JobFailureCause::Locked, doubt.to_owned()));
    Err(doubt.into_iter().chain(unnoted).fold(why, Trouble::and).into())
}

impl BackupHere {
    /// The backups of any owner in each repository, the oldest first, or why a repository does not tell.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Result<Vec<Snapshot>, String>> {
        let (run, ledger) = (Run::for_questions(), Ledger::read(self));
        tool::all(self)
            .iter()
            .map(|tool| list(self, tool.as_ref(), &ledger, &run).map_err(|why| why.to_string()))
            .collect()
    }

    /// A sentence for each period to whose every second a database can be restored.
    #[must_use]
    pub fn periods_with_log(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for tool in tool::all(self) {
            let place = &tool.repository().location;
            match tool.periods_with_log(&Run::for_questions()) {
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

    /// Creates the repositories that do not exist yet, and returns their places. `anew`: also one that has had backups.
    ///
    /// # Errors
    /// A repository cannot be created, or may only be unmounted.
    pub fn create_repositories(&self, anew: bool) -> Result<Vec<String>, Stopped> {
        let (run, tools) = (Run::for_questions(), tool::all(self));
        let ledger = if anew { Ledger::default() } else { Ledger::read(self) };
        ledger.check_format()?;
        let mut missing = Vec::new();
        for tool in &tools {
            if tool.identity(&run)? == Identity::Missing {
                objection(self, tool.repository(), &ledger)
                    .map_or(Ok(()), |why| Err(format!("nothing was created: {why}")))?;
                missing.push(tool);
            }
        }
        for tool in &missing {
            let place = &tool.repository().location;
            tool.create(&run)?;
            match tool.identity(&run)? {
                Identity::Missing => {
                    return Err(
                        format!("the repository {place} is still missing after it was created").into()
                    );
                }
                Identity::Unnamed => {}
                Identity::Id(id) => drop(Ledger::change(self, None, |ledger| {
                    let stored = ledger.stored_mut(self, place);
                    stored.ids.insert(id.clone());
                    stored.damage.remove("");
                })?),
            }
        }
        Ok(missing.iter().map(|tool| tool.repository().location.clone()).collect())
    }
}
