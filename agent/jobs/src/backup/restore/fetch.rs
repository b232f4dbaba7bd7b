//! The first phase of a restore, which fetches the data from the repository while the workload keeps running.
//!
//! Each path is fetched into a *staging folder* on the file system of its target, from where it can later be
//! renamed into place. restic fetches several paths in one run where possible.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use palisade_config::BackupTool;
use palisade_os::file;

use super::{PlannedRestore, RESTORING_STEP, RestoredPath, fetch_path, recreate_empty_folder};
use crate::backup::attributes::FileAttributes;
use crate::backup::tool::{self, FetchRequest, FetchResult};
use crate::backup::{repository, restore_paths, wal_archive, write_back};
use crate::disks::SpaceBudget;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::leftovers::{self, Leftover};
use crate::mounts::{exists, is_directory, resolve_parent};
use crate::run::JobRun;
use crate::{time, with_path};

impl PlannedRestore<'_> {
    /// Restores all data into staging folders. The workload can keep running.
    ///
    /// # Errors
    /// Fails if the data cannot be fetched, or could not be put in place. The live data is unchanged.
    pub fn fetch(&self, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        wal_archive::flush_before_restore(self.backup, &self.snapshot.repository, run);
        run.report_step(RESTORING_STEP);
        self.paths.iter().try_for_each(remove_abandoned_staging_folders)?;
        self.check_free_space(run)?;
        // The tool reports only the total size, which says nothing about one path among several.
        let expected_bytes = match self.restore_bytes(run) {
            Some(bytes) if self.paths.len() == 1 => bytes,
            Some(_) | None => 0,
        };

        let mut restored_to_time = SystemTime::now();
        let mut gaps: Vec<JobFailure> = Vec::new();
        let mut hint = None;
        let may_group = self.is_restic() && !self.request.skips_damaged_data;
        for (path, others) in restore_paths::group_by_staging_parent(&self.paths, may_group) {
            for member in [path].iter().chain(&others) {
                run.register_leftover(Leftover::StagingFolder {
                    path: member.staging_folder.clone(),
                    mount_point: member.mount_point.clone(),
                    since_ms: time::now_ms(),
                })?;
                recreate_empty_folder(&member.staging_folder)?;
            }
            run.space_budget.replace(Some(SpaceBudget::new(&path.staging_folder, expected_bytes, u64::MAX)?));

            let fetched =
                write_back::sync_during(&path.staging_folder, || self.fetch_group(path, &others, run))?;
            if let Some(fetched) = fetched {
                restored_to_time = restored_to_time.min(fetched.restored_to_time);
                hint = hint.or(fetched.hint);
                gaps.extend(fetched.gap_reason);
            }
            if path.set_aside_path.is_some() && !path.has_files() {
                let target = path.target.display();
                gaps.push(
                    format!(
                        "the backup has no files from the file system {target}, so its current files are kept"
                    )
                    .into(),
                );
            }
        }
        run.space_budget.take();

        // Detect any obstacle now, so that the workload is not stopped in vain.
        self.plan_exchanges()?;
        if let Some(placement) = &self.guest_placement {
            placement.check_disks_unchanged()?;
        }
        Ok(FetchResult { restored_to_time, gap_reason: JobFailure::combine_all(gaps), hint })
    }

    fn is_restic(&self) -> bool {
        matches!(self.backup.settings.tool, BackupTool::Restic { .. })
    }

    /// Returns the path that the tool has to restore for `path`. If parent directories are missing, this is
    /// the outermost of them, because a custom program restores nothing above the path that it is given.
    /// restic restores the parents by itself.
    fn path_to_fetch<'p>(&self, path: &'p RestoredPath) -> &'p Path {
        if self.is_restic() || self.request.target_folder.is_some() {
            return &path.backup_path;
        }
        let is_saved_and_missing = |parent: &&Path| {
            self.backup.paths.iter().any(|saved| parent.starts_with(saved)) && !exists(parent)
        };
        path.backup_path
            .ancestors()
            .skip(1)
            .take_while(is_saved_and_missing)
            .last()
            .unwrap_or(&path.backup_path)
    }

    /// Fetches `path` and `others` with one run of the tool. Returns `None` if the tool did not have to run.
    fn fetch_group(
        &self,
        path: &RestoredPath,
        others: &[&RestoredPath],
        run: &JobRun<'_>,
    ) -> Result<Option<FetchResult>, JobError> {
        let staged = path.staged_path();
        // A symbolic link in the backup could lead out of the staging folder.
        let has_no_link_in_parents = |path: &Path| resolve_parent(path) == path;
        match &path.outer_staged_path {
            Some(outer_staged) if !is_directory(outer_staged) || !has_no_link_in_parents(outer_staged) => {
                return Ok(None);
            }
            // This path is a file system mounted inside another restored path. Tools other than restic have
            // already fetched its files together with that outer path.
            Some(outer_staged) if !self.is_restic() => {
                let folder = staged.parent().unwrap_or(&staged);
                fs::create_dir_all(folder).map_err(with_path(folder))?;
                let mut copy = Command::new("cp");
                run.run_checked(
                    copy.args(["--archive", "--no-target-directory", "--"]).args([outer_staged, &staged]),
                )?;
                return Ok(None);
            }
            Some(_) | None => {}
        }

        let inner_mount_paths: Vec<PathBuf> =
            path.inner_mounts.iter().map(|point| path.backup_path_of(point)).collect();
        let request = FetchRequest {
            host: &self.backup.host,
            guest_placement: self.guest_placement.as_ref(),
            guest_state: self.guest_state.as_deref(),
            backup_socket: self.live_plan.as_ref().map(|plan| plan.socket.as_path()),
            snapshot: &self.snapshot,
            point_in_time: self.request.point_in_time,
            path: self.path_to_fetch(path),
            extra_paths: &others.iter().map(|other| other.backup_path.clone()).collect::<Vec<_>>(),
            excluded_folders: &inner_mount_paths,
            staging_folder: &path.staging_folder,
            destination: &path.target,
            is_whole_backup: self.is_whole,
            skips_damaged_data: self.request.skips_damaged_data,
            may_use_either_repository: self.request.filter.repository.is_none()
                && self.backup.settings.repositories.len() > 1,
        };
        let tool = self.tool.as_ref();
        let fetched = repository::read_recording_damage(self.backup, tool, self.lock.as_ref(), || {
            recreate_empty_folder(&path.staging_folder)?;
            fetch_path(tool, &request, run)
        })?;

        for member in [path].iter().chain(others) {
            let staged = tool::path_below(&path.staging_folder, &member.backup_path);
            if !exists(&staged) || !has_no_link_in_parents(&staged) {
                return Err(format!("the backup has no {}", member.backup_path.display()).into());
            }
        }
        for other in others {
            move_to_own_staging_folder(other, &path.staging_folder)?;
        }
        Ok(Some(fetched))
    }
}

/// Removes the staging folders of earlier restores to the same target. A host that has failed during a restore
/// to shared storage may never return to remove its folder.
fn remove_abandoned_staging_folders(path: &RestoredPath) -> Result<(), String> {
    let prefix = restore_paths::staging_prefix(&path.target);
    let Some(parent) = path.staging_folder.parent() else { return Ok(()) };
    for entry in file::entries(parent) {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            leftovers::remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Moves the files of `path` from the staging folder of its group into its own. The parent directories in
/// both staging folders end up with their attributes from the backup.
fn move_to_own_staging_folder(path: &RestoredPath, group_staging_folder: &Path) -> Result<(), String> {
    let mut parents = Vec::new();
    for folder in path.backup_path.ancestors().skip(1).filter(|folder| folder.parent().is_some()) {
        parents.push((folder, FileAttributes::from_path(&tool::path_below(group_staging_folder, folder))?));
    }

    let staged = path.staged_path();
    if let Some(folder) = staged.parent() {
        fs::create_dir_all(folder).map_err(with_path(folder))?;
    }
    palisade_os::destroy::rename_no_replace(
        &tool::path_below(group_staging_folder, &path.backup_path),
        &staged,
    )
    .map_err(with_path(&staged))?;

    for (folder, attributes) in parents {
        for staging_folder in [group_staging_folder, &path.staging_folder] {
            attributes.apply_to(&tool::path_below(staging_folder, folder))?;
        }
    }
    Ok(())
}
