//! The file `guest.tar` of a guest's snapshot, and how its disks are read back. The archive begins with the head: `guest.json` and
//! `state.json`. In format 2 that is all, and the disks lie beside it in pieces. In format 1, the raw bytes of each disk follow, such as
//! `vda.raw`, with zeros between them, and the head is repeated at the end.

use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;

use palisade_client::format_versions::GUEST_ARCHIVE;
use palisade_libvirt::backup_xml::{self, WritableDisk};
use serde::{Deserialize, Serialize};

use super::pieces;
use crate::backup::guest::restore::FileOwnership;

pub(super) const ARCHIVE_FILE: &str = "/guest.tar";
/// restic saves this name after the disks, and so into another pack.
pub(super) const HEADER_COPY_FILE: &str = "/zz-copy-of-guest.tar";
const CONTENTS: &str = "guest.json";
const STATE: &str = "state.json";
/// The most bytes of each of these two (SAFE-12).
const HEAD_MAX: u64 = 256 << 20;
/// The least size of a blob of restic.
const BLOB_MIN: u64 = 512 << 10;
/// The size of a header of tar. Each entry is filled up to a multiple of it.
const BLOCK: u64 = 512;
/// The usual cluster of qcow2.
const CLUSTER: u64 = 64 << 10;

/// Fills a buffer from this offset of an archive, or of a disk.
pub(super) type ReadAt<'a> = &'a dyn Fn(&mut [u8], u64) -> io::Result<()>;

/// What `guest.json` says.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GuestManifest {
    /// libvirt's XML of the running guest.
    #[serde(rename = "description")]
    pub(super) domain_xml: String,
    /// The folder in which the guest has its state.
    #[serde(rename = "state")]
    pub(super) state_folder: PathBuf,
    pub(super) disks: Vec<SavedDisk>,
    /// The size of the entry `gap` between two disks. Zero: there is none.
    #[serde(default)]
    pub(super) gap_bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedDisk {
    pub(super) target: String,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) ownership: Option<FileOwnership>,
    /// The numbers of the pieces that the snapshot has. All others are zeros. `None`: the disk is in the archive.
    #[serde(default)]
    pub(super) pieces: Option<Vec<Range<u64>>>,
}

/// All that comes before the disks.
#[derive(Debug)]
pub(super) struct ArchiveHeader {
    pub(super) manifest: GuestManifest,
    pub(super) guest_state: Vec<u8>,
    /// What both take in an archive that was read.
    pub(super) encoded_bytes: u64,
}

impl SavedDisk {
    /// The path in the snapshot whose dump has the disk.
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

    /// The most room that the restored disk takes.
    pub(super) fn stored_bytes(&self) -> u64 {
        let ranges = self.stored_piece_numbers().map(|number| pieces::piece_range(number, self.bytes));
        ranges.map(|range| range.end - range.start).sum()
    }

    /// The entries of that dump, each with its bytes of the disk.
    fn entries(&self) -> Vec<(String, Range<u64>)> {
        let Some(ranges) = &self.pieces else { return vec![(format!("{}.raw", self.target), 0..self.bytes)] };
        let entry =
            |number| (pieces::piece_path(&self.target, number), pieces::piece_range(number, self.bytes));
        ranges.iter().cloned().flatten().map(entry).take_while(|(_, span)| !span.is_empty()).collect()
    }
}

impl GuestManifest {
    /// The disks at the paths that they had.
    pub(super) fn disks(&self) -> Result<Vec<WritableDisk>, String> {
        let disks = backup_xml::disks_to_save(&self.domain_xml, |target, _| {
            let saved = self.disks.iter().find(|disk| disk.target == target);
            saved.map(|disk| disk.path.clone()).ok_or_else(|| format!("the backup lacks disk {target}"))
        });
        Ok(disks?.0)
    }
}

impl ArchiveHeader {
    /// An archive with only the head.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        archive_of(&[(CONTENTS, &GUEST_ARCHIVE.encode(&self.manifest)?), (STATE, &self.guest_state)])
    }

    /// Reads only the begin of an archive.
    pub(super) fn read(archive: impl Read) -> Result<Self, String> {
        let mut archive = tar::Archive::new(archive);
        let mut entries = archive.entries().map_err(damaged)?;
        let mut next = |name: &str| {
            let mut bytes = Vec::new();
            find(&mut entries, name)?.take(HEAD_MAX).read_to_end(&mut bytes).map(|_| bytes).map_err(damaged)
        };
        let text = next(CONTENTS)?;
        let contents =
            GUEST_ARCHIVE.decode(&text).map_err(|why| format!("{CONTENTS} in the backup: {why}"))?;
        let state = next(STATE)?;
        Ok(Self {
            manifest: contents,
            encoded_bytes: entry_bytes(text.len() as u64) + entry_bytes(state.len() as u64),
            guest_state: state,
        })
    }

    /// Reads the copy at the end of an archive of so many bytes. `None`: it is missing, or damaged too.
    pub(super) fn read_trailing_copy(read: ReadAt<'_>, bytes: u64) -> Option<Self> {
        let mut block = [0; BLOCK as usize];
        for offset in (0..bytes / BLOCK).rev().take((HEAD_MAX / BLOCK) as usize).map(|number| number * BLOCK)
        {
            read(&mut block, offset).ok()?;
            if block.starts_with(format!("{CONTENTS}\0").as_bytes()) {
                let mut rest = vec![0; usize::try_from(bytes - offset).ok()?];
                read(&mut rest, offset).ok()?;
                return Self::read(rest.as_slice()).ok();
            }
        }
        None
    }

    /// Where a disk begins in an archive of format 1.
    pub(super) fn offset_of(&self, disk: &SavedDisk) -> u64 {
        let gap = if self.manifest.gap_bytes == 0 { 0 } else { entry_bytes(self.manifest.gap_bytes) };
        let before = self.manifest.disks.iter().take_while(|other| other.target != disk.target);
        before.fold(self.encoded_bytes + BLOCK, |begin, other| begin + entry_bytes(other.bytes) + gap)
    }
}

fn archive_of(entries: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, data) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(data.len() as u64);
        archive.append_data(&mut header, name, *data)?;
    }
    archive.into_inner()
}

/// As [`read_disk`], by offsets in the disk. Returns its parts that cannot be read. Unless it `goes_on`, it ends at the first one.
pub(super) fn read_disk_by_offset<E>(
    read: ReadAt<'_>,
    disk: &SavedDisk,
    goes_on: bool,
    mut take: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<Vec<Range<u64>>, E> {
    let (mut offset, mut piece, mut missing) = (0, Vec::new(), Vec::<Range<u64>>::new());
    while offset < disk.bytes && (goes_on || missing.is_empty()) {
        piece.resize((disk.bytes - offset).min(CLUSTER) as usize, 0);
        if read(&mut piece, offset).is_ok() {
            take(offset, &piece)?;
            offset += CLUSTER;
            continue;
        }
        // restic may need a minute for each failure.
        let start = missing.pop_if(|last| last.end == offset).map_or(offset, |last| last.start);
        offset = disk.bytes.min(offset + BLOB_MIN);
        missing.push(start..offset);
    }
    Ok(missing)
}

fn entry_bytes(content: u64) -> u64 {
    BLOCK + content.next_multiple_of(BLOCK)
}

/// Hands the bytes of a disk to `take`, each piece with its offset.
pub(super) fn read_disk(
    archive: impl Read,
    disk: &SavedDisk,
    mut take: impl FnMut(u64, &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    let mut archive = tar::Archive::new(archive);
    let mut entries = archive.entries().map_err(damaged)?;
    let mut cluster = Vec::new();
    for (name, span) in disk.entries() {
        let mut data = find(&mut entries, &name)?;
        for offset in span.clone().step_by(CLUSTER as usize) {
            cluster.resize((span.end - offset).min(CLUSTER) as usize, 0);
            data.read_exact(&mut cluster).map_err(damaged)?;
            take(offset, &cluster)?;
        }
    }
    Ok(())
}

fn find<'a, R: Read>(entries: &mut tar::Entries<'a, R>, name: &str) -> Result<tar::Entry<'a, R>, String> {
    let is_other = |entry: &tar::Entry<'_, R>| entry.path().is_ok_and(|path| !path.ends_with(name));
    let found = entries.find(|entry| !entry.as_ref().is_ok_and(is_other));
    found.ok_or_else(|| format!("the backup has no {name}"))?.map_err(damaged)
}

fn damaged(error: io::Error) -> String {
    format!("the backup is cut short or damaged: {error}. Restore another backup")
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const BYTES: usize = 70_000;

    /// As the releases up to 0.4.0 write it.
    fn of_format_1(gap_bytes: usize) -> Vec<u8> {
        let disk = |target| {
            format!(r#"{{"target":"{target}","path":"/srv/{target}","bytes":70000,"ownership":[1,2,384]}}"#)
        };
        let contents = format!(
            r#"{{"format":1,"description":"<domain/>","state":"/srv/state","disks":[{},{}],"gap_bytes":{gap_bytes}}}"#,
            disk("vda"),
            disk("vdb")
        );
        let head = [(CONTENTS, contents.as_bytes()), (STATE, b"{}")];
        let gap = vec![0; gap_bytes];
        let mut entries =
            [&head[..], &[("vda.raw", &[1; BYTES]), ("gap", &gap), ("vdb.raw", &[2; BYTES])], &head].concat();
        entries.retain(|(_, data)| !data.is_empty());
        archive_of(&entries).unwrap()
    }

    #[test]
    fn a_disk_is_restored_only_with_its_full_size() {
        let archive = of_format_1(1 << 20);
        let second = |archive: &[u8]| {
            let mut disk = Vec::new();
            let append = |_, piece: &[u8]| disk.write_all(piece).map_err(damaged);
            read_disk(archive, &ArchiveHeader::read(archive)?.manifest.disks[1], append).map(|()| disk)
        };
        assert_eq!(second(&archive), Ok(vec![2; BYTES]));
        for end in [0, 600, 3000, BYTES + 5000] {
            assert!(second(&archive[..end]).is_err(), "{end}");
        }
    }

    #[test]
    fn damage_in_one_disk_costs_neither_the_head_nor_another_disk() {
        for archive in [0, 1 << 20].map(of_format_1) {
            let read = |buffer: &mut [u8], offset: u64| match offset {
                ..5000 => Err(io::Error::other("damaged")),
                _ => (&archive[offset as usize..]).read_exact(buffer),
            };
            let head = ArchiveHeader::read_trailing_copy(&read, archive.len() as u64).unwrap();
            let disk = |number: usize| {
                let disk = &head.manifest.disks[number];
                let mut data = Vec::new();
                let read = |buffer: &mut [u8], offset| read(buffer, head.offset_of(disk) + offset);
                (
                    read_disk_by_offset(&read, disk, true, |_, piece| data.write_all(piece)).unwrap().pop(),
                    data,
                )
            };
            assert_eq!([disk(0), disk(1)], [(Some(0..BYTES as u64), vec![]), (None, vec![2; BYTES])]);
        }
    }

    #[test]
    fn the_contents_keep_their_format_and_a_missing_piece_is_not_taken_for_zeros() {
        let golden = r#"{"format":2,"description":"","state":"/s","disks":[{"target":"vda","path":"/d","bytes":8388612,"ownership":null,"pieces":[{"start":2,"end":3}]}],"gap_bytes":0}"#;
        let archive = archive_of(&[(CONTENTS, golden.as_bytes()), (STATE, b"{}")]).unwrap();
        let head = ArchiveHeader::read(archive.as_slice()).unwrap();
        assert_eq!(head.encode().unwrap(), archive);
        let restored = |name, data: &[u8]| {
            let mut parts = Vec::new();
            let take = |offset, data: &[u8]| {
                parts.push((offset, data.to_vec()));
                Ok(())
            };
            read_disk(archive_of(&[(name, data)]).unwrap().as_slice(), &head.manifest.disks[0], take)
                .map(|()| parts)
        };
        assert_eq!(restored("vda/00000/00000002", b"data"), Ok(vec![(8 << 20, b"data".to_vec())]));
        assert!(
            restored("vda/00000/00000001", b"data").is_err()
                && restored("vda/00000/00000002", b"dat").is_err()
        );
    }
}
