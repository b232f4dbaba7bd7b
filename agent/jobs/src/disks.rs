//! Checks free disk space, and finds the physical disks behind a path.
//!
//! A restore must not fill a disk, so it runs under a [`SpaceBudget`]. A backup should not be on the same
//! disk as its data, which [`share_a_disk`] detects by following the layers of block devices in sysfs.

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

/// Real stacks of block devices, such as LVM on RAID, have a few layers. More than this indicates a cycle.
const MAX_DEVICE_LAYERS: usize = 16;

/// The space that is left free, because the agent's journal and the live data may be on the same disk. On a
/// small disk, 5 % is left instead.
const RESERVED_BYTES: u64 = 1 << 30;

const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);
/// On these file systems, restored data may take less space than its size suggests.
const COMPRESSING_FILE_SYSTEMS: [FsType; 2] = [BTRFS_SUPER_MAGIC, ZFS_SUPER_MAGIC];

/// Limits the disk space taken by the folder into which a backup is restored.
pub(crate) struct SpaceBudget {
    folder: PathBuf,
    initially_usable_bytes: u64,
    /// The size of the backup, or zero if it is unknown.
    pub(crate) needed_bytes: u64,
    limit_bytes: u64,
}

impl SpaceBudget {
    /// Fails if `needed_bytes` exceeds the limit or does not fit on the disk.
    pub(crate) fn new(folder: &Path, needed_bytes: u64, limit_bytes: u64) -> Result<Self, JobFailure> {
        let budget = Self {
            folder: folder.to_owned(),
            initially_usable_bytes: usable_bytes(folder)?,
            needed_bytes,
            limit_bytes,
        };
        budget.check_usage(needed_bytes, needed_bytes >= budget.initially_usable_bytes)?;
        Ok(budget)
    }

    /// Adds `bytes` to the needed space, and checks that they fit. The check is skipped on a file system that
    /// may compress them.
    pub(crate) fn require_room_for(&mut self, bytes: u64) -> Result<(), JobFailure> {
        self.needed_bytes = self.needed_bytes.saturating_add(bytes);
        let may_compress = statfs(&self.folder)
            .is_ok_and(|stats| COMPRESSING_FILE_SYSTEMS.contains(&stats.filesystem_type()));
        if may_compress {
            return Ok(());
        }
        let is_disk_full = bytes >= usable_bytes(&self.folder)?;
        self.check_usage(self.needed_bytes, is_disk_full)
    }

    /// Whether `bytes` more would stay within the limit and fit on the disk.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.needed_bytes.saturating_add(bytes) <= self.limit_bytes
            && usable_bytes(&self.folder).is_ok_and(|free| bytes < free)
    }

    /// Checks the limit and the free space again. Returns an estimate of the bytes written so far.
    pub(crate) fn check_during_restore(&self) -> Result<u64, JobFailure> {
        let free = usable_bytes(&self.folder)?;
        let mut used = self.initially_usable_bytes.saturating_sub(free);
        if used > self.limit_bytes {
            // Other programs may have used the space, so measure the folder itself.
            used = bytes_in(&self.folder);
        }
        self.check_usage(used, free == 0)?;
        Ok(used)
    }

    fn check_usage(&self, bytes: u64, is_disk_full: bool) -> Result<(), JobFailure> {
        if bytes > self.limit_bytes {
            let needed = format_size(bytes.max(self.needed_bytes));
            let limit = format_size(self.limit_bytes);
            return Err(JobFailure::new(
                JobFailureCause::Full,
                format!(
                    "no room: the restored copy needs at least {needed}, but the limit is {limit}. Raise `space` under `prove` in cluster.toml"
                ),
            ));
        }
        if is_disk_full {
            let folder = self.folder.parent().unwrap_or(&self.folder).display().to_string();
            return Err(no_room_failure(bytes.max(self.needed_bytes), &folder, self.initially_usable_bytes));
        }
        Ok(())
    }
}

/// Checks that the disks of `folders` together have room for `bytes`. Only the total size of a backup is
/// known, and not how it is spread over the folders.
pub(crate) fn check_free_space(folders: &[&Path], bytes: u64) -> Result<(), JobFailure> {
    let disks: BTreeMap<u64, &Path> =
        folders.iter().filter_map(|folder| Some((fs::metadata(folder).ok()?.dev(), *folder))).collect();
    let mut free: u64 = 0;
    for folder in disks.values() {
        free = free.saturating_add(usable_bytes(folder)?);
    }
    if bytes < free || disks.is_empty() {
        return Ok(());
    }
    let folders: Vec<String> = disks.values().map(|folder| folder.display().to_string()).collect();
    Err(no_room_failure(bytes, &folders.join(" and "), free))
}

fn no_room_failure(needed_bytes: u64, folder: &str, free: u64) -> JobFailure {
    let message = format!(
        "no room: the restored copy needs at least {}, but {folder} has only {} available. Free some space, or choose a directory on another disk",
        format_size(needed_bytes),
        format_size(free)
    );
    JobFailure::new(JobFailureCause::Full, message)
}

/// Returns the free space on the disk of `folder`, less the reserve. If the folder does not exist, its
/// nearest existing ancestor is used, because a restore renames its folder at the end.
pub(crate) fn usable_bytes(folder: &Path) -> Result<u64, JobFailure> {
    let stats = folder.ancestors().map(statvfs).find(|stats| stats.err() != Some(Errno::ENOENT));
    let stats = stats.unwrap_or(Err(Errno::ENOENT)).map_err(|error| {
        format!("the free space of {} cannot be read: {}. Check its mount", folder.display(), error.desc())
    })?;
    #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
    let bytes = |blocks| u64::from(blocks).saturating_mul(u64::from(stats.fragment_size()));
    Ok(bytes(stats.blocks_available()).saturating_sub(RESERVED_BYTES.min(bytes(stats.blocks()) / 20)))
}

/// Estimates the disk space taken by the contents of `folder`. Hard links count once.
pub(crate) fn bytes_in(folder: &Path) -> u64 {
    let mut bytes = 0;
    let mut folders = vec![folder.to_owned()];
    let mut seen_inodes = BTreeSet::new();
    while let Some(folder) = folders.pop() {
        // Errors are ignored, because files may be written and removed during the walk.
        for entry in file::entries(&folder).flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() || metadata.nlink() == 1 || seen_inodes.insert(metadata.ino()) {
                bytes += metadata.blocks() * 512;
            }
            if metadata.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    bytes
}

/// Whether any physical disk holds a part of both paths. File systems without disks, such as NFS, are
/// compared by their device numbers.
pub(crate) fn share_a_disk(first: &Path, second: &Path) -> io::Result<bool> {
    let first_device = device_number(first)?;
    let second_device = device_number(second)?;
    Ok(first_device == second_device
        || !physical_disks(first_device).is_disjoint(&physical_disks(second_device)))
}

/// Returns the number of the block device at `path`, or else of the device that holds `path`.
fn device_number(path: &Path) -> io::Result<u64> {
    let metadata = fs::metadata(path)?;
    Ok(if metadata.file_type().is_block_device() { metadata.rdev() } else { metadata.dev() })
}

/// Returns the sysfs folders of the disks at the bottom of a device's stack.
fn physical_disks(device: u64) -> BTreeSet<PathBuf> {
    let mut disks = BTreeSet::new();
    let sysfs_link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    if let Ok(device_folder) = fs::canonicalize(sysfs_link) {
        collect_physical_disks(&device_folder, MAX_DEVICE_LAYERS, &mut disks);
    }
    disks
}

fn collect_physical_disks(device: &Path, layers_left: usize, disks: &mut BTreeSet<PathBuf>) {
    let is_partition = device.join("partition").exists();
    let whole_device = if is_partition { device.parent().unwrap_or(device) } else { device };
    // A device whose lower layers are unknown counts as a disk itself.
    let links = file::list(&whole_device.join("slaves")).unwrap_or_default();
    let lower_devices: Vec<PathBuf> = links.iter().filter_map(|link| fs::canonicalize(link).ok()).collect();
    if lower_devices.is_empty() || layers_left == 0 {
        disks.insert(whole_device.to_owned());
        return;
    }
    for lower_device in &lower_devices {
        collect_physical_disks(lower_device, layers_left - 1, disks);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_budget_is_refused_if_free_space_is_unreadable() {
        let folder = tempfile::tempdir().unwrap();
        let symlink_loop = folder.path().join("circle");
        let missing = folder.path().join("gone");
        std::os::unix::fs::symlink(&symlink_loop, &symlink_loop).unwrap();
        assert!(
            SpaceBudget::new(&symlink_loop, 1, u64::MAX)
                .is_err_and(|error| error.to_string().contains("cannot be read"))
        );
        assert!(usable_bytes(&missing).is_ok_and(|free| free < u64::MAX));
    }
}
