//! Manages the files of the journal (the audit log): locking, recovery after a crash, and rotation.
//!
//! Each line includes the hash of the previous one, so the lines form a *chain* across all files. A crash
//! during a write can leave a *torn tail*: bytes after the last valid line. Recovery moves them to a separate
//! file, so that the chain can continue. Writes use explicit offsets, so a retry simply overwrites what a
//! failed write has left.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, Flock, FlockArg, fallocate};
use nix::libc::off_t;
use palisade_journal::files::{file_name, lines, list};
use palisade_journal::line::{self, ChainLinks, LineHash};
use palisade_os::destroy::{CreatedFile, DatalessFile, OwnershipCheck as _, PrivateFiles, rename_no_replace};

use crate::files::with_path;

/// The number of torn tails that are kept for inspection. Older ones are deleted.
const MAX_TORN_FILES: usize = 4;
/// The temporary name of a torn tail while it is being copied. The name is fixed, so that failed attempts
/// cannot accumulate files.
const TORN_TEMPORARY_NAME: &str = "torn.part";

/// The disk operations of the journal. Tests wrap them to inject faults.
pub(super) trait JournalStorage: Send + 'static {
    fn write_at(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn sync(&mut self, file: &File) -> io::Result<()>;
}

/// The real disk.
pub(super) struct JournalDisk;

impl JournalStorage for JournalDisk {
    fn write_at(&mut self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn sync(&mut self, file: &File) -> io::Result<()> {
        file.sync_data()
    }
}

/// The last line of the chain.
#[derive(Clone, Copy)]
pub(super) struct ChainEnd {
    pub(super) line_number: u64,
    pub(super) hash: LineHash,
}

/// The file being written.
pub(super) struct CurrentFile {
    pub(super) path: PathBuf,
    pub(super) file: File,
    /// The number of bytes that are known to be on the disk. The next write starts here.
    pub(super) synced_len: u64,
}

/// The state of the journal after [`recover`].
pub(super) struct RecoveredJournal {
    pub(super) chain_end: ChainEnd,
    pub(super) current_file: Option<CurrentFile>,
    pub(super) torn_tails: Vec<TornTail>,
}

/// The bytes that recovery has cut off the end of a file.
pub(super) struct TornTail {
    pub(super) bytes: u64,
    /// The file that holds a copy, or `None` if the disk had no room for one.
    pub(super) moved_to: Option<PathBuf>,
}

/// Takes an exclusive lock on the journal's directory. Two concurrent writers, such as the agent and the
/// command-line tool, would break the chain.
pub(super) fn lock(dir: &Path) -> io::Result<Flock<File>> {
    fs::create_dir_all(dir).map_err(with_path(dir))?;
    let directory = File::open(dir).map_err(with_path(dir))?;
    Flock::lock(directory, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| {
        let reason = if errno == Errno::EWOULDBLOCK {
            "another process is writing this audit log"
        } else {
            errno.desc()
        };
        io::Error::new(io::Error::from(errno).kind(), format!("{}: {reason}", dir.display()))
    })
}

/// Finds the end of the chain, and moves any torn tail to a separate file. Earlier lines are left untouched
/// even if they are damaged, so that a verification of the journal can report them.
pub(super) fn recover(dir: &Path, file_bytes: u64) -> io::Result<RecoveredJournal> {
    fs::create_dir_all(dir).map_err(with_path(dir))?;
    let mut torn_tails = Vec::new();
    for (first_number, path) in list(dir).map_err(with_path(dir))?.into_iter().rev() {
        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(with_path(&path))?;
        let file_len = file.metadata().map_err(with_path(&path))?.len();
        let last_line = last_valid_line(&file).map_err(with_path(&path))?;
        let valid_len = last_line.as_ref().map_or(0, |(_, end_offset)| *end_offset);
        if file_len > valid_len {
            let moved_to = cut_off_tail(dir, &path, &file, valid_len).map_err(with_path(&path))?;
            torn_tails.push(TornTail { bytes: file_len - valid_len, moved_to });
        }
        match last_line {
            Some((chain_end, valid_len)) => {
                // Preallocate the space again, because truncating a file releases its reserved blocks.
                reserve(&path, &file, file_bytes);
                return Ok(RecoveredJournal {
                    chain_end,
                    current_file: Some(CurrentFile { path, file, synced_len: valid_len }),
                    torn_tails,
                });
            }
            // This file was created just before a crash, and is now empty. The chain ends in an earlier file,
            // if there is one.
            None => DatalessFile.remove(&path).map_err(with_path(&dir.join(file_name(first_number))))?,
        }
    }
    Ok(RecoveredJournal {
        chain_end: ChainEnd { line_number: 0, hash: LineHash::NONE },
        current_file: None,
        torn_tails,
    })
}

/// Returns the last complete line whose hash is valid, and the offset at which it ends.
fn last_valid_line(file: &File) -> io::Result<Option<(ChainEnd, u64)>> {
    let mut lines = lines(file);
    let mut last = None;
    while let Some(line) = lines.next()? {
        if let Some(hash) = line::verify_hash(line.bytes) {
            let links: Option<ChainLinks> = serde_json::from_slice(line.bytes).ok();
            if line.is_terminated
                && let Some(links) = links
            {
                last = Some((ChainEnd { line_number: links.number, hash }, line.end_offset));
            }
        }
    }
    Ok(last)
}

/// Truncates `file` to `len` bytes, after saving the rest in another file. Returns the path of that file, or
/// `None` if the disk is full.
fn cut_off_tail(dir: &Path, path: &Path, file: &File, len: u64) -> io::Result<Option<PathBuf>> {
    let temporary_path = dir.join(TORN_TEMPORARY_NAME);
    let copy_path = match copy_tail(dir, path, file, len, &temporary_path) {
        Ok(copy_path) => Some(copy_path),
        Err(error) => {
            // The error is ignored, because the partial copy may not exist.
            drop(CreatedFile::from_path(&temporary_path).and_then(|created| created.remove(&temporary_path)));
            // SAFE-12: the copy is optional. A full disk must not keep the journal from opening, because
            // fencing depends on the journal.
            if !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                return Err(error);
            }
            None
        }
    };
    file.set_len(len)?;
    file.sync_all()?;
    delete_old_torn_files(dir)?;
    Ok(copy_path)
}

fn copy_tail(dir: &Path, path: &Path, file: &File, len: u64, temporary_path: &Path) -> io::Result<PathBuf> {
    let mut options = OpenOptions::new();
    let mut copy = options.write(true).create(true).truncate(true).mode(0o600).open(temporary_path)?;
    let mut source = file;
    io::Seek::seek(&mut source, io::SeekFrom::Start(len))?;
    io::copy(&mut source, &mut copy)?;
    copy.sync_all()?;
    let mut copy_path = path.with_extension("torn");
    for suffix in 1.. {
        if !copy_path.exists() {
            break;
        }
        copy_path = path.with_extension(format!("{suffix}.torn"));
    }
    rename_no_replace(temporary_path, &copy_path)?;
    File::open(dir)?.sync_all()?;
    Ok(copy_path)
}

fn delete_old_torn_files(dir: &Path) -> io::Result<()> {
    let mut torn = Vec::new();
    for entry in palisade_os::file::entries(dir) {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "torn")
            && PrivateFiles.owns(&entry.path())
        {
            torn.push((entry.metadata()?.modified()?, entry.path()));
        }
    }
    torn.sort();
    let excess = torn.len().saturating_sub(MAX_TORN_FILES);
    for (_, path) in torn.iter().take(excess) {
        PrivateFiles.remove(path)?;
    }
    Ok(())
}

/// Creates the file whose first line will have the number `first_number`. Deletes the oldest files first, so
/// that all files together stay within `total_bytes`.
pub(super) fn create_file(
    dir: &Path,
    first_number: u64,
    file_bytes: u64,
    total_bytes: u64,
) -> io::Result<CurrentFile> {
    let files_to_keep = usize::try_from((total_bytes / file_bytes).max(2) - 1).unwrap_or(usize::MAX);
    let files = list(dir).map_err(with_path(dir))?;
    let path = dir.join(file_name(first_number));
    let excess = files.len().saturating_sub(files_to_keep);
    // Delete old files only in Palisade's own directories. When an operator fences a host from the command
    // line, the journal can be in any directory that the operator chooses.
    for (_, old) in files.iter().take(excess).filter(|(_, old)| *old != path && PrivateFiles.owns(old)) {
        PrivateFiles.remove(old).map_err(with_path(old))?;
    }
    // If the file exists, it is left over from an attempt that failed before its first line was durable, so
    // it can be truncated.
    let mut options = OpenOptions::new();
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path)
        .map_err(with_path(&path))?;
    reserve(&path, &file, file_bytes);
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(with_path(dir))?;
    Ok(CurrentFile { path, file, synced_len: 0 })
}

/// Preallocates space, so that other programs that fill the disk cannot stop the journal during an incident.
/// A failure is only logged, because writes may succeed anyway.
fn reserve(path: &Path, file: &File, file_bytes: u64) {
    let length = off_t::try_from(file_bytes).unwrap_or(0);
    let reserved = fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length);
    if let Err(error) = reserved {
        tracing::debug!(path = %path.display(), %error, "cannot reserve disk space for the audit log");
    }
}
