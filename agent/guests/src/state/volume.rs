//! Stores a guest's saved state directly on a DRBD volume.
//!
//! The volume cannot hold a file system, because both hosts have it open during a live migration. Instead,
//! each half of the volume is a *slot* with a header and a state. A write goes to the slot that does not hold
//! the newest valid state, so a power failure during the write leaves the previous state intact.
//!
//! | offset | bytes | header field |
//! |---|---|---|
//! | 0 | 16 | [`MAGIC`] |
//! | 16 | 8 | sequence number of the write, big-endian |
//! | 24 | 8 | length of the state, big-endian |
//! | 32 | 32 | SHA-256 of the sequence number, the length and the state |

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use palisade_client::guests::is_drbd_volume;
use palisade_os::program::TimeLimit::Unlimited;
use palisade_os::program::{command, stdout};
use ring::digest::{SHA256, digest};

use super::{GuestState, MAX_STATE_BYTES};
use crate::with_path;

const MAGIC: [u8; 16] = *b"palisade state 1";
const HEADER_BYTES: u64 = 64;
/// Partition tables and file systems put their signatures within this many bytes from the start of a disk.
const SIGNATURE_AREA_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Header {
    sequence: u64,
    length: u64,
    checksum: [u8; 32],
    /// The position of this header's slot on the volume.
    offset: u64,
}

fn checksum(sequence: u64, state: &[u8]) -> Vec<u8> {
    let length = state.len() as u64;
    digest(&SHA256, &[&sequence.to_be_bytes(), &length.to_be_bytes(), state].concat()).as_ref().to_vec()
}

/// Returns the size of a slot and the plausible headers, newest first.
fn read_headers(mut file: &File) -> io::Result<(u64, Vec<Header>)> {
    // Writes of the other host bypass this host's page cache, so cached pages may be stale.
    posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    let slot_bytes = file.seek(SeekFrom::End(0))? / 2;
    let mut headers = Vec::new();
    for offset in [0, slot_bytes] {
        let mut magic = [0; 16];
        let mut sequence = [0; 8];
        let mut length = [0; 8];
        let mut checksum = [0; 32];
        file.read_exact_at(&mut magic, offset)?;
        file.read_exact_at(&mut sequence, offset + 16)?;
        file.read_exact_at(&mut length, offset + 24)?;
        file.read_exact_at(&mut checksum, offset + 32)?;

        let header = Header {
            sequence: u64::from_be_bytes(sequence),
            length: u64::from_be_bytes(length),
            checksum,
            offset,
        };
        let max_length = MAX_STATE_BYTES.min(slot_bytes.saturating_sub(HEADER_BYTES));
        if magic == MAGIC && header.length <= max_length {
            headers.push(header);
        }
    }
    headers.sort_by_key(|header| std::cmp::Reverse(header.sequence));
    Ok((slot_bytes, headers))
}

/// Returns the newest state whose checksum is valid.
fn read_newest_state(file: &File, headers: &[Header]) -> io::Result<Option<(Header, Vec<u8>)>> {
    for header in headers {
        let mut state = vec![0; usize::try_from(header.length).map_err(io::Error::other)?];
        file.read_exact_at(&mut state, header.offset + HEADER_BYTES)?;
        if checksum(header.sequence, &state) == header.checksum {
            return Ok(Some((*header, state)));
        }
    }
    Ok(None)
}

fn is_blank(file: &File, bytes: u64) -> io::Result<bool> {
    let mut beginning = vec![0; usize::try_from(bytes.min(SIGNATURE_AREA_BYTES)).map_err(io::Error::other)?];
    file.read_exact_at(&mut beginning, 0)?;
    Ok(beginning.iter().all(|byte| *byte == 0))
}

/// Whether `disk` is readable and starts with zeros, which means that no state was ever written to it.
pub(crate) fn is_blank_volume(disk: &Path) -> bool {
    let check = |file: File| read_headers(&file).and_then(|(slot_bytes, _)| is_blank(&file, slot_bytes * 2));
    File::open(disk).and_then(check).unwrap_or(false)
}

pub(super) fn write(volume: &Path, state: &[u8]) -> Result<(), String> {
    let file = File::options().read(true).write(true).open(volume);
    let file = file.map_err(|error| {
        with_path(volume)(format!("{error}. Only the host that runs the VM can save its state"))
    })?;
    let (slot_bytes, headers) = read_headers(&file).map_err(with_path(volume))?;
    if headers.is_empty() && !is_blank(&file, slot_bytes * 2).map_err(with_path(volume))? {
        return Err(with_path(volume)(
            "this volume contains other data, which Palisade does not overwrite. Set `state` to a volume that contains only zeros",
        ));
    }
    let length = state.len() as u64;
    if HEADER_BYTES + length > slot_bytes {
        return Err(with_path(volume)(format!(
            "a state of {length} bytes is too large for this volume. Delete some snapshots of the VM"
        )));
    }

    let valid_slot =
        read_newest_state(&file, &headers).map_err(with_path(volume))?.map(|(header, _)| header.offset);
    let free_slot = if valid_slot == Some(0) { slot_bytes } else { 0 };
    let sequence = headers.first().map_or(1, |header| header.sequence.saturating_add(1));
    let bytes =
        [&MAGIC[..], &sequence.to_be_bytes(), &length.to_be_bytes(), &checksum(sequence, state), state]
            .concat();
    file.write_all_at(&bytes, free_slot).and_then(|()| file.sync_data()).map_err(with_path(volume))
}

/// Whether `location` is a DRBD volume that this host cannot open, because the host is not primary for it.
pub(crate) fn is_standby_volume(location: &Path) -> bool {
    is_drbd_volume(location) && File::open(location).is_err()
}

#[derive(Default)]
pub(super) struct VolumeStateReader {
    cached: Option<(Header, GuestState)>,
    /// The most recently resolved pair of a DRBD volume and its backing disk.
    backing_disk: Option<(PathBuf, PathBuf)>,
}

impl VolumeStateReader {
    /// Reads the newest state. DRBD refuses to open a volume on a secondary, so the backing disk is read
    /// there. That state may be outdated, which is harmless because a guest only starts on a primary.
    pub(super) fn read(&mut self, volume: &Path) -> Result<Option<GuestState>, String> {
        let file = File::open(volume).or_else(|_| self.open_backing_disk(volume))?;
        let (_, headers) = read_headers(&file).map_err(with_path(volume))?;
        if self.cached.as_ref().is_none_or(|(cached_header, _)| headers.first() != Some(cached_header)) {
            let latest = read_newest_state(&file, &headers).map_err(with_path(volume))?;
            self.cached = latest
                .map(|(header, bytes)| GuestState::decode(&bytes).map(|state| (header, state)))
                .transpose()
                .map_err(with_path(volume))?;
        }
        Ok(self.cached.as_ref().map(|(_, state)| state.clone()))
    }

    fn open_backing_disk(&mut self, volume: &Path) -> Result<File, String> {
        let disk = match self.backing_disk.take() {
            Some((cached_volume, disk)) if cached_volume == volume => disk,
            Some(_) | None => {
                let minor = volume.display().to_string().replace("/dev/drbd", "minor-");
                stdout(&mut command("drbdadm", &["sh-ll-dev", &minor]), Unlimited)?.trim().into()
            }
        };
        let file = File::open(&disk).map_err(with_path(&disk))?;
        self.backing_disk = Some((volume.to_owned(), disk));
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_cut_off_anywhere_leaves_the_previous_state() {
        let volume = tempfile::NamedTempFile::new().unwrap();
        let path = volume.path();
        let file = volume.as_file();
        file.set_len(256).unwrap();
        let read =
            || read_newest_state(file, &read_headers(file).unwrap().1).unwrap().map(|(_, state)| state);
        assert_eq!(read(), None);
        assert!(is_blank_volume(path) && !is_blank_volume(&path.join("missing")));
        for state in [&b"first"[..], b"the second", b"third"] {
            let before = std::fs::read(path).unwrap();
            let previous = read();
            write(path, state).unwrap();
            let after = std::fs::read(path).unwrap();
            for cut in 0..after.len() {
                let torn = [&after[..cut], &before[cut..]].concat();
                file.write_all_at(&torn, 0).unwrap();
                assert_eq!(
                    read(),
                    if torn == after { Some(state.to_vec()) } else { previous.clone() },
                    "{cut}"
                );
            }
            file.write_all_at(&after, 0).unwrap();
        }
        let header =
            [&b"palisade state 1"[..], &[0, 0, 0, 0, 0, 0, 0, 3], &[0, 0, 0, 0, 0, 0, 0, 5]].concat();
        assert!(std::fs::read(path).unwrap().starts_with(&header));
        assert!(!is_blank_volume(path));
        assert!(write(path, &[0; 65]).unwrap_err().contains("too large"));
    }

    #[test]
    fn a_volume_with_other_data_is_not_overwritten() {
        let volume = tempfile::NamedTempFile::new().unwrap();
        let disk = [&[0; 510][..], &[0x55, 0xaa], &[0; 512]].concat();
        std::fs::write(volume.path(), &disk).unwrap();
        assert!(write(volume.path(), b"state").unwrap_err().contains("contains other data"));
        assert_eq!(std::fs::read(volume.path()).unwrap(), disk);
    }
}
