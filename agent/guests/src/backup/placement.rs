//! Plans where a restore puts a guest's disks, UEFI variables and state, and adapts the saved definition to
//! those locations.
//!
//! A guest is a virtual machine. Its *state* consists of its libvirt definition, UEFI variables, TPM and
//! snapshot list, and is stored in a folder next to its disks. The guest may have moved to other storage
//! since the backup, so the plan compares the *saved* guest in the backup with the *present* guest in the
//! cluster. A *full restore* replaces the state and all disks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use palisade_client::guests::{GuestSpec, is_drbd_volume};
use palisade_libvirt::backup_xml::WritableDisk;
use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};
use palisade_os::destroy::unused_path;

use super::destinations::{self, DiskDestination, PresentDisk, SavedDisk};
use super::present::{self, PresentGuest};
use crate::custody::GuestCustody;
use crate::libvirt::NVRAM_FOLDER;
use crate::requirements::GuestHost;
use crate::state::{GuestState, LocalGuestState, SHARED_STATE_FOLDER};

/// The hint that is appended to an error if the guest's storage is unavailable for a restore.
pub const NEW_FOLDER_HINT: &str = "To restore the VM into a directory of your choice, add --to DIR";

/// The description of a guest in its backup.
pub struct SavedGuest {
    /// libvirt's XML at the time of the backup.
    pub domain_xml: String,
    /// The disks, with their paths in the backup.
    pub disks: Vec<WritableDisk>,
    /// The folder under which the backup lists the guest's state, and the encoded state. Backups made by
    /// release 0.3.0 contain no state.
    pub state: Option<(PathBuf, Vec<u8>)>,
}

impl SavedGuest {
    fn state_folder(&self) -> Option<&Path> {
        self.state.as_ref().map(|(folder, _)| folder.as_path())
    }

    fn saved_disks(&self, definition: &GuestDefinition) -> Result<Vec<SavedDisk>, String> {
        let to_saved_disk = |saved: &WritableDisk| {
            let disk = definition.disks.iter().find(|disk| disk.target == saved.target);
            let disk =
                disk.ok_or_else(|| format!("the backup does not describe its disk {}", saved.target))?;
            Ok(SavedDisk { disk: disk.clone(), path: saved.file.clone() })
        };
        self.disks.iter().map(to_saved_disk).collect()
    }
}

/// The plan for where each part of a guest's backup is restored.
pub struct GuestPlacement {
    /// The guest's configuration.
    pub guest: GuestSpec,
    /// The single disk or state folder to restore, identified by its path in the backup. `None` restores
    /// everything.
    pub only_path: Option<PathBuf>,
    /// The destinations of the restored disks. If the state is restored, the other disks are listed too,
    /// because the restored definition needs a path for every disk.
    pub disks: Vec<DiskDestination>,
    /// The path of the state in the backup, and the folder to which it is restored. `None` if the state is
    /// not restored.
    pub state_folders: Option<(PathBuf, PathBuf)>,
    /// Whether the guest starts from temporary image files, and its disks must then be moved onto block
    /// devices.
    pub needs_move_to_devices: bool,
    /// Whether the cluster has no record of a state for this guest, for example because the cluster was set
    /// up again from scratch.
    pub is_new_to_cluster: bool,
    /// The paths of the present guest's disks that are recorded in its state, and so are known to have
    /// existed.
    pub disks_seen_by_state: Vec<PathBuf>,
    /// The read-only disks that have moved since the backup.
    moved_read_only_disks: Vec<GuestDisk>,
    /// The destination of the UEFI variables, if the saved definition keeps them outside libvirt's folder.
    uefi_variables: Option<PathBuf>,
    /// The guest's UUID in the backup.
    saved_uuid: Option<String>,
    is_full_restore: bool,
    /// The paths of the present guest's disks at the time of planning. [`Self::check_disks_unchanged`]
    /// compares against these.
    present_paths: Vec<Option<PathBuf>>,
}

impl GuestPlacement {
    /// Plans a restore. `only` selects a single disk or the state. With a `new_folder`, the whole guest is
    /// restored into that directory.
    ///
    /// # Errors
    /// Fails if a disk has no safe destination, or if the guest would not start from the restored disk.
    pub fn plan(
        guest: GuestSpec,
        saved: &SavedGuest,
        only: Option<&Path>,
        new_folder: Option<&Path>,
    ) -> Result<Self, String> {
        let saved_definition = GuestDefinition::parse(&saved.domain_xml)?;
        let saved_disks = saved.saved_disks(&saved_definition)?;
        let is_full_restore = only.is_none() && saved.state.is_some();
        let mut present = PresentGuest::read(&guest, saved_definition.uuid.as_deref(), is_full_restore)?;
        let present_paths = paths_of(&present.disks);
        if only.is_none() {
            present.replace_temporary_images(&guest.domain, &saved_disks);
        }

        let only_path = only.map(|only| resolve_only(only, saved, &saved_disks, &present)).transpose()?;
        let is_restored = |path: &Path| only_path.as_deref().is_none_or(|only| only == path);
        let state = saved.state.as_ref().filter(|(folder, _)| is_restored(folder));
        let disks = match new_folder {
            Some(folder) => {
                check_can_relocate(&guest, saved)?;
                let exists = |path: &Path| path.symlink_metadata().is_ok();
                destinations::destinations_in_folder(
                    &guest.domain,
                    &saved_disks,
                    &present.disks,
                    folder,
                    exists,
                )
            }
            None => {
                check_disks_are_known(&guest, saved, &present)?;
                let disks_to_place =
                    saved_disks.iter().filter(|disk| state.is_some() || is_restored(&disk.path));
                disks_to_place
                    .map(|disk| {
                        destinations::destination_in_place(
                            disk,
                            &saved_disks,
                            &present.disks,
                            is_full_restore,
                        )
                    })
                    .collect::<Result<_, _>>()?
            }
        };

        for disk in saved_disks.iter().filter(|disk| is_restored(&disk.path)) {
            let overwritten_disk = if new_folder.is_none() {
                destinations::matching_disk(disk, &saved_disks, &present.disks)
            } else {
                None
            };
            check_not_encrypted(disk, overwritten_disk)?;
        }
        for disk in disks.iter().filter(|disk| is_restored(&disk.saved_path)) {
            check_xml_file_matches_destination(&guest, &present, disk, &saved_disks)?;
            if new_folder.is_none() && present::is_on_detached_storage(&guest.domain, &disk.path) {
                return Err(format!(
                    "the storage of {} is no longer mounted. Mount it again. {NEW_FOLDER_HINT}",
                    disk.path.display()
                ));
            }
        }

        let mut placement = Self {
            guest,
            only_path,
            disks,
            state_folders: None,
            needs_move_to_devices: false,
            is_new_to_cluster: present.state_folder.is_none(),
            disks_seen_by_state: present.disks_seen_by_state(),
            moved_read_only_disks: Vec::new(),
            uefi_variables: None,
            saved_uuid: saved_definition.uuid,
            is_full_restore,
            present_paths,
        };
        if let Some((saved_folder, bytes)) = state {
            placement.plan_state_restore(saved_folder, bytes, &present, new_folder)?;
        }
        Ok(placement)
    }

    /// Plans the destinations of the state and the UEFI variables, and finds the read-only disks that have
    /// moved.
    ///
    /// The state folder is chosen by the same rule that a host applies when it starts the guest. Otherwise
    /// that host would move the restored state to a different folder.
    fn plan_state_restore(
        &mut self,
        saved_folder: &Path,
        bytes: &[u8],
        present: &PresentGuest,
        new_folder: Option<&Path>,
    ) -> Result<(), String> {
        let saved = GuestState::decode(bytes)?.definition()?;
        let current = present.definition.as_ref();
        self.moved_read_only_disks =
            current.map(|current| moved_read_only_disks(&saved, current)).unwrap_or_default();
        // A guest with the setting `xml` is defined by an administrator's XML file, which a restore never
        // edits. That file determines the path of the UEFI variables, so they cannot move to `new_folder`.
        let uefi_folder = if self.guest.xml.is_none() { new_folder } else { None };
        self.uefi_variables = uefi_destination(&saved, current, uefi_folder);
        let preferred_folder = match new_folder {
            Some(_) => None,
            None => Some(present.state_folder.as_deref().unwrap_or(saved_folder)),
        };
        let custody = GuestCustody::new("", self.guest.clone(), Arc::default());
        let folder = custody.state_folder_for(&self.adapt_definition(saved)?, preferred_folder);
        self.state_folders = Some((saved_folder.to_owned(), folder));
        Ok(())
    }

    /// The folder to which the state is restored, if it is restored.
    #[must_use]
    pub fn state_folder(&self) -> Option<&Path> {
        self.state_folders.as_ref().map(|(_, folder)| folder.as_path())
    }

    /// The destination of the disk with this path in the backup.
    #[must_use]
    pub fn disk(&self, saved_path: &Path) -> Option<&DiskDestination> {
        self.disks.iter().find(|disk| disk.saved_path == saved_path)
    }

    /// Maps a path in the backup to its *live path*: the file, folder or device to which it is restored.
    #[must_use]
    pub fn live_path<'a>(&'a self, saved_path: &'a Path) -> &'a Path {
        match &self.state_folders {
            Some((saved, folder)) if saved == saved_path => folder,
            Some(_) | None => self.disk(saved_path).map_or(saved_path, |disk| &disk.path),
        }
    }

    /// Returns the directory that must be available before anything is restored to `live_path`. Returns
    /// `None` if `live_path` is the guest's state folder on this host's local disk, which is always
    /// available.
    #[must_use]
    pub fn storage_folder<'a>(&self, live_path: &'a Path) -> Option<&'a Path> {
        if live_path == LocalGuestState::for_domain(&self.guest.domain).unshared_state_folder() {
            return None;
        }
        let folder = live_path.parent()?;
        if folder.ends_with(SHARED_STATE_FOLDER) { folder.parent() } else { Some(folder) }
    }

    /// Makes the guest start from the temporary file `image` instead of the block device to which
    /// `saved_path` is restored. The caller moves the disk onto that device once the guest is running.
    pub fn start_from_image(&mut self, saved_path: &Path, image: &Path) {
        if let Some(disk) = self.disks.iter_mut().find(|disk| disk.saved_path == saved_path) {
            disk.source = Some(DiskSource::File(image.to_owned()));
            self.needs_move_to_devices = true;
        }
    }

    /// Makes the guest start from a qcow2 `overlay` instead of the raw file or device to which `saved_path`
    /// is restored. The caller moves the disk to that file or device once the guest is running.
    pub fn start_from_overlay(&mut self, saved_path: &Path, overlay: &Path) {
        if let Some(disk) = self.disks.iter_mut().find(|disk| disk.saved_path == saved_path) {
            disk.source = Some(DiskSource::File(overlay.to_owned()));
            "qcow2".clone_into(&mut disk.format);
        }
    }

    /// Checks that the guest's disks still have the paths that they had when the restore was planned.
    /// Fetching a backup can take hours, during which a snapshot or a block copy may change those paths.
    ///
    /// # Errors
    /// Fails if the paths have changed.
    pub fn check_disks_unchanged(&self) -> Result<(), String> {
        let present = PresentGuest::read(&self.guest, self.saved_uuid.as_deref(), self.is_full_restore)?;
        if paths_of(&present.disks) == self.present_paths {
            return Ok(());
        }
        Err(format!("the disks of {} changed during the restore. Run the command again", self.guest.domain))
    }

    /// Writes the planned paths and formats into a saved definition.
    pub(super) fn adapt_definition(
        &self,
        mut definition: GuestDefinition,
    ) -> Result<GuestDefinition, String> {
        let restored =
            self.disks.iter().filter_map(|disk| Some((&disk.target, disk.source.as_ref()?, &disk.format)));
        let read_only =
            self.moved_read_only_disks.iter().map(|disk| (&disk.target, &disk.source, &disk.format));
        for (target, source, format) in restored.chain(read_only) {
            definition = GuestDefinition::parse(&definition.xml_with_disk(target, source, format))?;
        }
        match &self.uefi_variables {
            Some(file) => GuestDefinition::parse(&definition.xml_with_uefi_variables(file)),
            None => Ok(definition),
        }
    }
}

fn paths_of(disks: &[PresentDisk]) -> Vec<Option<PathBuf>> {
    disks.iter().map(|disk| disk.path.clone()).collect()
}

/// Resolves the argument of `--only` to a path in the backup. An argument that matches nothing is returned
/// unchanged, so that the caller can report it.
fn resolve_only(
    only: &Path,
    saved: &SavedGuest,
    saved_disks: &[SavedDisk],
    present: &PresentGuest,
) -> Result<PathBuf, String> {
    match destinations::disks_matching(only, saved_disks, &present.disks).as_slice() {
        [] if present.state_folder.as_deref() == Some(only) => {
            Ok(saved.state_folder().unwrap_or(only).to_owned())
        }
        [] => Ok(only.to_owned()),
        [path] => Ok(path.to_path_buf()),
        [_, _, ..] => Err(format!(
            "{} is no longer the disk that was backed up. Specify the disk by its target, such as --only vda",
            only.display()
        )),
    }
}

/// Checks that the guest can be restored into a different directory.
fn check_can_relocate(guest: &GuestSpec, saved: &SavedGuest) -> Result<(), String> {
    if guest.state_setting.as_deref().is_some_and(is_drbd_volume) {
        return Err(format!(
            "{} is replicated by DRBD, so its disks cannot be files. Omit --to. With --replace, lost volumes are recreated",
            guest.domain
        ));
    }
    if saved.state.is_none() {
        return Err(
            "this backup has only disks, and --to needs the VM's definition too. Restore with --as DIR"
                .to_owned(),
        );
    }
    Ok(())
}

/// Fails if the guest's state has moved since the backup and this host cannot read the present definition.
/// The disks have then probably moved too, so restoring to the paths in the backup would write to the wrong
/// files.
fn check_disks_are_known(
    guest: &GuestSpec,
    saved: &SavedGuest,
    present: &PresentGuest,
) -> Result<(), String> {
    match (&present.definition, present.state_folder.as_deref(), saved.state_folder()) {
        (None, Some(current), Some(original)) if current != original => Err(format!(
            "{} has moved since the backup, and this host cannot read its state in {}. Mount that storage, or run the command on the host that last ran the VM. {NEW_FOLDER_HINT}",
            guest.domain,
            current.display()
        )),
        _ => Ok(()),
    }
}

fn check_not_encrypted(saved: &SavedDisk, current: Option<&PresentDisk>) -> Result<(), String> {
    if saved.disk.is_encrypted || current.is_some_and(|current| current.disk.is_encrypted) {
        return Err(format!(
            "disk {} is encrypted, and a restored image is not. Restore with `--as`, and encrypt the image with `qemu-img convert`",
            saved.disk.target
        ));
    }
    Ok(())
}

/// For a guest that is defined by an administrator's XML file (the setting `xml`), checks that this file
/// already has the path and format of `destination`. A restore never edits the file, so the guest would
/// otherwise start without the restored data.
fn check_xml_file_matches_destination(
    guest: &GuestSpec,
    present: &PresentGuest,
    destination: &DiskDestination,
    saved_disks: &[SavedDisk],
) -> Result<(), String> {
    let (Some(file), Some(definition)) = (&guest.xml, &present.xml_file) else { return Ok(()) };
    let DiskDestination { target, path, format, .. } = destination;
    let Some(xml_disk) = definition.disks.iter().find(|disk| disk.target == *target) else { return Ok(()) };
    let has_same_path = match present::locate(&GuestHost::default(), xml_disk).path {
        Some(xml_path) => xml_path == *path,
        None => saved_disks.iter().any(|saved| saved.path == *path && saved.disk.source == xml_disk.source),
    };
    if has_same_path && xml_disk.format == *format {
        return Ok(());
    }
    Err(format!(
        "disk {target} would be restored as the {format} image {}, but {} starts the VM from the {} image {}. So the VM would not get the restored data. Correct that file on every host first, or restore with `--as`",
        path.display(),
        file.display(),
        xml_disk.format,
        xml_disk.source
    ))
}

/// Returns the read-only disks of the `current` definition whose file in the `saved` definition no longer
/// exists. A backup does not include read-only disks, so the restored guest has to use them at their new
/// locations.
fn moved_read_only_disks(saved: &GuestDefinition, current: &GuestDefinition) -> Vec<GuestDisk> {
    let is_read_only = |disk: &&GuestDisk| !disk.is_writable && !disk.is_removable;
    let is_gone = |disk: &GuestDisk| matches!(&disk.source, DiskSource::File(path) if !path.exists());
    let has_moved = |disk: &&GuestDisk| {
        saved
            .disks
            .iter()
            .filter(is_read_only)
            .any(|original| original.target == disk.target && is_gone(original))
    };
    current.disks.iter().filter(is_read_only).filter(has_moved).cloned().collect()
}

/// Returns the file to which the UEFI variables are restored, or `None` if the saved definition has no custom
/// path for them. A custom path is usually next to the disks, so the file follows the disks to `new_folder`.
fn uefi_destination(
    saved: &GuestDefinition,
    current: Option<&GuestDefinition>,
    new_folder: Option<&Path>,
) -> Option<PathBuf> {
    let original = saved.uefi_variables.as_ref().filter(|file| !file.starts_with(NVRAM_FOLDER))?;
    let file = current.and_then(|current| current.uefi_variables.as_ref()).unwrap_or(original);
    match new_folder {
        Some(folder) if !file.starts_with(NVRAM_FOLDER) && file.parent() != Some(folder) => {
            Some(unused_path(&folder.join(file.file_name()?)))
        }
        Some(_) | None => Some(file.clone()),
    }
}
