//! Finds the disks that no workload uses, such as one for archives. A problem with such a disk raises an
//! alarm, but does not affect where workloads run.
//!
//! A file system is in use if the system needs it, or if it holds a path that the configuration or a guest
//! refers to. A device or a pool is unused only if everything on it is a mounted file system that is unused.
//! When in doubt, a disk counts as used.

use std::cell::OnceCell;
use std::path::{Component, Path, PathBuf};

use palisade_client::health::disks_file;
use palisade_os::file::{self, ReadError};
use palisade_os::host::{self, Mount};

use super::disk_space::{LOCAL_FS_TYPES, containing_mount};
use super::{HostCheckContext, MeasureKind, PartReading, list_entries, read_attribute};

/// Every workload needs the file systems that hold these folders.
const SYSTEM_FOLDERS: [&str; 5] = ["/", "/etc", "/usr", "/var", "/var/log"];
/// Services, containers and libvirt keep their data here by default, without the configuration naming it.
const SERVICE_DATA: &str = "/var/lib";
/// The limit on symbolic links in one path, and on layers of block devices. It bounds the recursion
/// (SAFE-12).
const MAX_DEPTH: u32 = 8;

/// A disk, at the level at which a check sees it.
#[derive(Clone, Copy)]
pub(super) enum Disk<'a> {
    FileSystem(&'a Mount),
    /// The folder of a block device in sysfs.
    BlockDevice(&'a Path),
    /// The folder of an NVMe controller in sysfs.
    NvmeController(&'a Path),
    /// The folder of a Btrfs file system in sysfs.
    Btrfs(&'a Path),
    /// The name of a pool.
    ZfsPool(&'a str),
}

/// Decides which disks are in use. The mounts are read lazily, so that a check without findings stays cheap.
pub(super) struct DiskUse<'a> {
    host: &'a HostCheckContext,
    /// Holds `None` if it cannot be determined which disks are in use.
    mounts: OnceCell<Option<MountUse>>,
}

impl<'a> DiskUse<'a> {
    pub(super) fn new(host: &'a HostCheckContext) -> Self {
        Self { host, mounts: OnceCell::new() }
    }

    /// Sets `is_ignored_by_placement` in the reading of `disk` if no workload uses that disk.
    pub(super) fn mark_if_unused(&self, reading: PartReading, disk: Disk<'_>) -> PartReading {
        // The agent derives further findings from link counts and from the growth of fill levels.
        let may_raise_alarm = reading.state.is_finding()
            || reading.link_count.is_some()
            || reading.measurements.iter().any(|measure| measure.kind == MeasureKind::FillPercent);
        if !may_raise_alarm {
            return reading;
        }
        let Some(mounts) = self.mounts.get_or_init(|| MountUse::read(self.host)) else { return reading };
        PartReading { is_ignored_by_placement: mounts.is_unused(disk).unwrap_or(false), ..reading }
    }
}

struct MountUse {
    all: Vec<Mount>,
    /// The [`Mount::device`] of each file system that is in use.
    used_devices: Vec<String>,
}

impl MountUse {
    /// Returns `None` if the mounts, or the disks of any guest, are unknown.
    fn read(host: &HostCheckContext) -> Option<Self> {
        let request = &host.request;
        let mut data_paths = [request.writable_folders.as_slice(), &request.workload_paths].concat();
        for guest in &request.guests {
            let disks = file::read_if_exists(&disks_file(guest)).ok()??;
            data_paths.extend(String::from_utf8_lossy(&disks).lines().map(PathBuf::from));
        }
        Some(Self::new(host::mounts().ok()?, data_paths, &request.probed_paths))
    }

    fn new(all: Vec<Mount>, mut data_paths: Vec<PathBuf>, probed_paths: &[PathBuf]) -> Self {
        data_paths.push(SERVICE_DATA.into());
        let mut used: Vec<&Mount> = Vec::new();
        for path in SYSTEM_FOLDERS.iter().map(Path::new).chain(probed_paths.iter().map(PathBuf::as_path)) {
            used.extend(containing_mount(&all, &resolve_links(&all, path, MAX_DEPTH)));
        }
        for path in &data_paths {
            let path = resolve_links(&all, path, MAX_DEPTH);
            used.extend(containing_mount(&all, &path));
            // A folder with data may have further disks mounted inside.
            if path.parent().is_some() {
                used.extend(all.iter().filter(|mount| mount.mount_point.starts_with(&path)));
            }
        }
        let used_devices = used.iter().map(|mount| mount.device.clone()).collect();
        Self { all, used_devices }
    }

    fn is_unused(&self, disk: Disk<'_>) -> Result<bool, ReadError> {
        match disk {
            Disk::FileSystem(mount) => Ok(!self.used_devices.contains(&mount.device)),
            Disk::BlockDevice(folder) => self.is_device_unused(folder, MAX_DEPTH),
            Disk::NvmeController(folder) => {
                self.are_devices_unused(&list_entries(folder, "nvme")?, MAX_DEPTH)
            }
            Disk::Btrfs(folder) => {
                let members = file::list_names(&folder.join("devices"))?;
                Ok(self.are_mounts_unused(|mount| members.iter().any(|name| is_mounted_from(mount, name))))
            }
            Disk::ZfsPool(name) => {
                let has_volumes = file::exists(&Path::new("/dev/zvol").join(name))?;
                Ok(!has_volumes
                    && self
                        .are_mounts_unused(|mount| mount.fs_type == "zfs" && mount.source.starts_with(name)))
            }
        }
    }

    /// Whether at least one mount matches, and all matching mounts are unused.
    fn are_mounts_unused(&self, matches: impl Fn(&Mount) -> bool) -> bool {
        let mut mounts = self.all.iter().filter(|mount| matches(mount)).peekable();
        mounts.peek().is_some() && mounts.all(|mount| !self.used_devices.contains(&mount.device))
    }

    /// Whether everything on a block device is unused. A device with no known content counts as used: it may
    /// be the disk of a guest, or swap space.
    fn is_device_unused(&self, folder: &Path, layers_left: u32) -> Result<bool, ReadError> {
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let mut upper_devices = list_entries(&folder.join("holders"), "")?;
        // The names of partitions begin with the name of their disk.
        upper_devices.extend(list_entries(folder, &name)?);
        if upper_devices.is_empty() {
            let number = read_attribute(folder, "dev")?;
            return Ok(
                self.are_mounts_unused(|mount| mount.device == number || is_mounted_from(mount, &name))
            );
        }
        Ok(layers_left > 0 && self.are_devices_unused(&upper_devices, layers_left - 1)?)
    }

    /// Whether there is at least one device, and all devices are unused.
    fn are_devices_unused(&self, devices: &[(String, PathBuf)], layers_left: u32) -> Result<bool, ReadError> {
        for (_, folder) in devices {
            if !self.is_device_unused(folder, layers_left)? {
                return Ok(false);
            }
        }
        Ok(!devices.is_empty())
    }
}

/// Whether the source of `mount` is the given block device. Btrfs mounts have synthetic device numbers, so
/// they can only be matched this way.
fn is_mounted_from(mount: &Mount, device_name: &str) -> bool {
    mount.source == Path::new("/dev").join(device_name)
}

/// Follows the symbolic links in a path. Only local file systems are accessed, because a share may hang.
fn resolve_links(mounts: &[Mount], path: &Path, links_left: u32) -> PathBuf {
    let mut resolved = PathBuf::new();
    let mut components = path.components();
    while let Some(component) = components.next() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        resolved.push(component);
        let is_inside_local = containing_mount(mounts, &resolved).is_some_and(|mount| {
            mount.mount_point != resolved && LOCAL_FS_TYPES.contains(&mount.fs_type.as_str())
        });
        // An unreadable link can be ignored, because a workload cannot follow it either.
        if is_inside_local
            && links_left > 0
            && let Ok(Some(target)) = file::link_target(&resolved)
        {
            resolved.pop();
            return resolve_links(mounts, &resolved.join(target).join(components.as_path()), links_left - 1);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::super::fake_host;
    use super::*;

    fn mount_use(data_paths: Vec<PathBuf>) -> MountUse {
        let lines = [
            "8:1 / / rw - ext4 /dev/sda1",
            "8:2 / /var/lib/mysql rw - ext4 /dev/sda2",
            "8:17 / /archive rw - ext4 /dev/sdb1",
            "9:0 / /data rw - xfs /dev/md0",
            "8:3 / /data/more rw - xfs /dev/sda3",
            "8:4 / /old rw - xfs /dev/sda4",
            "8:4 /x /var/lib/x rw - xfs /dev/sda4",
            "0:50 / /cold rw - zfs cold/2020",
            "0:51 / /tank rw - zfs tank",
            "0:52 / /data/tank rw - zfs tank/data",
            "0:53 / /snapshots rw - btrfs /dev/sdf",
        ];
        let text: String = (1..).zip(lines).map(|(id, line)| format!("{id} 1 {line} rw\n")).collect();
        MountUse::new(host::parse_mounts(text.as_bytes()), data_paths, &["/".into()])
    }

    fn unused_points(mounts: &MountUse) -> Vec<&str> {
        let unused = mounts.all.iter().filter(|mount| mounts.is_unused(Disk::FileSystem(mount)).unwrap());
        unused.map(|mount| mount.mount_point.to_str().unwrap()).collect()
    }

    #[test]
    fn a_file_system_is_used_if_a_known_path_leads_to_it() {
        assert_eq!(
            unused_points(&mount_use(vec!["/data".into()])),
            ["/archive", "/cold", "/tank", "/snapshots"]
        );
        let folder = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/archive/images", folder.path().join("images")).unwrap();
        let mounts = mount_use(vec!["/data".into(), folder.path().join("images/vm.qcow2")]);
        assert_eq!(unused_points(&mounts), ["/cold", "/tank", "/snapshots"]);
    }

    #[test]
    fn a_device_is_unused_only_if_everything_on_it_is() {
        let (_folder, host) = fake_host(&[
            ("sdb/sdb1/dev", "8:17"),
            ("sdc/sdc1/holders/md0/dev", "9:0"),
            ("sdd/dev", "8:48"),
            ("sde/holders/dm-0/dev", "8:17"),
            ("sde/holders/dm-1/dev", "253:1"),
            ("sdf/dev", "8:80"),
            ("nvme0/nvme0n1/nvme0n1p1/dev", "8:17"),
            ("btrfs/devices/sdf/dev", "8:80"),
        ]);
        let mounts = mount_use(vec!["/data".into()]);
        for (name, is_unused) in
            [("sdb", true), ("sdc", false), ("sdd", false), ("sde", false), ("sdf", true), ("gone", false)]
        {
            assert_eq!(
                mounts.is_unused(Disk::BlockDevice(&host.sysfs.join(name))).unwrap(),
                is_unused,
                "{name}"
            );
        }
        assert!(mounts.is_unused(Disk::NvmeController(&host.sysfs.join("nvme0"))).unwrap());
        assert!(mounts.is_unused(Disk::Btrfs(&host.sysfs.join("btrfs"))).unwrap());
        let pools = ["cold", "tank", "col"].map(|name| mounts.is_unused(Disk::ZfsPool(name)).unwrap());
        assert_eq!(pools, [true, false, false]);
    }
}
