//! Chooses the folder for the scratch files of a backup, into which QEMU copies each block before the guest overwrites it.
//!
//! /var/tmp is used if it could take all disks. Otherwise the folder with the most room is used, which is usually the one with the guest's
//! images. Images grow while their guests write, so the scratch files never take the last of the room beside them.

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
/// libvirt's usual place for images. It also serves a guest that has only block devices or network disks.
const LIBVIRT_IMAGES_FOLDER: &str = "/var/lib/libvirt/images";
/// The room that stays free beside images. Their guests must be able to write while libvirt ends the backup.
const IMAGE_GROWTH_BYTES: u64 = 1 << 30;

/// Where the scratch files of one backup are.
pub(crate) struct ScratchFolder {
    pub(crate) path: PathBuf,
    /// The backup ends when less than this is free.
    pub(super) protected_bytes: u64,
}

/// The space of a file system.
#[derive(Clone, Copy, Default)]
pub(super) struct Space {
    pub(super) free_bytes: u64,
    pub(super) total_bytes: u64,
}

impl ScratchFolder {
    /// Call this only while the guest has no backup job. A folder that is made here is removed at the end of the run.
    pub(crate) fn choose(
        guest: &str,
        disks: &[WritableDisk],
        disk_sizes: &BTreeMap<String, u64>,
        run: &JobRun<'_>,
    ) -> Result<Self, String> {
        // Another cluster may have a guest with the same name on the same storage.
        let uuid = GuestDefinition::parse(&query_guest(guest, &["dumpxml"])?)?.uuid;
        let uuid = uuid.ok_or_else(|| format!("libvirt does not report the UUID of {guest}"))?;
        let prefix = format!("backup-{uuid}{WORK_NAME_MARKER}");
        let mut rooms = Vec::new();
        for folder in image_folders(disks) {
            remove_stale_folders(&folder, &prefix);
            rooms.push((space_of(&folder).free_bytes.saturating_sub(IMAGE_GROWTH_BYTES), folder));
        }
        let default = Self { path: DEFAULT_FOLDER.into(), protected_bytes: 0 };
        let worst_case = disk_sizes.values().map(|bytes| still_needed(*bytes, 0)).sum();
        for folder in better_folders(default.space().free_bytes, worst_case, rooms) {
            // Each run has another name. A host that returns after a crash must not remove the folder of the guest's next host.
            let path = folder.join(format!("{prefix}{}", time::now_ms()));
            match create_folder(&path, run) {
                Ok(()) => return Ok(Self { path, protected_bytes: IMAGE_GROWTH_BYTES }),
                Err(why) => eprintln!("{} cannot take the overwritten blocks: {why}", folder.display()),
            }
        }
        Ok(default)
    }

    pub(super) fn space(&self) -> Space {
        space_of(&self.path)
    }

    /// The folder in which an operator has to free space.
    pub(super) fn name_for_operator(&self) -> &Path {
        match self.path.parent() {
            Some(parent) if self.path != Path::new(DEFAULT_FOLDER) => parent,
            Some(_) | None => &self.path,
        }
    }
}

/// At worst, a scratch file gets every block of its disk, and the tables of qcow2.
pub(super) fn still_needed(disk_bytes: u64, file_bytes: u64) -> u64 {
    (disk_bytes + disk_bytes / 1000 + (1 << 20)).saturating_sub(file_bytes)
}

/// The folders to try before the default one, the best one first. `rooms` has the usable bytes of each.
fn better_folders(default_room: u64, worst_case: u64, mut rooms: Vec<(u64, PathBuf)>) -> Vec<PathBuf> {
    if default_room >= worst_case {
        return Vec::new();
    }
    rooms.sort_by_key(|(room, _)| std::cmp::Reverse(*room));
    rooms.into_iter().filter(|(room, _)| *room > default_room).map(|(_, folder)| folder).collect()
}

fn image_folders(disks: &[WritableDisk]) -> BTreeSet<PathBuf> {
    // A network disk has no path, and the folder of a device is in memory.
    let images = disks.iter().filter_map(|disk| disk.file.canonicalize().ok()).filter(|path| path.is_file());
    let mut folders: BTreeSet<PathBuf> =
        images.filter_map(|image| image.parent().map(Path::to_owned)).collect();
    folders.extend(Path::new(LIBVIRT_IMAGES_FOLDER).canonicalize());
    folders
}

/// A host that was lost during a backup of this guest has left its folder on the shared storage.
fn remove_stale_folders(folder: &Path, prefix: &str) {
    // A failure only costs room, and the next backup tries again.
    for name in file::list_names(folder).unwrap_or_default() {
        if name.starts_with(prefix)
            && let Err(why) = leftovers::remove(&folder.join(name))
        {
            eprintln!("warning: {why}");
        }
    }
}

fn create_folder(path: &Path, run: &JobRun<'_>) -> Result<(), String> {
    let leftover = Leftover::PrivatePath(path.to_owned());
    run.register_leftover(leftover.clone())?;
    if let Err(error) = DirBuilder::new().mode(0o700).create(path) {
        // Where root cannot create it, its removal would fail for ever.
        run.unregister_leftover(&leftover)?;
        return Err(with_path(path)(error));
    }
    // libvirt could not hand a file over to QEMU's user on a share that maps root to another user.
    if fs::symlink_metadata(path).map_err(with_path(path))?.uid() != 0 {
        return Err("root does not own the files that it creates there".to_owned());
    }
    allow_traversal(path)
}

/// A file system that does not answer counts as full.
fn space_of(folder: &Path) -> Space {
    #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
    statvfs(folder).map_or_else(
        |_| Space::default(),
        |disk| {
            let bytes = |blocks| u64::from(blocks).saturating_mul(u64::from(disk.fragment_size()));
            Space { free_bytes: bytes(disk.blocks_available()), total_bytes: bytes(disk.blocks()) }
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_folder_is_used_only_if_the_default_one_may_fill_up_and_has_less_room() {
        for (default_room, expected) in
            [(100, &[][..]), (99, &["/large"]), (10, &["/large", "/small"]), (50, &["/large"])]
        {
            let rooms = vec![(50, "/small".into()), (500, "/large".into()), (0, "/full".into())];
            let expected: Vec<PathBuf> = expected.iter().map(PathBuf::from).collect();
            assert_eq!(better_folders(default_room, 100, rooms), expected, "{default_room}");
        }
    }
}
