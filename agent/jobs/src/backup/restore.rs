//! Restores data from a backup without overwriting anything.
//!
//! A [`PlannedRestore`] first fetches all data into *staging folders* on the same file systems as its
//! targets, while the workload keeps running. Once the workload is stopped, a *swap* renames the live data
//! aside and the restored data into place. The previous data is kept, so the restore can be rolled back.

mod fetch;
mod live;
pub(super) mod plan;
pub(super) mod storage;

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use live::LivePlan;
use palisade_client::jobs::JobFailureCause;
pub use palisade_client::restore::RESTORE_JOB;
use palisade_guests::backup::{GuestPlacement, StateMove};

use super::database::LiveDatabase;
use super::live_restore::{LiveRestore, ReplacedRecord};
pub use super::restore_paths::RestoredPath;
use super::selection::{self, RestorePurpose, SelectedSnapshot, SnapshotFilter};
use super::swap::{FileExchange, RestoreSwap};
use super::tool::restic::ReadLock;
use super::tool::{self, BackupSnapshot, FetchRequest, FetchResult, RepositoryTool};
use super::{LocalBackup, attributes, excluded, restore_paths, snapshot_marks, state_announcement};
use crate::disks;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::leftovers::{self, Leftover};
use crate::mounts::{MountLayout, exists};
use crate::run::JobRun;
use crate::with_path;

/// The prefix of a staging folder's name. The folder is removed once the restored files are in place.
pub(super) const STAGE_PREFIX: &str = ".palisade-restore-";
pub(super) const RESTORING_STEP: &str = "restoring";

/// An operator's request for a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreRequest<'a> {
    /// Restores the data as of this time or earlier. `None` selects the newest data.
    pub point_in_time: Option<SystemTime>,
    /// Restores only this part of the backup.
    pub only_path: Option<&'a Path>,
    /// Restores a separate copy below this folder, instead of replacing the live data.
    pub target_folder: Option<&'a Path>,
    /// A directory for all disks and the state of a guest, instead of their current locations.
    pub new_guest_folder: Option<&'a Path>,
    /// The folder for the images of a guest's block devices. Without it, no device is restored.
    pub image_folder: Option<&'a Path>,
    /// Whether to start the guest directly from its backup, and copy its disks afterwards.
    pub is_live: bool,
    /// Whether to continue past damaged data.
    pub skips_damaged_data: bool,
    /// Whether to accept a guest's paths and definition from the repository even if they cannot be
    /// authenticated.
    pub trusts_backup: bool,
    /// Restricts the choice of snapshot.
    pub filter: SnapshotFilter<'a>,
}

/// A restore from one repository that has been planned and checked, but has not changed anything yet.
pub struct PlannedRestore<'a> {
    backup: &'a LocalBackup,
    tool: Box<dyn RepositoryTool + 'a>,
    request: RestoreRequest<'a>,
    /// The selected snapshot.
    pub snapshot: BackupSnapshot,
    /// Notices for the operator about this snapshot and any newer ones.
    pub remarks: Vec<String>,
    /// The paths to restore. Each file system mounted inside one of them has an entry of its own.
    pub paths: Vec<RestoredPath>,
    /// The reason if the restored guest would be unable to start on this host.
    pub start_obstacle: Option<String>,
    guest_state: Option<Vec<u8>>,
    /// The destinations of a guest's disks and state, if they replace the live ones.
    guest_placement: Option<GuestPlacement>,
    live_plan: Option<LivePlan>,
    /// Whether the whole backup is restored.
    is_whole: bool,
    /// This lock and `_marks_lock` keep the snapshot from being deleted or getting a new id, including while
    /// the operator is asked for confirmation.
    lock: Option<ReadLock>,
    _marks_lock: Option<fs::File>,
}

/// A restore whose data is in place, and that can still be rolled back.
#[must_use]
pub struct AppliedRestore {
    swap: RestoreSwap,
    state_move: Option<StateMove>,
    live_record: Option<ReplacedRecord>,
}

/// A failure to put restored data in place.
#[derive(Debug)]
pub enum PlacementError {
    /// All previous data is in its original place.
    PreviousDataIntact(String),
    /// The previous data could not be brought back, so the workload must not start.
    RollbackFailed(String),
}

impl From<PlacementError> for String {
    fn from(failure: PlacementError) -> Self {
        let (PlacementError::PreviousDataIntact(message) | PlacementError::RollbackFailed(message)) = failure;
        message
    }
}

impl<'a> PlannedRestore<'a> {
    /// Plans a restore from each repository in turn. A repository is contacted only when the iterator reaches
    /// it.
    pub fn for_each_repository(
        backup: &'a LocalBackup,
        request: RestoreRequest<'a>,
        run: &'a JobRun<'a>,
    ) -> impl Iterator<Item = Result<Self, JobError>> {
        let matches_filter =
            move |location: &str| request.filter.repository.is_none_or(|only| only == location);
        tool::tools_for(backup)
            .into_iter()
            .filter(move |tool| matches_filter(&tool.repository().location))
            .map(move |tool| Self::prepare(backup, tool, request, run))
    }

    fn prepare(
        backup: &'a LocalBackup,
        tool: Box<dyn RepositoryTool + 'a>,
        request: RestoreRequest<'a>,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let _marks_lock = snapshot_marks::lock_marks(backup);
        let lock = tool.lock_for_reading();
        let purpose = match request.target_folder {
            None => RestorePurpose::ReplaceLiveData,
            Some(_) => RestorePurpose::SeparateCopy,
        };
        let SelectedSnapshot { snapshot, mut remarks } = selection::select_for_restore(
            backup,
            tool.as_ref(),
            request.point_in_time,
            request.filter,
            purpose,
            run,
        )?;

        // An operator who specifies a snapshot id wants exactly that snapshot's data, without the later
        // writes from the WAL archive.
        let request = RestoreRequest {
            point_in_time: request.point_in_time.or(request.filter.snapshot_id.map(|_| snapshot.time)),
            ..request
        };
        let time = match request.point_in_time {
            Some(time) if backup.settings.archives_wal() => time,
            Some(_) | None => snapshot.time,
        };

        let mut guest = plan::plan_guest(backup, tool.as_ref(), &snapshot, &request, run)?;
        let resolved_request = RestoreRequest { only_path: guest.only_path.as_deref(), ..request };
        let (paths, left_out) =
            restore_paths::plan_paths(backup, &snapshot, &resolved_request, guest.placement.as_ref(), time)?;
        if let Some(placement) = &mut guest.placement {
            for path in paths.iter().filter(|path| path.is_for_device) {
                placement.start_from_image(&path.backup_path, &path.target);
            }
        }
        remarks.extend(left_out.iter().map(|path| {
            format!(
                "Warning: cluster.toml does not list {}. To restore all of it, use --as DIR",
                path.display()
            )
        }));

        let is_whole = request.only_path.is_none() && left_out.is_empty();
        let mut restore = Self {
            backup,
            tool,
            request,
            snapshot,
            remarks,
            paths,
            start_obstacle: None,
            guest_state: guest.state,
            guest_placement: guest.placement,
            live_plan: None,
            is_whole,
            lock,
            _marks_lock,
        };
        if request.target_folder.is_none() {
            restore.check_replacement()?;
            restore.check_unfinished_live_restores()?;
        }
        if request.is_live {
            restore.plan_live(run)?;
        }
        Ok(restore)
    }

    /// Whether the restore only adds one missing file or directory, so that the workload can keep running.
    #[must_use]
    pub fn is_add_only(&self) -> bool {
        let has_files = !self.backup.paths.is_empty();
        has_files && self.request.only_path.is_some() && self.paths.iter().all(|path| path.was_target_missing)
    }

    /// Returns the mount points of the file systems that the restore writes to.
    #[must_use]
    pub fn mount_points(&self) -> Vec<&Path> {
        self.paths.iter().map(|path| path.mount_point.as_path()).collect()
    }

    /// Returns the size of the data to restore, if it is known in advance.
    fn restore_bytes(&self, run: &JobRun<'_>) -> Option<u64> {
        if self.is_whole { self.tool.restore_bytes(&self.snapshot, run) } else { None }
    }

    /// Checks that there is enough free space, if the size of the data is known in advance.
    pub(crate) fn check_free_space(&self, run: &JobRun<'_>) -> Result<(), JobFailure> {
        let folders: Vec<&Path> = self.paths.iter().filter_map(|path| path.staging_folder.parent()).collect();
        let Some(bytes) = self.restore_bytes(run) else { return Ok(()) };
        disks::check_free_space(&folders, bytes)
    }

    /// Plans the renames that would put the fetched data in place now.
    fn plan_exchanges(&self) -> Result<Vec<FileExchange>, String> {
        let layout = MountLayout::read()?;
        for path in &self.paths {
            path.check_unchanged(&layout)?;
        }
        let backup_has_parents = !self.backup.paths.is_empty();
        self.paths
            .iter()
            .filter(|path| path.has_files())
            .map(|path| FileExchange::plan(path, backup_has_parents, &layout))
            .collect()
    }

    /// Records that the workload is about to be stopped, or has been started again. If the run is killed in
    /// between, an alarm reports the stopped workload.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn record_workload_stopped(&self, is_stopped: bool, run: &JobRun<'_>) -> Result<(), String> {
        let leftover = Leftover::StoppedWorkload(self.backup.workload.clone().unwrap_or_default());
        if is_stopped { run.register_leftover(leftover) } else { run.unregister_leftover(&leftover) }
    }

    /// Puts the fetched data in place, either completely or not at all, even if the host fails meanwhile. The
    /// workload must be stopped. `after_swap` is called before a PostgreSQL standby may start on the data.
    ///
    /// # Errors
    /// The error tells whether the previous data is back in place.
    pub fn put_in_place(
        &self,
        run: &JobRun<'_>,
        after_swap: impl FnOnce() -> Result<(), String>,
    ) -> Result<AppliedRestore, PlacementError> {
        let database = if self.request.target_folder.is_none() { self.backup.database() } else { None };
        let _standby_lock = database
            .as_ref()
            .map(|database| database.hold_standby_stopped())
            .transpose()
            .map_err(PlacementError::PreviousDataIntact)?;
        let swap = self.prepare_swap(database.as_ref(), run).map_err(PlacementError::PreviousDataIntact)?;

        let mut live_record = None;
        let result = swap
            .apply()
            .and_then(|()| after_swap())
            .and_then(|()| self.begin_live_restore().map(|record| live_record = record))
            .and_then(|()| run.unregister_leftover(&Leftover::Swap(swap.clone())))
            // The guest is switched to its restored state (definition and related files) last. Until the swap
            // is unregistered, the cleanup after a crash would remove that state.
            .and_then(|()| self.move_guest_state());
        match result {
            Ok(state_move) => Ok(AppliedRestore { swap, state_move, live_record }),
            Err(error) => Err(match undo(swap, live_record, run) {
                Ok(()) => PlacementError::PreviousDataIntact(error),
                Err(undo_error) => PlacementError::RollbackFailed(format!(
                    "{error}. The previous data could not be moved back: {undo_error}"
                )),
            }),
        }
    }

    /// Completes the staged data and plans the swap. The swap is recorded on disk as a *leftover* (a pending
    /// cleanup task), so that the cleanup job undoes it after a crash.
    fn prepare_swap(&self, database: Option<&LiveDatabase>, run: &JobRun<'_>) -> Result<RestoreSwap, String> {
        // Fail early if the targets have changed. The final plan is made below, when the staged data is
        // complete.
        self.plan_exchanges()?;
        for path in &self.paths {
            let Some(set_aside) = &path.set_aside_path else { continue };
            // This is only a warning, because some file systems have no hard links.
            if let Err(error) = excluded::link_into_restored_tree(path, &self.snapshot.excludes, run) {
                eprintln!(
                    "warning: some excluded files are only in {}. Move them back: {error}",
                    set_aside.display()
                );
            }
        }

        let mut tablespaces = Vec::new();
        if let Some(database) = database
            && let Some(data) = self.paths.first()
        {
            database.prepare_replacement(&data.staged_path(), run)?;
            let time = self.request.point_in_time.unwrap_or(self.snapshot.time);
            tablespaces = database.plan_tablespace_exchanges(data, time, run)?;
        }

        let exchanges =
            self.plan_exchanges()?.into_iter().chain(tablespaces).map(FileExchange::with_checksums).collect();
        let workload = if self.request.target_folder.is_none() { self.backup.workload.clone() } else { None };
        let swap = RestoreSwap::new(exchanges, workload, database.cloned());
        run.register_leftover(Leftover::Swap(swap.clone()))?;
        Ok(swap)
    }

    fn move_guest_state(&self) -> Result<Option<StateMove>, String> {
        let Some(placement) = &self.guest_placement else { return Ok(None) };
        let Some(folder) = placement.state_folder() else { return Ok(None) };
        let state_move = StateMove::apply(&placement.guest, folder)?;
        if let Some(state_move) = &state_move {
            state_announcement::announce(&state_move.new_location());
        }
        Ok(state_move)
    }

    /// Puts the data of an [add-only](Self::is_add_only) restore in place while the workload runs. This is a
    /// single rename, so it needs no rollback.
    ///
    /// # Errors
    /// Fails if the target exists by now, or if the rename fails. No existing file is changed.
    pub fn add_missing_path(&self) -> Result<(), String> {
        if let Some(path) = self.paths.iter().find(|path| exists(&path.target)) {
            let target = path.target.display();
            return Err(format!(
                "{target} was created during the restore, and was not changed. Run the command again"
            ));
        }
        RestoreSwap::new(self.plan_exchanges()?, None, None).apply()
    }

    /// If the whole backup was restored as a separate copy, prepares that copy for use and returns
    /// instructions for the operator.
    ///
    /// # Errors
    /// Fails if the copy cannot be prepared. The restored files are kept.
    pub fn prepare_side_restore(&self, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        match self.request.target_folder {
            Some(folder) if self.is_whole => self.tool.prepare_side_restore(&self.snapshot, folder, run),
            Some(_) | None => Ok(None),
        }
    }

    /// Checks that the restarted workload sees the restored files.
    ///
    /// # Errors
    /// Fails if the workload has mounted a file system over them.
    pub fn check_not_hidden_by_mount(&self) -> Result<(), String> {
        let layout = MountLayout::read()?;
        match self.paths.iter().find_map(|path| path.hiding_mount(&layout)) {
            Some(mount_point) => Err(format!(
                "the workload has mounted {} over the restored files. {}",
                mount_point.display(),
                restore_paths::MANUAL_COPY_HINT
            )),
            None => Ok(()),
        }
    }
}

impl AppliedRestore {
    /// Returns the live restore that began with these files, if any.
    #[must_use]
    pub fn live_restore(&self) -> Option<&LiveRestore> {
        self.live_record.as_ref().map(ReplacedRecord::new_restore)
    }

    /// Brings back the previous data. The workload must be stopped. Returns the folders that keep any files
    /// which the workload has written since the restore.
    ///
    /// # Errors
    /// Fails if the previous data cannot be brought back. The job `clean-up` then tries again.
    pub fn roll_back(mut self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, String> {
        if let Some(state_move) = self.state_move.take() {
            let previous_location = state_move.previous_location().clone();
            state_move.roll_back()?;
            state_announcement::announce(&previous_location);
        }
        let _standby_lock = self.swap.hold_standby_stopped()?;
        let updated =
            self.swap.exchanges.drain(..).map(|exchange| exchange.for_undo_after_use(SystemTime::now()));
        let (exchanges, kept_folders): (Vec<_>, Vec<_>) = updated.collect::<Result<_, _>>()?;
        self.swap.exchanges = exchanges;
        run.register_leftover(Leftover::Swap(self.swap.clone()))?;

        let database = self.swap.database.clone();
        let kept_folders: Vec<PathBuf> = kept_folders.into_iter().flatten().collect();
        undo(self.swap, self.live_record, run)?;
        if let Some(database) = database {
            database.detach_tablespaces(&kept_folders)?;
        }
        Ok(kept_folders)
    }
}

/// Undoes a swap that is registered as a leftover. The workload must still be stopped.
fn undo(swap: RestoreSwap, live_record: Option<ReplacedRecord>, run: &JobRun<'_>) -> Result<(), String> {
    let refusal = swap.undo_unless_running(false)?;
    run.unregister_leftover(&Leftover::Swap(swap))?;
    if let Some(reason) = refusal {
        return Err(reason);
    }
    live_record.map_or(Ok(()), ReplacedRecord::roll_back)
}

/// Creates an empty folder that only root can enter, and that is removed at the end of the run.
pub(super) fn create_staging_folder(staging_folder: &Path, run: &JobRun<'_>) -> Result<(), String> {
    run.register_leftover(Leftover::PrivatePath(staging_folder.to_owned()))?;
    recreate_empty_folder(staging_folder)
}

pub(super) fn recreate_empty_folder(staging_folder: &Path) -> Result<(), String> {
    leftovers::remove(staging_folder)?;
    let folder = staging_folder.parent().unwrap_or(staging_folder);
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    fs::DirBuilder::new().mode(0o700).create(staging_folder).map_err(with_path(staging_folder))?;
    attributes::remove_default_acl(staging_folder)
}

/// Restores one path and checks that it exists, because the tools exit with status 0 if the backup lacks it.
pub(super) fn fetch_path(
    tool: &dyn RepositoryTool,
    request: &FetchRequest<'_>,
    run: &JobRun<'_>,
) -> Result<FetchResult, JobError> {
    let check_space = || match run.space_budget.borrow().as_ref() {
        Some(budget) => budget.check_during_restore().map(drop),
        None => Ok(()),
    };
    // A lack of space may explain a failure whose cause is otherwise unknown.
    let fetched = tool.fetch(request, run).map_err(|error| match (error, check_space()) {
        (JobError::Failed(failure), Err(no_space)) if failure.cause == JobFailureCause::Other => {
            failure.combine(no_space).into()
        }
        (error, _) => error,
    })?;
    if request.staged_path().symlink_metadata().is_err() {
        return Err(format!("the backup has no {}", request.path.display()).into());
    }
    // A short restore can finish before the first periodic check of the free space.
    check_space()?;
    Ok(fetched)
}
