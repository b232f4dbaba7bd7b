//! What is checked of a guest's backup before the guest is stopped: that a host has written it, and that it could start here.

use std::path::{Path, PathBuf};

use palisade_client::guests::GuestSpec;
use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};

use super::GuestPlacement;
use super::devices::read_current_state;
use crate::libvirt::VirshError;
use crate::requirements::GuestHost;
use crate::state::{GuestState, LocalGuestState, SHARED_STATE_FOLDER};

/// SAFE-14: checks a backup from a repository without a password. Its `state` and its `paths` count only if a host has sealed them, or if
/// the guest has the same ones now.
///
/// # Errors
/// What only the repository says.
pub fn check_backup_authenticity(
    guest: &GuestSpec,
    state: Option<&[u8]>,
    paths: &[&Path],
) -> Result<(), String> {
    let name = &guest.domain;
    let own = LocalGuestState::for_domain(name);
    // A damaged state is a reason for a restore, and only fails to vouch for the backup.
    let now = read_current_state(&own).unwrap_or_default().map(|state| state.definition);
    let in_file = guest.xml.as_deref().map(palisade_os::file::read_text_or_empty).transpose()?;
    let mut known: Vec<GuestDefinition> =
        now.iter().chain(&in_file).filter_map(|xml| GuestDefinition::parse(xml).ok()).collect();
    if let Some(bytes) = state {
        let saved = GuestState::decode(bytes)?.definition()?;
        if own.is_sealed(bytes) {
            known.push(saved);
        } else if guest.xml.is_none()
            && known.iter().all(|known| known.xml_without_backing_files() != saved.xml)
        {
            return Err(format!(
                "the backup has another definition of {name}, which no present key of this cluster has sealed"
            ));
        }
    }
    let disks = known.iter().flat_map(|known| &known.disks).filter(|disk| disk.is_writable);
    let mut places: Vec<PathBuf> = vec![own.unshared_state_folder()];
    for disk in disks {
        let DiskSource::File(image) = &disk.source else { continue };
        places.extend([image.clone(), image.with_file_name(SHARED_STATE_FOLDER).join(name)]);
    }
    places.extend(own.state_location().map(|place| place.folder.into()).or(guest.configured_state_path()));
    places.extend(guest.storage.iter().map(|storage| storage.join(SHARED_STATE_FOLDER).join(name)));
    match paths.iter().find(|path| places.iter().all(|place| place != *path)) {
        Some(path) => {
            Err(format!("the backup names {}, which is not known as a disk of {name}", path.display()))
        }
        None => Ok(()),
    }
}

/// Checks what the guest of a backup needs besides its disks. Returns what the operator has to know.
///
/// # Errors
/// What this host lacks.
pub fn check_start_requirements(placement: &GuestPlacement, state: &[u8]) -> Result<Vec<String>, String> {
    let guest = &placement.guest;
    // That file is not restored.
    if guest.xml.is_some() {
        return Ok(Vec::new());
    }
    let mut saved = placement.adapt_definition(GuestState::decode(state)?.definition()?)?;
    let ejected: Vec<GuestDisk> = missing_media(&saved).into_iter().cloned().collect();
    saved.disks.retain(|disk| !disk.is_writable && ejected.iter().all(|one| one.target != disk.target));
    let remark = |GuestDisk { target, source, .. }: &GuestDisk| {
        format!("Drive {target} stays empty, because {source} no longer exists.")
    };
    match GuestHost::default().start_obstacle(&guest.domain, &saved, guest.gets_disks_later) {
        Some(obstacle) => Err(obstacle.reason),
        None => Ok(ejected.iter().map(remark).collect()),
    }
}

/// The drives whose medium is gone. A guest seldom needs its installation medium again.
pub(super) fn missing_media(guest: &GuestDefinition) -> Vec<&GuestDisk> {
    let is_gone = |disk: &&GuestDisk| match GuestHost::default().path_of(&disk.source) {
        Ok(path) => {
            path.is_some_and(|path| path.is_absolute() && path.try_exists().is_ok_and(|exists| !exists))
        }
        Err(failure) => matches!(failure, VirshError::Refused(_)),
    };
    guest.disks.iter().filter(|disk| disk.is_removable && !disk.is_writable).filter(is_gone).collect()
}
