//! The files of a guest's snapshot, as restic is shown them: the head, and the pieces of each disk.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::mpsc::{self, Receiver};

use super::archive::{ARCHIVE_FILE, ArchiveHeader, HEADER_COPY_FILE};
use super::baseline::BackupBaseline;
use super::pieces;
use crate::backup::fuse::{self, IoErrorSlot, VirtualFile};
use crate::backup::guest::nbd::NbdConnection;

static ZEROS: [u8; 4096] = [0; 4096];

enum Content {
    Head(Vec<u8>),
    /// The target of its disk, and its number.
    Piece(String, u64),
}

pub(super) struct VirtualGuestTree {
    /// Of all files.
    pub(super) bytes: u64,
    pub(super) read_error: IoErrorSlot,
    /// Each piece that was read to its end, with its bytes that are not zeros.
    finished: Receiver<(String, u64, u64)>,
}

impl VirtualGuestTree {
    /// `disks` are by their targets.
    pub(super) fn mount(
        restic: &mut Command,
        head: &ArchiveHeader,
        new: &BackupBaseline,
        mut disks: BTreeMap<String, NbdConnection>,
    ) -> Result<Self, String> {
        let head = head.encode().map_err(|error| format!("{ARCHIVE_FILE}: {error}"))?;
        // With the same bytes, restic would store it only once.
        let copy = [head.as_slice(), &ZEROS].concat();
        let heads = [(ARCHIVE_FILE, head), (HEADER_COPY_FILE, copy)].map(|(path, bytes)| VirtualFile {
            path: path.trim_start_matches('/').to_owned(),
            bytes: bytes.len() as u64,
            modified_s: new.time_s,
            key: Content::Head(bytes),
        });
        let of_disks = new.disks.iter().flat_map(|(target, disk)| {
            disk.by_number.iter().map(|(number, piece)| {
                let span = pieces::piece_range(*number, disk.bytes);
                VirtualFile {
                    path: pieces::piece_path(target, *number),
                    bytes: span.end - span.start,
                    modified_s: piece.time_s,
                    key: Content::Piece(target.clone(), *number),
                }
            })
        });
        let (finish, finished) = mpsc::channel();
        let mut begun: BTreeMap<(String, u64), u64> = BTreeMap::new();
        let read = move |content: &Content, buffer: &mut [u8], offset: u64| match content {
            Content::Head(bytes) => {
                buffer.copy_from_slice(
                    bytes
                        .get(offset as usize..offset as usize + buffer.len())
                        .ok_or("the head is too short")?,
                );
                Ok(())
            }
            Content::Piece(target, number) => {
                let disk = disks.get_mut(target).ok_or_else(|| format!("disk {target} is not open"))?;
                let span = pieces::piece_range(*number, disk.disk_bytes);
                disk.read(buffer, span.start + offset)
                    .map_err(|error| format!("QEMU has stopped serving disk {target}: {error}"))?;
                // restic reads a file once, from its beginning.
                let key = (target.clone(), *number);
                let filled = begun.remove(&key).unwrap_or(0) + filled(buffer);
                if span.start + offset + (buffer.len() as u64) < span.end {
                    begun.insert(key, filled);
                    return Ok(());
                }
                finish.send((key.0, *number, filled)).map_err(|_| "the backup has ended".to_owned())
            }
        };
        let mut bytes = 0;
        let failure = fuse::mount_for_command(
            restic,
            heads.into_iter().chain(of_disks).inspect(|file| bytes += file.bytes),
            read,
        )?;
        Ok(Self { bytes, read_error: failure, finished })
    }

    /// Notes the pieces that restic has read, and returns their bytes.
    pub(super) fn record_read_pieces(&self, new: &mut BackupBaseline) -> u64 {
        let note = |(target, number, filled): (String, u64, u64)| {
            let disk = new.disks.get_mut(&target)?;
            disk.by_number.get_mut(&number)?.non_zero_bytes = Some(filled);
            let span = pieces::piece_range(number, disk.bytes);
            Some(span.end - span.start)
        };
        self.finished.try_iter().filter_map(note).sum()
    }
}

fn filled(data: &[u8]) -> u64 {
    data.chunks(ZEROS.len()).filter(|block| !ZEROS.starts_with(block)).map(|block| block.len() as u64).sum()
}
