//! Protects a guest from its backup. Before the guest overwrites a block, QEMU copies the block into a scratch file. If that fails, the guest's
//! write fails. virtnbdbackup also writes its log into the repository while the guest's file systems are frozen. So the guard has threads that
//! never touch the repository, and a process that outlives the job.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, fallocate};
use palisade_client::format_size;
use palisade_client::jobs::JobFailureCause;
use palisade_libvirt::{SYSTEM_URI, backup_xml, connect_args};
use palisade_os::destroy::{CreatedFile, DatalessFile, OwnershipCheck as _};

use super::freeze::{FreezeState, thaw};
use super::overwritten::{ScratchFolder, still_needed};
use super::{backup_job_xml, backup_socket_path, end_backup, find_domain};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::run::JobRun;

/// How often the scratch files are looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The backup ends when a scratch file has less room. A fast guest writes so much while libvirt ends the job. Twice as much is reserved.
const AHEAD: u64 = 512 << 20;
/// A reservation leaves so much to other programs, or a twentieth of a small file system.
const SPARE: u64 = 256 << 20;
/// A backup that has waited so long for the repository no longer holds libvirt's job. Over a slow link, NFS takes minutes to empty its cache.
const SILENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// How often the guest's agent is asked, until the backup has begun.
const ASK: Duration = Duration::from_secs(1);
/// A backup begins within a second. Windows ends a freeze after 10 s.
const FROZEN_MAX: Duration = Duration::from_secs(5);

/// Waits for a line from the job. The pipe closes without one if the job is killed. systemd allows 10 s after its SIGTERM.
/// Its arguments are the options for the connection, those for the guest, and the name of the backup job's socket.
const LAST_RESORT: &str = r#"trap '' TERM INT HUP
read -r line && exit
guest() { timeout --signal KILL 8 virsh $0 "$1" $2; }
guest domfsthaw "$1" &
guest backup-dumpxml "$1" | grep -qF "/$2'" && guest domjobabort "$1"
wait"#;

/// What the threads of a guard and the backup tell each other.
pub(crate) struct GuestBackupGuard<'a> {
    name: &'a str,
    socket: PathBuf,
    /// The size of each disk, by its target.
    sizes: &'a BTreeMap<String, u64>,
    scratch_folder: &'a ScratchFolder,
    /// When the backup last came back from the repository.
    heard: Mutex<Instant>,
    scratch_files: OnceLock<BTreeMap<String, PathBuf>>,
    is_noted: OnceLock<()>,
    /// Whether the guest's agent has answered before the backup, and has not reported a thaw since the job began.
    may_be_frozen: AtomicBool,
    /// Why the guard has ended libvirt's job.
    trouble: OnceLock<JobFailure>,
}

impl<'a> GuestBackupGuard<'a> {
    /// Makes a backup under guard. `backup` has to call [`GuestBackupGuard::note_repository_answer`] regularly. Afterwards the guest is thawed, and has no backup job.
    pub(crate) fn run_guarded<T>(
        name: &'a str,
        sizes: &'a BTreeMap<String, u64>,
        scratch_folder: &'a ScratchFolder,
        run: &JobRun<'_>,
        backup: impl FnOnce(&Self) -> Result<T, JobError>,
    ) -> Result<T, JobError> {
        has_room(scratch_folder, sizes.values().map(|size| still_needed(*size, 0).min(AHEAD)).sum())?;
        let socket = backup_socket_path(name)?;
        DatalessFile.remove(&socket).map_err(crate::with_path(&socket))?;
        let noted = Leftover::GuestBackup(name.to_owned());
        run.register_leftover(noted.clone())?;
        let mut last_resort = last_resort(name, &socket)?;
        let (scratch_files, is_noted, trouble) = Default::default();
        let may_be_frozen =
            matches!(FreezeState::read(name), FreezeState::Thawed | FreezeState::Frozen).into();
        let guard = Self {
            name,
            socket,
            sizes,
            scratch_folder,
            heard: Instant::now().into(),
            scratch_files,
            is_noted,
            may_be_frozen,
            trouble,
        };
        let result = std::thread::scope(|threads| {
            let ((_goes_on, for_room), (_goes_on_too, for_thaw), guard) =
                (mpsc::channel(), mpsc::channel(), &guard);
            threads.spawn(move || guard.keep_room(&for_room));
            threads.spawn(move || guard.keep_thawed(&for_thaw));
            backup(guard)
        });
        let ended = end_backup(name);
        // The silence of an agent that has frozen nothing, as in a paused guest, fails no backup.
        let needs_thaw = guard.may_be_frozen.load(Relaxed) || FreezeState::read(name) == FreezeState::Frozen;
        let released = if needs_thaw { thaw(name).and(ended) } else { ended };
        // If the process has ended, nothing is left to do.
        drop(last_resort.stdin.take().map(|mut pipe| pipe.write_all(b"\n")));
        drop(last_resort.wait());
        released?;
        run.unregister_leftover(&noted)?;
        guard.trouble.into_inner().map_or(result, |why| Err(why.into()))
    }

    /// Notes that the repository has answered, and says whether the backup may go on.
    pub(crate) fn note_repository_answer(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.heard.lock().iter_mut().for_each(|heard| **heard = Instant::now());
        self.check_may_continue(run)
    }

    /// Whether the backup may go on.
    pub(crate) fn check_may_continue(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        // libvirt removes the files with its job, but not after a power failure.
        if let Some(files) = self.scratch_files.get().filter(|_| self.is_noted.set(()).is_ok()) {
            let mut made = files
                .values()
                .filter_map(|file| Some(Leftover::File(file.clone(), CreatedFile::from_path(file).ok()?)));
            made.try_for_each(|file| run.register_leftover(file))?;
        }
        self.trouble.get().map_or(Ok(()), |why| Err(why.clone().into()))
    }

    fn keep_room(&self, goes_on: &Receiver<()>) {
        while goes_on.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if let Err(why) = self.check_room().and_then(|()| self.check_silence()) {
                self.trouble.get_or_init(|| why);
            }
            // libvirt may still be beginning the job, so this is repeated while the socket exists.
            if self.trouble.get().is_some() && self.socket.exists() {
                end_backup(self.name)
                    .unwrap_or_else(|why| eprintln!("the backup job cannot be ended: {why}"));
            }
        }
    }

    fn check_room(&self) -> Result<(), JobFailure> {
        if !self.socket.exists() {
            return Ok(());
        }
        if self.scratch_files.get().is_none() {
            // If libvirt does not answer, the next look asks again.
            let job = backup_job_xml(self.name)
                .unwrap_or_default()
                .filter(|job| backup_xml::backup_job_socket(job).is_some_and(|one| self.socket == *one));
            let Some(job) = job else { return Ok(()) };
            self.scratch_files.get_or_init(|| backup_xml::scratch_files(&job));
        }
        let files = self.scratch_files.get().into_iter().flatten();
        let needed =
            files.filter_map(|(target, file)| reserve(self.scratch_folder, file, *self.sizes.get(target)?));
        has_room(self.scratch_folder, needed.sum())
    }

    fn check_silence(&self) -> Result<(), JobFailure> {
        match self.heard.lock().is_ok_and(|heard| heard.elapsed() > SILENCE_MAX) {
            true => Err(JobFailure::new(
                JobFailureCause::Unreachable,
                format!(
                    "the repository gave no answer within {} s, so the backup was ended. Check its mount",
                    SILENCE_MAX.as_secs()
                ),
            )),
            false => Ok(()),
        }
    }

    fn keep_thawed(&self, goes_on: &Receiver<()>) {
        let mut frozen_since = None;
        while goes_on.recv_timeout(ASK) == Err(RecvTimeoutError::Timeout) {
            // The tool freezes only before it begins the job.
            let has_begun = self.scratch_files.get().is_some();
            match FreezeState::read(self.name) {
                FreezeState::Thawed | FreezeState::Unavailable if has_begun => {
                    return self.may_be_frozen.store(false, Relaxed);
                }
                FreezeState::Thawed | FreezeState::Unavailable => frozen_since = None,
                FreezeState::Frozen
                    if frozen_since.get_or_insert_with(Instant::now).elapsed() >= FROZEN_MAX =>
                {
                    eprintln!(
                        "the file systems of {} were frozen for {} s, and are thawed",
                        self.name,
                        FROZEN_MAX.as_secs()
                    );
                    thaw(self.name).unwrap_or_else(|why| eprintln!("{why}"));
                }
                FreezeState::Frozen | FreezeState::Unknown(_) => {}
            }
        }
    }
}

/// Unlike the other programs of a run, this one does not die with the job.
fn last_resort(name: &str, socket: &Path) -> Result<Child, String> {
    let mut shell = Command::new("/bin/sh");
    let (connection, guest) =
        (connect_args(SYSTEM_URI).join(" "), find_domain(name)?.command_args(&[]).join(" "));
    shell
        .args(["-c", LAST_RESORT, &connection, &guest])
        .arg(socket.file_name().unwrap_or_default())
        .process_group(0);
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().map_err(|error| format!("cannot run /bin/sh: {error}"))
}

/// Reserves room behind the end of a scratch file, so that no other program can take it. Returns how much free space the file needs besides.
fn reserve(folder: &ScratchFolder, file: &Path, disk_bytes: u64) -> Option<u64> {
    let lacks = |wanted: u64| {
        let found = fs::symlink_metadata(file).ok()?;
        let reserved = (found.blocks() * 512).saturating_sub(found.len());
        Some((
            found.len() + reserved,
            still_needed(disk_bytes, found.len()).min(wanted).saturating_sub(reserved),
        ))
    };
    let (end, wanted) = lacks(2 * AHEAD)?;
    let space = folder.space();
    let spare = folder.protected_bytes + SPARE.min(space.total_bytes / 20);
    let bytes = wanted.min(space.free_bytes.saturating_sub(spare));
    if bytes > 0
        && let Ok(opened) = OpenOptions::new().write(true).custom_flags(nix::libc::O_NOFOLLOW).open(file)
    {
        let (end, bytes) = (end.try_into().unwrap_or_default(), bytes.try_into().unwrap_or_default());
        // Some file systems cannot reserve. Then only their free space counts.
        let _ = fallocate(&opened, FallocateFlags::FALLOC_FL_KEEP_SIZE, end, bytes);
    }
    Some(lacks(AHEAD)?.1)
}

fn has_room(folder: &ScratchFolder, scratch_bytes: u64) -> Result<(), JobFailure> {
    let free = folder.space().free_bytes;
    let needed = scratch_bytes + folder.protected_bytes;
    if free >= needed {
        return Ok(());
    }
    Err(JobFailure::new(
        JobFailureCause::Full,
        format!(
            "no room in {} for the blocks that the guest overwrites during the backup: {} are free, and {} are needed. The backup was ended, so that the guest can go on writing. Free some space there",
            folder.name_for_operator().display(),
            format_size(free),
            format_size(needed)
        ),
    ))
}
