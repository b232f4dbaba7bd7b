//! The archive `guest.tar` in a snapshot of a virtual machine, and the reading of the disks that it
//! describes.
//!
//! The archive starts with the *header*, which consists of `guest.json` (the manifest) and `state.json`.
//!
//! - In format 2, the archive contains nothing else. Each disk is stored next to it as files of a fixed
//!   size, called *pieces*.
//! - In format 1, which is now only read, a raw image of each disk follows, such as `vda.raw`. The images
//!   may be separated by padding, and followed by a copy of the header.

use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;

use palisade_client::format_versions::GUEST_ARCHIVE;
use palisade_libvirt::backup_xml::{self, WritableDisk};
use serde::{Deserialize, Serialize};

use super::pieces;
use crate::backup::guest::restore::FileOwnership;

pub(super) const ARCHIVE_FILE: &str = "/guest.tar";
/// A copy of the archive. Its name sorts after the disks, so restic stores it in a different pack file from
/// the original.
pub(super) const HEADER_COPY_FILE: &str = "/zz-copy-of-guest.tar";
const MANIFEST_ENTRY: &str = "guest.json";
const STATE_ENTRY: &str = "state.json";
/// SAFE-12: limits the memory used for each of the two entries above.
const MAX_HEADER_ENTRY_BYTES: u64 = 256 << 20;
/// The minimum size of a blob, which is the unit in which restic stores data and in which data gets damaged.
const MIN_BLOB_BYTES: u64 = 512 << 10;
/// The size of a tar header. The content of each entry is padded to a multiple of it.
const TAR_BLOCK_BYTES: u64 = 512;
/// The default cluster size of qcow2, and the unit in which disks are read.
const CLUSTER_BYTES: u64 = 64 << 10;

/// A function that fills a buffer from the given offset of an archive or a disk.
pub(super) type ReadAt<'a> = &'a dyn Fn(&mut [u8], u64) -> io::Result<()>;

/// What to do when a part of a disk cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDamage {
    Stop,
    Skip,
}

/// The content of `guest.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GuestManifest {
    /// libvirt's XML of the running guest.
    #[serde(rename = "description")]
    pub(super) domain_xml: String,
    /// The folder that holds the guest's state, such as its UEFI variables.
    #[serde(rename = "state")]
    pub(super) state_folder: PathBuf,
    pub(super) disks: Vec<SavedDisk>,
    /// The size of the padding entry between two disks in format 1, or zero if there is none.
    #[serde(default)]
    pub(super) gap_bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedDisk {
    /// The device name in the guest, such as `vda`.
    pub(super) target: String,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) ownership: Option<FileOwnership>,
    /// The indices of the stored pieces, in ascending order. All other pieces are zeros. `None` in format 1.
    #[serde(default)]
    pub(super) pieces: Option<Vec<Range<u64>>>,
}

/// The entries at the start of the archive.
#[derive(Debug)]
pub(super) struct ArchiveHeader {
    pub(super) manifest: GuestManifest,
    pub(super) guest_state: Vec<u8>,
    /// The space that both entries occupy in the archive. Only set for a header that was read.
    pub(super) encoded_bytes: u64,
}

impl SavedDisk {
    /// Returns the path to pass to `restic dump` to get a tar archive that contains this disk.
    pub(super) fn dump_path(&self) -> String {
        if self.pieces.is_some() { format!("/{}", self.target) } else { ARCHIVE_FILE.to_owned() }
    }

    /// Whether the backup stores this piece of the disk. Otherwise the piece is all zeros.
    pub(super) fn has_piece(&self, number: u64) -> bool {
        let Some(ranges) = &self.pieces else { return true };
        let candidate = ranges.get(ranges.partition_point(|range| range.end <= number));
        candidate.is_some_and(|range| range.contains(&number))
    }

    pub(super) fn stored_piece_numbers(&self) -> impl Iterator<Item = u64> + Send {
        pieces::overlapping_pieces(0..self.bytes).filter(|number| self.has_piece(*number))
    }

    /// Returns an upper bound on the space that the restored disk needs.
    pub(super) fn stored_bytes(&self) -> u64 {
        let ranges = self.stored_piece_numbers().map(|number| pieces::piece_range(number, self.bytes));
        ranges.map(|range| range.end - range.start).sum()
    }

    /// Returns the names of the disk's entries in the dump of [`Self::dump_path`], each with its byte range
    /// on the disk.
    fn entries(&self) -> Vec<(String, Range<u64>)> {
        let Some(ranges) = &self.pieces else { return vec![(format!("{}.raw", self.target), 0..self.bytes)] };
        let entry =
            |number| (pieces::piece_path(&self.target, number), pieces::piece_range(number, self.bytes));
        ranges.iter().cloned().flatten().map(entry).take_while(|(_, range)| !range.is_empty()).collect()
    }
}

impl GuestManifest {
    /// Returns the disks from the libvirt XML, with the paths that they had at the time of the backup.
    pub(super) fn disks(&self) -> Result<Vec<WritableDisk>, String> {
        let (disks, _) = backup_xml::disks_to_save(&self.domain_xml, |target, _| {
            let saved = self.disks.iter().find(|disk| disk.target == target);
            saved.map(|disk| disk.path.clone()).ok_or_else(|| format!("the backup is missing disk {target}"))
        })?;
        Ok(disks)
    }
}

impl ArchiveHeader {
    /// Builds an archive that contains only this header.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        build_archive(&[
            (MANIFEST_ENTRY, &GUEST_ARCHIVE.encode(&self.manifest)?),
            (STATE_ENTRY, &self.guest_state),
        ])
    }

    /// Reads the header from the start of an archive, without reading further.
    pub(super) fn read(archive: impl Read) -> Result<Self, String> {
        let mut archive = tar::Archive::new(archive);
        let mut entries = archive.entries().map_err(damage_message)?;
        let mut read_entry = |name: &str| -> Result<Vec<u8>, String> {
            let mut bytes = Vec::new();
            let entry = find_entry(&mut entries, name)?;
            entry.take(MAX_HEADER_ENTRY_BYTES).read_to_end(&mut bytes).map_err(damage_message)?;
            Ok(bytes)
        };

        let manifest_json = read_entry(MANIFEST_ENTRY)?;
        let manifest = GUEST_ARCHIVE
            .decode(&manifest_json)
            .map_err(|error| format!("{MANIFEST_ENTRY} in the backup: {error}"))?;
        let guest_state = read_entry(STATE_ENTRY)?;
        let encoded_bytes = entry_bytes(manifest_json.len() as u64) + entry_bytes(guest_state.len() as u64);
        Ok(Self { manifest, guest_state, encoded_bytes })
    }

    /// Searches backwards for the copy of the header in an archive of format 1. Returns `None` if the copy is
    /// missing or damaged.
    pub(super) fn read_trailing_copy(read: ReadAt<'_>, archive_bytes: u64) -> Option<Self> {
        let max_blocks = (MAX_HEADER_ENTRY_BYTES / TAR_BLOCK_BYTES) as usize;
        let mut block = [0; TAR_BLOCK_BYTES as usize];
        for block_number in (0..archive_bytes / TAR_BLOCK_BYTES).rev().take(max_blocks) {
            let offset = block_number * TAR_BLOCK_BYTES;
            read(&mut block, offset).ok()?;
            if block.starts_with(format!("{MANIFEST_ENTRY}\0").as_bytes()) {
                let mut rest = vec![0; usize::try_from(archive_bytes - offset).ok()?];
                read(&mut rest, offset).ok()?;
                return Self::read(rest.as_slice()).ok();
            }
        }
        None
    }

    /// Returns the offset of a disk's data in an archive of format 1.
    pub(super) fn offset_of(&self, disk: &SavedDisk) -> u64 {
        let gap = if self.manifest.gap_bytes == 0 { 0 } else { entry_bytes(self.manifest.gap_bytes) };
        let earlier_disks = self.manifest.disks.iter().take_while(|other| other.target != disk.target);
        let earlier_bytes: u64 = earlier_disks.map(|other| entry_bytes(other.bytes) + gap).sum();
        self.encoded_bytes + earlier_bytes + TAR_BLOCK_BYTES
    }
}

fn build_archive(entries: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, data) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(data.len() as u64);
        archive.append_data(&mut header, name, *data)?;
    }
    archive.into_inner()
}

/// Like [`read_disk`], but with random access to the disk. Returns the byte ranges that could not be read.
pub(super) fn read_disk_by_offset<E>(
    read: ReadAt<'_>,
    disk: &SavedDisk,
    on_damage: OnDamage,
    mut on_data: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<Vec<Range<u64>>, E> {
    let mut offset = 0;
    let mut cluster = Vec::new();
    let mut missing: Vec<Range<u64>> = Vec::new();
    while offset < disk.bytes {
        cluster.resize((disk.bytes - offset).min(CLUSTER_BYTES) as usize, 0);
        if read(&mut cluster, offset).is_ok() {
            on_data(offset, &cluster)?;
            offset += CLUSTER_BYTES;
            continue;
        }

        // Skip a whole blob's worth of data, because each failed read can take restic a minute.
        let end = disk.bytes.min(offset + MIN_BLOB_BYTES);
        match missing.last_mut() {
            Some(last) if last.end == offset => last.end = end,
            Some(_) | None => missing.push(offset..end),
        }
        if on_damage == OnDamage::Stop {
            break;
        }
        offset = end;
    }
    Ok(missing)
}

/// Returns the space that a tar entry occupies, including its header and padding.
fn entry_bytes(content_bytes: u64) -> u64 {
    TAR_BLOCK_BYTES + content_bytes.next_multiple_of(TAR_BLOCK_BYTES)
}

/// Reads a disk from a dump, and passes each cluster to `on_data` together with its offset on the disk.
pub(super) fn read_disk(
    archive: impl Read,
    disk: &SavedDisk,
    mut on_data: impl FnMut(u64, &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    let mut archive = tar::Archive::new(archive);
    let mut entries = archive.entries().map_err(damage_message)?;
    let mut cluster = Vec::new();
    for (name, range) in disk.entries() {
        let mut data = find_entry(&mut entries, &name)?;
        for offset in range.clone().step_by(CLUSTER_BYTES as usize) {
            cluster.resize((range.end - offset).min(CLUSTER_BYTES) as usize, 0);
            data.read_exact(&mut cluster).map_err(damage_message)?;
            on_data(offset, &cluster)?;
        }
    }
    Ok(())
}

fn find_entry<'a, R: Read>(
    entries: &mut tar::Entries<'a, R>,
    name: &str,
) -> Result<tar::Entry<'a, R>, String> {
    for entry in entries {
        let entry = entry.map_err(damage_message)?;
        let has_other_name = entry.path().is_ok_and(|path| !path.ends_with(name));
        if !has_other_name {
            return Ok(entry);
        }
    }
    Err(format!("the backup has no {name}"))
}

fn damage_message(error: io::Error) -> String {
    format!("the backup is truncated or damaged: {error}. Restore another backup")
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const DISK_BYTES: usize = 70_000;

    /// Builds an archive with two disks, as releases up to 0.4.0 wrote it.
    fn format_1_archive(gap_bytes: usize) -> Vec<u8> {
        let disk = |target| {
            format!(r#"{{"target":"{target}","path":"/srv/{target}","bytes":70000,"ownership":[1,2,384]}}"#)
        };
        let manifest = format!(
            r#"{{"format":1,"description":"<domain/>","state":"/srv/state","disks":[{},{}],"gap_bytes":{gap_bytes}}}"#,
            disk("vda"),
            disk("vdb")
        );
        let header = [(MANIFEST_ENTRY, manifest.as_bytes()), (STATE_ENTRY, b"{}")];
        let gap = vec![0; gap_bytes];
        let mut entries = [
            &header[..],
            &[("vda.raw", &[1; DISK_BYTES]), ("gap", &gap), ("vdb.raw", &[2; DISK_BYTES])],
            &header,
        ]
        .concat();
        entries.retain(|(_, data)| !data.is_empty());
        build_archive(&entries).unwrap()
    }

    #[test]
    fn reading_a_disk_from_a_truncated_archive_fails() {
        let archive = format_1_archive(1 << 20);
        let read_second_disk = |archive: &[u8]| {
            let mut disk = Vec::new();
            let append = |_, piece: &[u8]| disk.write_all(piece).map_err(damage_message);
            read_disk(archive, &ArchiveHeader::read(archive)?.manifest.disks[1], append).map(|()| disk)
        };
        assert_eq!(read_second_disk(&archive), Ok(vec![2; DISK_BYTES]));
        for end in [0, 600, 3000, DISK_BYTES + 5000] {
            assert!(read_second_disk(&archive[..end]).is_err(), "{end}");
        }
    }

    #[test]
    fn damage_at_the_start_leaves_the_header_copy_and_the_second_disk_readable() {
        for archive in [0, 1 << 20].map(format_1_archive) {
            let read = |buffer: &mut [u8], offset: u64| match offset {
                ..5000 => Err(io::Error::other("damaged")),
                _ => (&archive[offset as usize..]).read_exact(buffer),
            };
            let header = ArchiveHeader::read_trailing_copy(&read, archive.len() as u64).unwrap();
            let disk = |number: usize| {
                let disk = &header.manifest.disks[number];
                let mut data = Vec::new();
                let read = |buffer: &mut [u8], offset| read(buffer, header.offset_of(disk) + offset);
                let mut missing =
                    read_disk_by_offset(&read, disk, OnDamage::Skip, |_, piece| data.write_all(piece))
                        .unwrap();
                (missing.pop(), data)
            };
            assert_eq!(
                [disk(0), disk(1)],
                [(Some(0..DISK_BYTES as u64), vec![]), (None, vec![2; DISK_BYTES])]
            );
        }
    }

    #[test]
    fn format_2_round_trips_and_rejects_missing_or_short_pieces() {
        let golden = r#"{"format":2,"description":"","state":"/s","disks":[{"target":"vda","path":"/d","bytes":8388612,"ownership":null,"pieces":[{"start":2,"end":3}]}],"gap_bytes":0}"#;
        let archive = build_archive(&[(MANIFEST_ENTRY, golden.as_bytes()), (STATE_ENTRY, b"{}")]).unwrap();
        let header = ArchiveHeader::read(archive.as_slice()).unwrap();
        assert_eq!(header.encode().unwrap(), archive);

        let restore_from_entry = |name, data: &[u8]| {
            let mut parts = Vec::new();
            let on_data = |offset, data: &[u8]| {
                parts.push((offset, data.to_vec()));
                Ok(())
            };
            read_disk(build_archive(&[(name, data)]).unwrap().as_slice(), &header.manifest.disks[0], on_data)
                .map(|()| parts)
        };
        assert_eq!(restore_from_entry("vda/00000/00000002", b"data"), Ok(vec![(8 << 20, b"data".to_vec())]));
        assert!(
            restore_from_entry("vda/00000/00000001", b"data").is_err()
                && restore_from_entry("vda/00000/00000002", b"dat").is_err()
        );
    }
}
