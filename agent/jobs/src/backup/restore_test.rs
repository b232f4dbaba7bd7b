//! The job `prove-NAME`: restores the newest backup into a scratch folder, starts it, asks it, and measures
//! both. It has only what a new machine would have, and changes neither the live data nor a backup. The disks
//! of a guest are read but not stored, if its backup has a view: the guest then runs from empty overlays.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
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

/// A year of weekly proofs stays on the record.
const PROOFS_MAX: usize = 53;

/// Each proof has an empty cache in this folder.
const CACHES: &str = "/var/cache/palisade";

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    let settings =
        backup.settings.restore_test.as_ref().ok_or_else(|| "this backup has no restore test".to_owned())?;
    let (ledger, mut worst) = (BackupLedger::read(backup), None::<PassedRestoreTest>);
    let cache = Path::new(CACHES).join(format!("{}-{}", run.files.0, std::process::id()));
    let backup = &LocalBackup { fresh_cache_folder: Some(cache.clone()), ..backup.clone() };
    let proven = backup.for_each_repository(|tool| {
        restore::create_stage(&cache, run)?;
        let lock = tool.lock_for_reading();
        let proof = repository::read_recording_damage(backup, tool, lock.as_ref(), || {
            prove_newest(backup, settings, tool, &ledger, run)
        });
        drop(lock);
        run.clean_up()?;
        let proof = proof.map_err(|why| why.with_prefix("the backup has not passed its restore test"))?;
        let result = format!(
            "restored snapshot {} in {}. Its data was {} old",
            proof.snapshot,
            format_duration(proof.recovery_ms),
            format_duration(proof.data_age_ms)
        );
        // A restore may need the slower repository.
        worst = worst.take().into_iter().chain([proof]).max_by_key(|proof| proof.recovery_ms);
        Ok(result.into())
    })?;
    let proofs = &mut run.history.borrow_mut().passed_restore_tests;
    proofs.extend(worst);
    proofs.drain(..proofs.len().saturating_sub(PROOFS_MAX));
    Ok(proven)
}

fn prove_newest(
    backup: &LocalBackup,
    settings: &RestoreTest,
    tool: &dyn RepositoryTool,
    ledger: &BackupLedger,
    run: &JobRun<'_>,
) -> Result<PassedRestoreTest, JobError> {
    repository::check_known(backup, tool, ledger, run)?;
    let snapshot = selection::select_for_restore_test(backup, tool, ledger, run)?;
    let stored = ledger.series(backup).repositories.remove(&snapshot.repository);
    let proof = match stored.and_then(|stored| stored.live_image) {
        Some(image) => Err(sources::live_image_warning(&image).into()),
        None => prove(backup, settings, tool, &snapshot, run),
    };
    let is_about_backup = match &proof {
        Ok(_) => true,
        Err(JobError::Failed(why)) => why.cause == JobFailureCause::Other,
        Err(JobError::NoLongerAssigned(_)) => false,
    };
    if is_about_backup {
        BackupLedger::update(backup, None, |ledger| {
            ledger.record_restore_test(backup, &snapshot, proof.is_ok())
        })?;
    }
    proof
}

fn prove(
    backup: &LocalBackup,
    settings: &RestoreTest,
    tool: &dyn RepositoryTool,
    snapshot: &BackupSnapshot,
    run: &JobRun<'_>,
) -> Result<PassedRestoreTest, JobError> {
    let now = SystemTime::now();
    let bytes = tool.restore_bytes(snapshot, run).unwrap_or(0);
    // Others may have files in a folder that an administrator has chosen.
    let scratch = Some(settings.folder.join(run.files.0)).filter(|usual| PrivateFiles.owns(usual));
    let scratch =
        scratch.unwrap_or_else(|| settings.folder.join(format!("{WORK_NAME_MARKER}{}", run.files.0)));
    if !settings.folder.exists() {
        fs::create_dir_all(&settings.folder).map_err(with_path(&settings.folder))?;
        allow_traversal(&settings.folder)?;
    }
    restore::create_stage(&scratch, run)?;
    run.space_budget.replace(Some(SpaceBudget::new(&scratch, bytes, settings.max_bytes)?));

    let begun = Instant::now();
    run.report_step(restore::RESTORING_STEP);
    let server = serve_disks(tool, snapshot, &scratch, run)?;
    let backup_socket = server.as_ref().map(|_| Path::new(guest::scratch::BACKUP_SOCKET));
    let mut reached = now;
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
        fetched.gap_reason.map_or(Ok(()), Err)?;
        reached = reached.min(fetched.restored_to_time);
    }
    if !snapshot.paths.iter().any(|path| sources::has_file(&path_below(&scratch, path))) {
        return Err("it has no file. Check that its file systems are mounted".to_owned().into());
    }
    run.report_step("asking the restored copy");
    if backup.workload.is_none() {
        let file = path_below(&scratch, Path::new(CONFIG_PATH));
        let text = fs::read_to_string(&file).map_err(with_path(&file))?;
        Cluster::parse(text.trim_start_matches('\u{feff}'), CONFIG_PATH)
            .map_err(|error| format!("the restored configuration is not valid: {error}"))?;
    }
    let check = RestoreCheckProgram { settings, scratch: &scratch, reached, has_overlays: server.is_some() };
    tool.test_restored(snapshot, &scratch, &check, run)?;
    let recovery_ms = duration_ms(begun.elapsed());
    Ok(PassedRestoreTest {
        started_unix_ms: time::unix_seconds(now) * 1000,
        snapshot: snapshot.short_id().to_owned(),
        data_age_ms: duration_ms(now.duration_since(reached).unwrap_or_default()),
        recovery_ms,
    })
}

/// Reads every block of a guest's backup without storing it, and then serves the disks to the guest of the
/// test. `None`: the backup has to be copied instead.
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

/// The administrator's program that asks a restored copy.
pub(super) struct RestoreCheckProgram<'a> {
    settings: &'a RestoreTest,
    scratch: &'a Path,
    /// The moment whose data the copy has.
    reached: SystemTime,
    has_overlays: bool,
}

impl RestoreCheckProgram<'_> {
    /// Whether the disks of a guest are overlays on its backup, and not copies.
    pub(super) fn has_overlays(&self) -> bool {
        self.has_overlays
    }

    /// How long a restored guest has to show a sign of life. `None`: the program decides.
    pub(super) fn boot_timeout(&self) -> Option<Duration> {
        self.settings.check_command.is_none().then(|| Duration::from_millis(self.settings.boot_timeout.0))
    }

    /// Runs the program, if there is one. The `variables` tell it where it finds the copy.
    pub(super) fn run(
        &self,
        sandbox: &Sandbox,
        variables: &[(&str, &OsStr)],
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let Some(words) = &self.settings.check_command else { return Ok(()) };
        let mut check = program::command_from_argv(words);
        check
            .env("PALISADE_FOLDER", self.scratch)
            .env("PALISADE_TIME", time::format_utc(self.reached))
            .envs(variables.iter().copied());
        let mut last = String::new();
        let ended = run.run_program(&mut sandbox.wrap_command(&check)?, &mut |line| {
            last = line.chars().filter(|letter| !letter.is_control()).take(200).collect()
        })?;
        let said = if ended.stderr_lines.is_empty() { last } else { ended.stderr_lines.join(" ") };
        match ended.status.success() {
            true => Ok(()),
            false => {
                Err(format!("the `check` of the restored copy has failed ({}): {said}", ended.status).into())
            }
        }
    }
}

/// Other users may reach what they know below this folder, such as PostgreSQL its restored data.
pub(super) fn allow_traversal(folder: &Path) -> Result<(), String> {
    fs::set_permissions(folder, fs::Permissions::from_mode(0o711)).map_err(with_path(folder))
}

/// Makes the folders from a stage down to `folder`, so that other users can pass them.
pub(super) fn create_traversable_folders(stage: &Path, folder: &Path) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    folder.ancestors().take_while(|folder| folder.starts_with(stage)).try_for_each(allow_traversal)
}
