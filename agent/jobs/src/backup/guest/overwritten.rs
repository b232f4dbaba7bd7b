//! Chooses the folder for a backup's *scratch files*, into which QEMU copies each disk block before the
//! running guest overwrites it.
//!
//! /var/tmp is used if it could hold a full copy of all disks. Otherwise the folder with the most free space
//! is used, which is usually the one with the guest's images. Images grow as their guests write, so scratch
//! files must leave some space free next to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use palisade_libvirt::backup_xml::WritableDisk;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::WORK_NAME_MARKER;
use palisade_os::file;

use super::query_guest;
use crate::backup::restore_test::allow_traversal;
use crate::leftovers::{self, Leftover};
use crate::run::JobRun;
use crate::{time, with_path};

const DEFAULT_FOLDER: &str = "/var/tmp";
/// libvirt's default folder for images. It is a candidate even if the guest has only block devices or network
/// disks.
const LIBVIRT_IMAGES_FOLDER: &str = "/var/lib/libvirt/images";
/// The space to keep free next to images, so that their guests can write while libvirt ends the backup.
const IMAGE_GROWTH_BYTES: u64 = 1 << 30;

/// The folder that holds the scratch files of one backup.
pub(crate) struct ScratchFolder {
    pub(crate) path: PathBuf,
    /// The backup is aborted if the free space falls below this.
    pub(super) min_free_bytes: u64,
}

/// The free and total space of a file system.
#[derive(Clone, Copy, Default)]
pub(super) struct DiskSpace {
    pub(super) free_bytes: u64,
    pub(super) total_bytes: u64,
}

impl ScratchFolder {
    /// Chooses a folder. The guest must not have a backup job yet. If a folder is created, it is removed at
    /// the end of the run.
    pub(crate) fn choose(
        guest: &str,
        disks: &[WritableDisk],
        disk_sizes: &BTreeMap<String, u64>,
        run: &JobRun<'_>,
    ) -> Result<Self, String> {
        // The folder is named after the UUID, because another cluster may have a guest with the same name on
        // this storage.
        let uuid = GuestDefinition::parse(&query_guest(guest, &["dumpxml"])?)?.uuid;
        let uuid = uuid.ok_or_else(|| format!("libvirt does not report the UUID of {guest}"))?;
        let prefix = format!("backup-{uuid}{WORK_NAME_MARKER}");

        let mut candidates = Vec::new();
        for folder in image_folders(disks) {
            remove_stale_folders(&folder, &prefix);
            candidates.push((space_of(&folder).free_bytes.saturating_sub(IMAGE_GROWTH_BYTES), folder));
        }

        let default = Self { path: DEFAULT_FOLDER.into(), min_free_bytes: 0 };
        let worst_case_bytes = disk_sizes.values().map(|bytes| max_remaining_growth(*bytes, 0)).sum();
        for folder in preferred_folders(default.space().free_bytes, worst_case_bytes, candidates) {
            // The name is unique to this run, so that a host that cleans up after a crash cannot remove the
            // folder that the guest's next host is using.
            let path = folder.join(format!("{prefix}{}", time::now_ms()));
            match create_folder(&path, run) {
                Ok(()) => return Ok(Self { path, min_free_bytes: IMAGE_GROWTH_BYTES }),
                Err(error) => eprintln!("{} cannot store the overwritten blocks: {error}", folder.display()),
            }
        }
        Ok(default)
    }

    pub(super) fn space(&self) -> DiskSpace {
        space_of(&self.path)
    }

    /// Returns the folder in which an operator should free up space.
    pub(super) fn path_for_operator(&self) -> &Path {
        match self.path.parent() {
            Some(parent) if self.path != Path::new(DEFAULT_FOLDER) => parent,
            Some(_) | None => &self.path,
        }
    }
}

/// Returns how much a scratch file of `file_bytes` can still grow. At worst, it receives every block of its
/// disk, plus qcow2's metadata.
pub(super) fn max_remaining_growth(disk_bytes: u64, file_bytes: u64) -> u64 {
    (disk_bytes + disk_bytes / 1000 + (1 << 20)).saturating_sub(file_bytes)
}

/// Returns the folders to try before the default one, best first. `candidates` pairs each folder with its
/// usable bytes.
fn preferred_folders(
    default_free_bytes: u64,
    worst_case_bytes: u64,
    mut candidates: Vec<(u64, PathBuf)>,
) -> Vec<PathBuf> {
    if default_free_bytes >= worst_case_bytes {
        return Vec::new();
    }
    candidates.sort_by_key(|(free_bytes, _)| std::cmp::Reverse(*free_bytes));
    candidates
        .into_iter()
        .filter(|(free_bytes, _)| *free_bytes > default_free_bytes)
        .map(|(_, folder)| folder)
        .collect()
}

fn image_folders(disks: &[WritableDisk]) -> BTreeSet<PathBuf> {
    // Only regular files count: a network disk has no path, and a block device is in /dev, which is stored in
    // memory.
    let images = disks.iter().filter_map(|disk| disk.file.canonicalize().ok()).filter(|path| path.is_file());
    let mut folders: BTreeSet<PathBuf> =
        images.filter_map(|image| image.parent().map(Path::to_owned)).collect();
    folders.extend(Path::new(LIBVIRT_IMAGES_FOLDER).canonicalize());
    folders
}

/// Removes the folders that crashed hosts have left on shared storage during earlier backups of this guest.
fn remove_stale_folders(folder: &Path, prefix: &str) {
    // A failure only wastes space, and the next backup tries again.
    for name in file::list_names(folder).unwrap_or_default() {
        if name.starts_with(prefix)
            && let Err(error) = leftovers::remove(&folder.join(name))
        {
            eprintln!("warning: {error}");
        }
    }
}

fn create_folder(path: &Path, run: &JobRun<'_>) -> Result<(), String> {
    let leftover = Leftover::PrivatePath(path.to_owned());
    run.register_leftover(leftover.clone())?;
    if let Err(error) = DirBuilder::new().mode(0o700).create(path) {
        // If root cannot create the folder, attempts to clean it up would fail forever too.
        run.unregister_leftover(&leftover)?;
        return Err(with_path(path)(error));
    }
    // libvirt has to make QEMU's user the owner of each scratch file. That fails on a network share that maps
    // root to another user (`root_squash`).
    if fs::symlink_metadata(path).map_err(with_path(path))?.uid() != 0 {
        return Err("root does not own the files that it creates there".to_owned());
    }
    allow_traversal(path)
}

/// Reads the space of the file system that holds `folder`. On an error, the file system counts as full.
fn space_of(folder: &Path) -> DiskSpace {
    #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
    statvfs(folder).map_or_else(
        |_| DiskSpace::default(),
        |disk| {
            let bytes = |blocks| u64::from(blocks).saturating_mul(u64::from(disk.fragment_size()));
            DiskSpace { free_bytes: bytes(disk.blocks_available()), total_bytes: bytes(disk.blocks()) }
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roomier_folders_are_preferred_only_if_the_default_may_fill_up() {
        for (default_free_bytes, expected) in
            [(100, &[][..]), (99, &["/large"]), (10, &["/large", "/small"]), (50, &["/large"])]
        {
            let candidates = vec![(50, "/small".into()), (500, "/large".into()), (0, "/full".into())];
            let expected: Vec<PathBuf> = expected.iter().map(PathBuf::from).collect();
            assert_eq!(
                preferred_folders(default_free_bytes, 100, candidates),
                expected,
                "{default_free_bytes}"
            );
        }
    }
}
