//! The job `prove-NAME` tests that the newest backup can be restored.
//!
//! The job restores the backup into a scratch folder, starts the workload's software on it in a sandbox, runs
//! the administrator's `check` program, and records the time taken and the age of the data. The test uses
//! only what a new machine would have, and changes neither the live data nor the backup. Where possible, a
//! guest's disks are read in full but not stored, and the guest boots from empty overlay images on top of the
//! backup.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use palisade_client::jobs::{JobFailureCause, PassedRestoreTest};
use palisade_client::{CONFIG_PATH, format_duration};
use palisade_config::{Cluster, RestoreTest};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, WORK_NAME_MARKER};
use palisade_os::time::duration_ms;

use super::guest::nbd_server::DiskServer;
use super::ledger::BackupLedger;
use super::tool::restic::BackupView;
use super::tool::{FetchRequest, RepositoryTool, path_below};
use super::{BackupSnapshot, LocalBackup, guest, repository, restore, selection, sources};
use crate::disks::SpaceBudget;
use crate::job::{JobError, JobOutput};
use crate::run::JobRun;
use crate::sandbox::Sandbox;
use crate::{program, time, with_path};

/// The number of passed tests that the job's record keeps, which is a year of weekly tests.
const RECORDED_TESTS_MAX: usize = 53;

/// Each test gets an empty cache in this folder, as a new machine would have.
const CACHE_PARENT_FOLDER: &str = "/var/cache/palisade";

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let settings =
        backup.settings.restore_test.as_ref().ok_or_else(|| "this backup has no restore test".to_owned())?;
    let ledger = BackupLedger::read(backup);
    let cache = Path::new(CACHE_PARENT_FOLDER).join(format!("{}-{}", run.files.0, std::process::id()));
    let backup = &LocalBackup { fresh_cache_folder: Some(cache.clone()), ..backup.clone() };

    let mut slowest: Option<PassedRestoreTest> = None;
    let output = backup.for_each_repository(|tool| {
        restore::create_staging_folder(&cache, run)?;
        let lock = tool.lock_for_reading();
        let test = repository::read_recording_damage(backup, tool, lock.as_ref(), || {
            test_newest_snapshot(backup, settings, tool, &ledger, run)
        });
        drop(lock);
        run.clean_up()?;
        let test = test.map_err(|error| error.with_prefix("the backup failed its restore test"))?;
        let summary = format!(
            "restored snapshot {} in {}. Its data was {} old",
            test.snapshot,
            format_duration(test.recovery_ms),
            format_duration(test.data_age_ms)
        );
        // The slowest test is recorded, because a real restore may have to use that repository.
        if slowest.as_ref().is_none_or(|slowest| test.recovery_ms >= slowest.recovery_ms) {
            slowest = Some(test);
        }
        Ok(summary.into())
    })?;

    let recorded_tests = &mut run.history.borrow_mut().passed_restore_tests;
    recorded_tests.extend(slowest);
    recorded_tests.drain(..recorded_tests.len().saturating_sub(RECORDED_TESTS_MAX));
    Ok(output)
}

fn test_newest_snapshot(
    backup: &LocalBackup,
    settings: &RestoreTest,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<PassedRestoreTest, JobError> {
    repository::check_known(backup, tool, ledger, run)?;
    let snapshot = selection::select_for_restore_test(backup, tool, ledger, run)?;
    let state = ledger.series(backup).repositories.remove(&snapshot.repository);
    let result = match state.and_then(|state| state.live_image) {
        Some(image) => Err(sources::live_image_warning(&image).into()),
        None => test_snapshot(backup, settings, tool, &snapshot, run),
    };

    // A failure with a known cause, such as a full disk or an unreachable repository, is not recorded against
    // this snapshot.
    let is_conclusive = match &result {
        Ok(_) => true,
        Err(JobError::Failed(error)) => error.cause == JobFailureCause::Other,
        Err(JobError::NoLongerAssigned(_)) => false,
    };
    if is_conclusive {
        BackupLedger::update(backup, None, |ledger| {
            ledger.record_restore_test(backup, &snapshot, result.is_ok())
        })?;
    }
    result
}

fn test_snapshot(
    backup: &LocalBackup,
    settings: &RestoreTest,
    tool: &dyn RepositoryTool,
    snapshot: &BackupSnapshot,
    run: &JobRun<'_>,
) -> Result<PassedRestoreTest, JobError> {
    let now = SystemTime::now();
    let bytes = tool.restore_bytes(snapshot, run).unwrap_or(0);
    let scratch = create_scratch_folder(settings, run)?;
    run.space_budget.replace(Some(SpaceBudget::new(&scratch, bytes, settings.max_bytes)?));

    let started = Instant::now();
    run.report_step(restore::RESTORING_STEP);
    let server = serve_disks(tool, snapshot, &scratch, run)?;
    let backup_socket = server.as_ref().map(|_| Path::new(guest::scratch::BACKUP_SOCKET));
    let mut restored_to_time = now;
    for path in &super::restore_paths::outermost_paths(&snapshot.paths) {
        let fetched = restore::fetch_path(
            tool,
            &FetchRequest {
                is_whole_backup: true,
                skips_damaged_data: false,
                may_use_either_repository: false,
                snapshot,
                point_in_time: None,
                path,
                extra_paths: &[],
                excluded_folders: &[],
                host: &backup.host,
                guest_placement: None,
                guest_state: None,
                backup_socket,
                staging_folder: &scratch,
                destination: &path_below(&scratch, path),
            },
            run,
        )?;
        if let Some(gap) = fetched.gap_reason {
            return Err(gap.into());
        }
        restored_to_time = restored_to_time.min(fetched.restored_to_time);
    }
    if !snapshot.paths.iter().any(|path| sources::has_file(&path_below(&scratch, path))) {
        return Err("it contains no files. Check that its file systems are mounted".to_owned().into());
    }

    run.report_step("checking the restored copy");
    if backup.workload.is_none() {
        check_restored_config(&scratch)?;
    }
    let check =
        RestoreCheckProgram { settings, scratch: &scratch, restored_to_time, has_overlays: server.is_some() };
    tool.test_restored(snapshot, &scratch, &check, run)?;

    let recovery_ms = duration_ms(started.elapsed());
    Ok(PassedRestoreTest {
        started_unix_ms: time::unix_seconds(now) * 1000,
        snapshot: snapshot.short_id().to_owned(),
        data_age_ms: duration_ms(now.duration_since(restored_to_time).unwrap_or_default()),
        recovery_ms,
    })
}

fn create_scratch_folder(settings: &RestoreTest, run: &JobRun<'_>) -> Result<PathBuf, String> {
    // A parent folder chosen by an administrator may hold other files. There the scratch folder gets a name
    // with Palisade's marker, which shows that it is safe to delete.
    let mut scratch = settings.folder.join(run.files.0);
    if !PrivateFiles.owns(&scratch) {
        scratch = settings.folder.join(format!("{WORK_NAME_MARKER}{}", run.files.0));
    }
    if !settings.folder.exists() {
        fs::create_dir_all(&settings.folder).map_err(with_path(&settings.folder))?;
        allow_traversal(&settings.folder)?;
    }
    restore::create_staging_folder(&scratch, run)?;
    Ok(scratch)
}

/// Checks that the restored backup of a host contains a valid cluster configuration.
fn check_restored_config(scratch: &Path) -> Result<(), String> {
    let file = path_below(scratch, Path::new(CONFIG_PATH));
    let text = fs::read_to_string(&file).map_err(with_path(&file))?;
    Cluster::parse(text.trim_start_matches('\u{feff}'), CONFIG_PATH)
        .map_err(|error| format!("the restored configuration is not valid: {error}"))?;
    Ok(())
}

/// Reads every block of a guest's backup without storing it, and then serves the disks to the test guest.
/// Returns `None` if the backup cannot be served, and has to be copied instead.
fn serve_disks(
    tool: &dyn RepositoryTool,
    snapshot: &BackupSnapshot,
    scratch: &Path,
    run: &JobRun<'_>,
) -> Result<Option<DiskServer>, JobError> {
    if !BackupView::is_available() {
        return Ok(None);
    }
    tool.read_disks(snapshot, run)?;
    let Some(view) = tool.open_view(snapshot, run)? else { return Ok(None) };
    let disks = view.disks();
    run.report_step(restore::RESTORING_STEP);
    let socket = guest::scratch::prepare_backup_socket(scratch)?;
    let read = move |disk, buffer: &mut [u8], offset| view.read(disk, buffer, offset);
    Ok(Some(DiskServer::start(&socket, disks, read, |_| false)?))
}

/// The administrator's `check` program, which examines a restored copy.
pub(super) struct RestoreCheckProgram<'a> {
    settings: &'a RestoreTest,
    scratch: &'a Path,
    /// The point in time that the restored data reflects.
    restored_to_time: SystemTime,
    has_overlays: bool,
}

impl RestoreCheckProgram<'_> {
    /// Whether the disks of a guest are overlays on its backup, and not copies.
    pub(super) fn has_overlays(&self) -> bool {
        self.has_overlays
    }

    /// Returns the time within which a restored guest must show a sign of life, or `None` if the `check`
    /// program decides instead.
    pub(super) fn boot_timeout(&self) -> Option<Duration> {
        match self.settings.check_command {
            Some(_) => None,
            None => Some(Duration::from_millis(self.settings.boot_timeout.0)),
        }
    }

    /// Runs the program, if one is configured. The environment `variables` tell it where to find the copy.
    pub(super) fn run(
        &self,
        sandbox: &Sandbox,
        variables: &[(&str, &OsStr)],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let Some(argv) = &self.settings.check_command else { return Ok(()) };
        let mut check = program::command_from_argv(argv);
        check
            .env("PALISADE_FOLDER", self.scratch)
            .env("PALISADE_TIME", time::format_utc(self.restored_to_time))
            .envs(variables.iter().copied());
        let mut last_line = String::new();
        let exit = run.run_program(&mut sandbox.wrap_command(&check)?, &mut |line| {
            last_line = line.chars().filter(|character| !character.is_control()).take(200).collect()
        })?;
        if exit.status.success() {
            return Ok(());
        }
        let message = if exit.stderr_lines.is_empty() { last_line } else { exit.stderr_lines.join(" ") };
        Err(format!("the `check` of the restored copy failed ({}): {message}", exit.status).into())
    }
}

/// Lets other users pass through a folder without listing it. PostgreSQL, for example, has to reach its
/// restored data.
pub(super) fn allow_traversal(folder: &Path) -> Result<(), String> {
    fs::set_permissions(folder, fs::Permissions::from_mode(0o711)).map_err(with_path(folder))
}

/// Creates `folder`, and lets other users pass through all folders from `staging_folder` down to it.
pub(super) fn create_traversable_folders(staging_folder: &Path, folder: &Path) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    folder.ancestors().take_while(|folder| folder.starts_with(staging_folder)).try_for_each(allow_traversal)
}
