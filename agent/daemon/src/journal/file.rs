//! The journal's files as they are written: the end of the chain after a crash, the current file, rotation. Writes at explicit places, so
//! that a write that failed half-way is simply written over by the next try.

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

/// Torn ends of the journal are kept for people to look at: the newest few.
const MAX_TORN_FILES: usize = 4;
/// A copy of a torn end while it is made: one fixed name, so that a try that fails litters nothing.
const TORN_COPY: &str = "torn.part";

/// The disk operations of the journal. Tests wrap them to inject faults.
pub(super) trait JournalStorage: Send + 'static {
    fn write_at(&mut self, file: &File, bytes: &[u8], at: u64) -> io::Result<()>;
    fn sync(&mut self, file: &File) -> io::Result<()>;
}

/// The disk itself.
pub(super) struct JournalDisk;

impl JournalStorage for JournalDisk {
    fn write_at(&mut self, file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
        file.write_all_at(bytes, at)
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
    /// Bytes of lines known to be on the disk.
    pub(super) synced_len: u64,
}

/// The state of the journal when it was opened.
pub(super) struct Found {
    pub(super) chain_end: ChainEnd,
    pub(super) current_file: Option<CurrentFile>,
    /// Bytes after the last whole line, and where they were moved; nowhere if the disk had no room for a copy.
    pub(super) torn_tails: Vec<(u64, Option<PathBuf>)>,
}

/// Two that write one journal would break its chain: an agent, and a fence by hand without one.
pub(super) fn lock(dir: &Path) -> io::Result<Flock<File>> {
    fs::create_dir_all(dir).map_err(with_path(dir))?;
    let held = File::open(dir).map_err(with_path(dir))?;
    Flock::lock(held, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| {
        let why = if errno == Errno::EWOULDBLOCK {
            "another process is writing this audit log"
        } else {
            errno.desc()
        };
        io::Error::new(io::Error::from(errno).kind(), format!("{}: {why}", dir.display()))
    })
}

/// Finds the end of the chain. What follows the last whole line (a crash tore it) is moved aside; lines before it are left
/// as they are, damaged or not: that is for `verify` to say.
pub(super) fn recover(dir: &Path, file_bytes: u64) -> io::Result<Found> {
    fs::create_dir_all(dir).map_err(with_path(dir))?;
    let mut torn = Vec::new();
    for (first_n, path) in list(dir).map_err(with_path(dir))?.into_iter().rev() {
        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(with_path(&path))?;
        let total = file.metadata().map_err(with_path(&path))?.len();
        let last = last_whole_line(&file).map_err(with_path(&path))?;
        let len = last.as_ref().map_or(0, |(_, end_at)| *end_at);
        if total > len {
            torn.push((total - len, move_aside(dir, &path, &file, len).map_err(with_path(&path))?));
        }
        match last {
            Some((end, len)) => {
                // Cutting a torn end off gave the reserved blocks back.
                reserve(&path, &file, file_bytes);
                return Ok(Found {
                    chain_end: end,
                    current_file: Some(CurrentFile { path, file, synced_len: len }),
                    torn_tails: torn,
                });
            }
            // Made just before a crash: nothing in it. The chain's end is in the file before, or nowhere.
            None => DatalessFile.remove(&path).map_err(with_path(&dir.join(file_name(first_n))))?,
        }
    }
    Ok(Found {
        chain_end: ChainEnd { line_number: 0, hash: LineHash::NONE },
        current_file: None,
        torn_tails: torn,
    })
}

/// The last line that carries its own right hash, and where it ends.
fn last_whole_line(file: &File) -> io::Result<Option<(ChainEnd, u64)>> {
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

/// Cuts a file off after `len`, and keeps a copy of the rest where there is room for one.
fn move_aside(dir: &Path, path: &Path, file: &File, len: u64) -> io::Result<Option<PathBuf>> {
    let part = dir.join(TORN_COPY);
    let aside = match copy_aside(dir, path, file, len, &part) {
        Ok(aside) => Some(aside),
        Err(error) => {
            // It may never have been made.
            drop(CreatedFile::from_path(&part).and_then(|made| made.remove(&part)));
            // SAFE-12: a disk filled by others must not keep the journal shut, and with it fencing, for the sake of a copy.
            if !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                return Err(error);
            }
            None
        }
    };
    file.set_len(len)?;
    file.sync_all()?;
    keep_newest_torn(dir)?;
    Ok(aside)
}

fn copy_aside(dir: &Path, path: &Path, file: &File, len: u64, part: &Path) -> io::Result<PathBuf> {
    let mut options = OpenOptions::new();
    let mut copy = options.write(true).create(true).truncate(true).mode(0o600).open(part)?;
    let mut from = file;
    io::Seek::seek(&mut from, io::SeekFrom::Start(len))?;
    io::copy(&mut from, &mut copy)?;
    copy.sync_all()?;
    let mut aside = path.with_extension("torn");
    for again in 1.. {
        if !aside.exists() {
            break;
        }
        aside = path.with_extension(format!("{again}.torn"));
    }
    rename_no_replace(part, &aside)?;
    File::open(dir)?.sync_all()?;
    Ok(aside)
}

fn keep_newest_torn(dir: &Path) -> io::Result<()> {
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
    let too_many = torn.len().saturating_sub(MAX_TORN_FILES);
    torn.iter().take(too_many).try_for_each(|(_, path)| PrivateFiles.remove(path))
}

/// Makes the file whose first line will be `first_number`, and deletes the oldest ones so that all stay within `total_bytes`.
pub(super) fn create_file(
    dir: &Path,
    first_n: u64,
    file_bytes: u64,
    total_bytes: u64,
) -> io::Result<CurrentFile> {
    let keep = usize::try_from((total_bytes / file_bytes).max(2) - 1).unwrap_or(usize::MAX);
    let files = list(dir).map_err(with_path(dir))?;
    let path = dir.join(file_name(first_n));
    let too_many = files.len().saturating_sub(keep);
    // In a folder that an operator has named for a fence by hand, all files stay.
    for (_, old) in files.iter().take(too_many).filter(|(_, old)| *old != path && PrivateFiles.owns(old)) {
        PrivateFiles.remove(old).map_err(with_path(old))?;
    }
    // Truncated: if it is there, it is left from a try that failed before its first line was durable.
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

/// Reserved so that a disk filled by others does not stop the journal in the middle of an incident. A disk that cannot reserve
/// (or is nearly full) may still take lines, and the writes tell.
fn reserve(path: &Path, file: &File, file_bytes: u64) {
    let length = off_t::try_from(file_bytes).unwrap_or(0);
    let reserved = fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length);
    if let Err(error) = reserved {
        tracing::debug!(path = %path.display(), %error, "cannot reserve disk space for the audit log");
    }
}
