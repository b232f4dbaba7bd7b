//! The files of a guest's snapshot, through `restic mount`. Unlike a dump, they can be read at any offset, by many threads at a time, and
//! behind a damaged blob.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use palisade_os::program::RunningProgram;
use palisade_os::sync::lock;

use super::archive::{ARCHIVE_FILE, ArchiveHeader, HEADER_COPY_FILE, SavedDisk};
use super::pieces::{self, PIECE_BYTES};
use crate::backup::tool::restic::Restic;
use crate::backup::{BackupSnapshot, fuse};
use crate::job::JobError;
use crate::run::JobRun;
use crate::{program, with_path};

/// restic fetches one blob for each read, so this many reads at a time hide the delay of a distant repository.
pub(crate) const PARALLEL_READS: usize = 16;
/// The backends of restic that reach a server. Each of them has the option `connections`.
const REMOTE_BACKENDS: [&str; 8] = ["rest", "s3", "sftp", "b2", "azure", "gs", "swift", "rclone"];
/// Each mount is in a namespace of its own, so all of them can use one folder.
const MOUNT_POINT: &str = "/run/palisade/jobs/snapshots";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct MountedSnapshot {
    /// The directory of the snapshot.
    root: String,
    /// The archive stays open, because restic looks up all blobs of a file when it is opened.
    archive: OnceLock<File>,
    restic: MountProcess,
}

struct MountProcess(Mutex<RunningProgram>);

impl Drop for MountProcess {
    fn drop(&mut self) {
        lock(&self.0).kill();
    }
}

impl MountedSnapshot {
    /// Whether this host has the program by which restic mounts.
    pub(super) fn is_available() -> bool {
        program::find("fusermount").or_else(|| program::find("fusermount3")).is_some()
    }

    /// The mount ends with restic, and restic ends with the calling thread.
    pub(super) fn open(
        restic: &Restic<'_>,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        fs::create_dir_all(MOUNT_POINT).map_err(with_path(Path::new(MOUNT_POINT)))?;
        let mut command = restic.command(&["mount", "--no-lock", MOUNT_POINT])?;
        if let Some((backend, _)) = restic.repository.location.split_once(':')
            && REMOTE_BACKENDS.contains(&backend)
        {
            // The reads of a running guest must not wait behind those of its copy.
            command.arg(format!("--option={backend}.connections={}", 2 * PARALLEL_READS));
        }
        command.stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: between fork and exec, this makes only two system calls.
        unsafe { command.pre_exec(fuse::enter_own_namespace) };
        let process = program::start(run.tag_with_run_marker(&mut command))?;
        let ids = format!("/proc/{}/root{MOUNT_POINT}/ids", process.id());
        let mounted = Self {
            root: format!("{ids}/{}", snapshot.short_id()),
            archive: OnceLock::new(),
            restic: MountProcess(Mutex::new(process)),
        };
        while !Path::new(&ids).exists() {
            if !mounted.is_running() {
                let why = "`restic mount` has failed. It needs a sound index, and the package fuse3";
                return Err(why.to_owned().into());
            }
            run.pause(POLL_INTERVAL)?;
        }
        Ok(mounted)
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.restic.0).is_running()
    }

    /// Ends restic, so that all reads fail, including those that are waiting for the repository.
    pub(super) fn close(&self) {
        lock(&self.restic.0).kill();
    }

    /// The second copy of the head. `is_repeated`: the archive has it at its end.
    pub(super) fn read_header_copy(&self, is_repeated: bool) -> Option<ArchiveHeader> {
        if !is_repeated {
            return ArchiveHeader::read(File::open(format!("{}{HEADER_COPY_FILE}", self.root)).ok()?).ok();
        }
        let archive = self.archive().ok()?;
        let read = |buffer: &mut [u8], offset| archive.read_exact_at(buffer, offset);
        ArchiveHeader::read_trailing_copy(&read, archive.metadata().ok()?.len())
    }

    pub(super) fn read_disk(
        &self,
        head: &ArchiveHeader,
        disk: &SavedDisk,
        mut buffer: &mut [u8],
        mut offset: u64,
    ) -> io::Result<()> {
        if disk.pieces.is_none() {
            return self.archive()?.read_exact_at(buffer, head.offset_of(disk) + offset);
        }
        while !buffer.is_empty() {
            let number = offset / PIECE_BYTES;
            let inside = offset % PIECE_BYTES;
            let (part, rest) = buffer.split_at_mut(buffer.len().min((PIECE_BYTES - inside) as usize));
            if disk.has_piece(number) {
                self.open_file(&pieces::piece_path(&disk.target, number))?.read_exact_at(part, inside)?;
            } else {
                part.fill(0);
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }

    fn archive(&self) -> io::Result<&File> {
        if let Some(archive) = self.archive.get() {
            return Ok(archive);
        }
        let opened = self.open_file(ARCHIVE_FILE)?;
        Ok(self.archive.get_or_init(|| opened))
    }

    /// A whole disk must not pass through the host's page cache.
    fn open_file(&self, name: &str) -> io::Result<File> {
        File::options().read(true).custom_flags(nix::libc::O_DIRECT).open(format!("{}/{name}", self.root))
    }
}
