//! Restores a guest whose disks are block devices.
//!
//! The guest first starts from restored image files. Then the old content of each device is copied to a file,
//! and libvirt moves the running guest back to the device. The saved state names the images until that has
//! finished, so no host ever starts the guest from a partly written device.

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

const RESTORED_SUFFIX: &str = ".restored";
/// The free space is checked again after this many MiB, because only copying reveals how much of a device is
/// empty.
const COPY_STEP_MIB: u64 = 256;

/// Returns the prefix for the names of the files that belong to a guest's device.
fn file_name_prefix(name: &str, device: &Path) -> String {
    let device_path = device.to_string_lossy();
    format!("{name}{}", device_path.strip_prefix("/dev").unwrap_or(&device_path).replace('/', "-"))
}

/// Returns an unused path in `folder` for the restored data of a device.
#[must_use]
pub fn restore_image_path(name: &str, device: &Path, folder: &Path) -> PathBuf {
    unused_path(&folder.join(file_name_prefix(name, device) + RESTORED_SUFFIX))
}

/// Whether an interrupted restore has left the guest on this file instead of the device.
pub(crate) fn is_restore_image(name: &str, device: &Path, file: &Path) -> bool {
    file.file_name().is_some_and(|file| {
        file.to_string_lossy().starts_with(&(file_name_prefix(name, device) + RESTORED_SUFFIX))
    })
}

/// Returns an unused folder for the restored state of a guest that keeps its state on a DRBD volume.
#[must_use]
pub fn restored_state_folder(name: &str) -> PathBuf {
    unused_path(&LocalGuestState::for_domain(name).restored_state_path().with_extension(""))
}

/// Reads the guest's present state. A state with a broken seal counts as missing.
pub(super) fn read_current_state(local_state: &LocalGuestState) -> Result<Option<GuestState>, String> {
    let state = local_state
        .state_location()
        .map(|location| StateReader::default().read(Path::new(&location.folder), local_state))
        .transpose()?;
    Ok(state.flatten().filter(|state| state.seal != SealStatus::Broken))
}

/// A restored state that waits on the local disk, because its DRBD volume is not writable until the workload
/// starts.
pub struct StagedVolumeState {
    local_state: LocalGuestState,
    previous: Option<GuestState>,
}

impl StagedVolumeState {
    /// Lets the next start on this host use the state in `folder`. The workload must be stopped.
    ///
    /// # Errors
    /// Fails if a state cannot be read or written.
    pub fn stage(name: &str, folder: &Path) -> Result<Self, String> {
        let local_state = LocalGuestState::for_domain(name);
        let _lock = local_state.lock()?;
        let previous = read_current_state(&local_state)?;
        let restored =
            StateReader::default().read(folder, &local_state)?.ok_or("the restored state is gone")?;
        local_state.record_restored(restored, previous.as_ref())?;
        Ok(Self { local_state, previous })
    }

    /// Lets the next start use the previous state again. The workload must be stopped.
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

/// Proof that a device may be overwritten (SAFE-14), because its whole content has been copied to a file.
pub struct PreservedDevice {
    /// The name of the disk that is to move to the device.
    pub disk: String,
    /// The file with the content.
    pub content_file: PathBuf,
}

/// Copies the content of a device to a file, and enlarges the running guest's `image` to the size of the
/// device. `report_progress` receives the copied and the total bytes.
///
/// # Errors
/// Fails if the guest does not run from the image, if the device is in use or too small, or if the file
/// cannot be written.
pub fn preserve_device(
    name: &str,
    device: &Path,
    image: &Path,
    spare_bytes: impl Fn() -> Result<u64, String>,
    report_progress: impl Fn(u64, u64),
) -> Result<PreservedDevice, String> {
    let domain = Domain::read(name)?;
    let disk = domain
        .iter()
        .flat_map(|domain| &domain.running)
        .flat_map(|guest| &guest.disks)
        .find(|disk| disk.source == DiskSource::File(image.to_owned()));
    let (domain, disk) = domain
        .as_ref()
        .zip(disk)
        .ok_or_else(|| format!("{name} does not run from {} on this host", image.display()))?;

    // `O_EXCL` fails for a device that is mounted, or that another device is stacked on.
    let mut opened =
        File::options().read(true).custom_flags(nix::libc::O_EXCL).open(device).map_err(with_path(device))?;
    let bytes = opened.seek(SeekFrom::End(0)).map_err(with_path(device))?;
    let disk_info = domain.run_virsh(&["domblkinfo", "--device", &disk.target])?;
    match palisade_libvirt::parse_disk_capacity(&disk_info) {
        Some(restored) if restored == bytes => {}
        // QEMU copies only to a device of the same size.
        Some(restored) if restored < bytes => {
            domain.change_disk(&["blockresize", "--path", &disk.target, "--size", &format!("{bytes}B")])?;
        }
        Some(_) | None => {
            return Err(format!("{} is smaller than the restored disk. Enlarge it", device.display()));
        }
    }

    let file = unused_path(&image.with_file_name(file_name_prefix(name, device) + ".before-restore"));
    let created_file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&file)
        .and_then(|_| CreatedFile::from_path(&file))
        .map_err(with_path(&file))?;
    let before_step = |done_bytes| {
        report_progress(done_bytes, bytes);
        spare_bytes()
    };
    copy_device(device, bytes, &file, before_step).inspect_err(|_| drop(created_file.remove(&file)))?;
    Ok(PreservedDevice { disk: disk.target.clone(), content_file: file })
}

/// Copies a device to a sparse file without ever filling the file system, which would pause every guest that
/// has an image there. Before each step, `spare_bytes` receives the bytes copied so far and returns the
/// usable space.
fn copy_device(
    device: &Path,
    bytes: u64,
    file: &Path,
    spare_bytes: impl Fn(u64) -> Result<u64, String>,
) -> Result<(), String> {
    let input = format!("if={}", device.display());
    let output = format!("of={}", file.display());
    let mut done_mib = 0;
    while done_mib << 20 < bytes {
        let step_mib = COPY_STEP_MIB.min(spare_bytes(done_mib << 20)? >> 20);
        if step_mib == 0 {
            return Err(format!(
                "{} has no room for the previous content of {}. Name another directory with --images",
                file.parent().unwrap_or(file).display(),
                device.display()
            ));
        }

        let mut dd = command("dd", &[&input, &output]);
        dd.args([format!("skip={done_mib}"), format!("seek={done_mib}"), format!("count={step_mib}")]);
        dd.args(["bs=1M", "iflag=direct", "conv=sparse,fsync", "status=none"]);
        stdout(&mut dd, Unlimited)?;
        done_mib += step_mib;
        if fs::metadata(file).map_err(with_path(file))?.len() != bytes.min(done_mib << 20) {
            return Err(format!("{} lacks a part of {}", file.display(), device.display()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_of_two_groups_get_different_files() {
        let prefixes = ["/dev/ssd/data", "/dev/hdd/data", "/dev/drbd101"]
            .map(|device| file_name_prefix("vm", Path::new(device)));
        assert_eq!(prefixes, ["vm-ssd-data", "vm-hdd-data", "vm-drbd101"]);
    }

    #[test]
    fn safe_14_the_content_of_a_device_is_kept_whole_or_not_at_all() {
        // Not each /tmp can be read directly.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let [device, file] = ["device", "kept"].map(|name| folder.path().join(name));
        let content = [vec![1; 1 << 20], vec![0; 2 << 20], vec![2; 1 << 20], vec![0; 1536]].concat();
        fs::write(&device, &content).unwrap();
        for spare_mib in [1, 2, 1000] {
            copy_device(&device, content.len() as u64, &file, |_| Ok(spare_mib << 20)).unwrap();
            assert!(fs::read(&file).unwrap() == content, "{spare_mib}");
        }
        assert!(copy_device(&device, 1 << 20, &file, |_| Ok(1000)).unwrap_err().contains("no room"));
        assert!(copy_device(&device, 8 << 20, &file, |_| Ok(1 << 20)).unwrap_err().contains("lacks a part"));
    }
}
