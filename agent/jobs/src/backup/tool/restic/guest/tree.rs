//! The FUSE directory from which restic reads a virtual machine during a backup.
//!
//! The directory contains the header archive, a copy of it, and the *pieces* of each disk, which are files of
//! a fixed size. Reads of a piece are forwarded to QEMU's NBD export. They are also tracked, so that the
//! caller can check afterwards that restic has read every changed piece.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, Sender};

use super::archive::{ARCHIVE_FILE, ArchiveHeader, HEADER_COPY_FILE};
use super::baseline::BackupBaseline;
use super::pieces;
use crate::backup::fuse::{self, IoErrorSlot, VirtualFile};
use crate::backup::guest::nbd::NbdConnection;

static ZERO_BLOCK: [u8; 4096] = [0; 4096];

/// Where the data of a virtual file comes from.
enum FileContent {
    Header(Vec<u8>),
    Piece(PieceKey),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PieceKey {
    /// The device name of the disk, such as `vda`.
    target: String,
    number: u64,
}

/// A piece that restic has read to its end.
struct FinishedPiece {
    key: PieceKey,
    non_zero_bytes: u64,
}

pub(super) struct VirtualGuestTree {
    /// The total size of all files.
    pub(super) bytes: u64,
    pub(super) read_error: IoErrorSlot,
    finished_pieces: Receiver<FinishedPiece>,
}

impl VirtualGuestTree {
    /// Arranges for the command `restic` to run in the directory. `connections` is keyed by device name.
    pub(super) fn mount(
        restic: &mut Command,
        header: &ArchiveHeader,
        baseline: &BackupBaseline,
        connections: BTreeMap<String, NbdConnection>,
    ) -> Result<Self, String> {
        let header = header.encode().map_err(|error| format!("{ARCHIVE_FILE}: {error}"))?;
        // The copy is padded, because restic would deduplicate an identical file.
        let header_copy = [header.as_slice(), &ZERO_BLOCK].concat();
        let header_files =
            [(ARCHIVE_FILE, header), (HEADER_COPY_FILE, header_copy)].map(|(path, bytes)| VirtualFile {
                path: path.trim_start_matches('/').to_owned(),
                bytes: bytes.len() as u64,
                modified_s: baseline.time_s,
                key: FileContent::Header(bytes),
            });
        let piece_files = baseline.disks.iter().flat_map(|(target, disk)| {
            disk.by_number.iter().map(|(&number, piece)| {
                let range = pieces::piece_range(number, disk.bytes);
                VirtualFile {
                    path: pieces::piece_path(target, number),
                    bytes: range.end - range.start,
                    modified_s: piece.time_s,
                    key: FileContent::Piece(PieceKey { target: target.clone(), number }),
                }
            })
        });

        let (finished_sender, finished_pieces) = mpsc::channel();
        let mut reader = PieceReader { connections, partly_read: BTreeMap::new(), finished_sender };
        let read = move |content: &FileContent, buffer: &mut [u8], offset: u64| match content {
            FileContent::Header(bytes) => {
                let range = offset as usize..offset as usize + buffer.len();
                buffer.copy_from_slice(bytes.get(range).ok_or("the header is too short")?);
                Ok(())
            }
            FileContent::Piece(key) => reader.read(key, buffer, offset),
        };

        let mut bytes = 0;
        let files = header_files.into_iter().chain(piece_files).inspect(|file| bytes += file.bytes);
        let read_error = fuse::mount_for_command(restic, files, read)?;
        Ok(Self { bytes, read_error, finished_pieces })
    }

    /// Records in `baseline` which pieces restic has read. Returns their total size.
    pub(super) fn record_read_pieces(&self, baseline: &mut BackupBaseline) -> u64 {
        let mut read_bytes = 0;
        for FinishedPiece { key, non_zero_bytes } in self.finished_pieces.try_iter() {
            let Some(disk) = baseline.disks.get_mut(&key.target) else { continue };
            let Some(piece) = disk.by_number.get_mut(&key.number) else { continue };
            piece.non_zero_bytes = Some(non_zero_bytes);
            let range = pieces::piece_range(key.number, disk.bytes);
            read_bytes += range.end - range.start;
        }
        read_bytes
    }
}

/// Serves reads of pieces from QEMU, and reports each piece that was read to its end.
struct PieceReader {
    connections: BTreeMap<String, NbdConnection>,
    /// The non-zero bytes found so far in each piece that restic is still reading.
    partly_read: BTreeMap<PieceKey, u64>,
    finished_sender: Sender<FinishedPiece>,
}

impl PieceReader {
    fn read(&mut self, key: &PieceKey, buffer: &mut [u8], offset_in_piece: u64) -> Result<(), String> {
        let target = &key.target;
        let connection =
            self.connections.get_mut(target).ok_or_else(|| format!("disk {target} is not open"))?;
        let range = pieces::piece_range(key.number, connection.disk_bytes);
        let offset = range.start + offset_in_piece;
        connection
            .read(buffer, offset)
            .map_err(|error| format!("QEMU has stopped serving disk {target}: {error}"))?;

        // restic reads each file once and sequentially, so the counts can simply be added up.
        let non_zero_bytes = self.partly_read.remove(key).unwrap_or(0) + count_non_zero_bytes(buffer);
        if offset + (buffer.len() as u64) < range.end {
            self.partly_read.insert(key.clone(), non_zero_bytes);
            return Ok(());
        }
        let finished = FinishedPiece { key: key.clone(), non_zero_bytes };
        self.finished_sender.send(finished).map_err(|_| "the backup has ended".to_owned())
    }
}

/// Returns the total size of the blocks in `data` that are not all zeros.
fn count_non_zero_bytes(data: &[u8]) -> u64 {
    let blocks = data.chunks(ZERO_BLOCK.len());
    blocks.filter(|block| !ZERO_BLOCK.starts_with(block)).map(|block| block.len() as u64).sum()
}
