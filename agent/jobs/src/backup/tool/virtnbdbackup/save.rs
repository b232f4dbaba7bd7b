//! Backs up a running guest with virtnbdbackup, and decides between a full and an incremental backup.
//!
//! An increment contains the blocks that QEMU's dirty bitmaps report as changed. It is only correct if the
//! bitmaps started at the last backup of an intact chain. So each successful backup leaves a *mark* with its
//! id in the guest's QEMU process. If the mark is missing or anything else is in doubt, a full backup starts
//! a new chain.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use nix::sys::statvfs::statvfs;
use palisade_client::guest_identity::libvirt_name;
use palisade_client::jobs::JobFailureCause;
use palisade_os::file;

use super::VirtNbdBackup;
use super::blocks::BlockMap;
use super::chains::{self, ChainRepository};
use super::integrity::IntactFiles;
use super::manifest::BackupManifest;
use super::pending_backup::PendingBackup;
use crate::backup::guest;
use crate::backup::guest::bitmaps::{RunningGuest, checkpoint_name};
use crate::backup::guest::guard::GuestBackupGuard;
use crate::backup::guest::overwritten::ScratchFolder;
use crate::backup::save::SAVING_STEP;
use crate::backup::tool::{BackupSnapshot, SavedBackup, needs_full};
use crate::disks::bytes_in;
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::truncate_line;

/// Without this option, version 2.21 and later omit the blocks that the guest has discarded or zeroed from an
/// increment. A restore would then bring back their old data.
const ALL_CHANGES_OPTION: &str = "--no-sparse-detection";
/// A file system with fewer free blocks is considered full.
const MIN_FREE_BLOCKS: nix::libc::fsblkcnt_t = 256;
/// SAFE-12: limits how much of virtnbdbackup's log is searched for an error.
const MAX_LOG_BYTES: u64 = 1 << 20;
const MAX_ERROR_BYTES: usize = 400;

enum BackupPlan {
    Increment(Box<PendingBackup>),
    Full { reason: String },
}

impl VirtNbdBackup<'_> {
    pub(super) fn save_guest(
        &self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let chains = self.chains();
        let mut intact = self.intact_files();
        guest::check_no_backup_job(self.domain)?;
        let guest = RunningGuest::read(self.domain, run)?;

        let mut pending = match self.plan_backup(&guest, earlier, &mut intact, run)? {
            BackupPlan::Increment(increment) => *increment,
            BackupPlan::Full { reason } => {
                eprintln!("making a full backup, because {reason}");
                PendingBackup {
                    chain: ChainRepository::new_chain_name(SystemTime::now())?,
                    checkpoint_number: if guest.checkpoint_obstacle().is_none() { Some(0) } else { None },
                    manifest: BackupManifest::default(),
                    blocks: BlockMap::new(&guest.disk_sizes),
                    changed_bytes: BTreeMap::new(),
                }
            }
        };

        chains.create_chain(&pending.chain)?;
        // The marks are removed first, so that the next backup is a full one if this one fails.
        guest.remove_marks(run)?;
        if pending.checkpoint_number == Some(0) {
            guest.remove_checkpoints(run)?;
        }

        let folder = chains.folder(&pending.chain);
        let number = pending.checkpoint_number.unwrap_or(0);
        let id = format!("{}/{number}", pending.chain);
        let bytes_before = bytes_in(&folder);
        pending.manifest.time =
            humantime::format_rfc3339_millis(SystemTime::now().max(SystemTime::UNIX_EPOCH)).to_string();
        // The state is captured now but written later, because virtnbdbackup needs an empty folder for a full
        // backup.
        let state = palisade_guests::backup::capture_state(self.domain)?;
        self.run_virtnbdbackup(&guest, pending.checkpoint_number, &folder, run)?;
        pending.add_state(state, &folder)?;

        let guest_after = RunningGuest::read(self.domain, run)?;
        if !guest_after.has_same_process_and_disks(&guest) {
            return Err(
                "the backup is incomplete: the VM was restarted or its disks changed during the backup"
                    .to_owned()
                    .into(),
            );
        }
        if let Some(number) = pending.checkpoint_number {
            guest_after.mark_backup(&id, number, run)?;
        }

        pending.read_back(&guest, &folder, &mut intact, run)?;
        pending.blocks.store(&folder)?;
        chains.add_manifest(&pending.chain, number, &pending.manifest)?;
        intact.store();
        Ok(SavedBackup {
            id,
            bytes: pending.manifest.bytes,
            added_bytes: Some(bytes_in(&folder).saturating_sub(bytes_before)),
            ..SavedBackup::default()
        })
    }

    /// Plans an increment if one is possible, and all files that it would build on are intact.
    fn plan_backup(
        &self,
        guest: &RunningGuest<'_>,
        earlier: &[BackupSnapshot],
        intact: &mut IntactFiles,
        run: &JobRun<'_>,
    ) -> Result<BackupPlan, JobError> {
        let pending = match self.next_increment(guest, earlier) {
            Ok(pending) => pending,
            Err(reason) => return Ok(BackupPlan::Full { reason }),
        };
        let folder = self.chains().folder(&pending.chain);
        for name in &pending.manifest.files {
            if let Err(damage) = intact.check(&pending.manifest, &folder, name, run)? {
                return Ok(BackupPlan::Full { reason: damage.message });
            }
        }
        Ok(BackupPlan::Increment(Box::new(pending)))
    }

    /// Returns the increment that follows the last backup, or the reason why there can be none. The last
    /// backup is identified by the guest's mark, so a wrong clock or a replaced repository cannot cause the
    /// increment to build on a different backup.
    fn next_increment(
        &self,
        guest: &RunningGuest<'_>,
        earlier: &[BackupSnapshot],
    ) -> Result<PendingBackup, String> {
        if let Some(obstacle) = guest.checkpoint_obstacle() {
            return Err(obstacle);
        }
        let id = guest.marked_backup_id().ok_or("no backup has succeeded since the VM opened its disks")?;
        let chains = self.chains();
        let is_last_of_own_chain = |(chain, number): &(&str, u32)| {
            chains.is_own(chain)
                && chains.backup_numbers(chain).is_ok_and(|numbers| numbers.last() == Some(number))
        };
        let (chain, number) = chains::split_backup_id(id)
            .filter(is_last_of_own_chain)
            .ok_or_else(|| format!("the repository is missing the last backup {id}"))?;

        let chain_snapshots: Vec<_> =
            earlier.iter().filter(|snapshot| snapshot.chain.as_deref() == Some(chain)).cloned().collect();
        // A backup from the future means that the clock was set back, which could keep the chain from ever
        // ageing.
        let has_future_backup = chain_snapshots.iter().any(|snapshot| snapshot.age().is_none());
        if needs_full(&chain_snapshots, self.full_every) || has_future_backup {
            return Err(
                "the last full backup is older than `full_every`, or the clock has changed".to_owned()
            );
        }

        let manifest = chains.read_manifest(chain, number).map_err(|failure| failure.message)?;
        if !has_same_disks(guest, &manifest) {
            return Err("a disk was added, removed, moved or resized".to_owned());
        }
        let changed_bytes = guest
            .changed_bytes_since(id, number)
            .ok_or("another program has changed the VM's checkpoints or bitmaps")?;

        let folder = chains.folder(chain);
        let has_expected_checkpoints =
            self.read_checkpoint_list(&folder).into_iter().eq((0..=number).map(checkpoint_name));
        let blocks = match BlockMap::load(&folder) {
            Some(blocks) if has_expected_checkpoints => blocks,
            Some(_) | None => return Err(format!("files of {} have changed", folder.display())),
        };
        Ok(PendingBackup {
            chain: chain.to_owned(),
            checkpoint_number: Some(number + 1),
            manifest,
            blocks,
            changed_bytes,
        })
    }

    /// Reads the list from which virtnbdbackup takes the parent of an increment. An unreadable list counts as
    /// empty.
    fn read_checkpoint_list(&self, folder: &Path) -> Vec<String> {
        let json = fs::read(folder.join(format!("{}.cpt", libvirt_name(self.domain)))).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    fn run_virtnbdbackup(
        &self,
        guest: &RunningGuest<'_>,
        checkpoint_number: Option<u32>,
        folder: &Path,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let mut command = Command::new("virtnbdbackup");
        command
            .args(["--noprogress", "--uri", palisade_libvirt::SYSTEM_URI])
            .arg(format!("--domain={}", libvirt_name(self.domain)));
        command.arg("--output").arg(folder).arg("--socketfile").arg(guest::backup_socket_path(self.domain)?);
        if !guest.read_only_disks.is_empty() {
            command.arg(format!("--exclude={}", guest.read_only_disks.join(",")));
        }

        let allocated_bytes = |file| fs::metadata(file).map_or(0, |metadata| metadata.blocks() * 512);
        let mut total_bytes = guest.disks.iter().map(|disk| allocated_bytes(&disk.file)).sum();
        match checkpoint_number {
            None => {
                command.args(["--level", "copy", "--raw"]);
            }
            Some(0) => {
                command.args(["--level", "full"]);
            }
            Some(_) => {
                // The size of an increment is not known in advance.
                total_bytes = 0;
                command.args(["--level", "inc"]);
                if run.query(Command::new("virtnbdbackup").arg("--help"))?.contains(ALL_CHANGES_OPTION) {
                    command.arg(ALL_CHANGES_OPTION);
                }
            }
        }

        let scratch = ScratchFolder::choose(self.domain, &guest.disks, &guest.disk_sizes, run)?;
        command.arg("--scratchdir").arg(&scratch.path);
        let bytes_before = bytes_in(folder);
        GuestBackupGuard::run_guarded(self.domain, &guest.disk_sizes, &scratch, run, |guard| {
            let exit = run.run_polling(&mut command, &mut |_| {}, &mut || {
                guard.record_repository_response(run)?;
                // This write blocks if the repository hangs, which the guard then notices. An error is
                // ignored, because virtnbdbackup reports it too.
                drop(File::open(folder).and_then(|folder| folder.set_modified(SystemTime::now())));
                run.report_progress(SAVING_STEP, bytes_in(folder).saturating_sub(bytes_before), total_bytes);
                Ok(())
            })?;
            Ok(exit.check_success())
        })?
        .map_err(|message| diagnose_failure(folder).unwrap_or_else(|| message.into()).into())
    }
}

/// Whether the guest's disks still have the paths and sizes that the manifest records.
fn has_same_disks(guest: &RunningGuest<'_>, manifest: &BackupManifest) -> bool {
    let live_paths: BTreeMap<_, _> = guest.disks.iter().map(|disk| (&disk.target, &disk.file)).collect();
    let saved_sizes = manifest.images.iter().map(|(target, image)| (target, &image.bytes));
    live_paths.into_iter().eq(&manifest.disks) && saved_sizes.eq(&guest.disk_sizes)
}

/// Whether the file system of `folder` has no space left for a backup.
pub(super) fn is_disk_full(folder: &Path) -> bool {
    statvfs(folder).is_ok_and(|disk| disk.blocks_available() < MIN_FREE_BLOCKS)
}

/// Looks for the cause of a failure in virtnbdbackup's newest log file. Its exit status is 1 for every error,
/// and the last lines of its output rarely show the cause.
fn diagnose_failure(folder: &Path) -> Option<JobFailure> {
    if is_disk_full(folder) {
        let text = format!("no room in {}. Free some space, or keep fewer backups", folder.display());
        return Some(JobFailure::new(JobFailureCause::Full, text));
    }

    let files = file::list(folder).ok()?.into_iter();
    let logs = files.filter(|file| file.extension().is_some_and(|extension| extension == "log"));
    let log =
        File::open(logs.max_by_key(|log| fs::metadata(log).and_then(|log| log.modified()).ok())?).ok()?;
    let mut lines = BufReader::new(log.take(MAX_LOG_BYTES)).lines().map_while(Result::ok);
    let line = lines.find(|line| [" ERROR ", " CRITICAL "].iter().any(|level| line.contains(level)))?;
    let error = line.split_once("]: ")?.1;

    // Python prints a system error as `[Errno 122] Disk quota exceeded`, followed by the name of the file.
    let errno = error.split_once("[Errno ").and_then(|(_, rest)| rest.split_once(']')?.0.parse::<i32>().ok());
    let is_out_of_space = errno.is_some_and(|errno| [nix::libc::ENOSPC, nix::libc::EDQUOT].contains(&errno));
    let cause = if is_out_of_space { JobFailureCause::Full } else { JobFailureCause::Other };
    Some(JobFailure::new(cause, format!("virtnbdbackup: {}", truncate_line(error, MAX_ERROR_BYTES))))
}
