//! Detects a saved definition that is older than the guest's disks.
//!
//! A host can fail after an external snapshot was taken and before the new definition was saved. Starting
//! from the saved definition would then boot old data, and permanently damage the newer image.
//!
//! So each definition is saved with a [`FileStamp`] of the images around its disks: their overlays and their
//! backing files. While the definition is current, only a block job writes to those. This module checks the
//! overlays, and [`crate::block_jobs`] checks the backing files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use palisade_os::file::{self, ReadError};
use serde::{Deserialize, Serialize};

use crate::requirements::reading::open_undelegated;

/// The tolerance for comparing the modification times of a disk and its overlay. QEMU flushes a disk once
/// more just after creating the overlay, so a slightly newer disk does not prove that the overlay is unused.
const FLUSH_GRACE_NS: i128 = 2_000_000_000;
/// The maximum length of a backing chain, which is the same as in libvirt.
const MAX_CHAIN_LENGTH: usize = 200;
/// Enough for the qcow2 header, its extensions and the name of the backing file (`qcow2.txt` in QEMU's
/// documentation).
const HEADER_BYTES: u64 = 4096;
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
const BACKING_FORMAT_EXTENSION: u64 = 0xe279_2aca;

/// The modification time and size of a file, which reveal whether the file was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default))]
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

    /// Reads the stamp of a file. The file is opened first, because an NFS client refreshes its cached
    /// attributes only then.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        open_undelegated(path)
            .and_then(|file| file.metadata())
            .or_else(|_| fs::metadata(path))
            .ok()
            .as_ref()
            .map(Self::from_metadata)
    }

    pub(crate) fn may_be_newer_than(self, other: Self) -> bool {
        i128::from(self.modified_ns) + FLUSH_GRACE_NS >= i128::from(other.modified_ns)
    }
}

/// The image file of a writable disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskImage {
    pub(crate) path: PathBuf,
    pub(crate) is_qcow2: bool,
}

/// Returns the backing file of an image. Returns `None` if the image is not in qcow2 format, has no backing
/// file, or has one that is not a file.
fn read_backing_image(path: &Path) -> io::Result<Option<DiskImage>> {
    let header = read_header(path)?;
    let Some((name, format)) = parse_backing_file(&header) else { return Ok(None) };
    // For example `nbd://...` or `json:{...}`.
    let has_protocol = name.split('/').next().is_some_and(|first| first.contains(':'));
    if has_protocol {
        return Ok(None);
    }
    let path = path.parent().unwrap_or(path).join(name);
    Ok(Some(DiskImage { path, is_qcow2: format == Some(b"qcow2") }))
}

/// Returns the backing file's name exactly as the qcow2 header stores it, which may be a URI.
pub(crate) fn backing_name(path: &Path) -> io::Result<Option<String>> {
    Ok(parse_backing_file(&read_header(path)?).map(|(name, _)| name.to_owned()))
}

fn read_header(path: &Path) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    open_undelegated(path)?.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header)
}

/// Returns the name of the backing file, and its format if the header states one.
fn parse_backing_file(header: &[u8]) -> Option<(&str, Option<&[u8]>)> {
    let bytes = |offset: u64, length: u64| {
        header.get(usize::try_from(offset).ok()?..usize::try_from(offset.checked_add(length)?).ok()?)
    };
    let big_endian = |offset, length| {
        Some(bytes(offset, length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    };

    let name_offset = big_endian(8, 8)?;
    if name_offset == 0 || !header.starts_with(QCOW2_MAGIC) {
        return None;
    }
    let name = std::str::from_utf8(bytes(name_offset, big_endian(16, 4)?)?).ok()?;

    // The extensions follow the header, whose length is fixed before version 3.
    let version = big_endian(4, 4)?;
    let mut offset = if version >= 3 { big_endian(100, 4)? } else { 72 };
    while let Some((kind, length)) = big_endian(offset, 4).zip(big_endian(offset + 4, 4))
        && kind != 0
        && offset < name_offset
    {
        if kind == BACKING_FORMAT_EXTENSION {
            return Some((name, bytes(offset + 8, length)));
        }
        offset += 8 + length.next_multiple_of(8);
    }
    Some((name, None))
}

impl DiskImage {
    /// Lists the backing files, nearest first. The last one may not exist. A raw image is never parsed for a
    /// header, because the guest controls all of its bytes.
    pub(crate) fn backing_chain(&self) -> Vec<PathBuf> {
        self.backing_images().map(|image| image.path).collect()
    }

    /// Returns the last file of the backing chain, or the image itself if it has no backing file.
    pub(crate) fn lowest_layer(self) -> Self {
        self.backing_images().last().unwrap_or(self)
    }

    fn backing_images(&self) -> impl Iterator<Item = Self> + use<> {
        let next = |image: &Self| if image.is_qcow2 { read_backing_image(&image.path).ok()? } else { None };
        std::iter::successors(next(self), next).take(MAX_CHAIN_LENGTH)
    }

    /// Finds the images in the same folder that use this image as their backing file.
    fn overlays(&self, ignored_images: &BTreeSet<PathBuf>) -> Result<Vec<(PathBuf, FileStamp)>, ReadError> {
        let (Ok(image), Some(folder)) = (fs::metadata(&self.path), self.path.parent()) else {
            return Ok(Vec::new());
        };
        let is_this_image = |other: Metadata| other.dev() == image.dev() && other.ino() == image.ino();

        let mut overlays = Vec::new();
        // On NFS, root may not be allowed to list the folder of the disks.
        for path in file::list(folder).or_else(ReadError::default_if_denied)? {
            let is_candidate = path.to_str().is_some()
                && !ignored_images.contains(&path)
                && path.symlink_metadata().is_ok_and(|metadata| metadata.is_file());
            if is_candidate
                && let Ok(Some(backing)) = read_backing_image(&path)
                && fs::metadata(backing.path).is_ok_and(is_this_image)
                && let Some(stamp) = FileStamp::read(&path)
            {
                overlays.push((path, stamp));
            }
        }
        Ok(overlays)
    }
}

/// Stamps the backing files and overlays of these disks.
pub(crate) fn stamp_nearby_images(
    disks: &[DiskImage],
    ignored_images: &BTreeSet<PathBuf>,
) -> BTreeMap<PathBuf, FileStamp> {
    let backing = disks
        .iter()
        .flat_map(DiskImage::backing_chain)
        .filter_map(|path| FileStamp::read(&path).map(|stamp| (path, stamp)));
    // Ignoring an error is safe: an overlay without a stamp can only make the definition look stale.
    backing.chain(disks.iter().flat_map(|disk| disk.overlays(ignored_images).unwrap_or_default())).collect()
}

/// Returns a message if the guest may have continued on a snapshot on top of one of these disks.
/// `saved_stamps` is what [`stamp_nearby_images`] returned when the definition was saved.
pub(crate) fn staleness_reason(
    disks: &[DiskImage],
    saved_stamps: &BTreeMap<PathBuf, FileStamp>,
    ignored_images: &BTreeSet<PathBuf>,
) -> Option<String> {
    disks.iter().find_map(|disk| {
        let disk_stamp = FileStamp::read(&disk.path)?;
        let disk_path = disk.path.display();
        let overlays = match disk.overlays(ignored_images) {
            Ok(overlays) => overlays,
            Err(error) => {
                return Some(format!(
                    "a snapshot on top of its disk {disk_path} cannot be ruled out ({error})"
                ));
            }
        };
        let (path, _) = overlays.iter().find(|(path, stamp)| {
            stamp.may_be_newer_than(disk_stamp) && saved_stamps.get(path) != Some(stamp)
        })?;
        Some(format!(
            "{} is a snapshot on top of its disk {disk_path}, and may have newer data",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::Command;

    use super::*;

    fn create_image(path: &Path, options: &str) {
        let status = Command::new("qemu-img")
            .args(["create", "-q", "-f", "qcow2", "-o", options])
            .arg(path)
            .arg("1M")
            .status();
        assert!(status.expect("this test needs qemu-utils").success());
    }

    fn set_modified(path: &Path, second: u64) {
        File::open(path).unwrap().set_modified(palisade_os::time::from_unix_seconds(second)).unwrap();
    }

    #[test]
    #[ignore = "needs qemu-utils"]
    fn definition_is_stale_if_an_overlay_was_written_since_the_save() {
        let dir = tempfile::tempdir().unwrap();
        let [base, top] = ["base", "top"].map(|name| dir.path().join(name));
        let no_images = BTreeSet::new();
        let disk = |path: &PathBuf| [DiskImage { path: path.clone(), is_qcow2: true }];
        create_image(&base, "compat=1.1");
        let before = stamp_nearby_images(&disk(&base), &no_images);
        for options in
            ["compat=0.10,backing_file=base", &format!("compat=1.1,backing_file={}", base.display())]
        {
            create_image(&top, &format!("{options},backing_fmt=qcow2"));
            assert!(
                staleness_reason(&disk(&base), &before, &no_images)
                    .unwrap()
                    .contains("top is a snapshot on top")
            );
        }
        assert_eq!(
            staleness_reason(&disk(&base), &before, &BTreeSet::from([top.clone()])),
            None,
            "another guest can write any header"
        );
        set_modified(&base, 100);
        set_modified(&top, 99);
        // After a commit, the overlay is left over.
        let committed = stamp_nearby_images(&disk(&base), &no_images);
        assert_eq!(staleness_reason(&disk(&base), &committed, &no_images), None);
        set_modified(&top, 101);
        assert!(staleness_reason(&disk(&base), &committed, &no_images).is_some(), "it is used again");
        set_modified(&top, 50);
        assert_eq!(
            staleness_reason(&disk(&base), &before, &no_images),
            None,
            "the guest has gone on with the base"
        );

        set_modified(&top, 200);
        let snapshot = stamp_nearby_images(&disk(&top), &no_images);
        assert_eq!(staleness_reason(&disk(&top), &snapshot, &no_images), None);
    }

    #[test]
    #[ignore = "needs qemu-utils"]
    fn damaged_header_or_cycle_ends_the_backing_chain() {
        let dir = tempfile::tempdir().unwrap();
        let [base, top] = ["aaa", "top"].map(|name| dir.path().join(name));
        create_image(&base, "compat=1.1");
        create_image(&top, "backing_file=aaa,backing_fmt=qcow2");
        let whole = fs::read(&top).unwrap();
        for offset in 0..600 {
            let mut header = whole[..4096].to_vec();
            header[offset] = 0xff;
            let _ = (parse_backing_file(&header), parse_backing_file(&whole[..offset]));
        }
        fs::write(&base, whole).unwrap();
        assert_eq!(DiskImage { path: top, is_qcow2: true }.backing_chain().len(), MAX_CHAIN_LENGTH);
    }
}
