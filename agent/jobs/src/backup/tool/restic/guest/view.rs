//! Gives random access to the disks in a virtual machine's backup, without restoring them.
//!
//! The restore test, a live restore and `palisade backup files` all read through this view. Reads go through
//! a FUSE mount, so a failure is only a generic I/O error. [`BackupView::read_piece_again`] repeats a failed
//! read in a slower way that reveals the cause.

use std::io::{self, Read as _};
use std::ops::Range;
use std::sync::Arc;

use palisade_config::Repository;

use super::archive::{ARCHIVE_FILE, ArchiveHeader, SavedDisk};
use super::mounted::MountedSnapshot;
use super::pieces;
use crate::backup::tool::restic::Restic;
use crate::backup::{BackupSnapshot, LocalBackup};
use crate::job::JobError;
use crate::run::JobRun;

/// One piece of a disk, which is the unit in which a backup stores the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PieceId {
    /// The position of the disk in [`BackupView::disks`].
    pub(crate) disk: usize,
    pub(crate) number: u64,
}

/// A disk in a backup.
#[derive(Clone, Debug)]
pub(crate) struct ViewedDisk {
    /// The device name in the guest, such as `vda`.
    pub(crate) target: String,
    pub(crate) bytes: u64,
}

pub(crate) struct BackupView {
    backup: LocalBackup,
    repository: Repository,
    snapshot_id: String,
    header: Arc<ArchiveHeader>,
    mounted: MountedSnapshot,
}

impl BackupView {
    pub(super) fn open(
        restic: &Restic<'_>,
        snapshot: &BackupSnapshot,
        header: Arc<ArchiveHeader>,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        Ok(Self {
            mounted: MountedSnapshot::open(restic, snapshot, run)?,
            backup: restic.backup.clone(),
            repository: restic.repository.clone(),
            snapshot_id: snapshot.id.clone(),
            header,
        })
    }

    /// Whether this host has the programs that a view needs.
    pub(crate) fn is_available() -> bool {
        MountedSnapshot::is_available()
    }

    pub(crate) fn disks(&self) -> Vec<ViewedDisk> {
        let saved = self.header.manifest.disks.iter();
        saved.map(|disk| ViewedDisk { target: disk.target.clone(), bytes: disk.bytes }).collect()
    }

    /// Whether restic is still serving the view.
    pub(crate) fn is_open(&self) -> bool {
        self.mounted.is_running()
    }

    /// Makes all reads fail, including those that are waiting for the repository.
    pub(crate) fn close(&self) {
        self.mounted.close();
    }

    /// Fills `buffer` from the given offset of the disk with the index `disk`.
    pub(crate) fn read(&self, disk: usize, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.mounted.read_disk(&self.header, self.saved_disk(disk)?, buffer, offset)
    }

    /// Reads a stored piece with `restic dump`, whose errors distinguish damaged data from an unreachable
    /// repository.
    pub(crate) fn read_piece_again(&self, piece: PieceId, run: &JobRun<'_>) -> Result<Vec<u8>, JobError> {
        let disk = self.saved_disk(piece.disk).map_err(|error| error.to_string())?;
        let Range { start, end } = pieces::piece_range(piece.number, disk.bytes);
        let (path, skipped_bytes) = match disk.pieces {
            Some(_) => (format!("/{}", pieces::piece_path(&disk.target, piece.number)), 0),
            // The old archive format stores all disks in one file.
            None => (ARCHIVE_FILE.to_owned(), self.header.offset_of(disk) + start),
        };

        let restic = Restic { backup: &self.backup, repository: &self.repository };
        let dump = restic.command(&["dump", "--no-lock", &self.snapshot_id, &path])?;
        let result = restic.with_output_prefix(dump, run, |mut output| {
            let mut data = vec![0; (end - start) as usize];
            io::copy(&mut output.by_ref().take(skipped_bytes), &mut io::sink())
                .and_then(|_| output.read_exact(&mut data))
                .map_err(|error| format!("restic did not deliver all data: {error}"))?;
            Ok(data)
        });
        result.map_err(|error| error.with_prefix(&format!("disk {} at byte {start}", disk.target)))
    }

    fn saved_disk(&self, disk: usize) -> io::Result<&SavedDisk> {
        self.header.manifest.disks.get(disk).ok_or_else(|| io::Error::other("the backup has no such disk"))
    }
}
