//! Whether a path leads to the disk that a guest has used last. Of a device, only the kernel's files are read.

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
/// SAFE-12: so many devices lie on top of each other at most.
const DEPTH_MAX: usize = 8;
/// So much of each end of a backing file is compared. The partition tables lie there, and the last data of a qcow2 image.
const SAMPLE_BYTES: u64 = 64 << 10;

/// What a disk is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DiskIdentity {
    /// A device with a WWID or a UUID, and the WWIDs of the disks below it. A clone of a host has the same UUIDs on other disks.
    Device {
        id: String,
        below: BTreeSet<String>,
    },
    /// It lies on a file system of several hosts, or DRBD copies it.
    Shared,
    /// A backing file of which each host has its own copy, with its size and the checksum of its ends.
    Content(u64, String),
    Unknown,
}

/// A file or a device that has data of a disk which the guest writes to.
struct Layer<'a> {
    target: &'a str,
    /// Its name in the state.
    key: String,
    /// `None`: it has no path on this host.
    path: Option<PathBuf>,
    is_backing: bool,
}

impl Layer<'_> {
    /// `None`: this host lacks it.
    fn identity(&self, storage: &SharedStorage) -> Option<DiskIdentity> {
        let path = self.path.as_ref()?;
        let identity = DiskIdentity::of(path, storage)?;
        let is_local_base = identity == DiskIdentity::Unknown && self.is_backing && path.is_file();
        if is_local_base { DiskIdentity::of_content(path) } else { Some(identity) }
    }
}

/// What the hosts of a guest are known to share.
pub(crate) enum SharedStorage {
    /// The file system of this folder.
    FileSystemOf(PathBuf),
    Drbd,
    Unknown,
}

impl DiskIdentity {
    /// `None`: nothing is at this path.
    pub(crate) fn of(path: &Path, storage: &SharedStorage) -> Option<Self> {
        let found = fs::metadata(path).ok()?;
        if !found.file_type().is_block_device() {
            let beside =
                if let SharedStorage::FileSystemOf(folder) = storage { folder } else { Path::new("") };
            return Some(if is_on_shared_storage(path, beside) { Self::Shared } else { Self::Unknown });
        }
        if major(found.rdev()) == DRBD_MAJOR && matches!(storage, SharedStorage::Drbd) {
            return Some(Self::Shared);
        }
        let folder = PathBuf::from(format!("/sys/dev/block/{}:{}", major(found.rdev()), minor(found.rdev())));
        Some(Self::of_device(&folder))
    }

    fn of_device(folder: &Path) -> Self {
        id_of(folder).map_or(Self::Unknown, |id| Self::Device { id, below: disks_below(folder, DEPTH_MAX) })
    }

    fn of_content(path: &Path) -> Option<Self> {
        let file = fs::File::open(path).ok()?;
        let bytes = file.metadata().ok()?.len();
        let length = bytes.min(SAMPLE_BYTES);
        let mut ends = [vec![0; length as usize], vec![0; length as usize]];
        for (end, offset) in ends.iter_mut().zip([0, bytes - length]) {
            file.read_exact_at(end, offset).ok()?;
        }
        Some(Self::Content(bytes, hex::encode(digest(&SHA256, &ends.concat()))))
    }

    /// Whether this is no longer the device that the same host has had. A volume may have moved to other disks.
    fn replaces(&self, before: &Self) -> bool {
        let Self::Device { id: before, .. } = before else { return false };
        !matches!(self, Self::Device { id, .. } if id == before)
    }

    /// `None`: they cannot be compared.
    fn is_same(&self, other: &Self) -> Option<bool> {
        match (self, other) {
            (Self::Device { id, below }, Self::Device { id: other, below: others }) => {
                Some(id == other && (below.is_empty() || others.is_empty() || !below.is_disjoint(others)))
            }
            (Self::Shared, Self::Shared) => Some(true),
            (Self::Content(..), Self::Content(..)) => Some(self == other),
            (Self::Device { .. } | Self::Shared | Self::Content(..) | Self::Unknown, _) => None,
        }
    }
}

fn id_of(folder: &Path) -> Option<String> {
    let read = |name: &str| {
        fs::read_to_string(folder.join(name))
            .ok()
            .map(|text| text.trim().to_owned())
            .filter(|text| !text.is_empty())
    };
    if let Some(start) = read("partition").and(read("start")) {
        return Some(format!("{} from sector {start}", id_of(&folder.join(".."))?));
    }
    // multipath writes a WWID as `scsi_id` does, with a digit for its kind.
    let of_mapper = read("dm/uuid").map(|uuid| {
        let kinds =
            [("mpath-3", "naa."), ("mpath-2", "eui."), ("mpath-eui.", "eui."), ("mpath-uuid.", "uuid.")];
        kinds
            .iter()
            .find_map(|(kind, name)| Some(format!("{name}{}", uuid.strip_prefix(kind)?)))
            .unwrap_or(uuid)
    });
    of_mapper.or_else(|| ["wwid", "device/wwid", "md/uuid"].into_iter().find_map(read))
}

fn disks_below(folder: &Path, depth: usize) -> BTreeSet<String> {
    // A device without known disks has no identity, and so is not taken for that of another host.
    let below = file::list(&folder.join("slaves")).unwrap_or_default().into_iter().filter(|_| depth > 0);
    let of_one = |folder: PathBuf| match disks_below(&folder, depth - 1) {
        lowest if lowest.is_empty() && !folder.join("dm").exists() => id_of(&folder).into_iter().collect(),
        lowest => lowest,
    };
    below.flat_map(of_one).collect()
}

/// Whether a disk, or its folder, is one of these paths.
pub(crate) fn is_disk_listed(disk: &Path, paths: &BTreeSet<PathBuf>) -> bool {
    paths.contains(disk) || (disk.is_file() && disk.parent().is_some_and(|folder| paths.contains(folder)))
}

impl GuestHost {
    fn layers<'a>(&self, guest: &'a GuestDefinition) -> Vec<Layer<'a>> {
        let mut all = Vec::new();
        for disk in guest.disks.iter().filter(|disk| disk.is_writable) {
            let (target, path) = (disk.target.as_str(), self.path_of(&disk.source).ok().flatten());
            let image = path.clone().filter(|path| disk.format == "qcow2" && path.is_file());
            all.push(Layer { target, key: disk.source.to_string(), path, is_backing: false });
            for file in image.into_iter().flat_map(|path| DiskImage { path, is_qcow2: true }.backing_chain())
            {
                all.push(Layer {
                    target,
                    key: file.display().to_string(),
                    path: Some(file),
                    is_backing: true,
                });
            }
        }
        all
    }

    /// What each disk that a guest writes to is on this host, and each of its backing files. One that is away now stays as it was `before`.
    /// So does a device while a restored image stands in for it.
    pub(crate) fn disk_identities(
        &self,
        domain: &str,
        guest: &GuestDefinition,
        storage: &SharedStorage,
        before: &BTreeMap<String, DiskIdentity>,
    ) -> BTreeMap<String, DiskIdentity> {
        let layers = self.layers(guest);
        let paths = || layers.iter().filter_map(|layer| layer.path.as_deref());
        let mut all = before.clone();
        all.retain(|device, _| paths().any(|path| is_restore_image(domain, Path::new(device), path)));
        all.extend(layers.into_iter().filter_map(|layer| {
            let identity = layer.identity(storage).or_else(|| before.get(&layer.key).cloned())?;
            Some((layer.key, identity))
        }));
        all
    }

    /// Why a disk on this host may not be the one that the host `there` has.
    pub(crate) fn disk_mismatch(
        &self,
        guest: &GuestDefinition,
        storage: &SharedStorage,
        (there, identities): (&str, &BTreeMap<String, DiskIdentity>),
        is_vouched: impl Fn(&Path) -> bool,
    ) -> Option<String> {
        self.layers(guest).into_iter().find_map(|layer| {
            let (expected, path) = (identities.get(&layer.key)?, layer.path.as_ref()?);
            let (target, shown, name) = (layer.target, path.display(), palisade_libvirt::quote_for_shell(&guest.name));
            match layer.identity(storage)?.is_same(expected) {
                Some(true) => None,
                None if is_vouched(path) => None,
                Some(false) if layer.is_backing => Some(format!(
                    "the backing file {shown} of its disk {target} has another content here than on {there}. Copy it from there"
                )),
                Some(false) => Some(format!(
                    "its disk {target}, {shown}, is another disk here than on {there}. Give the guest a path below /dev/disk/by-id, or move the disk to shared storage"
                )),
                None => Some(format!(
                    "its disk {target}, {shown}, may be another disk here than on {there}, because it has no WWID or UUID, and lies on no shared file system. If it is the same disk on all hosts, run `palisade guest add {name} --same-disk {shown}`"
                )),
            }
        })
    }

    /// Why a device is smaller on this host than on the host `there`, which has these `sizes`.
    pub(crate) fn device_size_mismatch(
        &self,
        domain: &str,
        there: &str,
        sizes: &BTreeMap<String, u64>,
    ) -> Option<String> {
        self.device_sizes(domain).into_iter().find_map(|(device, here)| {
            let (here, full) = (format_size(here), format_size(*sizes.get(&device).filter(|full| **full > here)?));
            Some(format!(
                "its disk {device} has {here} here, and {full} on {there}. Rescan the device on this host, such as with `rescan-scsi-bus.sh -s` and `multipathd resize map`, or with `lvchange --refresh`"
            ))
        })
    }

    /// A path that leads to another device than when this host noted the `identities`.
    pub(crate) fn replaced_device(
        &self,
        guest: &GuestDefinition,
        identities: &BTreeMap<String, DiskIdentity>,
    ) -> Option<PathBuf> {
        let is_replaced = |layer: &Layer<'_>| {
            let now = |before| Some(layer.identity(&SharedStorage::Unknown)?.replaces(before));
            identities.get(&layer.key).and_then(now).unwrap_or(false)
        };
        self.layers(guest).into_iter().find(is_replaced)?.path
    }

    /// A disk of the `running` guest that no other host has compared, and that only this host may have.
    pub(crate) fn unverified_disk(
        &self,
        running: &GuestDefinition,
        storage: &SharedStorage,
        compared: &BTreeMap<String, DiskIdentity>,
    ) -> Option<PathBuf> {
        let is_in_doubt = |layer: &Layer<'_>| {
            !compared.contains_key(&layer.key)
                && layer.identity(storage).is_some_and(|one| one != DiskIdentity::Shared)
        };
        self.layers(running).into_iter().find(is_in_doubt)?.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake of a device's folder in sysfs.
    fn device(files: &[(&str, &str)], of: &str) -> DiskIdentity {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| fs::write(&path, format!("{text}\n")))
                .unwrap();
        }
        DiskIdentity::of_device(&folder.path().join(of))
    }

    #[test]
    fn a_disk_is_known_by_its_wwid_and_a_clone_is_another_disk() {
        let lun = |wwid| device(&[("device/wwid", wwid)], "");
        let paths = device(&[("dm/uuid", "mpath-36001405a"), ("slaves/sdb/device/wwid", "naa.6001405a")], "");
        let volume = |uuid, wwid| device(&[("dm/uuid", uuid), ("slaves/sdb/device/wwid", wwid)], "");
        let partition = |start| device(&[("wwid", "eui.01"), ("p/partition", "1"), ("p/start", start)], "p");
        let nameless = device(&[("dm/uuid", ""), ("loop/backing_file", "/run/sdb.img")], "");
        for (one, other, is_same) in [
            (lun("naa.6001405a"), paths, Some(true)),
            (lun("naa.6001405a"), lun("naa.6001405b"), Some(false)),
            (volume("LVM-x", "naa.1"), volume("LVM-x", "naa.1"), Some(true)),
            (volume("LVM-x", "naa.1"), volume("LVM-y", "naa.1"), Some(false)),
            (volume("LVM-x", "naa.1"), volume("LVM-x", "naa.2"), Some(false)),
            (partition("2048"), partition("2048"), Some(true)),
            (partition("2048"), partition("4096"), Some(false)),
            (nameless.clone(), nameless, None),
            (DiskIdentity::Shared, DiskIdentity::Unknown, None),
        ] {
            assert_eq!(one.is_same(&other), is_same, "{one:?} {other:?}");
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
    fn safe_14_a_device_stays_known_while_its_guest_runs_on_the_restored_image() {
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
    fn a_local_backing_file_is_known_by_its_size_and_its_ends() {
        let folder = tempfile::tempdir().unwrap();
        let of = |content: &[u8]| {
            fs::write(folder.path().join("base"), content).unwrap();
            DiskIdentity::of_content(&folder.path().join("base")).unwrap()
        };
        let base = vec![1; 1 << 20];
        for (other, is_same) in [
            (base.clone(), true),
            ([&[2][..], &base[1..]].concat(), false),
            ([&base[1..], &[2][..]].concat(), false),
            (vec![1], false),
        ] {
            assert_eq!(of(&base).is_same(&of(&other)), Some(is_same));
        }
    }
}
