//! SAFE-14: whether a path in a guest's backup still leads to a disk of that guest. It may be another disk on this host, or by now.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use palisade_client::guest_identity::libvirt_name;
use palisade_client::guests::GuestSpec;
use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};
use palisade_libvirt::{DEFINITIONS_FOLDER, STATUS_FOLDER};
use palisade_os::file;

use super::devices::{is_restore_image, read_current_state};
use crate::custody::{GuestCustody, SavedGuestState};
use crate::libvirt::Domain;
use crate::requirements::GuestHost;
use crate::state::{GuestState, LOCAL_STATE_FOLDER, LocalGuestState, RestoredOnHost, is_standby_volume};

/// Checks a device before the host `me` restores onto it. A guest without a state is on a rebuilt cluster.
///
/// # Errors
/// The device is not a disk of this guest.
pub fn check_device_belongs_to_guest(me: &str, guest: GuestSpec, device: &Path) -> Result<(), String> {
    let custody = GuestCustody::new(me, guest, std::sync::Arc::default());
    let Some(folder) = custody.local_state.state_location().map(|place| PathBuf::from(place.folder)) else {
        return Ok(());
    };
    let state = match read_current_state(&custody.local_state) {
        Ok(Some(state)) => state,
        // The volumes are lost. The command compares the device with those that it makes.
        Err(_) if is_standby_volume(&folder) => return Ok(()),
        unread => return unread.map(drop),
    };
    let (name, mut definition) = (&custody.guest.domain, state.definition()?);
    let path_of =
        |disk: &GuestDisk| custody.host.path_of(&disk.source).ok().flatten().filter(|_| disk.is_writable);
    let is_it = |path: PathBuf| path == device || is_restore_image(name, device, &path);
    definition.disks.retain(|disk| path_of(disk).is_some_and(is_it));
    let disk = definition.disks.first_mut().ok_or_else(|| {
        format!(
            "{} is no longer a disk of {name}. Attach it again, or restore with --as DIR",
            device.display()
        )
    })?;
    if let Some(why) = disk.copy_obstacle {
        return Err(format!("disk {} {why}. Restore with --as DIR", disk.target));
    }
    // An interrupted restore may be repeated on another host, if that has the same device.
    if path_of(disk).is_some_and(|path| path != device) {
        disk.source = DiskSource::Device(device.to_owned());
    }
    let restored_on = state.restored_on.map(|on| RestoredOnHost { needs_move_to_devices: false, ..on });
    let saved = SavedGuestState { folder, state: GuestState { restored_on, ..state } };
    custody
        .disk_mismatch(&definition, &saved)
        .map_or(Ok(()), |why| Err(format!("{name} cannot be restored on this host: {why}")))
}

/// Checks the paths that the guest with this name does not use now against all other guests that this host knows.
///
/// # Errors
/// Another guest has one of them, or libvirt does not answer.
pub fn check_unused_by_other_guests(name: &str, paths: &[PathBuf]) -> Result<(), String> {
    let host = GuestHost::default();
    let uses = |guest: &GuestDefinition, path: &Path| {
        let mut disks = guest.disks.iter().filter_map(|disk| host.path_of(&disk.source).ok()?);
        disks.any(|disk| file_or_device(&disk) == file_or_device(path))
    };
    // A state that cannot be read has an alarm, and must not prevent the restore of each other guest.
    let saved = |name: &str| read_current_state(&LocalGuestState::for_domain(name)).ok()??.definition().ok();
    let own = saved(name);
    // A path that cannot be examined may be a disk.
    let is_in_doubt = |path: &&PathBuf| {
        path.try_exists().unwrap_or(true)
            && !path.is_dir()
            && !own.as_ref().is_some_and(|own| uses(own, path))
    };
    let in_doubt: Vec<&PathBuf> = paths.iter().filter(is_in_doubt).collect();
    let own_name = libvirt_name(name);
    for other in known_guests()?.iter().filter(|_| !in_doubt.is_empty()) {
        let domain = if *other == own_name { None } else { Domain::read_by_name(other)? };
        let in_libvirt = domain.into_iter().flat_map(|domain| [domain.persistent, domain.running]);
        let in_state = if other == name { None } else { saved(other) };
        for guest in in_libvirt.chain([in_state]).flatten() {
            if let Some(path) = in_doubt.iter().find(|path| uses(&guest, path)) {
                return Err(format!(
                    "{} is now a disk of guest {other}. Give that guest another disk, or restore with --as DIR",
                    path.display()
                ));
            }
        }
    }
    Ok(())
}

/// Equal for all paths of one file or device.
fn file_or_device(path: &Path) -> Option<(u64, Option<u64>)> {
    let found = fs::metadata(path).ok()?;
    Some(if found.file_type().is_block_device() {
        (found.rdev(), None)
    } else {
        (found.dev(), Some(found.ino()))
    })
}

fn known_guests() -> Result<BTreeSet<String>, String> {
    let mut all = BTreeSet::new();
    for (folder, suffix) in [(DEFINITIONS_FOLDER, ".xml"), (STATUS_FOLDER, ".xml"), (LOCAL_STATE_FOLDER, "")]
    {
        all.extend(
            file::list_names(Path::new(folder))?
                .iter()
                .filter_map(|name| name.strip_suffix(suffix))
                .map(str::to_owned),
        );
    }
    all.remove(palisade_libvirt::trial_start::DOMAIN_NAME);
    Ok(all)
}
