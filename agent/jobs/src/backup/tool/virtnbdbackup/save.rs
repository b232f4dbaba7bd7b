//! Makes a backup of the running guest. An increment is made only if the guest's bitmaps provably count from the last backup of an intact chain.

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

/// From version 2.21 on, an increment leaves out the blocks that the guest has discarded or zeroed. A restore would bring back their old data.
const ALL_CHANGES: &str = "--no-sparse-detection";
/// A file system with fewer free blocks is full.
const FULL_BLOCKS: nix::libc::fsblkcnt_t = 256;
/// So much of the tool's log is read (SAFE-12), and so much of it is shown.
const LOG_MAX: u64 = 1 << 20;
const REASON_MAX: usize = 400;

impl VirtNbdBackup<'_> {
    pub(super) fn save_guest(
        &self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let (chains, mut intact) = (self.chains(), self.intact_files());
        guest::check_no_backup_job(self.domain)?;
        let guest = RunningGuest::read(self.domain, run)?;
        let mut next = match self.increment(&guest, earlier, &mut intact, run)? {
            Ok(increment) => increment,
            Err(why) => {
                eprintln!("making a full backup, because {why}");
                PendingBackup {
                    chain: ChainRepository::new_chain_name(SystemTime::now())?,
                    checkpoint_number: guest.checkpoint_obstacle().is_none().then_some(0),
                    manifest: BackupManifest::default(),
                    blocks: BlockMap::new(&guest.disk_sizes),
                    changed_bytes: BTreeMap::new(),
                }
            }
        };
        chains.create_chain(&next.chain)?;
        // Whatever goes wrong from here on, the next backup is a full one.
        guest.remove_marks(run)?;
        if next.checkpoint_number == Some(0) {
            guest.remove_checkpoints(run)?;
        }
        let (folder, number) = (chains.folder(&next.chain), next.checkpoint_number.unwrap_or(0));
        let (id, before) = (format!("{}/{number}", next.chain), bytes_in(&folder));
        next.manifest.time =
            humantime::format_rfc3339_millis(SystemTime::now().max(SystemTime::UNIX_EPOCH)).to_string();
        // The tool makes a full backup only into an empty folder, so the state is written afterwards.
        let state = palisade_guests::backup::capture_state(self.domain)?;
        self.run_tool(&guest, next.checkpoint_number, &folder, run)?;
        next.add_state(state, &folder)?;

        let after = RunningGuest::read(self.domain, run)?;
        if !after.has_same_process_and_disks(&guest) {
            return Err("the backup is incomplete: the guest has restarted or got other disks meanwhile"
                .to_owned()
                .into());
        }
        if let Some(number) = next.checkpoint_number {
            after.mark_backup(&id, number, run)?;
        }
        next.read_back(&guest, &folder, &mut intact, run)?;
        next.blocks.store(&folder)?;
        chains.add_manifest(&next.chain, number, &next.manifest)?;
        intact.store();
        Ok(SavedBackup {
            id,
            bytes: next.manifest.bytes,
            added_bytes: Some(bytes_in(&folder).saturating_sub(before)),
            ..SavedBackup::default()
        })
    }

    /// The next increment, or why none can be made. The guest names the chain, so neither a clock nor the state of the repository can mislead.
    fn increment(
        &self,
        guest: &RunningGuest<'_>,
        earlier: &[BackupSnapshot],
        intact: &mut IntactFiles,
        run: &JobRun<'_>,
    ) -> Result<Result<PendingBackup, String>, JobError> {
        let next = match self.following(guest, earlier) {
            Ok(next) => next,
            Err(why) => return Ok(Err(why)),
        };
        for name in &next.manifest.files {
            if let Err(damage) =
                intact.check(&next.manifest, &self.chains().folder(&next.chain), name, run)?
            {
                return Ok(Err(damage.message));
            }
        }
        Ok(Ok(next))
    }

    fn following(
        &self,
        guest: &RunningGuest<'_>,
        earlier: &[BackupSnapshot],
    ) -> Result<PendingBackup, String> {
        guest.checkpoint_obstacle().map_or(Ok(()), Err)?;
        let id =
            guest.marked_backup_id().ok_or("no backup has succeeded since the guest has opened its disks")?;
        let chains = self.chains();
        let is_last = |(chain, number): &(&str, u32)| {
            chains.is_own(chain)
                && chains.backup_numbers(chain).is_ok_and(|numbers| numbers.last() == Some(number))
        };
        let (chain, number) = chains::split_backup_id(id)
            .filter(is_last)
            .ok_or_else(|| format!("the repository lacks the last backup {id}"))?;
        let of_chain: Vec<_> =
            earlier.iter().filter(|one| one.chain.as_deref() == Some(chain)).cloned().collect();
        // A clock that was put back could keep a chain young for ever.
        if needs_full(&of_chain, self.full_every) || of_chain.iter().any(|one| one.age().is_none()) {
            return Err(
                "the last full backup is older than `full_every`, or the clock has changed".to_owned()
            );
        }
        let (folder, point) =
            (chains.folder(chain), chains.read_manifest(chain, number).map_err(|why| why.message)?);
        let files = guest.disks.iter().map(|disk| (&disk.target, &disk.file));
        let sizes = point.images.iter().map(|(target, image)| (target, &image.bytes));
        if files.collect::<BTreeMap<_, _>>().into_iter().ne(&point.disks) || sizes.ne(&guest.disk_sizes) {
            return Err("a disk was added, removed, moved or resized".to_owned());
        }
        let changed = guest
            .changed_bytes_since(id, number)
            .ok_or("another program has changed the guest's checkpoints or bitmaps")?;
        // The tool takes the parent of an increment from this list.
        let listed = fs::read(folder.join(format!("{}.cpt", libvirt_name(self.domain)))).unwrap_or_default();
        let listed: Vec<String> = serde_json::from_slice(&listed).unwrap_or_default();
        let blocks =
            BlockMap::load(&folder).filter(|_| listed.into_iter().eq((0..=number).map(checkpoint_name)));
        let blocks = blocks.ok_or_else(|| format!("files of {} have changed", folder.display()))?;
        Ok(PendingBackup {
            chain: chain.to_owned(),
            checkpoint_number: Some(number + 1),
            manifest: point,
            blocks,
            changed_bytes: changed,
        })
    }

    fn run_tool(
        &self,
        guest: &RunningGuest<'_>,
        number: Option<u32>,
        folder: &Path,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let mut command = Command::new("virtnbdbackup");
        command
            .args(["--noprogress", "--uri", palisade_libvirt::SYSTEM_URI])
            .arg(format!("--domain={}", libvirt_name(self.domain)));
        command.arg("--output").arg(folder).arg("--socketfile").arg(guest::backup_socket_path(self.domain)?);
        command.args(
            (!guest.read_only_disks.is_empty())
                .then(|| format!("--exclude={}", guest.read_only_disks.join(","))),
        );
        let allocated = |file| fs::metadata(file).map_or(0, |found| found.blocks() * 512);
        let mut total = guest.disks.iter().map(|disk| allocated(&disk.file)).sum();
        match number {
            None => command.args(["--level", "copy", "--raw"]),
            Some(0) => command.args(["--level", "full"]),
            Some(_) => {
                total = 0;
                let has_option =
                    run.query(Command::new("virtnbdbackup").arg("--help"))?.contains(ALL_CHANGES);
                command.args(["--level", "inc"]).args(has_option.then_some(ALL_CHANGES))
            }
        };
        let scratch = ScratchFolder::choose(self.domain, &guest.disks, &guest.disk_sizes, run)?;
        command.arg("--scratchdir").arg(&scratch.path);
        let before = bytes_in(folder);
        GuestBackupGuard::run_guarded(self.domain, &guest.disk_sizes, &scratch, run, |guard| {
            let ended = run.run_polling(&mut command, &mut |_| {}, &mut || {
                guard.note_repository_answer(run)?;
                // This waits while the repository takes no writes, which the guard notices. The tool reports an error itself.
                drop(File::open(folder).and_then(|folder| folder.set_modified(SystemTime::now())));
                run.report_progress(SAVING_STEP, bytes_in(folder).saturating_sub(before), total);
                Ok(())
            })?;
            Ok(ended.check_success())
        })?
        .map_err(|why| reason(folder).unwrap_or_else(|| why.into()).into())
    }
}

/// Whether the disk of this folder has no room for a backup.
pub(super) fn is_disk_full(folder: &Path) -> bool {
    statvfs(folder).is_ok_and(|disk| disk.blocks_available() < FULL_BLOCKS)
}

/// Why the tool has failed. Its exit status is 1 for every error, and the last lines of its output seldom tell.
fn reason(folder: &Path) -> Option<JobFailure> {
    if is_disk_full(folder) {
        let text = format!("no room in {}. Free some space, or keep fewer backups", folder.display());
        return Some(JobFailure::new(JobFailureCause::Full, text));
    }
    // Without its log, the failure of the tool is reported as it is.
    let files = file::list(folder).ok()?.into_iter();
    let logs = files.filter(|file| file.extension().is_some_and(|end| end == "log"));
    let log =
        File::open(logs.max_by_key(|log| fs::metadata(log).and_then(|log| log.modified()).ok())?).ok()?;
    let mut lines = BufReader::new(log.take(LOG_MAX)).lines().map_while(Result::ok);
    let line = lines.find(|line| [" ERROR ", " CRITICAL "].iter().any(|level| line.contains(level)))?;
    let error = line.split_once("]: ")?.1;
    // Python writes an error of the system as `[Errno 122] WrittenDisk quota exceeded`, before the name of the file.
    let errno = error.split_once("[Errno ").and_then(|(_, rest)| rest.split_once(']')?.0.parse::<i32>().ok());
    let has_no_room = errno.is_some_and(|errno| [nix::libc::ENOSPC, nix::libc::EDQUOT].contains(&errno));
    let cause = if has_no_room { JobFailureCause::Full } else { JobFailureCause::Other };
    Some(JobFailure::new(cause, format!("virtnbdbackup: {}", truncate_line(error, REASON_MAX))))
}
