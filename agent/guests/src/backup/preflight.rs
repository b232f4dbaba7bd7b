//! Checks a guest's backup before the guest is stopped for a restore: the backup must come from a host of the
//! cluster, and this host must be able to start the restored guest.

use std::path::{Path, PathBuf};

use palisade_client::guests::GuestSpec;
use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};

use super::GuestPlacement;
use super::devices::read_current_state;
use crate::libvirt::VirshError;
use crate::requirements::GuestHost;
use crate::state::{GuestState, LocalGuestState, SHARED_STATE_FOLDER};

/// Authenticates a backup from a repository without a password, which anyone with access could have changed
/// (SAFE-14). The backup's `state` and `paths` are accepted only if a host of the cluster has sealed the
/// state with an HMAC, or if they match the guest's current definition.
///
/// # Errors
/// Fails if the backup contains a definition or a path that nothing else confirms.
pub fn check_backup_authenticity(
    guest: &GuestSpec,
    state: Option<&[u8]>,
    paths: &[&Path],
) -> Result<(), String> {
    let name = &guest.domain;
    let local_state = LocalGuestState::for_domain(name);
    // A damaged state is a common reason for a restore. It is not an error here, but it cannot confirm the
    // backup.
    let current_xml = read_current_state(&local_state).unwrap_or_default().map(|state| state.definition);
    let file_xml = guest.xml.as_deref().map(palisade_os::file::read_text_or_empty).transpose()?;
    let mut trusted: Vec<GuestDefinition> =
        current_xml.iter().chain(&file_xml).filter_map(|xml| GuestDefinition::parse(xml).ok()).collect();
    if let Some(bytes) = state {
        let saved = GuestState::decode(bytes)?.definition()?;
        if local_state.is_sealed(bytes) {
            trusted.push(saved);
        } else if guest.xml.is_none()
            && trusted.iter().all(|definition| definition.xml_without_backing_files() != saved.xml)
        {
            return Err(format!(
                "the backup has a different definition of {name}, which is not sealed with a current key of this cluster"
            ));
        }
    }

    let disks = trusted.iter().flat_map(|definition| &definition.disks).filter(|disk| disk.is_writable);
    let mut trusted_paths: Vec<PathBuf> = vec![local_state.unshared_state_folder()];
    for disk in disks {
        let DiskSource::File(image) = &disk.source else { continue };
        trusted_paths.extend([image.clone(), image.with_file_name(SHARED_STATE_FOLDER).join(name)]);
    }
    trusted_paths.extend(
        local_state.state_location().map(|location| location.folder.into()).or(guest.configured_state_path()),
    );
    trusted_paths.extend(guest.storage.iter().map(|storage| storage.join(SHARED_STATE_FOLDER).join(name)));
    match paths.iter().find(|path| trusted_paths.iter().all(|trusted_path| trusted_path != *path)) {
        Some(path) => {
            Err(format!("the backup refers to {}, which is not a known disk of {name}", path.display()))
        }
        None => Ok(()),
    }
}

/// Checks that this host has what the restored guest needs besides its disks. Returns notes for the operator.
///
/// # Errors
/// Fails with a description of what this host lacks.
pub fn check_start_requirements(placement: &GuestPlacement, state: &[u8]) -> Result<Vec<String>, String> {
    let guest = &placement.guest;
    // A guest with the setting `xml` starts from that file, which the restore does not change.
    if guest.xml.is_some() {
        return Ok(Vec::new());
    }
    let mut saved = placement.adapt_definition(GuestState::decode(state)?.definition()?)?;
    let ejected: Vec<GuestDisk> = missing_media(&saved).into_iter().cloned().collect();
    saved.disks.retain(|disk| !disk.is_writable && ejected.iter().all(|medium| medium.target != disk.target));
    let describe_empty_drive = |GuestDisk { target, source, .. }: &GuestDisk| {
        format!("Drive {target} stays empty, because {source} no longer exists.")
    };
    match GuestHost::default().start_obstacle(&guest.domain, &saved, guest.gets_disks_later) {
        Some(obstacle) => Err(obstacle.reason),
        None => Ok(ejected.iter().map(describe_empty_drive).collect()),
    }
}

/// Returns the drives whose medium no longer exists. These are left empty, because a guest seldom needs its
/// installation medium again.
pub(super) fn missing_media(guest: &GuestDefinition) -> Vec<&GuestDisk> {
    let is_gone = |disk: &&GuestDisk| match GuestHost::default().path_of(&disk.source) {
        Ok(path) => {
            path.is_some_and(|path| path.is_absolute() && path.try_exists().is_ok_and(|exists| !exists))
        }
        Err(error) => matches!(error, VirshError::Refused(_)),
    };
    guest.disks.iter().filter(|disk| disk.is_removable && !disk.is_writable).filter(is_gone).collect()
}
