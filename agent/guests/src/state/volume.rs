//! A state on a volume of DRBD. The volume has no file system, because both hosts have it open during a live migration.
//!
//! Each half of the volume has a header and a state. A write replaces the older half, so a power failure leaves the previous state. The header
//! has [`MAGIC`], the number of the write and the length of the state as big-endian 64-bit numbers, and the SHA-256 of both and the state.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use palisade_client::guests::is_drbd_volume;
use palisade_os::program::TimeLimit::Unlimited;
use palisade_os::program::{command, stdout};
use ring::digest::{SHA256, digest};

use super::{BYTES_MAX, GuestState};
use crate::with_path;

const MAGIC: [u8; 16] = *b"palisade state 1";
const HEADER_BYTES: u64 = 64;
/// Partition tables and file systems leave their marks within so many bytes from the beginning.
const BLANK_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Header {
    number: u64,
    length: u64,
    sum: [u8; 32],
    /// Where it lies.
    offset: u64,
}

fn sum(number: u64, state: &[u8]) -> Vec<u8> {
    let length = state.len() as u64;
    digest(&SHA256, &[&number.to_be_bytes(), &length.to_be_bytes(), state].concat()).as_ref().to_vec()
}

/// The size of each half, and their headers, the newest first.
fn headers(mut file: &File) -> io::Result<(u64, Vec<Header>)> {
    // The other host writes past this host's cache.
    posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    let half = file.seek(SeekFrom::End(0))? / 2;
    let mut found = Vec::new();
    for offset in [0, half] {
        let (mut magic, mut number, mut length, mut sum) = ([0; 16], [0; 8], [0; 8], [0; 32]);
        for (field, at) in [(&mut magic[..], 0), (&mut number, 16), (&mut length, 24), (&mut sum, 32)] {
            file.read_exact_at(field, offset + at)?;
        }
        let header =
            Header { number: u64::from_be_bytes(number), length: u64::from_be_bytes(length), sum, offset };
        found.extend(
            (magic == MAGIC && header.length <= BYTES_MAX.min(half.saturating_sub(HEADER_BYTES)))
                .then_some(header),
        );
    }
    found.sort_by_key(|header| std::cmp::Reverse(header.number));
    Ok((half, found))
}

/// The newest state that was written whole.
fn newest(file: &File, headers: &[Header]) -> io::Result<Option<(Header, Vec<u8>)>> {
    for header in headers {
        let mut state = vec![0; usize::try_from(header.length).map_err(io::Error::other)?];
        file.read_exact_at(&mut state, header.offset + HEADER_BYTES)?;
        if sum(header.number, &state) == header.sum {
            return Ok(Some((*header, state)));
        }
    }
    Ok(None)
}

fn is_blank(file: &File, bytes: u64) -> io::Result<bool> {
    let mut beginning = vec![0; usize::try_from(bytes.min(BLANK_BYTES)).map_err(io::Error::other)?];
    file.read_exact_at(&mut beginning, 0)?;
    Ok(beginning.iter().all(|byte| *byte == 0))
}

/// Whether this disk can be read, and has never had a state.
pub(crate) fn is_blank_volume(disk: &Path) -> bool {
    let read = |file: File| headers(&file).and_then(|(half, _)| is_blank(&file, half * 2));
    File::open(disk).and_then(read).is_ok_and(|is_blank| is_blank)
}

pub(super) fn write(volume: &Path, state: &[u8]) -> Result<(), String> {
    let file = File::options().read(true).write(true).open(volume);
    let file = file.map_err(|error| {
        with_path(volume)(format!("{error}. Only the host that runs the guest can save its state"))
    })?;
    let (half, all) = headers(&file).map_err(with_path(volume))?;
    if all.is_empty() && !is_blank(&file, half * 2).map_err(with_path(volume))? {
        return Err(with_path(volume)(
            "this volume has other data, which Palisade does not overwrite. Set `state` to a volume that has only zeros",
        ));
    }
    let length = state.len() as u64;
    if HEADER_BYTES + length > half {
        return Err(with_path(volume)(format!(
            "a state of {length} bytes is too large for this volume. Delete some snapshots of the guest"
        )));
    }
    let kept = newest(&file, &all).map_err(with_path(volume))?.map(|(header, _)| header.offset);
    let number = all.first().map_or(1, |header| header.number.saturating_add(1));
    let bytes =
        [&MAGIC[..], &number.to_be_bytes(), &length.to_be_bytes(), &sum(number, state), state].concat();
    file.write_all_at(&bytes, if kept == Some(0) { half } else { 0 })
        .and_then(|()| file.sync_data())
        .map_err(with_path(volume))
}

/// Whether this place of a state is a volume that this host cannot write now.
pub(crate) fn is_standby_volume(place: &Path) -> bool {
    is_drbd_volume(place) && File::open(place).is_err()
}

#[derive(Default)]
pub(super) struct VolumeStateReader {
    last: Option<(Header, GuestState)>,
    /// A volume, and the disk below it.
    below: Option<(PathBuf, PathBuf)>,
}

impl VolumeStateReader {
    /// DRBD does not open a standby, so the disk below it is read. That state may be old, but a guest starts only on a primary.
    pub(super) fn read(&mut self, volume: &Path) -> Result<Option<GuestState>, String> {
        let file = File::open(volume).or_else(|_| self.open_below(volume))?;
        let (_, all) = headers(&file).map_err(with_path(volume))?;
        if self.last.as_ref().is_none_or(|(known, _)| all.first() != Some(known)) {
            let found = newest(&file, &all).map_err(with_path(volume))?;
            self.last = found
                .map(|(header, bytes)| GuestState::decode(&bytes).map(|state| (header, state)))
                .transpose()
                .map_err(with_path(volume))?;
        }
        Ok(self.last.as_ref().map(|(_, state)| state.clone()))
    }

    fn open_below(&mut self, volume: &Path) -> Result<File, String> {
        let disk = match self.below.take() {
            Some((of, disk)) if of == volume => disk,
            Some(_) | None => stdout(
                &mut command(
                    "drbdadm",
                    &["sh-ll-dev", &volume.display().to_string().replace("/dev/drbd", "minor-")],
                ),
                Unlimited,
            )?
            .trim()
            .into(),
        };
        let file = File::open(&disk).map_err(with_path(&disk))?;
        self.below = Some((volume.to_owned(), disk));
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_cut_off_anywhere_leaves_the_previous_state() {
        let volume = tempfile::NamedTempFile::new().unwrap();
        let (path, file) = (volume.path(), volume.as_file());
        file.set_len(256).unwrap();
        let read = || newest(file, &headers(file).unwrap().1).unwrap().map(|(_, state)| state);
        assert_eq!(read(), None);
        assert!(is_blank_volume(path) && !is_blank_volume(&path.join("missing")));
        for state in [&b"first"[..], b"the second", b"third"] {
            let (before, previous) = (std::fs::read(path).unwrap(), read());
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
        assert!(write(volume.path(), b"state").unwrap_err().contains("has other data"));
        assert_eq!(std::fs::read(volume.path()).unwrap(), disk);
    }
}
