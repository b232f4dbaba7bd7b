//! The disks on which files lie, by what the kernel says in /sys (sysfs-block). One broken disk must not take data and backup,
//! and a restore must not fill a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::libc::{major, minor};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, statfs};
use nix::sys::statvfs::statvfs;
use palisade_client::format_size;
use palisade_client::jobs::JobFailureCause;
use palisade_os::file;

use crate::failure::JobFailure;

/// A partition on LVM on a RAID on a partition has some; more is a circle.
const LAYERS_MAX: usize = 16;

/// So much stays free, or a twentieth of a small disk: the agent's journal and the live data may be on the same disk.
const RESERVE: u64 = 1 << 30;

/// These file systems may compress, so the size of a backup does not tell the room that it takes. The second one is ZFS.
const COMPRESSING: [FsType; 2] = [BTRFS_SUPER_MAGIC, FsType(0x2fc1_2fc1)];

/// A folder into which a backup is restored.
pub(crate) struct SpaceBudget {
    folder: PathBuf,
    free_at_first: u64,
    /// The bytes of the backup. Zero: not known.
    pub(crate) needed_bytes: u64,
    /// The most bytes that the folder may take.
    limit: u64,
}

impl SpaceBudget {
    /// Checks beforehand that the backup has room.
    pub(crate) fn new(folder: &Path, needed: u64, limit: u64) -> Result<Self, JobFailure> {
        let room = Self {
            folder: folder.to_owned(),
            free_at_first: usable_bytes(folder)?,
            needed_bytes: needed,
            limit,
        };
        room.allows(needed, needed >= room.free_at_first)?;
        Ok(room)
    }

    /// Checks that the folder has room for so many further bytes.
    pub(crate) fn require_room_for(&mut self, bytes: u64) -> Result<(), JobFailure> {
        self.needed_bytes = self.needed_bytes.saturating_add(bytes);
        let compresses = statfs(&self.folder).is_ok_and(|disk| COMPRESSING.contains(&disk.filesystem_type()));
        if compresses { Ok(()) } else { self.allows(self.needed_bytes, bytes >= usable_bytes(&self.folder)?) }
    }

    /// Whether it has.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.needed_bytes.saturating_add(bytes) <= self.limit
            && usable_bytes(&self.folder).is_ok_and(|free| bytes < free)
    }

    /// Checks it again during the restore. Returns about how many bytes it has written.
    pub(crate) fn check_during_restore(&self) -> Result<u64, JobFailure> {
        let free = usable_bytes(&self.folder)?;
        let mut taken = self.free_at_first.saturating_sub(free);
        if taken > self.limit {
            // Other programs write to this disk, too.
            taken = bytes_in(&self.folder);
        }
        self.allows(taken, free == 0).map(|()| taken)
    }

    fn allows(&self, bytes: u64, is_full: bool) -> Result<(), JobFailure> {
        if bytes > self.limit {
            let (needs, limit) = (format_size(bytes.max(self.needed_bytes)), format_size(self.limit));
            return Err(JobFailure::new(
                JobFailureCause::Full,
                format!(
                    "no room: the restored copy needs at least {needs}, and may take {limit}. Raise `space` of `prove` in cluster.toml"
                ),
            ));
        }
        if is_full {
            let folder = self.folder.parent().unwrap_or(&self.folder).display().to_string();
            return Err(no_room(bytes.max(self.needed_bytes), &folder, self.free_at_first));
        }
        Ok(())
    }
}

/// Checks beforehand that the disks of these folders have room for a backup, of which only the whole size is known.
pub(crate) fn check_free_space(folders: &[&Path], bytes: u64) -> Result<(), JobFailure> {
    let disks: BTreeMap<u64, &Path> =
        folders.iter().filter_map(|folder| Some((fs::metadata(folder).ok()?.dev(), *folder))).collect();
    let free = disks
        .values()
        .try_fold(0, |free: u64, folder| usable_bytes(folder).map(|more| free.saturating_add(more)))?;
    if bytes < free || disks.is_empty() {
        return Ok(());
    }
    let folders: Vec<String> = disks.values().map(|folder| folder.display().to_string()).collect();
    Err(no_room(bytes, &folders.join(" and "), free))
}

fn no_room(needed: u64, folder: &str, free: u64) -> JobFailure {
    let text = format!(
        "no room: the restored copy needs at least {}, and {folder} can spare only {}. Free some space, or choose a folder on another disk",
        format_size(needed),
        format_size(free)
    );
    JobFailure::new(JobFailureCause::Full, text)
}

/// The free bytes of a folder's disk beyond the reserve. A restore renames its folder at the end, so the folders above it count too.
pub(crate) fn usable_bytes(folder: &Path) -> Result<u64, JobFailure> {
    let disk = folder.ancestors().map(statvfs).find(|disk| disk.err() != Some(Errno::ENOENT));
    let disk = disk.unwrap_or(Err(Errno::ENOENT)).map_err(|error| {
        format!("the free space of {} cannot be read: {}. Check its mount", folder.display(), error.desc())
    })?;
    #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
    let bytes = |blocks| u64::from(blocks).saturating_mul(u64::from(disk.fragment_size()));
    Ok(bytes(disk.blocks_available()).saturating_sub(RESERVE.min(bytes(disk.blocks()) / 20)))
}

/// The bytes that everything in a folder takes on its disk.
pub(crate) fn bytes_in(folder: &Path) -> u64 {
    let (mut bytes, mut folders, mut linked) = (0, vec![folder.to_owned()], BTreeSet::new());
    while let Some(folder) = folders.pop() {
        // It is an estimate, of files that may be written and removed meanwhile.
        for entry in file::entries(&folder).flatten() {
            let Ok(found) = entry.metadata() else { continue };
            if found.is_dir() || found.nlink() == 1 || linked.insert(found.ino()) {
                bytes += found.blocks() * 512;
            }
            folders.extend(found.is_dir().then(|| entry.path()));
        }
    }
    bytes
}

/// Whether some disk holds a part of both. Network file systems and the like have no disks, and are told apart by their mounts.
pub(crate) fn share_a_disk(one: &Path, other: &Path) -> io::Result<bool> {
    let device =
        |found: fs::Metadata| if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    let (one, other) = (device(fs::metadata(one)?), device(fs::metadata(other)?));
    Ok(one == other || !under(one).is_disjoint(&under(other)))
}

fn under(device: u64) -> BTreeSet<PathBuf> {
    let mut disks = BTreeSet::new();
    let place = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    if let Ok(block) = fs::canonicalize(place) {
        add(&block, LAYERS_MAX, &mut disks);
    }
    disks
}

fn add(block: &Path, layers: usize, disks: &mut BTreeSet<PathBuf>) {
    let whole = if block.join("partition").exists() { block.parent().unwrap_or(block) } else { block };
    // A device whose lower layers are not known counts as a disk itself.
    let below = file::list(&whole.join("slaves")).unwrap_or_default();
    let below: Vec<PathBuf> = below.iter().filter_map(|block| fs::canonicalize(block).ok()).collect();
    if below.is_empty() || layers == 0 {
        disks.insert(whole.to_owned());
    }
    below.iter().filter(|_| layers > 0).for_each(|block| add(block, layers - 1, disks));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_cannot_be_asked_has_no_room() {
        let folder = tempfile::tempdir().unwrap();
        let (circle, gone) = (folder.path().join("circle"), folder.path().join("gone"));
        std::os::unix::fs::symlink(&circle, &circle).unwrap();
        assert!(
            SpaceBudget::new(&circle, 1, u64::MAX)
                .is_err_and(|why| why.to_string().contains("cannot be read"))
        );
        assert!(usable_bytes(&gone).is_ok_and(|free| free < u64::MAX));
    }
}
