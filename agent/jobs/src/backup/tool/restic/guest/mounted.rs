//! Reads the snapshot of a virtual machine through `restic mount`.
//!
//! Unlike `restic dump`, a mount allows reads at any offset and from many threads, and can read past a
//! damaged blob. The layout of the snapshot is described in [`super::archive`].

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

/// The number of reads to issue at once. restic fetches one blob for each read, so parallel reads are needed
/// to hide the latency of a remote repository.
pub(crate) const PARALLEL_READS: usize = 16;
/// The restic backends that connect to a server. Each has a `connections` option.
const REMOTE_BACKENDS: [&str; 8] = ["rest", "s3", "sftp", "b2", "azure", "gs", "swift", "rclone"];
/// Each mount has its own mount namespace, so all of them can use the same mount point.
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
    /// Whether this host has the FUSE helper that `restic mount` needs.
    pub(super) fn is_available() -> bool {
        program::find("fusermount").or_else(|| program::find("fusermount3")).is_some()
    }

    /// Mounts the snapshot. The mount disappears when restic exits, and restic is killed at the latest when
    /// the calling thread ends.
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
            // In a live restore, the running guest's reads must not queue behind those of the background
            // copy.
            command.arg(format!("--option={backend}.connections={}", 2 * PARALLEL_READS));
        }
        command.stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: between fork and exec, this makes only two system calls.
        unsafe { command.pre_exec(fuse::enter_own_namespace) };

        let process = program::start(run.tag_with_run_marker(&mut command))?;
        let ids_folder = format!("/proc/{}/root{MOUNT_POINT}/ids", process.id());
        let mounted = Self {
            root: format!("{ids_folder}/{}", snapshot.short_id()),
            archive: OnceLock::new(),
            restic: MountProcess(Mutex::new(process)),
        };

        while !Path::new(&ids_folder).exists() {
            if !mounted.is_running() {
                let message = "`restic mount` failed. It needs an intact index and the package fuse3";
                return Err(message.to_owned().into());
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

    /// Reads the separate copy of the header that format 2 stores.
    pub(super) fn read_header_copy(&self) -> Option<ArchiveHeader> {
        let file = File::open(format!("{}{HEADER_COPY_FILE}", self.root)).ok()?;
        ArchiveHeader::read(file).ok()
    }

    /// Reads the copy of the header at the end of an archive of format 1.
    pub(super) fn read_trailing_header(&self) -> Option<ArchiveHeader> {
        let archive = self.archive().ok()?;
        let read = |buffer: &mut [u8], offset| archive.read_exact_at(buffer, offset);
        ArchiveHeader::read_trailing_copy(&read, archive.metadata().ok()?.len())
    }

    /// Fills `buffer` from the given offset of a disk.
    pub(super) fn read_disk(
        &self,
        header: &ArchiveHeader,
        disk: &SavedDisk,
        mut buffer: &mut [u8],
        mut offset: u64,
    ) -> io::Result<()> {
        if disk.pieces.is_none() {
            return self.archive()?.read_exact_at(buffer, header.offset_of(disk) + offset);
        }

        while !buffer.is_empty() {
            let number = offset / PIECE_BYTES;
            let offset_in_piece = offset % PIECE_BYTES;
            let (part, rest) =
                buffer.split_at_mut(buffer.len().min((PIECE_BYTES - offset_in_piece) as usize));
            if disk.has_piece(number) {
                self.open_file(&pieces::piece_path(&disk.target, number))?
                    .read_exact_at(part, offset_in_piece)?;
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

    /// Opens a file with `O_DIRECT`, so that reading a whole disk does not flush the host's page cache.
    fn open_file(&self, name: &str) -> io::Result<File> {
        File::options().read(true).custom_flags(nix::libc::O_DIRECT).open(format!("{}/{name}", self.root))
    }
}
