//! Whether a saved definition is as new as the guest's disks. A host can be lost in the moment between a snapshot and its saving. The
//! definition would then boot old data, and damage the newer image for good.
//!
//! So the images around each disk are noted with the definition: its overlays and its backing files. None of them is written while
//! the definition is right, except by a block job. This module judges the overlays, and `block_jobs` the backing files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use palisade_os::file::{self, ReadError};
use serde::{Deserialize, Serialize};

use crate::requirements::reading::open_undelegated;

/// A disk is flushed once more after its overlay was made. Later writes show that the guest has gone on with the disk itself.
const SLACK_NS: i128 = 2_000_000_000;
/// libvirt's own limit.
const CHAIN_MAX: usize = 200;
/// The header, its extensions and the name of the backing file (qcow2.txt in QEMU's documentation).
const HEADER_BYTES: u64 = 4096;
const MAGIC: &[u8] = b"QFI\xfb";
const BACKING_FORMAT: u64 = 0xe279_2aca;

/// Changes whenever a file is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileStamp {
    modified_ns: i64,
    bytes: u64,
}

impl FileStamp {
    pub(crate) fn from_metadata(file: &Metadata) -> Self {
        Self {
            modified_ns: file.mtime().saturating_mul(1_000_000_000).saturating_add(file.mtime_nsec()),
            bytes: file.len(),
        }
    }

    /// NFS has the newest attributes only of a file that is opened.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        open_undelegated(path)
            .and_then(|file| file.metadata())
            .or_else(|_| fs::metadata(path))
            .ok()
            .as_ref()
            .map(Self::from_metadata)
    }

    pub(crate) fn may_be_newer_than(self, other: Self) -> bool {
        i128::from(self.modified_ns) + SLACK_NS >= i128::from(other.modified_ns)
    }
}

/// The file of a disk that a guest writes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskImage {
    pub(crate) path: PathBuf,
    pub(crate) is_qcow2: bool,
}

/// The backing file that a qcow2 image names. `None`: it has none, or is not a qcow2 image.
fn backing_of(path: &Path) -> io::Result<Option<DiskImage>> {
    let header = read_header(path)?;
    let Some((name, format)) = backing_in(&header) else { return Ok(None) };
    // Such as `nbd://...` or `json:{...}`.
    let is_file = !name.split('/').next().is_some_and(|first| first.contains(':'));
    let path = path.parent().unwrap_or(path).join(name);
    Ok(is_file.then(|| DiskImage { path, is_qcow2: format == Some(b"qcow2") }))
}

/// The name of the backing file as a qcow2 image has it, which may also be a URI.
pub(crate) fn backing_name(path: &Path) -> io::Result<Option<String>> {
    Ok(backing_in(&read_header(path)?).map(|(name, _)| name.to_owned()))
}

fn read_header(path: &Path) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    open_undelegated(path)?.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header)
}

fn backing_in(header: &[u8]) -> Option<(&str, Option<&[u8]>)> {
    let bytes = |at: u64, length: u64| {
        header.get(usize::try_from(at).ok()?..usize::try_from(at.checked_add(length)?).ok()?)
    };
    let number =
        |at, length| Some(bytes(at, length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
    let place = number(8, 8).filter(|place| *place > 0 && header.starts_with(MAGIC))?;
    let name = std::str::from_utf8(bytes(place, number(16, 4)?)?).ok()?;
    let mut at = if number(4, 4)? >= 3 { number(100, 4)? } else { 72 };
    while let Some((kind, length)) =
        number(at, 4).zip(number(at + 4, 4)).filter(|(kind, _)| *kind != 0 && at < place)
    {
        if kind == BACKING_FORMAT {
            return Some((name, bytes(at + 8, length)));
        }
        at += 8 + length.next_multiple_of(8);
    }
    Some((name, None))
}

impl DiskImage {
    /// Its backing files, the nearest first. The last one may be missing. A raw image belongs to its guest, so it is never read as a header.
    pub(crate) fn backing_chain(&self) -> Vec<PathBuf> {
        self.backing_images().map(|image| image.path).collect()
    }

    /// The last file of its backing chain, or the image itself if it has no backing file.
    pub(crate) fn lowest_layer(self) -> Self {
        self.backing_images().last().unwrap_or(self)
    }

    fn backing_images(&self) -> impl Iterator<Item = Self> + use<> {
        let next = |image: &Self| image.is_qcow2.then(|| backing_of(&image.path).ok()?)?;
        std::iter::successors(next(self), next).take(CHAIN_MAX)
    }

    /// The images beside it that name it as their backing file, and that may be newer. `foreign` are the disks of other guests.
    fn overlays(&self, foreign: &BTreeSet<PathBuf>) -> Result<Vec<(PathBuf, FileStamp)>, ReadError> {
        let (Ok(own), Some(folder)) = (fs::metadata(&self.path), self.path.parent()) else {
            return Ok(Vec::new());
        };
        let is_own = |other: Metadata| (other.dev(), other.ino()) == (own.dev(), own.ino());
        // On NFS, root may have no right to list the folder of the disks.
        let files = file::list(folder).or_else(ReadError::default_if_denied)?;
        let files = files.into_iter().filter(|path| path.to_str().is_some() && !foreign.contains(path));
        let files = files.filter(|path| path.symlink_metadata().is_ok_and(|found| found.is_file()));
        let overlays = files.filter(|path| {
            backing_of(path)
                .ok()
                .flatten()
                .is_some_and(|backing| fs::metadata(backing.path).is_ok_and(is_own))
        });
        Ok(overlays.filter_map(|path| FileStamp::read(&path).map(|stamp| (path, stamp))).collect())
    }
}

/// The images around these disks, as they are now.
pub(crate) fn stamp_nearby_images(
    disks: &[DiskImage],
    foreign: &BTreeSet<PathBuf>,
) -> BTreeMap<PathBuf, FileStamp> {
    let backing = disks
        .iter()
        .flat_map(DiskImage::backing_chain)
        .filter_map(|path| FileStamp::read(&path).map(|stamp| (path, stamp)));
    // An overlay that is not noted can only add a doubt.
    backing.chain(disks.iter().flat_map(|disk| disk.overlays(foreign).unwrap_or_default())).collect()
}

/// Why a guest may have gone on with a snapshot on top of one of these disks. `noted` is from [`stamp_nearby_images`] at the time of the
/// definition.
pub(crate) fn staleness_reason(
    disks: &[DiskImage],
    noted: &BTreeMap<PathBuf, FileStamp>,
    foreign: &BTreeSet<PathBuf>,
) -> Option<String> {
    disks.iter().find_map(|disk| {
        let (own, shown) = (FileStamp::read(&disk.path)?, disk.path.display());
        let overlays = match disk.overlays(foreign) {
            Ok(overlays) => overlays,
            Err(error) => {
                return Some(format!("a snapshot on top of its disk {shown} cannot be ruled out ({error})"));
            }
        };
        let (path, _) = overlays
            .iter()
            .find(|(path, stamp)| stamp.may_be_newer_than(own) && noted.get(path) != Some(stamp))?;
        Some(format!("{} is a snapshot on top of its disk {shown}, and may have newer data", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::Command;

    use super::*;

    fn make(path: &Path, options: &str) {
        let status = Command::new("qemu-img")
            .args(["create", "-q", "-f", "qcow2", "-o", options])
            .arg(path)
            .arg("1M")
            .status();
        assert!(status.expect("this test needs qemu-utils").success());
    }

    fn written(path: &Path, second: u64) {
        File::open(path).unwrap().set_modified(palisade_os::time::from_unix_seconds(second)).unwrap();
    }

    #[test]
    #[ignore = "needs qemu-utils"]
    fn a_definition_is_doubted_if_another_image_of_its_disk_was_written_since() {
        let dir = tempfile::tempdir().unwrap();
        let [base, top] = ["base", "top"].map(|name| dir.path().join(name));
        let none = BTreeSet::new();
        let disk = |path: &PathBuf| [DiskImage { path: path.clone(), is_qcow2: true }];
        make(&base, "compat=1.1");
        let before = stamp_nearby_images(&disk(&base), &none);
        for options in
            ["compat=0.10,backing_file=base", &format!("compat=1.1,backing_file={}", base.display())]
        {
            make(&top, &format!("{options},backing_fmt=qcow2"));
            assert!(
                staleness_reason(&disk(&base), &before, &none).unwrap().contains("top is a snapshot on top")
            );
        }
        assert_eq!(
            staleness_reason(&disk(&base), &before, &BTreeSet::from([top.clone()])),
            None,
            "another guest can write any header"
        );
        written(&base, 100);
        written(&top, 99);
        // After a commit, the overlay is left over.
        let committed = stamp_nearby_images(&disk(&base), &none);
        assert_eq!(staleness_reason(&disk(&base), &committed, &none), None);
        written(&top, 101);
        assert!(staleness_reason(&disk(&base), &committed, &none).is_some(), "it is used again");
        written(&top, 50);
        assert_eq!(
            staleness_reason(&disk(&base), &before, &none),
            None,
            "the guest has gone on with the base"
        );

        written(&top, 200);
        let snapshot = stamp_nearby_images(&disk(&top), &none);
        assert_eq!(staleness_reason(&disk(&top), &snapshot, &none), None);
    }

    #[test]
    #[ignore = "needs qemu-utils"]
    fn a_damaged_header_or_a_circle_ends_the_chain() {
        let dir = tempfile::tempdir().unwrap();
        let [base, top] = ["aaa", "top"].map(|name| dir.path().join(name));
        make(&base, "compat=1.1");
        make(&top, "backing_file=aaa,backing_fmt=qcow2");
        let whole = fs::read(&top).unwrap();
        for at in 0..600 {
            let mut header = whole[..4096].to_vec();
            header[at] = 0xff;
            let _ = (backing_in(&header), backing_in(&whole[..at]));
        }
        fs::write(&base, whole).unwrap();
        assert_eq!(DiskImage { path: top, is_qcow2: true }.backing_chain().len(), CHAIN_MAX);
    }
}
