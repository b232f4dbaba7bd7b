//! A guest's snapshot, by `restic mount`. Unlike a dump, it can be read at any place, and behind a bad blob.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use palisade_os::program::RunningProgram;

use super::archive::{ARCHIVE_FILE, ArchiveHeader, HEADER_COPY_FILE, SavedDisk};
use super::pieces::{self, PIECE_BYTES};
use crate::backup::guest::restore::RUNTIME_FOLDER;
use crate::backup::restore::create_stage;
use crate::backup::tool::restic::Restic;
use crate::backup::{BackupSnapshot, fuse};
use crate::job::JobError;
use crate::program;
use crate::run::JobRun;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct MountedSnapshot {
    /// The directory of the snapshot.
    root: String,
    /// The file that was read last, with its name. restic looks up all blobs of a file when it is opened.
    open: RefCell<Option<(String, File)>>,
    _restic: Server,
}

struct Server(RunningProgram);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill();
    }
}

impl MountedSnapshot {
    /// The mount is in a namespace of its own, so it ends with restic, also after a kill.
    pub(super) fn open(
        restic: &Restic<'_>,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let point = Path::new(RUNTIME_FOLDER).join(format!("{}.mount", run.files.0));
        create_stage(&point, run)?;
        let mut command = restic.command(&["mount", "--no-lock"])?;
        command.arg(&point).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: between fork and exec, this makes only two system calls.
        unsafe { command.pre_exec(fuse::enter_own_namespace) };
        let mut server = Server(program::start(run.tag_with_run_marker(&mut command))?);
        let ids = format!("/proc/{}/root{}/ids", server.0.id(), point.display());
        while !Path::new(&ids).exists() {
            if !server.0.is_running() {
                let why = "`restic mount` has failed. It needs a sound index, and the package fuse3";
                return Err(why.to_owned().into());
            }
            run.pause(POLL_INTERVAL)?;
        }
        Ok(Self { root: format!("{ids}/{}", snapshot.short_id()), open: RefCell::default(), _restic: server })
    }

    /// The second copy of the head. `is_repeated`: the archive has it at its end.
    pub(super) fn read_header_copy(&self, is_repeated: bool) -> Option<ArchiveHeader> {
        if !is_repeated {
            return ArchiveHeader::read(File::open(format!("{}{HEADER_COPY_FILE}", self.root)).ok()?).ok();
        }
        let bytes = Path::new(&format!("{}{ARCHIVE_FILE}", self.root)).metadata().ok()?.len();
        ArchiveHeader::read_trailing_copy(&|buffer, offset| self.read(ARCHIVE_FILE, buffer, offset), bytes)
    }

    pub(super) fn read_disk(
        &self,
        head: &ArchiveHeader,
        disk: &SavedDisk,
        mut buffer: &mut [u8],
        mut offset: u64,
    ) -> io::Result<()> {
        let Some(stored) = &disk.pieces else {
            return self.read(ARCHIVE_FILE, buffer, head.offset_of(disk) + offset);
        };
        while !buffer.is_empty() {
            let number = offset / PIECE_BYTES;
            let inside = offset % PIECE_BYTES;
            let (part, rest) = buffer.split_at_mut(buffer.len().min((PIECE_BYTES - inside) as usize));
            match stored.get(stored.partition_point(|range| range.end <= number)) {
                Some(range) if range.contains(&number) => {
                    self.read(&pieces::piece_path(&disk.target, number), part, inside)?
                }
                Some(_) | None => part.fill(0),
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }

    fn read(&self, name: &str, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let file = match self.open.take() {
            Some((last, file)) if last == name => file,
            Some(_) | None => File::open(format!("{}/{name}", self.root))?,
        };
        self.open.borrow_mut().insert((name.to_owned(), file)).1.read_exact_at(buffer, offset)
    }
}
