//! Checks that a path in a guest's backup still leads to a disk of that guest (SAFE-14).
//!
//! On another host, or after some time, the same path may name a different disk, which a restore must not
//! overwrite.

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

/// Checks that `device` is still a disk of the guest, before this host restores onto it. The check passes if
/// the guest has no saved state to compare with, as in a cluster that was set up again from scratch.
///
/// # Errors
/// Fails if the device is not a disk of this guest.
pub fn check_device_belongs_to_guest(host_name: &str, guest: GuestSpec, device: &Path) -> Result<(), String> {
    let custody = GuestCustody::new(host_name, guest, std::sync::Arc::default());
    let Some(folder) = custody.local_state.state_location().map(|location| PathBuf::from(location.folder))
    else {
        return Ok(());
    };
    let state = match read_current_state(&custody.local_state) {
        Ok(Some(state)) => state,
        // The state is unreadable because its DRBD volume is lost. The restore command recreates the volumes,
        // and checks the device against those.
        Err(_) if is_standby_volume(&folder) => return Ok(()),
        Ok(None) => return Ok(()),
        Err(error) => return Err(error),
    };

    let name = &custody.guest.domain;
    let mut definition = state.definition()?;
    let path_of = |disk: &GuestDisk| {
        let path = custody.host.path_of(&disk.source).ok().flatten();
        if disk.is_writable { path } else { None }
    };
    let is_the_device = |path: PathBuf| path == device || is_restore_image(name, device, &path);
    definition.disks.retain(|disk| path_of(disk).is_some_and(is_the_device));
    let disk = definition.disks.first_mut().ok_or_else(|| {
        format!(
            "{} is no longer a disk of {name}. Attach it again, or restore with --as DIR",
            device.display()
        )
    })?;
    if let Some(reason) = disk.copy_obstacle {
        return Err(format!("disk {} {reason}. Restore with --as DIR", disk.target));
    }

    // An interrupted restore may be repeated on another host, provided that host has the same device.
    if path_of(disk).is_some_and(|path| path != device) {
        disk.source = DiskSource::Device(device.to_owned());
    }
    let restored_on =
        state.restored_on.map(|restored| RestoredOnHost { needs_move_to_devices: false, ..restored });
    let saved = SavedGuestState { folder, state: GuestState { restored_on, ..state } };
    match custody.disk_mismatch(&definition, &saved) {
        Some(reason) => Err(format!("{name} cannot be restored on this host: {reason}")),
        None => Ok(()),
    }
}

/// Checks that no other guest known to this host uses one of the `paths`. Paths that the guest `name` itself
/// uses are skipped.
///
/// # Errors
/// Fails if another guest uses one of the paths, or if libvirt does not answer.
pub fn check_unused_by_other_guests(name: &str, paths: &[PathBuf]) -> Result<(), String> {
    let host = GuestHost::default();
    let uses = |guest: &GuestDefinition, path: &Path| {
        let mut disks = guest.disks.iter().filter_map(|disk| host.path_of(&disk.source).ok()?);
        disks.any(|disk| file_identity(&disk) == file_identity(path))
    };
    // An unreadable state raises its own alarm, and must not prevent the restore of every other guest.
    let saved = |name: &str| read_current_state(&LocalGuestState::for_domain(name)).ok()??.definition().ok();
    let own_definition = saved(name);
    // A path that cannot be examined may be a disk.
    let needs_check = |path: &&PathBuf| {
        path.try_exists().unwrap_or(true)
            && !path.is_dir()
            && !own_definition.as_ref().is_some_and(|own_definition| uses(own_definition, path))
    };
    let paths_to_check: Vec<&PathBuf> = paths.iter().filter(needs_check).collect();
    let own_name = libvirt_name(name);
    let other_guests = known_guests()?;
    if paths_to_check.is_empty() {
        return Ok(());
    }

    for other in &other_guests {
        let domain = if *other == own_name { None } else { Domain::read_by_name(other)? };
        let in_libvirt = domain.into_iter().flat_map(|domain| [domain.persistent, domain.running]);
        let in_state = if other == name { None } else { saved(other) };
        for guest in in_libvirt.chain([in_state]).flatten() {
            if let Some(path) = paths_to_check.iter().find(|path| uses(&guest, path)) {
                return Err(format!(
                    "{} is now a disk of VM {other}. Give that VM another disk, or restore with --as DIR",
                    path.display()
                ));
            }
        }
    }
    Ok(())
}

/// A value that is equal for all paths of one file or device.
#[derive(PartialEq, Eq)]
enum FileIdentity {
    BlockDevice(u64),
    File { file_system: u64, inode: u64 },
}

fn file_identity(path: &Path) -> Option<FileIdentity> {
    let metadata = fs::metadata(path).ok()?;
    Some(if metadata.file_type().is_block_device() {
        FileIdentity::BlockDevice(metadata.rdev())
    } else {
        FileIdentity::File { file_system: metadata.dev(), inode: metadata.ino() }
    })
}

fn known_guests() -> Result<BTreeSet<String>, String> {
    let mut names = BTreeSet::new();
    for (folder, suffix) in [(DEFINITIONS_FOLDER, ".xml"), (STATUS_FOLDER, ".xml"), (LOCAL_STATE_FOLDER, "")]
    {
        names.extend(
            file::list_names(Path::new(folder))?
                .iter()
                .filter_map(|name| name.strip_suffix(suffix))
                .map(str::to_owned),
        );
    }
    names.remove(palisade_libvirt::trial_start::DOMAIN_NAME);
    Ok(names)
}
