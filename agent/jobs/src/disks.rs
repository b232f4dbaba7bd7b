//! The disks on which files lie, by what the kernel says in /sys (sysfs-block). One broken disk must not take data and backup,
//! and a restore must not fill a disk.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::libc::{major, minor};
use nix::sys::statvfs::statvfs;

use crate::backup::size;

/// A partition on LVM on a RAID on a partition has some; more is a circle.
const LAYERS_MAX: usize = 16;

/// So much stays free, or a twentieth of a small disk: the agent's journal and the live data may be on the same disk.
const RESERVE: u64 = 1 << 30;

/// A folder into which a backup is restored.
pub(crate) struct Room {
    folder: PathBuf,
    free_at_first: u64,
    /// The bytes of the backup. Zero: not known.
    pub(crate) needed: u64,
    /// The most bytes that the folder may take.
    limit: u64,
}

impl Room {
    /// Checks beforehand that the backup has room.
    pub(crate) fn new(folder: &Path, needed: u64, limit: u64) -> Result<Self, String> {
        let room = Self { folder: folder.to_owned(), free_at_first: usable(folder), needed, limit };
        room.allows(needed, needed >= room.free_at_first)?;
        Ok(room)
    }

    /// Checks it again during the restore. Returns about how many bytes it has written.
    pub(crate) fn check(&self) -> Result<u64, String> {
        let free = usable(&self.folder);
        let mut taken = self.free_at_first.saturating_sub(free);
        if taken > self.limit {
            // Other programs write to this disk, too.
            taken = bytes_in(&self.folder);
        }
        self.allows(taken, free == 0).map(|()| taken)
    }

    fn allows(&self, bytes: u64, is_full: bool) -> Result<(), String> {
        let (needs, folder) =
            (size(bytes.max(self.needed)), self.folder.parent().unwrap_or(&self.folder).display());
        if bytes > self.limit {
            let limit = size(self.limit);
            return Err(format!(
                "no room: the restored copy needs at least {needs}, and may take {limit}. Raise `space` of `prove` in cluster.toml"
            ));
        }
        if is_full {
            let free = size(self.free_at_first);
            return Err(format!(
                "no room: the restored copy needs at least {needs}, and {folder} can spare only {free}. Free some space, or choose a folder on another disk"
            ));
        }
        Ok(())
    }
}

/// The free bytes of a folder's disk beyond the reserve.
fn usable(folder: &Path) -> u64 {
    #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
    statvfs(folder).map_or(u64::MAX, |disk| {
        let bytes = |blocks| u64::from(blocks).saturating_mul(u64::from(disk.fragment_size()));
        bytes(disk.blocks_available()).saturating_sub(RESERVE.min(bytes(disk.blocks()) / 20))
    })
}

/// The bytes that everything in a folder takes on its disk.
pub(crate) fn bytes_in(folder: &Path) -> u64 {
    let (mut bytes, mut folders) = (0, vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            bytes += found.blocks() * 512;
            folders.extend(found.is_dir().then(|| entry.path()));
        }
    }
    bytes
}

/// Whether some disk holds a part of both. Network file systems and the like have no disks, and are told apart by their mounts.
pub(crate) fn share_one(one: &Path, other: &Path) -> io::Result<bool> {
    let (one, other) = (fs::metadata(one)?.dev(), fs::metadata(other)?.dev());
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
    let below: Vec<PathBuf> = fs::read_dir(whole.join("slaves"))
        .map(|entries| entries.flatten().filter_map(|entry| fs::canonicalize(entry.path()).ok()).collect())
        .unwrap_or_default();
    if below.is_empty() || layers == 0 {
        disks.insert(whole.to_owned());
    }
    below.iter().filter(|_| layers > 0).for_each(|block| add(block, layers - 1, disks));
}
