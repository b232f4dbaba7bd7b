//! Finds the current locations of a guest's disks and saved state, which may differ from those in a backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use palisade_client::guests::GuestSpec;
use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};
use palisade_os::file;

use super::destinations::{PresentDisk, SavedDisk};
use super::devices::is_restore_image;
use super::overlay::raw_file_of;
use crate::custody::GuestCustody;
use crate::image_staleness::DiskImage;
use crate::libvirt::{self, Domain};
use crate::requirements::GuestHost;

/// What this host knows about a guest that is to be restored.
#[derive(Default)]
pub(super) struct PresentGuest {
    /// The guest's definition. `None` if neither a saved state nor this host's libvirt has one.
    pub(super) definition: Option<GuestDefinition>,
    /// The content of the file that the setting `xml` names.
    pub(super) xml_file: Option<GuestDefinition>,
    pub(super) disks: Vec<PresentDisk>,
    /// The recorded folder of the state, which may no longer exist. `None` if the cluster has no record of
    /// the guest.
    pub(super) state_folder: Option<PathBuf>,
    /// The sources of the disks that existed when the state was saved, or at an earlier save.
    identified_sources: Vec<PathBuf>,
}

impl PresentGuest {
    /// Reads the guest's current definition and disks. `saved_uuid` is the UUID in the backup.
    ///
    /// A full restore also replaces the definition, so it targets the disks of the running guest. A partial
    /// restore targets the disks that the guest will use at its next start.
    pub(super) fn read(
        guest: &GuestSpec,
        saved_uuid: Option<&str>,
        is_full_restore: bool,
    ) -> Result<Self, String> {
        let mut custody = GuestCustody::new("", guest.clone(), Arc::default());
        let _lock = custody.local_state.lock()?;
        // A damaged state is a reason for a restore, and must not prevent it.
        let stored = custody.read_saved_state().unwrap_or_default();
        let state = stored.as_ref().map(|stored| &stored.state);
        let in_state = state.and_then(|state| state.definition().ok());
        let mut xml_file = None;
        let definition = match &guest.xml {
            Some(path) if file::exists(path)? => {
                let add_hint = |error| format!("{error}. Correct that first, or restore with --as DIR");
                xml_file = custody.read_xml_file().map_err(add_hint)?.map(|file| file.definition);
                custody.next_definition(state).ok().or_else(|| xml_file.clone())
            }
            Some(_) => in_state,
            None => {
                let in_libvirt = definition_in_libvirt(&guest.domain, is_full_restore);
                if custody.holds_claim(stored.as_ref())? {
                    in_libvirt.or(in_state)
                } else {
                    // Without a state, only the UUID distinguishes the guest from another one with the same
                    // name.
                    in_state.or(in_libvirt.filter(|definition| definition.uuid.as_deref() == saved_uuid))
                }
            }
        };
        let writable_disks =
            definition.iter().flat_map(|definition| &definition.disks).filter(|disk| disk.is_writable);
        Ok(Self {
            disks: writable_disks.map(|disk| locate(&custody.host, disk)).collect(),
            definition,
            xml_file,
            state_folder: custody.local_state.state_location().map(|location| location.folder.into()),
            identified_sources: state
                .iter()
                .flat_map(|state| state.disk_identities.keys())
                .map(PathBuf::from)
                .collect(),
        })
    }

    /// Returns the paths of the disks whose identity is recorded in the state, and which are therefore known
    /// to have existed. A state that was recreated while the storage was unmounted has no record of the disks
    /// on that storage.
    pub(super) fn disks_seen_by_state(&self) -> Vec<PathBuf> {
        let is_seen = |current: &&PresentDisk| {
            self.identified_sources.contains(&current.disk.source.to_string().into())
        };
        self.disks.iter().filter(is_seen).filter_map(|current| current.path.clone()).collect()
    }

    /// Replaces each temporary image in `self.disks` with the device or raw file that it stands in for. An
    /// interrupted restore leaves the guest on such images.
    pub(super) fn replace_temporary_images(&mut self, name: &str, saved: &[SavedDisk]) {
        for current in &mut self.disks {
            let Some(image) = &current.path else { continue };
            let mut devices = self.identified_sources.iter().chain(saved.iter().map(|disk| &disk.path));
            if let Some(device) = devices.find(|device| is_restore_image(name, device, image)) {
                current.disk.source = DiskSource::Device(device.clone());
                current.path = Some(device.clone());
            } else if let Some(raw_file) = raw_file_of(image) {
                current.disk.source = DiskSource::File(raw_file.clone());
                "raw".clone_into(&mut current.disk.format);
                current.path = Some(raw_file);
            }
        }
    }
}

fn definition_in_libvirt(domain: &str, prefers_running: bool) -> Option<GuestDefinition> {
    // A restore also works while libvirt is down. The saved state then has the same definition.
    let Domain { persistent, running, .. } = Domain::read(domain).ok()??;
    if prefers_running { running.or(persistent) } else { persistent.or(running) }
}

pub(super) fn locate(host: &GuestHost, disk: &GuestDisk) -> PresentDisk {
    let path = host.path_of(&disk.source).ok().flatten().filter(|path| path.is_absolute());
    let mut backing_chain = disk.backing_files.clone();
    if let Some(path) = &path {
        let image = DiskImage { path: path.clone(), is_qcow2: disk.format == "qcow2" && path.is_file() };
        backing_chain.extend(image.backing_chain());
    }
    PresentDisk { disk: disk.clone(), path, backing_chain }
}

/// Whether the running guest has an image open that is no longer reachable by its path, although it was not
/// deleted. This happens after `umount --lazy`. The directory of `path` is then a bare mount point, even if
/// files were written to it since.
pub(super) fn is_on_detached_storage(domain: &str, path: &Path) -> bool {
    let Some(pid) = libvirt::qemu_pid(domain) else { return false };
    if path.exists() {
        return false;
    }
    // The process may have ended meanwhile.
    let descriptors = file::list(Path::new(&format!("/proc/{pid}/fd"))).unwrap_or_default();
    let mut open_files = descriptors.iter().filter_map(|descriptor| file::link_target(descriptor).ok()?);
    // The kernel appends " (deleted)" to the name of a deleted file.
    open_files.any(|open| open.file_name() == path.file_name() && !open.exists())
}
