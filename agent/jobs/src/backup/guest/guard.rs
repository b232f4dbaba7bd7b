//! Keeps a backup from harming the running guest (virtual machine) that it saves.
//!
//! There are two dangers. First, during libvirt's backup job QEMU copies each block to a *scratch file*
//! before the guest overwrites it. If that file cannot grow, the guest's write fails. Second, virtnbdbackup
//! writes its log to the repository while the guest's file systems are frozen, so a hanging repository would
//! leave them frozen.
//!
//! The guard therefore runs two threads that never touch the repository: one watches the free space, and the
//! other thaws the guest. A watchdog process cleans up if this process is killed.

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
use super::overwritten::{ScratchFolder, max_remaining_growth};
use super::{backup_job_xml, backup_socket_path, end_backup, find_domain};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::run::JobRun;

/// How often the scratch files are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The backup is aborted when a scratch file can grow by less than this. A busy guest can write this much
/// while libvirt ends the job. The guard tries to keep twice this amount preallocated.
const HEADROOM_BYTES: u64 = 512 << 20;
/// Preallocation leaves this much free for other programs, or a twentieth of the file system if that is less.
const SPARE_BYTES: u64 = 256 << 20;
/// The backup is aborted if the repository does not respond for this long. Over a slow link, NFS can take
/// minutes to flush its cache.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How often the guest agent is asked whether the file systems are frozen, until the job has begun.
const FREEZE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The guest is thawed once it has been frozen for this long. A backup job normally begins within a second.
/// Windows ends a freeze by itself after 10 s.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

/// A shell script that thaws the guest and aborts its backup job, unless a line arrives on stdin. If this
/// process is killed, the pipe closes without a line. The script limits its commands to 8 s, because systemd
/// allows only 10 s between SIGTERM and SIGKILL.
///
/// `$0` holds virsh's connection options, `$1` the options that select the guest, and `$2` the name of the
/// job's socket.
const WATCHDOG_SCRIPT: &str = r#"trap '' TERM INT HUP
read -r line && exit
guest() { timeout --signal KILL 8 virsh $0 "$1" $2; }
guest domfsthaw "$1" &
guest backup-dumpxml "$1" | grep -qF "/$2'" && guest domjobabort "$1"
wait"#;

/// The state that a backup shares with the threads that guard it.
pub(crate) struct GuestBackupGuard<'a> {
    name: &'a str,
    socket: PathBuf,
    /// The size of each disk in bytes, by target name.
    disk_sizes: &'a BTreeMap<String, u64>,
    scratch_folder: &'a ScratchFolder,
    last_repository_response: Mutex<Instant>,
    /// The scratch file of each disk, by target name. This is set once libvirt reports the job.
    scratch_files: OnceLock<BTreeMap<String, PathBuf>>,
    are_scratch_files_registered: AtomicBool,
    /// True if the guest agent answered before the backup, and has not reported a thaw since the job began.
    may_be_frozen: AtomicBool,
    /// Set when the guard decides to end libvirt's job.
    abort_reason: OnceLock<JobFailure>,
}

impl<'a> GuestBackupGuard<'a> {
    /// Runs `backup` under guard. `backup` must call [`Self::record_repository_response`] regularly. On
    /// success, the guest is thawed and has no backup job.
    pub(crate) fn run_guarded<T>(
        name: &'a str,
        disk_sizes: &'a BTreeMap<String, u64>,
        scratch_folder: &'a ScratchFolder,
        run: &JobRun<'_>,
        backup: impl FnOnce(&Self) -> Result<T, JobError>,
    ) -> Result<T, JobError> {
        check_free_space(
            scratch_folder,
            disk_sizes.values().map(|size| max_remaining_growth(*size, 0).min(HEADROOM_BYTES)).sum(),
        )?;
        let socket = backup_socket_path(name)?;
        DatalessFile.remove(&socket).map_err(crate::with_path(&socket))?;
        let leftover = Leftover::GuestBackup(name.to_owned());
        run.register_leftover(leftover.clone())?;
        let mut watchdog = spawn_watchdog(name, &socket)?;

        let has_guest_agent = matches!(FreezeState::read(name), FreezeState::Thawed | FreezeState::Frozen);
        let guard = Self {
            name,
            socket,
            disk_sizes,
            scratch_folder,
            last_repository_response: Mutex::new(Instant::now()),
            scratch_files: OnceLock::new(),
            are_scratch_files_registered: AtomicBool::new(false),
            may_be_frozen: AtomicBool::new(has_guest_agent),
            abort_reason: OnceLock::new(),
        };
        let result = std::thread::scope(|scope| {
            // The threads stop when the senders are dropped at the end of this closure.
            let (_space_sender, stop_space_watch) = mpsc::channel();
            let (_freeze_sender, stop_freeze_watch) = mpsc::channel();
            let guard = &guard;
            scope.spawn(move || guard.watch_free_space(&stop_space_watch));
            scope.spawn(move || guard.watch_freeze(&stop_freeze_watch));
            backup(guard)
        });

        let end_result = end_backup(name);
        // An unresponsive guest agent, as in a paused guest, must not make the backup fail if the file
        // systems were never frozen.
        let needs_thaw = guard.may_be_frozen.load(Relaxed) || FreezeState::read(name) == FreezeState::Frozen;
        let release_result = if needs_thaw { thaw(name).and(end_result) } else { end_result };
        // Dismiss the watchdog. An error means that it has already exited.
        if let Some(mut pipe) = watchdog.stdin.take() {
            drop(pipe.write_all(b"\n"));
        }
        drop(watchdog.wait());

        release_result?;
        run.unregister_leftover(&leftover)?;
        match guard.abort_reason.into_inner() {
            Some(reason) => Err(reason.into()),
            None => result,
        }
    }

    /// Records that the repository has responded. Fails if the guard has aborted the backup.
    pub(crate) fn record_repository_response(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        if let Ok(mut last_response) = self.last_repository_response.lock() {
            *last_response = Instant::now();
        }
        self.check_may_continue(run)
    }

    /// Fails if the guard has aborted the backup.
    pub(crate) fn check_may_continue(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        // libvirt removes the scratch files when the job ends, but not after a power failure. So they are
        // registered, once, for Palisade's own cleanup.
        if let Some(files) = self.scratch_files.get()
            && !self.are_scratch_files_registered.swap(true, Relaxed)
        {
            for file in files.values() {
                if let Ok(identity) = CreatedFile::from_path(file) {
                    run.register_leftover(Leftover::File(file.clone(), identity))?;
                }
            }
        }
        match self.abort_reason.get() {
            Some(reason) => Err(reason.clone().into()),
            None => Ok(()),
        }
    }

    fn watch_free_space(&self, stop: &Receiver<()>) {
        while stop.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if let Err(error) = self.check_scratch_space().and_then(|()| self.check_repository_timeout()) {
                self.abort_reason.get_or_init(|| error);
            }
            // libvirt may still be starting the job, so the abort is repeated for as long as the socket
            // exists.
            if self.abort_reason.get().is_some() && self.socket.exists() {
                end_backup(self.name)
                    .unwrap_or_else(|error| eprintln!("the backup job cannot be aborted: {error}"));
            }
        }
    }

    fn check_scratch_space(&self) -> Result<(), JobFailure> {
        if !self.socket.exists() {
            return Ok(());
        }
        if self.scratch_files.get().is_none() {
            // If libvirt does not answer, the next poll tries again.
            let job = backup_job_xml(self.name).unwrap_or_default().filter(|job| {
                backup_xml::backup_job_socket(job).is_some_and(|socket| self.socket == *socket)
            });
            let Some(job) = job else { return Ok(()) };
            self.scratch_files.get_or_init(|| backup_xml::scratch_files(&job));
        }

        let files = self.scratch_files.get().into_iter().flatten();
        let needed = files
            .filter_map(|(target, file)| reserve(self.scratch_folder, file, *self.disk_sizes.get(target)?));
        check_free_space(self.scratch_folder, needed.sum())
    }

    fn check_repository_timeout(&self) -> Result<(), JobFailure> {
        if self.last_repository_response.lock().is_ok_and(|time| time.elapsed() > REPOSITORY_TIMEOUT) {
            return Err(JobFailure::new(
                JobFailureCause::Unreachable,
                format!(
                    "the repository did not respond within {} s, so the backup was aborted. Check its mount",
                    REPOSITORY_TIMEOUT.as_secs()
                ),
            ));
        }
        Ok(())
    }

    fn watch_freeze(&self, stop: &Receiver<()>) {
        let mut frozen_since = None;
        while stop.recv_timeout(FREEZE_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            // The backup tool freezes the guest only before the job begins, so a thaw after that is final.
            let has_begun = self.scratch_files.get().is_some();
            match FreezeState::read(self.name) {
                FreezeState::Thawed | FreezeState::Unavailable if has_begun => {
                    self.may_be_frozen.store(false, Relaxed);
                    return;
                }
                FreezeState::Thawed | FreezeState::Unavailable => frozen_since = None,
                FreezeState::Frozen
                    if frozen_since.get_or_insert_with(Instant::now).elapsed() >= FREEZE_TIMEOUT =>
                {
                    eprintln!(
                        "the file systems of {} were frozen for {} s, and have been thawed",
                        self.name,
                        FREEZE_TIMEOUT.as_secs()
                    );
                    thaw(self.name).unwrap_or_else(|error| eprintln!("{error}"));
                }
                FreezeState::Frozen | FreezeState::Unknown(_) => {}
            }
        }
    }
}

/// Starts [`WATCHDOG_SCRIPT`]. Unlike other child processes, the watchdog survives if this process is killed.
fn spawn_watchdog(name: &str, socket: &Path) -> Result<Child, String> {
    let connection = connect_args(SYSTEM_URI).join(" ");
    let guest = find_domain(name)?.command_args(&[]).join(" ");
    let mut shell = Command::new("/bin/sh");
    shell
        .args(["-c", WATCHDOG_SCRIPT, &connection, &guest])
        .arg(socket.file_name().unwrap_or_default())
        .process_group(0);
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().map_err(|error| format!("cannot run /bin/sh: {error}"))
}

/// The space that a scratch file occupies.
struct ScratchAllocation {
    file_bytes: u64,
    /// The bytes that are allocated beyond the end of the file.
    preallocated_bytes: u64,
}

impl ScratchAllocation {
    fn read(file: &Path) -> Option<Self> {
        let metadata = fs::symlink_metadata(file).ok()?;
        let preallocated_bytes = (metadata.blocks() * 512).saturating_sub(metadata.len());
        Some(Self { file_bytes: metadata.len(), preallocated_bytes })
    }

    /// Returns how many more bytes must be allocated for the file to be able to grow by `headroom`, or to its
    /// maximum size.
    fn shortfall(&self, disk_bytes: u64, headroom: u64) -> u64 {
        max_remaining_growth(disk_bytes, self.file_bytes)
            .min(headroom)
            .saturating_sub(self.preallocated_bytes)
    }
}

/// Preallocates space beyond the end of a scratch file, so that no other program can take it. Returns the
/// free space that the file needs in addition, or `None` if the file is gone.
fn reserve(folder: &ScratchFolder, file: &Path, disk_bytes: u64) -> Option<u64> {
    let allocation = ScratchAllocation::read(file)?;
    let shortfall_bytes = allocation.shortfall(disk_bytes, 2 * HEADROOM_BYTES);
    let space = folder.space();
    let spare = folder.min_free_bytes + SPARE_BYTES.min(space.total_bytes / 20);
    let bytes = shortfall_bytes.min(space.free_bytes.saturating_sub(spare));
    if bytes > 0
        && let Ok(opened) = OpenOptions::new().write(true).custom_flags(nix::libc::O_NOFOLLOW).open(file)
    {
        let offset = (allocation.file_bytes + allocation.preallocated_bytes).try_into().unwrap_or_default();
        let length = bytes.try_into().unwrap_or_default();
        // Some file systems cannot preallocate. The guard then relies on their free space alone.
        let _ = fallocate(&opened, FallocateFlags::FALLOC_FL_KEEP_SIZE, offset, length);
    }
    Some(ScratchAllocation::read(file)?.shortfall(disk_bytes, HEADROOM_BYTES))
}

fn check_free_space(folder: &ScratchFolder, scratch_bytes: u64) -> Result<(), JobFailure> {
    let free = folder.space().free_bytes;
    let needed = scratch_bytes + folder.min_free_bytes;
    if free >= needed {
        return Ok(());
    }
    Err(JobFailure::new(
        JobFailureCause::Full,
        format!(
            "no room in {} for the blocks that the VM overwrites during the backup: {} are free, and {} are needed. The backup was aborted so that the VM can keep writing. Free some space there",
            folder.path_for_operator().display(),
            format_size(free),
            format_size(needed)
        ),
    ))
}
