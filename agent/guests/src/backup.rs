//! The state of a guest in a backup. It is restored as the folder in which the state is saved, so it is swapped together with the disks.

mod destinations;
pub mod devices;
pub mod disk_ownership;
pub mod overlay;
mod placement;
pub mod preflight;
mod present;
mod state_move;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub use destinations::DiskDestination;
use palisade_core::guest::GuestStateLocation;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::file::{self, Durability, FileAccess};
pub use placement::{GuestPlacement, NEW_FOLDER_HINT, SavedGuest};
pub use state_move::StateMove;

use crate::libvirt::{self, Domain};
use crate::state::seal::SealStatus;
use crate::state::{GuestState, LocalGuestState, RestoredOnHost, StateReader, is_standby_volume};
use crate::{unique_token, with_path};

/// The file with the UEFI variables in a state that is restored to another place.
pub const UEFI_VARIABLES_FILE: &str = "UEFI_VARS.fd";

/// The folder in which the state of a running guest is saved, and the state as libvirt has it now.
///
/// # Errors
/// libvirt does not answer.
pub fn capture_state(name: &str) -> Result<(PathBuf, Vec<u8>), String> {
    let own = LocalGuestState::for_domain(name);
    let folder =
        own.state_location().map_or_else(|| own.unshared_state_folder(), |place| place.folder.into());
    let domain = Domain::read(name)?.ok_or_else(|| format!("libvirt has no guest named {name}"))?;
    let running = domain.running.as_ref().ok_or_else(|| format!("{name} does not run"))?;
    // The backup has the disks of the running guest.
    let guest =
        domain.persistent.as_ref().filter(|lasting| lasting.has_same_disks(running)).unwrap_or(running);
    let mut state = GuestState {
        definition: guest.xml_without_backing_files(),
        snapshots: domain.snapshots(name)?,
        ..GuestState::default()
    };
    state.import_firmware_files(running, SystemTime::UNIX_EPOCH)?;
    let bytes = state.encode()?;
    // Without the seal, a restore asks the operator to trust the backup.
    Ok((folder, own.seal(&bytes).unwrap_or(bytes)))
}

/// The definition of a stopped guest, and its saved state as [`capture_state`] returns it.
///
/// # Errors
/// This host cannot read the state.
pub fn capture_stopped_state(name: &str) -> Result<(String, (PathBuf, Vec<u8>)), String> {
    let own = LocalGuestState::for_domain(name);
    let folder = own.state_location().map(|place| PathBuf::from(place.folder));
    if folder.as_deref().is_some_and(is_standby_volume) {
        return Err(format!(
            "DRBD lets no host read the disks of {name} while it is stopped. Start it first"
        ));
    }
    let (folder, saved) = folder
        .zip(devices::read_current_state(&own)?)
        .ok_or_else(|| format!("this host has no saved state of {name}. Start it first"))?;
    let definition = saved.definition()?.xml_without_backing_files();
    let GuestState { uefi_variables: variables, tpm_files: tpm, snapshots, .. } = saved;
    let state = GuestState {
        definition,
        uefi_variables: variables,
        tpm_files: tpm,
        snapshots,
        ..GuestState::default()
    };
    Ok((saved.definition, (folder, state.encode()?)))
}

/// The definition from which a guest starts next, if this host has its state.
#[must_use]
pub fn saved_definition(name: &str) -> Option<String> {
    let own = LocalGuestState::for_domain(name);
    Some(StateReader::default().read(Path::new(&own.state_location()?.folder), &own).ok()??.definition)
}

/// Makes the new folder `target` from a state in a backup. That folder is to become the state folder of the `placement`, whose disks the
/// definition then names. The restored disks have no snapshots, so the list is left out.
///
/// # Errors
/// The state is damaged, or the folder cannot be written.
pub fn restore_state(
    me: &str,
    placement: &GuestPlacement,
    bytes: &[u8],
    target: &Path,
    came_with_disks: bool,
) -> Result<(), String> {
    let name = &placement.guest.domain;
    let folder = placement.state_folder().ok_or("the backup has changed. Run the command again")?;
    let (own, state) = (LocalGuestState::for_domain(name), GuestState::decode(bytes)?);
    let _lock = own.lock()?;
    let place = match own.state_location() {
        Some(place) => place,
        // After the loss of a whole cluster, the other hosts learn the place from this one.
        None => GuestStateLocation {
            domain: name.clone(),
            folder: folder.display().to_string(),
            series_id: unique_token()?,
        },
    };
    own.record_state_location(&place)?;
    // What is known about the present disks still holds for those that stay at their paths.
    let GuestState {
        disk_identities: identities,
        vouched_shared_disks: same_disks,
        definition: present,
        had_autostart,
        ..
    } = StateReader::default()
        .read(Path::new(&place.folder), &own)
        .ok()
        .flatten()
        .filter(|now| now.seal != SealStatus::Broken)
        .unwrap_or_default();
    let mut saved = placement.adapt_definition(state.definition()?)?;
    // A guest that was renamed since the backup keeps its name. Another guest may have the former one by now.
    let in_libvirt = || Domain::read(name).ok()??.persistent;
    if let Some(present) = GuestDefinition::parse(&present).ok().or_else(in_libvirt)
        && present.uuid == saved.uuid
        && present.name != saved.name
    {
        saved = GuestDefinition::parse(&saved.xml_with_name(&present.name))?;
    }
    let ejected = preflight::missing_media(&saved).into_iter().map(|disk| disk.target.as_str());
    let definition = saved.xml_with_empty_drives(ejected);
    GuestState {
        definition,
        series: place.series_id,
        uefi_variables: state.uefi_variables,
        tpm_files: state.tpm_files,
        was_restored_with_disks: came_with_disks,
        restored_on: Some(RestoredOnHost {
            host: me.to_owned(),
            needs_move_to_devices: placement.needs_move_to_devices,
        }),
        disk_identities: identities,
        vouched_shared_disks: same_disks,
        had_autostart,
        ..GuestState::default()
    }
    .write(target, &own)
}

/// Defines a guest that gets the UEFI variables and the TPM of a state in a backup. That state has been unpacked into `folder`.
///
/// # Errors
/// libvirt rejects the guest, for example because it has one with this name.
pub fn define_clone(name: &str, xml: &str, bytes: &[u8], folder: &Path) -> Result<(), String> {
    let state = GuestState::decode(bytes)?;
    libvirt::define(xml, &folder.join("second-guest.xml"))?;
    let guest = Domain::read_by_name(name)?.and_then(|domain| domain.persistent);
    state.install_firmware_files(
        &guest.ok_or_else(|| format!("libvirt has no guest named {name}"))?,
        folder,
        &LocalGuestState::for_domain(name),
    )
}

/// Makes the new folder `target` with a file for each part of a state in a backup.
///
/// # Errors
/// The state is damaged, or the folder cannot be written.
pub fn unpack_state(bytes: &[u8], target: &Path) -> Result<(), String> {
    let state = GuestState::decode(bytes)?;
    let mut files =
        state.firmware_files(Some(target.join(UEFI_VARIABLES_FILE)), Some(&target.join("tpm")))?;
    files.push((target.join("definition.xml"), state.definition.into_bytes()));
    let numbered = state.snapshots.into_iter().zip(1..);
    files.extend(numbered.map(|(snapshot, number)| {
        (target.join(format!("snapshots/{number}.xml")), snapshot.xml.into_bytes())
    }));
    for (path, content) in files {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path.parent().unwrap_or(target))
            .map_err(with_path(target))?;
        file::replace(&path, &content, FileAccess::Private, Durability::ProcessCrash)
            .map_err(with_path(&path))?;
    }
    Ok(())
}
