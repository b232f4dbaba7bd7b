//! Checks that a path leads to the same disk that the guest used last.
//!
//! A path can name different disks on two hosts: `/dev/sdb` may be a shared LUN on one and a local
//! disk on the other. So the saved state records an identity for each disk, which a host compares with its
//! own before it starts the guest. A device is identified through sysfs, so that a hung device cannot block
//! the check.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};
use palisade_client::format_size;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::file;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::backup::devices::is_restore_image;
use crate::image_staleness::DiskImage;
use crate::requirements::GuestHost;
use crate::state::is_on_shared_storage;

/// The major number of DRBD's devices (the kernel's `devices.txt`).
pub(crate) const DRBD_MAJOR: u64 = 147;
/// SAFE-12: limits how many stacked devices are followed.
const MAX_DEVICE_DEPTH: usize = 8;
/// How much of each end of a backing file is compared. The ends hold the partition tables, and the data that
/// was last appended to a qcow2 image.
const SAMPLE_BYTES: u64 = 64 << 10;

/// Identifies a disk independently of its path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DiskIdentity {
    /// A device with a WWID or UUID, and the WWIDs of the physical disks below it. The UUID alone is not
    /// enough, because a cloned host has the same UUIDs on different disks.
    Device {
        id: String,
        below: BTreeSet<String>,
    },
    /// The disk is on a shared file system, or is replicated by DRBD.
    Shared,
    /// A backing file of which each host has its own copy: its size, and the SHA-256 of its two ends.
    Content(u64, String),
    Unknown,
}

/// A writable disk of a guest, or one of that disk's backing files.
struct DiskLayer<'a> {
    target: &'a str,
    /// The key under which the saved state stores the identity.
    key: String,
    /// `None` if the disk has no path on this host.
    path: Option<PathBuf>,
    is_backing: bool,
}

impl DiskLayer<'_> {
    /// Reads the identity of this layer. Returns `None` if the file or device does not exist on this host.
    fn identity(&self, storage: &SharedStorage) -> Option<DiskIdentity> {
        let path = self.path.as_ref()?;
        let identity = DiskIdentity::read(path, storage)?;
        let is_local_base = identity == DiskIdentity::Unknown && self.is_backing && path.is_file();
        if is_local_base { DiskIdentity::from_content(path) } else { Some(identity) }
    }
}

/// The storage that all hosts of a guest are known to share.
pub(crate) enum SharedStorage {
    /// The file system of this folder.
    FileSystemOf(PathBuf),
    Drbd,
    Unknown,
}

impl DiskIdentity {
    /// Reads the identity of the disk at `path`. Returns `None` if nothing exists there.
    pub(crate) fn read(path: &Path, storage: &SharedStorage) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        if !metadata.file_type().is_block_device() {
            let shared_folder =
                if let SharedStorage::FileSystemOf(folder) = storage { folder } else { Path::new("") };
            return Some(if is_on_shared_storage(path, shared_folder) {
                Self::Shared
            } else {
                Self::Unknown
            });
        }
        let device = metadata.rdev();
        if major(device) == DRBD_MAJOR && matches!(storage, SharedStorage::Drbd) {
            return Some(Self::Shared);
        }
        let folder = PathBuf::from(format!("/sys/dev/block/{}:{}", major(device), minor(device)));
        Some(Self::from_sysfs(&folder))
    }

    fn from_sysfs(folder: &Path) -> Self {
        read_device_id(folder).map_or(Self::Unknown, |id| Self::Device {
            id,
            below: underlying_disk_ids(folder, MAX_DEVICE_DEPTH),
        })
    }

    fn from_content(path: &Path) -> Option<Self> {
        let file = fs::File::open(path).ok()?;
        let bytes = file.metadata().ok()?.len();
        let length = bytes.min(SAMPLE_BYTES);
        let mut ends = [vec![0; length as usize], vec![0; length as usize]];
        for (end, offset) in ends.iter_mut().zip([0, bytes - length]) {
            file.read_exact_at(end, offset).ok()?;
        }
        Some(Self::Content(bytes, hex::encode(digest(&SHA256, &ends.concat()))))
    }

    /// Whether `self` is a different device from the one that this host had `before`. The underlying disks
    /// are ignored, because a logical volume may be moved to other disks.
    fn replaces(&self, before: &Self) -> bool {
        let Self::Device { id: before, .. } = before else { return false };
        !matches!(self, Self::Device { id, .. } if id == before)
    }

    /// Whether both identities refer to the same disk. Returns `None` if they cannot be compared.
    fn is_same(&self, other: &Self) -> Option<bool> {
        match (self, other) {
            (Self::Device { id, below }, Self::Device { id: other, below: other_below }) => Some(
                id == other
                    && (below.is_empty() || other_below.is_empty() || !below.is_disjoint(other_below)),
            ),
            (Self::Shared, Self::Shared) => Some(true),
            (Self::Content(..), Self::Content(..)) => Some(self == other),
            (Self::Device { .. } | Self::Shared | Self::Content(..) | Self::Unknown, _) => None,
        }
    }
}

fn read_device_id(folder: &Path) -> Option<String> {
    let read = |name: &str| {
        fs::read_to_string(folder.join(name))
            .ok()
            .map(|text| text.trim().to_owned())
            .filter(|text| !text.is_empty())
    };
    if let Some(start) = read("partition").and(read("start")) {
        return Some(format!("{} from sector {start}", read_device_id(&folder.join(".."))?));
    }
    // multipath writes a WWID as `scsi_id` does, with a leading digit for its type. Translate that to the
    // kernel's notation.
    let mapper_id = read("dm/uuid").map(|uuid| {
        let prefixes =
            [("mpath-3", "naa."), ("mpath-2", "eui."), ("mpath-eui.", "eui."), ("mpath-uuid.", "uuid.")];
        prefixes
            .iter()
            .find_map(|(multipath_prefix, name)| {
                Some(format!("{name}{}", uuid.strip_prefix(multipath_prefix)?))
            })
            .unwrap_or(uuid)
    });
    mapper_id.or_else(|| ["wwid", "device/wwid", "md/uuid"].into_iter().find_map(read))
}

/// Returns the ids of the physical disks at the bottom of a stack of devices.
fn underlying_disk_ids(folder: &Path, max_depth: usize) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    if max_depth == 0 {
        return ids;
    }
    // If the listing fails, the device is compared by its own id alone.
    for lower_device in file::list(&folder.join("slaves")).unwrap_or_default() {
        let lower_ids = underlying_disk_ids(&lower_device, max_depth - 1);
        if lower_ids.is_empty() && !lower_device.join("dm").exists() {
            ids.extend(read_device_id(&lower_device));
        } else {
            ids.extend(lower_ids);
        }
    }
    ids
}

/// Whether a disk, or its folder, is one of these paths.
pub(crate) fn is_disk_listed(disk: &Path, paths: &BTreeSet<PathBuf>) -> bool {
    paths.contains(disk) || (disk.is_file() && disk.parent().is_some_and(|folder| paths.contains(folder)))
}

impl GuestHost {
    fn layers<'a>(&self, guest: &'a GuestDefinition) -> Vec<DiskLayer<'a>> {
        let mut layers = Vec::new();
        for disk in guest.disks.iter().filter(|disk| disk.is_writable) {
            let target = disk.target.as_str();
            let path = self.path_of(&disk.source).ok().flatten();
            layers.push(DiskLayer {
                target,
                key: disk.source.to_string(),
                path: path.clone(),
                is_backing: false,
            });
            if let Some(path) = path
                && disk.format == "qcow2"
                && path.is_file()
            {
                let image = DiskImage { path, is_qcow2: true };
                for file in image.backing_chain() {
                    layers.push(DiskLayer {
                        target,
                        key: file.display().to_string(),
                        path: Some(file),
                        is_backing: true,
                    });
                }
            }
        }
        layers
    }

    /// Identifies the guest's writable disks and their backing files on this host. A disk keeps its
    /// `previous` identity while it is missing, and so does a device while a restored image stands in for it.
    pub(crate) fn disk_identities(
        &self,
        domain: &str,
        guest: &GuestDefinition,
        storage: &SharedStorage,
        previous: &BTreeMap<String, DiskIdentity>,
    ) -> BTreeMap<String, DiskIdentity> {
        let layers = self.layers(guest);
        let paths = || layers.iter().filter_map(|layer| layer.path.as_deref());
        let mut identities = previous.clone();
        identities.retain(|device, _| paths().any(|path| is_restore_image(domain, Path::new(device), path)));
        identities.extend(layers.into_iter().filter_map(|layer| {
            let identity = layer.identity(storage).or_else(|| previous.get(&layer.key).cloned())?;
            Some((layer.key, identity))
        }));
        identities
    }

    /// Explains why a disk on this host may not be the one that has the given identity on `other_host`.
    pub(crate) fn disk_mismatch(
        &self,
        guest: &GuestDefinition,
        storage: &SharedStorage,
        other_host: &str,
        identities: &BTreeMap<String, DiskIdentity>,
        is_vouched: impl Fn(&Path) -> bool,
    ) -> Option<String> {
        self.layers(guest).into_iter().find_map(|layer| {
            let expected = identities.get(&layer.key)?;
            let path = layer.path.as_ref()?;
            let target = layer.target;
            let location = path.display();
            let name = palisade_libvirt::quote_for_shell(&guest.name);
            match layer.identity(storage)?.is_same(expected) {
                Some(true) => None,
                None if is_vouched(path) => None,
                Some(false) if layer.is_backing => Some(format!(
                    "the backing file {location} of its disk {target} has different content here than on {other_host}. Copy it from there"
                )),
                Some(false) => Some(format!(
                    "its disk {target}, {location}, is not the same disk here as on {other_host}. Give the VM a path under /dev/disk/by-id, or move the disk to shared storage"
                )),
                None => Some(format!(
                    "its disk {target}, {location}, may not be the same disk here as on {other_host}, because it has no WWID or UUID and is not on a shared file system. If it is the same disk on all hosts, run `palisade guest add {name} --same-disk {location}`"
                )),
            }
        })
    }

    /// Returns a message if a device is smaller on this host than on `other_host`, which has saved the
    /// `sizes`.
    pub(crate) fn device_size_mismatch(
        &self,
        domain: &str,
        other_host: &str,
        sizes: &BTreeMap<String, u64>,
    ) -> Option<String> {
        self.device_sizes(domain).into_iter().find_map(|(device, local_size)| {
            let saved_size = *sizes.get(&device).filter(|saved_size| **saved_size > local_size)?;
            let local_size = format_size(local_size);
            let saved_size = format_size(saved_size);
            Some(format!(
                "its disk {device} is {local_size} here, but {saved_size} on {other_host}. Rescan the device on this host, for example with `rescan-scsi-bus.sh -s` and `multipathd resize map`, or with `lvchange --refresh`"
            ))
        })
    }

    /// Finds a path that leads to a different device than when this host recorded the `identities`.
    pub(crate) fn replaced_device(
        &self,
        guest: &GuestDefinition,
        identities: &BTreeMap<String, DiskIdentity>,
    ) -> Option<PathBuf> {
        let is_replaced = |layer: &DiskLayer<'_>| {
            let Some(previous) = identities.get(&layer.key) else { return false };
            layer.identity(&SharedStorage::Unknown).is_some_and(|current| current.replaces(previous))
        };
        self.layers(guest).into_iter().find(is_replaced)?.path
    }

    /// Finds a disk of the `running` guest that may be local to this host, and that no other host has checked
    /// because it is not among the `saved_identities`.
    pub(crate) fn unverified_disk(
        &self,
        running: &GuestDefinition,
        storage: &SharedStorage,
        saved_identities: &BTreeMap<String, DiskIdentity>,
    ) -> Option<PathBuf> {
        let is_unverified = |layer: &DiskLayer<'_>| {
            !saved_identities.contains_key(&layer.key)
                && layer.identity(storage).is_some_and(|identity| identity != DiskIdentity::Shared)
        };
        self.layers(running).into_iter().find(is_unverified)?.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Identifies the device in `subfolder` of a fake sysfs folder with these files.
    fn device(files: &[(&str, &str)], subfolder: &str) -> DiskIdentity {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| fs::write(&path, format!("{text}\n")))
                .unwrap();
        }
        DiskIdentity::from_sysfs(&folder.path().join(subfolder))
    }

    #[test]
    fn devices_are_compared_by_their_own_and_underlying_ids() {
        let lun = |wwid| device(&[("device/wwid", wwid)], "");
        let multipath =
            device(&[("dm/uuid", "mpath-36001405a"), ("slaves/sdb/device/wwid", "naa.6001405a")], "");
        let volume = |uuid, wwid| device(&[("dm/uuid", uuid), ("slaves/sdb/device/wwid", wwid)], "");
        let partition = |start| device(&[("wwid", "eui.01"), ("p/partition", "1"), ("p/start", start)], "p");
        let without_id = device(&[("dm/uuid", ""), ("loop/backing_file", "/run/sdb.img")], "");
        for (identity, other, is_same) in [
            (lun("naa.6001405a"), multipath, Some(true)),
            (lun("naa.6001405a"), lun("naa.6001405b"), Some(false)),
            (volume("LVM-x", "naa.1"), volume("LVM-x", "naa.1"), Some(true)),
            (volume("LVM-x", "naa.1"), volume("LVM-y", "naa.1"), Some(false)),
            (volume("LVM-x", "naa.1"), volume("LVM-x", "naa.2"), Some(false)),
            (partition("2048"), partition("2048"), Some(true)),
            (partition("2048"), partition("4096"), Some(false)),
            (without_id.clone(), without_id, None),
            (DiskIdentity::Shared, DiskIdentity::Unknown, None),
        ] {
            assert_eq!(identity.is_same(&other), is_same, "{identity:?} {other:?}");
        }
        for (now, before, replaces) in [
            (volume("LVM-x", "naa.2"), volume("LVM-x", "naa.1"), false),
            (lun("naa.2"), lun("naa.1"), true),
            (DiskIdentity::Unknown, lun("naa.1"), true),
            (lun("naa.1"), DiskIdentity::Unknown, false),
        ] {
            assert_eq!(now.replaces(&before), replaces, "{now:?} {before:?}");
        }
    }

    #[test]
    fn safe_14_device_identity_is_kept_during_a_restore() {
        let image =
            crate::backup::devices::restore_image_path("erp", Path::new("/dev/sdb"), Path::new("/nowhere"));
        let guest = GuestDefinition::parse(&format!(
            "<domain type='qemu'><name>erp</name><uuid>0f8fad5b-d9cb-469f-a165-70867728950e</uuid><memory>1024</memory><devices>\
             <disk type='file' device='disk'><source file='{}'/><target dev='vda'/></disk></devices></domain>",
            image.display()
        ))
        .unwrap();
        let known = |path: &str| (path.to_owned(), device(&[("device/wwid", path)], ""));
        let before = BTreeMap::from(["/dev/sdb", "/dev/sdc"].map(known));
        assert_eq!(
            GuestHost::default().disk_identities("erp", &guest, &SharedStorage::Unknown, &before),
            [known("/dev/sdb")].into()
        );
    }

    #[test]
    fn local_backing_file_is_identified_by_its_size_and_both_ends() {
        let folder = tempfile::tempdir().unwrap();
        let identity_of = |content: &[u8]| {
            fs::write(folder.path().join("base"), content).unwrap();
            DiskIdentity::from_content(&folder.path().join("base")).unwrap()
        };
        let base = vec![1; 1 << 20];
        for (other, is_same) in [
            (base.clone(), true),
            ([&[2][..], &base[1..]].concat(), false),
            ([&base[1..], &[2][..]].concat(), false),
            (vec![1], false),
        ] {
            assert_eq!(identity_of(&base).is_same(&identity_of(&other)), Some(is_same));
        }
    }
}
