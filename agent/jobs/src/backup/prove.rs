//! The job `prove-NAME`: restores the newest backup into a scratch folder, starts it, asks it, and measures both. It has only what a new
//! machine would have, and changes neither the live data nor a backup.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use palisade_client::jobs::{JobFailureCause, PassedRestoreTest};
use palisade_client::{CONFIG_PATH, format_duration};
use palisade_core::config::{Cluster, RestoreTest};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles, WORK_NAME_MARKER};
use palisade_os::time::duration_ms;

use super::ledger::Ledger;
use super::tool::{Fetch, Tool, below};
use super::{BackupHere, Snapshot, choice, repository, restore, sources};
use crate::disks::Room;
use crate::job::{Stopped, Succeeded};
use crate::run::Run;
use crate::sandbox::Sandbox;
use crate::{program, time, with_path};

/// A year of weekly proofs stays on the record.
const PROOFS_MAX: usize = 53;

/// Each proof has an empty cache in this folder.
const CACHES: &str = "/var/cache/palisade";

pub(super) fn run(backup: &BackupHere, run: &Run<'_>) -> Result<Succeeded, Stopped> {
    let settings =
        backup.settings.restore_test.as_ref().ok_or_else(|| "this backup has no restore test".to_owned())?;
    let (ledger, mut worst) = (Ledger::read(backup), None::<PassedRestoreTest>);
    let cache = Path::new(CACHES).join(format!("{}-{}", run.files.0, std::process::id()));
    let backup = &BackupHere { new_cache: Some(cache.clone()), ..backup.clone() };
    let proven = backup.with_each(|tool| {
        restore::make_stage(&cache, run)?;
        let lock = tool.lock_for_reading();
        let proof = repository::read(backup, tool, lock.as_ref(), || {
            prove_newest(backup, settings, tool, &ledger, run)
        });
        drop(lock);
        run.clean_up()?;
        let proof = proof.map_err(|why| why.beginning_with("the backup has not passed its restore test"))?;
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
    let proofs = &mut run.memory.borrow_mut().passed_restore_tests;
    proofs.extend(worst);
    proofs.drain(..proofs.len().saturating_sub(PROOFS_MAX));
    Ok(proven)
}

fn prove_newest(
    backup: &BackupHere,
    settings: &RestoreTest,
    tool: &dyn Tool,
    ledger: &Ledger,
    run: &Run<'_>,
) -> Result<PassedRestoreTest, Stopped> {
    repository::open(backup, tool, ledger, run)?;
    let snapshot = choice::for_proof(backup, tool, ledger, run)?;
    let stored = ledger.series(backup).repositories.remove(&snapshot.repository);
    let proof = match stored.and_then(|stored| stored.live_image) {
        Some(image) => Err(sources::about_live_image(&image).into()),
        None => prove(backup, settings, tool, &snapshot, run),
    };
    let is_about_backup = match &proof {
        Ok(_) => true,
        Err(Stopped::Failed(why)) => why.cause == JobFailureCause::Other,
        Err(Stopped::NotHere(_)) => false,
    };
    if is_about_backup {
        Ledger::change(backup, None, |ledger| ledger.note_proof(backup, &snapshot, proof.is_ok()))?;
    }
    proof
}

fn prove(
    backup: &BackupHere,
    settings: &RestoreTest,
    tool: &dyn Tool,
    snapshot: &Snapshot,
    run: &Run<'_>,
) -> Result<PassedRestoreTest, Stopped> {
    let now = SystemTime::now();
    let bytes = tool.room(snapshot, run).unwrap_or(0);
    // Others may have files in a folder that an administrator has chosen.
    let scratch = Some(settings.folder.join(run.files.0)).filter(|usual| PrivateFiles.owns(usual));
    let scratch =
        scratch.unwrap_or_else(|| settings.folder.join(format!("{WORK_NAME_MARKER}{}", run.files.0)));
    if !settings.folder.exists() {
        fs::create_dir_all(&settings.folder).map_err(with_path(&settings.folder))?;
        let_pass(&settings.folder)?;
    }
    restore::make_stage(&scratch, run)?;
    run.room.replace(Some(Room::new(&scratch, bytes, settings.max_bytes)?));

    let begun = Instant::now();
    run.step(restore::RESTORING);
    let mut reached = now;
    for path in &super::places::outermost(&snapshot.paths) {
        let fetched = restore::fetch(
            tool,
            &Fetch {
                is_whole: true,
                salvages: false,
                is_either: false,
                snapshot,
                at: None,
                path,
                others: &[],
                without: &[],
                host: &backup.host,
                images: &[],
                guest_state: None,
                stage: &scratch,
                destination: &below(&scratch, path),
            },
            run,
        )?;
        fetched.gap.map_or(Ok(()), Err)?;
        reached = reached.min(fetched.reached);
    }
    if !snapshot.paths.iter().any(|path| sources::has_file(&below(&scratch, path))) {
        return Err("it has no file. Check that its file systems are mounted".to_owned().into());
    }
    run.step("asking the restored copy");
    if backup.workload.is_none() {
        let file = below(&scratch, Path::new(CONFIG_PATH));
        let text = fs::read_to_string(&file).map_err(with_path(&file))?;
        Cluster::parse(text.trim_start_matches('\u{feff}'), CONFIG_PATH)
            .map_err(|error| format!("the restored configuration is not valid: {error}"))?;
    }
    let check = Check { settings, scratch: &scratch, reached };
    tool.try_out(snapshot, &scratch, &check, run)?;
    let recovery_ms = duration_ms(begun.elapsed());
    Ok(PassedRestoreTest {
        started_unix_ms: time::unix_seconds(now) * 1000,
        snapshot: snapshot.short_id().to_owned(),
        data_age_ms: duration_ms(now.duration_since(reached).unwrap_or_default()),
        recovery_ms,
    })
}

/// The administrator's program that asks a restored copy.
pub(super) struct Check<'a> {
    settings: &'a RestoreTest,
    scratch: &'a Path,
    /// The moment whose data the copy has.
    reached: SystemTime,
}

impl Check<'_> {
    /// How long a restored guest has to show a sign of life. `None`: the program decides.
    pub(super) fn boot_timeout(&self) -> Option<Duration> {
        self.settings.check_command.is_none().then(|| Duration::from_millis(self.settings.boot_timeout.0))
    }

    /// Runs the program, if there is one. The `variables` tell it where it finds the copy.
    pub(super) fn ask(
        &self,
        sandbox: &Sandbox,
        variables: &[(&str, &OsStr)],
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let Some(words) = &self.settings.check_command else { return Ok(()) };
        let mut check = program::command_from_argv(words);
        check
            .env("PALISADE_FOLDER", self.scratch)
            .env("PALISADE_TIME", time::format_utc(self.reached))
            .envs(variables.iter().copied());
        let mut last = String::new();
        let ended = run.program(&mut sandbox.command(&check)?, &mut |line| {
            last = line.chars().filter(|letter| !letter.is_control()).take(200).collect()
        })?;
        let said = if ended.errors.is_empty() { last } else { ended.errors.join(" ") };
        match ended.status.success() {
            true => Ok(()),
            false => {
                Err(format!("the `check` of the restored copy has failed ({}): {said}", ended.status).into())
            }
        }
    }
}

/// Other users may reach what they know below this folder, such as PostgreSQL its restored data.
pub(super) fn let_pass(folder: &Path) -> Result<(), String> {
    fs::set_permissions(folder, fs::Permissions::from_mode(0o711)).map_err(with_path(folder))
}

/// Makes the folders from a stage down to `folder`, so that other users can pass them.
pub(super) fn make_way(stage: &Path, folder: &Path) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    folder.ancestors().take_while(|folder| folder.starts_with(stage)).try_for_each(let_pass)
}
