//! The restore of a guest whose disks are block devices.
//!
//! The guest starts from restored image files. Then the old content of each device is kept in a file, and libvirt moves the running guest
//! back to the device. Until that has ended, the state names the images, so no host ever starts the guest from half a device.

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

const RESTORED: &str = ".restored";
/// The free space is read again after so many MiB. Only the copy itself shows how much of a device is empty.
const STEP_MIB: u64 = 256;

/// The beginning of the names of the files for a device of a guest.
fn stem(name: &str, device: &Path) -> String {
    let way = device.to_string_lossy();
    format!("{name}{}", way.strip_prefix("/dev").unwrap_or(&way).replace('/', "-"))
}

/// A new file in `folder` for the restored data of a device.
#[must_use]
pub fn restore_image_path(name: &str, device: &Path, folder: &Path) -> PathBuf {
    unused_path(&folder.join(stem(name, device) + RESTORED))
}

/// Whether an interrupted restore has left the guest on this file instead of the device.
pub(crate) fn is_restore_image(name: &str, device: &Path, file: &Path) -> bool {
    file.file_name().is_some_and(|file| file.to_string_lossy().starts_with(&(stem(name, device) + RESTORED)))
}

/// A new folder for the restored state of a guest that has its state on a volume.
#[must_use]
pub fn restored_state_folder(name: &str) -> PathBuf {
    unused_path(&LocalGuestState::for_domain(name).restored_state_path().with_extension(""))
}

/// The guest's present state, if this host can read one.
pub(super) fn read_current_state(own: &LocalGuestState) -> Result<Option<GuestState>, String> {
    let state = own
        .state_location()
        .map(|place| StateReader::default().read(Path::new(&place.folder), own))
        .transpose()?;
    Ok(state.flatten().filter(|state| state.seal != SealStatus::Broken))
}

/// A restored state for a volume of DRBD, which takes no write until the workload starts.
pub struct StagedVolumeState {
    own: LocalGuestState,
    previous: Option<GuestState>,
}

impl StagedVolumeState {
    /// Lets the next start on this host use the state in `folder`. The workload must be stopped.
    ///
    /// # Errors
    /// A state cannot be read or written.
    pub fn stage(name: &str, folder: &Path) -> Result<Self, String> {
        let own = LocalGuestState::for_domain(name);
        let (_lock, previous) = (own.lock()?, read_current_state(&own)?);
        let restored = StateReader::default().read(folder, &own)?.ok_or("the restored state is gone")?;
        own.record_restored(restored, previous.as_ref())?;
        Ok(Self { own, previous })
    }

    /// Lets the next start use the previous state again. The workload must be stopped.
    ///
    /// # Errors
    /// A state cannot be read or written.
    pub fn roll_back(self) -> Result<(), String> {
        let (_lock, now) = (self.own.lock()?, read_current_state(&self.own)?);
        let previous = self.previous.map(|previous| GuestState {
            claim: None,
            was_restored_with_disks: true,
            ..previous
        });
        previous.map_or(Ok(()), |previous| self.own.record_restored(previous, now.as_ref()))
    }
}

/// The WWID or the UUID of a device. `None`: it has none, or is missing.
#[must_use]
pub fn device_id(device: &Path) -> Option<String> {
    match DiskIdentity::of(device, &SharedStorage::Unknown)? {
        DiskIdentity::Device { id, .. } => Some(id),
        DiskIdentity::Shared | DiskIdentity::Content(..) | DiskIdentity::Unknown => None,
    }
}

/// SAFE-14: a device whose whole content is in a file.
pub struct PreservedDevice {
    /// The name of the disk that is to move to the device.
    pub disk: String,
    /// The file with the content.
    pub content_file: PathBuf,
}

/// Keeps the content of a device, and gives the running guest's `image` the size of the device. `report_progress` gets the saved
/// bytes and the total.
///
/// # Errors
/// The guest does not run from the image, the device is in use or too small, or the file cannot be written.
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
    // This fails for a device that is mounted, or that another device lies on.
    let mut opened =
        File::options().read(true).custom_flags(nix::libc::O_EXCL).open(device).map_err(with_path(device))?;
    let bytes = opened.seek(SeekFrom::End(0)).map_err(with_path(device))?;
    match palisade_libvirt::parse_disk_capacity(&domain.run_virsh(&[
        "domblkinfo",
        "--device",
        &disk.target,
    ])?) {
        Some(restored) if restored == bytes => {}
        // QEMU copies only to a device of the same size.
        Some(restored) if restored < bytes => drop(domain.change_disk(&[
            "blockresize",
            "--path",
            &disk.target,
            "--size",
            &format!("{bytes}B"),
        ])?),
        Some(_) | None => {
            return Err(format!("{} is smaller than the restored disk. Enlarge it", device.display()));
        }
    }
    let file = unused_path(&image.with_file_name(stem(name, device) + ".before-restore"));
    let made = File::options()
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
    copy(device, bytes, &file, before_step).inspect_err(|_| drop(made.remove(&file)))?;
    Ok(PreservedDevice { disk: disk.target.clone(), content_file: file })
}

/// The copy never fills the file system, because each guest with an image there would stand still. `spare_bytes` gets the bytes
/// that are done.
fn copy(
    device: &Path,
    bytes: u64,
    file: &Path,
    spare_bytes: impl Fn(u64) -> Result<u64, String>,
) -> Result<(), String> {
    let (from, to) = (format!("if={}", device.display()), format!("of={}", file.display()));
    let mut done_mib = 0;
    while done_mib << 20 < bytes {
        let step_mib = STEP_MIB.min(spare_bytes(done_mib << 20)? >> 20);
        if step_mib == 0 {
            return Err(format!(
                "{} has no room for the previous content of {}. Name another directory with --images",
                file.parent().unwrap_or(file).display(),
                device.display()
            ));
        }
        let (skip, seek, count) =
            (format!("skip={done_mib}"), format!("seek={done_mib}"), format!("count={step_mib}"));
        stdout(
            &mut command(
                "dd",
                &[
                    &from,
                    &to,
                    &skip,
                    &seek,
                    &count,
                    "bs=1M",
                    "iflag=direct",
                    "conv=sparse,fsync",
                    "status=none",
                ],
            ),
            Unlimited,
        )?;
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
        let stems =
            ["/dev/ssd/data", "/dev/hdd/data", "/dev/drbd101"].map(|device| stem("vm", Path::new(device)));
        assert_eq!(stems, ["vm-ssd-data", "vm-hdd-data", "vm-drbd101"]);
    }

    #[test]
    fn safe_14_the_content_of_a_device_is_kept_whole_or_not_at_all() {
        // Not each /tmp can be read directly.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let [device, file] = ["device", "kept"].map(|name| folder.path().join(name));
        let content = [vec![1; 1 << 20], vec![0; 2 << 20], vec![2; 1 << 20], vec![0; 1536]].concat();
        fs::write(&device, &content).unwrap();
        for spare_mib in [1, 2, 1000] {
            copy(&device, content.len() as u64, &file, |_| Ok(spare_mib << 20)).unwrap();
            assert!(fs::read(&file).unwrap() == content, "{spare_mib}");
        }
        assert!(copy(&device, 1 << 20, &file, |_| Ok(1000)).unwrap_err().contains("no room"));
        assert!(copy(&device, 8 << 20, &file, |_| Ok(1 << 20)).unwrap_err().contains("lacks a part"));
    }
}
