//! Restores a guest whose disks are block devices.
//!
//! The backup is first restored into image files, and the guest (a virtual machine) is started from those.
//! Then the old content of each device is copied to a file, and libvirt moves the disks of the running guest
//! onto the devices. The guest's *saved state*, which holds the definition that all hosts start it from,
//! refers to the image files until that move is complete. So no host ever starts the guest from a partly
//! written device.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use palisade_libvirt::definition::DiskSource;
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, unused_path};
use palisade_os::program::TimeLimit::Unlimited;
use palisade_os::program::{command, stdout};

use crate::disk_identity::{DiskIdentity, SharedStorage};
use crate::libvirt::Domain;
use crate::state::seal::SealStatus;
use crate::state::{GuestState, LocalGuestState, StateReader};
use crate::with_path;

/// Marks the name of an image file that temporarily holds the restored data of a device.
const RESTORED_SUFFIX: &str = ".restored";
/// A device is copied in chunks of at most this many MiB, and the free space is checked before each chunk.
/// The copy is a sparse file, so the space that it needs is not known in advance.
const COPY_CHUNK_MIB: u64 = 256;

/// Returns the prefix for the names of the files that belong to a guest's device.
fn file_name_prefix(guest_name: &str, device: &Path) -> String {
    let device_path = device.to_string_lossy();
    format!("{guest_name}{}", device_path.strip_prefix("/dev").unwrap_or(&device_path).replace('/', "-"))
}

/// Returns an unused path in `folder` for the restored data of a device.
#[must_use]
pub fn restore_image_path(guest_name: &str, device: &Path, folder: &Path) -> PathBuf {
    unused_path(&folder.join(file_name_prefix(guest_name, device) + RESTORED_SUFFIX))
}

/// Whether `file` is named like an image that [`restore_image_path`] returns for this guest and device.
pub(crate) fn is_restore_image(guest_name: &str, device: &Path, file: &Path) -> bool {
    file.file_name().is_some_and(|file| {
        file.to_string_lossy().starts_with(&(file_name_prefix(guest_name, device) + RESTORED_SUFFIX))
    })
}

/// Returns an unused path on the local disk, for a folder into which the guest's state can be restored. This
/// is needed if the guest normally keeps its state on a DRBD volume.
#[must_use]
pub fn restored_state_folder(guest_name: &str) -> PathBuf {
    unused_path(&LocalGuestState::for_domain(guest_name).restored_state_path().with_extension(""))
}

/// Reads the guest's current saved state. Returns `None` if there is none, or if its seal (an HMAC that
/// proves that a host of the cluster wrote it) is invalid.
pub(super) fn read_current_state(local_state: &LocalGuestState) -> Result<Option<GuestState>, String> {
    let state = local_state
        .state_location()
        .map(|location| StateReader::default().read(Path::new(&location.folder), local_state))
        .transpose()?;
    Ok(state.flatten().filter(|state| state.seal != SealStatus::Broken))
}

/// A handle for undoing the restore of a state that belongs on a DRBD volume.
///
/// The volume is not writable while the guest is stopped. So the restored state is *staged*: it is stored on
/// the local disk, where it overrides the state on the volume until the guest is next started.
pub struct StagedVolumeState {
    local_state: LocalGuestState,
    /// The state from before the restore.
    previous: Option<GuestState>,
}

impl StagedVolumeState {
    /// Stages the restored state in `folder`, so that this host next starts the guest from it. The guest must
    /// be stopped.
    ///
    /// # Errors
    /// Fails if a state cannot be read or written.
    pub fn stage(guest_name: &str, folder: &Path) -> Result<Self, String> {
        let local_state = LocalGuestState::for_domain(guest_name);
        let _lock = local_state.lock()?;
        let previous = read_current_state(&local_state)?;
        let restored =
            StateReader::default().read(folder, &local_state)?.ok_or("the restored state is gone")?;
        local_state.record_restored(restored, previous.as_ref())?;
        Ok(Self { local_state, previous })
    }

    /// Stages the state from before the restore in place of the restored one. The guest must be stopped.
    ///
    /// # Errors
    /// Fails if a state cannot be read or written.
    pub fn roll_back(self) -> Result<(), String> {
        let _lock = self.local_state.lock()?;
        let current = read_current_state(&self.local_state)?;
        let Some(previous) = self.previous else { return Ok(()) };
        let previous = GuestState { claim: None, was_restored_with_disks: true, ..previous };
        self.local_state.record_restored(previous, current.as_ref())
    }
}

/// Returns the WWID or UUID of a device, or `None` if the device is missing or has neither.
#[must_use]
pub fn device_id(device: &Path) -> Option<String> {
    match DiskIdentity::read(device, &SharedStorage::Unknown)? {
        DiskIdentity::Device { id, .. } => Some(id),
        DiskIdentity::Shared | DiskIdentity::Content(..) | DiskIdentity::Unknown => None,
    }
}

/// A device whose entire content has been copied to a file, and which can therefore be overwritten without
/// losing data (rule SAFE-14 in `agent/ARCHITECTURE.md`).
pub struct PreservedDevice {
    /// The name of the guest's disk, such as `vda`, that will be moved onto the device.
    pub disk: String,
    /// The file that holds the copy of the device's content.
    pub content_file: PathBuf,
}

/// Copies the content of a device to a file, and enlarges the running guest's `image` to the size of the
/// device. `usable_bytes` returns how much more may be written to the image's file system. `report_progress`
/// is called with the number of bytes copied so far and the size of the device.
///
/// # Errors
/// Fails if the guest does not run from the image, if the device is in use or too small, or if the file
/// cannot be written.
pub fn preserve_device(
    guest_name: &str,
    device: &Path,
    image: &Path,
    usable_bytes: impl Fn() -> Result<u64, String>,
    report_progress: impl Fn(u64, u64),
) -> Result<PreservedDevice, String> {
    let domain = Domain::read(guest_name)?;
    let disk = domain
        .iter()
        .flat_map(|domain| &domain.running)
        .flat_map(|guest| &guest.disks)
        .find(|disk| disk.source == DiskSource::File(image.to_owned()));
    let (domain, disk) = domain
        .as_ref()
        .zip(disk)
        .ok_or_else(|| format!("{guest_name} is not running from {} on this host", image.display()))?;

    // Opening with `O_EXCL` fails if the device is mounted, or is held by another driver such as LVM.
    let mut device_file =
        File::options().read(true).custom_flags(nix::libc::O_EXCL).open(device).map_err(with_path(device))?;
    let device_bytes = device_file.seek(SeekFrom::End(0)).map_err(with_path(device))?;
    let disk_info = domain.run_virsh(&["domblkinfo", "--device", &disk.target])?;
    match palisade_libvirt::parse_disk_capacity(&disk_info) {
        Some(image_bytes) if image_bytes == device_bytes => {}
        // QEMU can move a disk only to a device of exactly the same size.
        Some(image_bytes) if image_bytes < device_bytes => {
            domain.change_disk(&[
                "blockresize",
                "--path",
                &disk.target,
                "--size",
                &format!("{device_bytes}B"),
            ])?;
        }
        Some(_) | None => {
            return Err(format!("{} is smaller than the restored disk. Enlarge it", device.display()));
        }
    }

    let file = unused_path(&image.with_file_name(file_name_prefix(guest_name, device) + ".before-restore"));
    let created_file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&file)
        .and_then(|_| CreatedFile::from_path(&file))
        .map_err(with_path(&file))?;
    let before_chunk = |copied_bytes| {
        report_progress(copied_bytes, device_bytes);
        usable_bytes()
    };
    copy_device(device, device_bytes, &file, before_chunk)
        .inspect_err(|_| drop(created_file.remove(&file)))?;
    Ok(PreservedDevice { disk: disk.target.clone(), content_file: file })
}

/// Copies a device to a sparse file.
///
/// Before each chunk, `usable_bytes` is called with the number of bytes copied so far, and returns how many
/// more may be written. The copy fails rather than exceed that limit, because a full file system would pause
/// every guest that has an image on it.
fn copy_device(
    device: &Path,
    device_bytes: u64,
    file: &Path,
    usable_bytes: impl Fn(u64) -> Result<u64, String>,
) -> Result<(), String> {
    let input = format!("if={}", device.display());
    let output = format!("of={}", file.display());
    let mut copied_mib = 0;
    while copied_mib << 20 < device_bytes {
        let chunk_mib = COPY_CHUNK_MIB.min(usable_bytes(copied_mib << 20)? >> 20);
        if chunk_mib == 0 {
            return Err(format!(
                "{} has no room for the previous content of {}. Choose another directory with --images",
                file.parent().unwrap_or(file).display(),
                device.display()
            ));
        }

        let mut dd = command("dd", &[&input, &output]);
        dd.args([format!("skip={copied_mib}"), format!("seek={copied_mib}"), format!("count={chunk_mib}")]);
        dd.args(["bs=1M", "iflag=direct", "conv=sparse,fsync", "status=none"]);
        stdout(&mut dd, Unlimited)?;
        copied_mib += chunk_mib;
        if fs::metadata(file).map_err(with_path(file))?.len() != device_bytes.min(copied_mib << 20) {
            return Err(format!("{} is missing part of {}", file.display(), device.display()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_prefix_includes_the_volume_group() {
        let prefixes = ["/dev/ssd/data", "/dev/hdd/data", "/dev/drbd101"]
            .map(|device| file_name_prefix("vm", Path::new(device)));
        assert_eq!(prefixes, ["vm-ssd-data", "vm-hdd-data", "vm-drbd101"]);
    }

    #[test]
    fn safe_14_device_copy_is_complete_or_fails() {
        // The copy uses `O_DIRECT`, which `/tmp` may not support if it is a tmpfs.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let [device, file] = ["device", "kept"].map(|name| folder.path().join(name));
        let content = [vec![1; 1 << 20], vec![0; 2 << 20], vec![2; 1 << 20], vec![0; 1536]].concat();
        fs::write(&device, &content).unwrap();
        for usable_mib in [1, 2, 1000] {
            copy_device(&device, content.len() as u64, &file, |_| Ok(usable_mib << 20)).unwrap();
            assert!(fs::read(&file).unwrap() == content, "{usable_mib}");
        }
        assert!(copy_device(&device, 1 << 20, &file, |_| Ok(1000)).unwrap_err().contains("no room"));
        assert!(
            copy_device(&device, 8 << 20, &file, |_| Ok(1 << 20)).unwrap_err().contains("is missing part")
        );
    }
}
