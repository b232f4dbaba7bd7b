//! Brings data back from a backup. Nothing is overwritten: all data is first restored beside its place, and
//! what it replaces is kept.

mod live;
pub(super) mod plan;
pub(super) mod storage;

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use live::LivePlan;
use palisade_client::jobs::JobFailureCause;
pub use palisade_client::restore::RESTORE_JOB;
use palisade_config::BackupTool;
use palisade_guests::backup::{GuestPlacement, StateMove};

use super::attributes::FileAttributes;
use super::live_restore::{LiveRestore, ReplacedRecord};
pub use super::restore_paths::RestoredPath;
use super::selection::{self, SelectedSnapshot, SnapshotFilter};
use super::swap::{FileExchange, RestoreSwap};
use super::tool::restic::ReadLock;
use super::tool::{self, BackupSnapshot, FetchRequest, FetchResult, RepositoryTool};
use super::{
    LocalBackup, attributes, excluded, repository, restore_paths, snapshot_marks, wal_archive, write_back,
};
use crate::disks::{self, SpaceBudget};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::leftovers::{self, Leftover};
use crate::mounts::{MountLayout, exists, is_directory, resolve_parent};
use crate::run::JobRun;
use crate::{time, with_path};

/// Begins the name of the directory into which a tool writes. It disappears when the files are in their
/// place.
pub(super) const STAGE_PREFIX: &str = ".palisade-restore-";
pub(super) const RESTORING_STEP: &str = "restoring";

/// What an operator wants back.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreRequest<'a> {
    /// The data of this moment or before. `None`: the newest.
    pub point_in_time: Option<SystemTime>,
    /// Only this part of the backup.
    pub only_path: Option<&'a Path>,
    /// Below this folder, instead of the paths that were saved.
    pub target_folder: Option<&'a Path>,
    /// The directory that gets all disks and the state of a guest, instead of their present places.
    pub new_guest_folder: Option<&'a Path>,
    /// The folder for the images of a guest's devices. `None`: no device is restored.
    pub image_folder: Option<&'a Path>,
    /// The guest starts from its backup, and its disks are copied afterwards.
    pub is_live: bool,
    /// Go on past damaged data.
    pub skips_damaged_data: bool,
    /// Use the paths and the definition of a guest that only its repository vouches for.
    pub trusts_backup: bool,
    /// Which of the backups.
    pub filter: SnapshotFilter<'a>,
}

/// A restore from one repository that was looked at.
pub struct PlannedRestore<'a> {
    backup: &'a LocalBackup,
    tool: Box<dyn RepositoryTool + 'a>,
    request: RestoreRequest<'a>,
    /// The backup.
    pub snapshot: BackupSnapshot,
    /// What the operator has to know about it, and about newer ones.
    pub remarks: Vec<String>,
    /// Each file or directory, and each file system that is mounted in one.
    pub paths: Vec<RestoredPath>,
    /// Why the restored guest could not start on this host.
    pub start_obstacle: Option<String>,
    guest_state: Option<Vec<u8>>,
    /// Where the parts of a guest replace the live ones.
    guest_placement: Option<GuestPlacement>,
    live_plan: Option<LivePlan>,
    /// All of the backup is restored.
    is_whole: bool,
    /// The backup keeps its data and its id, also while the operator reads the question.
    lock: Option<ReadLock>,
    _marks: Option<fs::File>,
}

/// Restored data that is in its place, and can still be taken back.
#[must_use]
pub struct InPlace {
    swap: RestoreSwap,
    state_move: Option<StateMove>,
    live_record: Option<ReplacedRecord>,
}

/// Why restored data is not in its place.
#[derive(Debug)]
pub enum PlacementError {
    /// All previous data is there.
    PreviousDataIntact(String),
    /// The previous data could not be brought back, so the workload must not start.
    RollbackFailed(String),
}

impl From<PlacementError> for String {
    fn from(failure: PlacementError) -> Self {
        let (PlacementError::PreviousDataIntact(why) | PlacementError::RollbackFailed(why)) = failure;
        why
    }
}

impl<'a> PlannedRestore<'a> {
    /// A restore from each repository in turn, or why that repository cannot give what is wanted. A
    /// repository is asked when its turn comes.
    pub fn for_each_repository(
        backup: &'a LocalBackup,
        wanted: RestoreRequest<'a>,
        run: &'a JobRun<'a>,
    ) -> impl Iterator<Item = Result<Self, JobError>> {
        let is_wanted = move |place: &str| wanted.filter.repository.is_none_or(|wanted| wanted == place);
        tool::tools_for(backup)
            .into_iter()
            .filter(move |tool| is_wanted(&tool.repository().location))
            .map(move |tool| Self::prepare(backup, tool, wanted, run))
    }

    fn prepare(
        backup: &'a LocalBackup,
        tool: Box<dyn RepositoryTool + 'a>,
        wanted: RestoreRequest<'a>,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let (_marks, lock) = (snapshot_marks::lock_marks(backup), tool.lock_for_reading());
        let SelectedSnapshot { snapshot, mut remarks } = selection::select_for_restore(
            backup,
            tool.as_ref(),
            wanted.point_in_time,
            wanted.filter,
            wanted.target_folder.is_none(),
            run,
        )?;
        // An operator who names a backup wants its data, and not the later writes that the log has.
        let wanted = RestoreRequest {
            point_in_time: wanted.point_in_time.or(wanted.filter.snapshot_id.map(|_| snapshot.time)),
            ..wanted
        };
        let time = wanted.point_in_time.filter(|_| backup.settings.archives_wal()).unwrap_or(snapshot.time);
        let mut guest = plan::plan_guest(backup, tool.as_ref(), &snapshot, &wanted, run)?;
        let resolved = RestoreRequest { only_path: guest.only_path.as_deref(), ..wanted };
        let (paths, left_out) =
            restore_paths::plan_paths(backup, &snapshot, &resolved, guest.placement.as_ref(), time)?;
        if let Some(placement) = &mut guest.placement {
            for place in paths.iter().filter(|place| place.is_for_device) {
                placement.start_from_image(&place.backup_path, &place.target);
            }
        }
        remarks.extend(left_out.iter().map(|path| {
            format!(
                "Warning: cluster.toml does not name {}. To restore all of it, use --as DIR",
                path.display()
            )
        }));
        let is_whole = wanted.only_path.is_none() && left_out.is_empty();
        let mut restore = Self {
            backup,
            tool,
            request: wanted,
            snapshot,
            remarks,
            paths,
            start_obstacle: None,
            guest_state: guest.state,
            guest_placement: guest.placement,
            live_plan: None,
            is_whole,
            lock,
            _marks,
        };
        if wanted.target_folder.is_none() {
            restore.check_replacement()?;
            restore.check_unfinished_live_restores()?;
        }
        if wanted.is_live {
            restore.plan_live(run)?;
        }
        Ok(restore)
    }

    /// Whether it only brings back one missing file or directory, which needs no stop of the workload.
    #[must_use]
    pub fn is_add_only(&self) -> bool {
        let has_files = !self.backup.paths.is_empty();
        has_files
            && self.request.only_path.is_some()
            && self.paths.iter().all(|place| place.was_target_missing)
    }

    /// The mount points of the file systems that it writes to.
    #[must_use]
    pub fn mount_points(&self) -> Vec<&Path> {
        self.paths.iter().map(|place| place.mount_point.as_path()).collect()
    }

    /// The size of the wanted data, if the tool tells it beforehand.
    fn bytes(&self, run: &JobRun<'_>) -> Option<u64> {
        self.is_whole.then(|| self.tool.restore_bytes(&self.snapshot, run)).flatten()
    }

    /// Checks the room as far as that is possible beforehand.
    pub(crate) fn check_free_space(&self, run: &JobRun<'_>) -> Result<(), JobFailure> {
        let folders: Vec<&Path> =
            self.paths.iter().filter_map(|place| place.staging_folder.parent()).collect();
        self.bytes(run).map_or(Ok(()), |bytes| disks::check_free_space(&folders, bytes))
    }

    /// Restores all data beside its place, while the workload goes on.
    ///
    /// # Errors
    /// Why it stopped. Nothing has changed then.
    pub fn fetch(&self, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        wal_archive::flush_before_restore(self.backup, &self.snapshot.repository, run);
        run.report_step(RESTORING_STEP);
        self.check_free_space(run)?;
        let bytes = self.bytes(run).filter(|_| self.paths.len() == 1);
        let (mut reached, mut gaps, mut advice) = (SystemTime::now(), Vec::<JobFailure>::new(), None);
        let is_shared = self.is_restic() && !self.request.skips_damaged_data;
        for (place, others) in restore_paths::group_by_stage(&self.paths, is_shared) {
            for place in [place].iter().chain(&others) {
                let (path, mount) = (place.staging_folder.clone(), place.mount_point.clone());
                run.register_leftover(Leftover::StagingFolder {
                    path,
                    mount_point: mount,
                    since_ms: time::now_ms(),
                })?;
                make_empty(&place.staging_folder)?;
            }
            run.space_budget.replace(Some(SpaceBudget::new(
                &place.staging_folder,
                bytes.unwrap_or(0),
                u64::MAX,
            )?));
            if let Some(fetched) =
                write_back::sync_during(&place.staging_folder, || self.fetch_with(place, &others, run))?
            {
                (reached, advice) = (reached.min(fetched.restored_to_time), advice.or(fetched.hint));
                gaps.extend(fetched.gap_reason);
            }
            if place.set_aside_path.is_some() && !place.has_files() {
                let target = place.target.display();
                gaps.push(
                    format!("the backup has no files of the file system {target}, so its present files stay")
                        .into(),
                );
            }
        }
        run.space_budget.take();
        // Before the workload is stopped for nothing.
        self.exchanges()?;
        if let Some(placement) = &self.guest_placement {
            placement.check_disks_unchanged()?;
        }
        Ok(FetchResult { restored_to_time: reached, gap_reason: JobFailure::combine_all(gaps), hint: advice })
    }

    fn is_restic(&self) -> bool {
        matches!(self.backup.settings.tool, BackupTool::Restic { .. })
    }

    /// Restores a place, and `others` by the same call of the tool.
    fn fetch_with(
        &self,
        place: &RestoredPath,
        others: &[&RestoredPath],
        run: &JobRun<'_>,
    ) -> Result<Option<FetchResult>, JobError> {
        let (staged, is_restic) = (place.staged_path(), self.is_restic());
        // A link in the backup could lead out of the stage.
        let is_inside = |path: &Path| resolve_parent(path) == path;
        match &place.outer_staged_path {
            Some(around) if !is_directory(around) || !is_inside(around) => return Ok(None),
            // Other tools have restored it with the place around it.
            Some(around) if !is_restic => {
                let folder = staged.parent().unwrap_or(&staged);
                fs::create_dir_all(folder).map_err(with_path(folder))?;
                let mut copy = Command::new("cp");
                return run
                    .run_checked(
                        copy.args(["--archive", "--no-target-directory", "--"]).args([around, &staged]),
                    )
                    .map(|()| None);
            }
            Some(_) | None => {}
        }
        // restic restores the directories on the way by itself. A program of the administrator does that only
        // for the path that it is given.
        let asks_for_way = !is_restic && self.request.target_folder.is_none();
        let is_lost =
            |saved: &&Path| self.backup.paths.iter().any(|own| saved.starts_with(own)) && !exists(saved);
        let lost = place.backup_path.ancestors().skip(1).take_while(is_lost).last().filter(|_| asks_for_way);
        let without: Vec<PathBuf> =
            place.inner_mounts.iter().map(|point| place.backup_path_of(point)).collect();
        let wanted = FetchRequest {
            host: &self.backup.host,
            guest_placement: self.guest_placement.as_ref(),
            guest_state: self.guest_state.as_deref(),
            backup_socket: self.live_plan.as_ref().map(|plan| plan.socket.as_path()),
            snapshot: &self.snapshot,
            point_in_time: self.request.point_in_time,
            path: lost.unwrap_or(&place.backup_path),
            extra_paths: &others.iter().map(|other| other.backup_path.clone()).collect::<Vec<_>>(),
            excluded_folders: &without,
            staging_folder: &place.staging_folder,
            destination: &place.target,
            is_whole_backup: self.is_whole,
            skips_damaged_data: self.request.skips_damaged_data,
            may_use_either_repository: self.request.filter.repository.is_none()
                && self.backup.settings.repositories.len() > 1,
        };
        let tool = self.tool.as_ref();
        let fetched = repository::read_recording_damage(self.backup, tool, self.lock.as_ref(), || {
            make_empty(&place.staging_folder)?;
            fetch_path(tool, &wanted, run)
        })?;
        for one in [place].iter().chain(others) {
            let staged = tool::path_below(&place.staging_folder, &one.backup_path);
            if !exists(&staged) || !is_inside(&staged) {
                return Err(format!("the backup has no {}", one.backup_path.display()).into());
            }
        }
        others.iter().try_for_each(|other| move_to_own_stage(other, &place.staging_folder))?;
        Ok(Some(fetched))
    }

    /// The renamings that would put the fetched data into its place now.
    fn exchanges(&self) -> Result<Vec<FileExchange>, String> {
        let layout = MountLayout::read()?;
        self.paths.iter().try_for_each(|place| place.check_unchanged(&layout))?;
        let places = self.paths.iter().filter(|place| place.has_files());
        places.map(|place| FileExchange::plan(place, !self.backup.paths.is_empty(), &layout)).collect()
    }

    /// Notes that the workload is about to be stopped, or that it was started again. If the run is killed in
    /// between, an alarm says so.
    ///
    /// # Errors
    /// The disk does not take the note.
    pub fn record_workload_stopped(&self, is_stopped: bool, run: &JobRun<'_>) -> Result<(), String> {
        let note = Leftover::StoppedWorkload(self.backup.workload.clone().unwrap_or_default());
        if is_stopped { run.register_leftover(note) } else { run.unregister_leftover(&note) }
    }

    /// Puts the fetched data into its place: all of it or nothing, also if the host fails meanwhile. The
    /// workload must be stopped. `then` is called before a standby of PostgreSQL may start on the data.
    ///
    /// # Errors
    /// Why it stopped, and whether the previous data is in its place.
    pub fn put_in_place(
        &self,
        run: &JobRun<'_>,
        then: impl FnOnce() -> Result<(), String>,
    ) -> Result<InPlace, PlacementError> {
        let replaces = self.request.target_folder.is_none();
        let database = self.backup.database().filter(|_| replaces);
        let _held = database
            .as_ref()
            .map(|database| database.hold_standby_stopped())
            .transpose()
            .map_err(PlacementError::PreviousDataIntact)?;
        let plan = || {
            self.exchanges()?;
            for (place, kept) in
                self.paths.iter().filter_map(|place| Some((place, place.set_aside_path.as_ref()?)))
            {
                // Some file systems have no hard links.
                excluded::link_into_restored_tree(place, &self.snapshot.excludes, run).unwrap_or_else(
                    |why| {
                        eprintln!(
                            "warning: some excluded files are only in {}. Move them back: {why}",
                            kept.display()
                        );
                    },
                );
            }
            let mut tablespaces = Vec::new();
            for (database, place) in database.iter().zip(&self.paths) {
                database.prepare_replacement(&place.staged_path(), run)?;
                let time = self.request.point_in_time.unwrap_or(self.snapshot.time);
                tablespaces = database.plan_tablespace_exchanges(place, time, run)?;
            }
            let exchanges = self
                .exchanges()?
                .into_iter()
                .chain(tablespaces)
                .map(FileExchange::with_file_states)
                .collect();
            let swap = RestoreSwap::new(
                exchanges,
                self.backup.workload.clone().filter(|_| replaces),
                database.clone(),
            );
            run.register_leftover(Leftover::Swap(swap.clone())).map(|()| swap)
        };
        let swap = plan().map_err(PlacementError::PreviousDataIntact)?;
        // The swap is noted on the disk.
        let mut live_record = None;
        let done = swap
            .apply()
            .and_then(|()| then())
            .and_then(|()| self.begin_live_restore().map(|record| live_record = record))
            .and_then(|()| run.unregister_leftover(&Leftover::Swap(swap.clone())))
            // This comes last, so that the guest never uses a state that the clean-up after a crash would
            // take away.
            .and_then(|()| self.move_guest_state());
        match done {
            Ok(state_move) => Ok(InPlace { swap, state_move, live_record }),
            Err(why) => Err(match undo(swap, live_record, run) {
                Ok(()) => PlacementError::PreviousDataIntact(why),
                Err(stays) => PlacementError::RollbackFailed(format!(
                    "{why}. The previous data is not back in its place: {stays}"
                )),
            }),
        }
    }

    fn move_guest_state(&self) -> Result<Option<StateMove>, String> {
        let Some(placement) = &self.guest_placement else { return Ok(None) };
        placement.state_folder().map_or(Ok(None), |folder| StateMove::apply(&placement.guest, folder))
    }

    /// Puts the data of a restore that [only adds](Self::is_add_only) into its place while the workload runs.
    /// That is one renaming, so there is nothing to take back.
    ///
    /// # Errors
    /// Why it stopped. No present file has changed then.
    pub fn add_missing_path(&self) -> Result<(), String> {
        if let Some(place) = self.paths.iter().find(|place| exists(&place.target)) {
            let target = place.target.display();
            return Err(format!(
                "{target} was created during the restore, and was not changed. Run the command again"
            ));
        }
        RestoreSwap::new(self.exchanges()?, None, None).apply()
    }

    /// After all of a backup was put below another folder: prepares the use of that copy, and returns how the
    /// operator goes on.
    ///
    /// # Errors
    /// Why it cannot be prepared. The restored files stay.
    pub fn prepare_side_restore(&self, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        let folder = self.request.target_folder.filter(|_| self.is_whole);
        folder.map_or(Ok(None), |folder| self.tool.prepare_side_restore(&self.snapshot, folder, run))
    }

    /// Whether the started workload sees the restored files.
    ///
    /// # Errors
    /// It has mounted a file system over them.
    pub fn check_not_hidden_by_mount(&self) -> Result<(), String> {
        let layout = MountLayout::read()?;
        self.paths.iter().find_map(|place| place.hiding_mount(&layout)).map_or(Ok(()), |point| {
            let point = point.display();
            Err(format!(
                "the workload has mounted {point} over the restored files. {}",
                restore_paths::MANUAL_COPY_HINT
            ))
        })
    }
}

impl InPlace {
    /// The live restore that has begun with these files.
    #[must_use]
    pub fn live_restore(&self) -> Option<&LiveRestore> {
        self.live_record.as_ref().map(ReplacedRecord::new_restore)
    }

    /// Brings back what was there before. The workload must be stopped. Returns where the files are kept that
    /// it has written meanwhile.
    ///
    /// # Errors
    /// Why it stopped. The job `clean-up` tries again.
    pub fn roll_back(mut self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, String> {
        if let Some(state_move) = self.state_move.take() {
            state_move.roll_back()?;
        }
        let _held = self.swap.hold_standby_stopped()?;
        let used =
            self.swap.exchanges.drain(..).map(|exchange| exchange.for_undo_after_use(SystemTime::now()));
        let (exchanges, written): (Vec<_>, Vec<_>) = used.collect::<Result<_, _>>()?;
        self.swap.exchanges = exchanges;
        run.register_leftover(Leftover::Swap(self.swap.clone()))?;
        let (database, written): (_, Vec<PathBuf>) =
            (self.swap.database.clone(), written.into_iter().flatten().collect());
        undo(self.swap, self.live_record, run)?;
        database.iter().try_for_each(|database| database.detach_tablespaces(&written))?;
        Ok(written)
    }
}

/// Moves the files of a place out of the stage `shared`. Both stages keep the directories on the way as the
/// backup has them.
fn move_to_own_stage(place: &RestoredPath, shared: &Path) -> Result<(), String> {
    let way = place.backup_path.ancestors().skip(1).filter(|folder| folder.parent().is_some());
    let way = way.map(|folder| Ok((folder, FileAttributes::from_path(&tool::path_below(shared, folder))?)));
    let (way, staged) = (way.collect::<Result<Vec<_>, String>>()?, place.staged_path());
    staged.parent().iter().try_for_each(|folder| fs::create_dir_all(folder).map_err(with_path(folder)))?;
    palisade_os::destroy::rename_no_replace(&tool::path_below(shared, &place.backup_path), &staged)
        .map_err(with_path(&staged))?;
    way.iter().try_for_each(|(folder, saved)| {
        [shared, &place.staging_folder]
            .iter()
            .try_for_each(|stage| saved.apply_to(&tool::path_below(stage, folder)))
    })
}

/// Takes back a swap that is noted as a leftover, before the workload is started again.
fn undo(swap: RestoreSwap, live_record: Option<ReplacedRecord>, run: &JobRun<'_>) -> Result<(), String> {
    let stays = swap.undo_unless_running(false)?;
    run.unregister_leftover(&Leftover::Swap(swap))?;
    stays.map_or(Ok(()), Err)?;
    live_record.map_or(Ok(()), ReplacedRecord::roll_back)
}

/// Makes an empty folder that only root can enter, and that is removed at the end of the run.
pub(super) fn create_stage(stage: &Path, run: &JobRun<'_>) -> Result<(), String> {
    run.register_leftover(Leftover::PrivatePath(stage.to_owned()))?;
    make_empty(stage)
}

fn make_empty(stage: &Path) -> Result<(), String> {
    // Another host may have been lost while it restored to a shared disk.
    leftovers::remove(stage)?;
    let folder = stage.parent().unwrap_or(stage);
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    fs::DirBuilder::new().mode(0o700).create(stage).map_err(with_path(stage))?;
    attributes::remove_default_acl(stage)
}

/// Restores one path. Tools end with status 0 if the backup does not have it.
pub(super) fn fetch_path(
    tool: &dyn RepositoryTool,
    wanted: &FetchRequest<'_>,
    run: &JobRun<'_>,
) -> Result<FetchResult, JobError> {
    let has_room =
        || run.space_budget.borrow().iter().try_for_each(|room| room.check_during_restore().map(drop));
    let fetched = tool.fetch(wanted, run).map_err(|stopped| match (stopped, has_room()) {
        (JobError::Failed(why), Err(no_room)) if why.cause == JobFailureCause::Other => {
            why.combine(no_room).into()
        }
        (stopped, _) => stopped,
    })?;
    if wanted.staged_path().symlink_metadata().is_err() {
        return Err(format!("the backup has no {}", wanted.path.display()).into());
    }
    // A quick restore has ended before the first look.
    has_room()?;
    Ok(fetched)
}
