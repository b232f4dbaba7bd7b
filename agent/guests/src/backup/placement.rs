//! Plans where the disks, the UEFI variables and the state of a guest's backup are restored, and adapts the saved definition to that.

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

/// Ends each message about storage that cannot take a restored guest.
pub const NEW_FOLDER_HINT: &str = "To restore the guest into a directory of your choice, add --to DIR";

/// What a backup says about its guest.
pub struct SavedGuest {
    /// libvirt's XML at the time of the backup.
    pub domain_xml: String,
    /// The disks, with their paths in the backup.
    pub disks: Vec<WritableDisk>,
    /// The path of the state in the backup, and the state. A backup of release 0.3.0 has none.
    pub state: Option<(PathBuf, Vec<u8>)>,
}

impl SavedGuest {
    fn state_folder(&self) -> Option<&Path> {
        self.state.as_ref().map(|(folder, _)| folder.as_path())
    }

    fn saved_disks(&self, definition: &GuestDefinition) -> Result<Vec<SavedDisk>, String> {
        let with_path = |saved: &WritableDisk| {
            let disk = definition.disks.iter().find(|disk| disk.target == saved.target);
            let disk =
                disk.ok_or_else(|| format!("the backup does not describe its disk {}", saved.target))?;
            Ok(SavedDisk { disk: disk.clone(), path: saved.file.clone() })
        };
        self.disks.iter().map(with_path).collect()
    }
}

/// Where the parts of a guest's backup replace the present ones.
pub struct GuestPlacement {
    /// The guest, as the configuration has it.
    pub guest: GuestSpec,
    /// The path in the backup of the only part that is restored. `None`: all parts are restored.
    pub only_path: Option<PathBuf>,
    /// All disks if the state is restored, because its definition names them. Otherwise only the restored ones.
    pub disks: Vec<DiskDestination>,
    /// The path of the state in the backup, and the folder that gets it. `None`: the state is not restored.
    pub state_folders: Option<(PathBuf, PathBuf)>,
    /// Whether the restored definition names images from which the guest has yet to move to its devices.
    pub needs_move_to_devices: bool,
    /// Whether the cluster has never had a state of this guest, as after a rebuild.
    pub is_new_to_cluster: bool,
    /// The present disks that existed when the present state was saved.
    pub disks_seen_by_state: Vec<PathBuf>,
    /// The read-only disks that have moved since the backup.
    moved_read_only_disks: Vec<GuestDisk>,
    /// The file for UEFI variables that the backup has outside of libvirt's folder.
    uefi_variables: Option<PathBuf>,
    /// The inputs and the result of the reading on which this plan rests.
    saved_uuid: Option<String>,
    is_whole: bool,
    present_paths: Vec<Option<PathBuf>>,
}

impl GuestPlacement {
    /// `only` names a disk or the state. With a `new_folder`, the whole guest is restored into that directory.
    ///
    /// # Errors
    /// A disk has no safe destination, or the guest would not start from it.
    pub fn plan(
        guest: GuestSpec,
        saved: &SavedGuest,
        only: Option<&Path>,
        new_folder: Option<&Path>,
    ) -> Result<Self, String> {
        let described = GuestDefinition::parse(&saved.domain_xml)?;
        let saved_disks = saved.saved_disks(&described)?;
        let is_whole = only.is_none() && saved.state.is_some();
        let mut present = PresentGuest::read(&guest, described.uuid.as_deref(), is_whole)?;
        let present_paths = paths_of(&present.disks);
        if only.is_none() {
            present.look_past_restore_images(&guest.domain, &saved_disks);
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
                let needed = saved_disks.iter().filter(|disk| state.is_some() || is_restored(&disk.path));
                needed
                    .map(|disk| {
                        destinations::destination_in_place(disk, &saved_disks, &present.disks, is_whole)
                    })
                    .collect::<Result<_, _>>()?
            }
        };
        for disk in saved_disks.iter().filter(|disk| is_restored(&disk.path)) {
            let now = destinations::matching_disk(disk, &saved_disks, &present.disks);
            check_not_encrypted(disk, now.filter(|_| new_folder.is_none()))?;
        }
        for disk in disks.iter().filter(|disk| is_restored(&disk.saved_path)) {
            check_xml_file_names(&guest, &present, disk, &saved_disks)?;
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
            saved_uuid: described.uuid,
            is_whole,
            present_paths,
        };
        if let Some((saved_folder, bytes)) = state {
            placement.place_state(saved_folder, bytes, &present, new_folder)?;
        }
        Ok(placement)
    }

    /// Chooses the folder that the guest's host would choose for the restored definition, so that the state does not move at the start.
    fn place_state(
        &mut self,
        saved_folder: &Path,
        bytes: &[u8],
        present: &PresentGuest,
        new_folder: Option<&Path>,
    ) -> Result<(), String> {
        let saved = GuestState::decode(bytes)?.definition()?;
        let now = present.definition.as_ref();
        self.moved_read_only_disks = now.map(|now| moved_read_only_disks(&saved, now)).unwrap_or_default();
        // The file `xml` has to name the variables itself.
        self.uefi_variables = uefi_destination(&saved, now, new_folder.filter(|_| self.guest.xml.is_none()));
        let preferred = match new_folder {
            Some(_) => None,
            None => Some(present.state_folder.as_deref().unwrap_or(saved_folder)),
        };
        let custody = GuestCustody::new("", self.guest.clone(), Arc::default());
        let folder = custody.state_folder_for(&self.adapt_definition(saved)?, preferred);
        self.state_folders = Some((saved_folder.to_owned(), folder));
        Ok(())
    }

    /// The folder that gets the state, if the state is restored.
    #[must_use]
    pub fn state_folder(&self) -> Option<&Path> {
        self.state_folders.as_ref().map(|(_, folder)| folder.as_path())
    }

    /// The destination of the disk with this path in the backup.
    #[must_use]
    pub fn disk(&self, saved_path: &Path) -> Option<&DiskDestination> {
        self.disks.iter().find(|disk| disk.saved_path == saved_path)
    }

    /// The file, folder or device that gets this path of the backup.
    #[must_use]
    pub fn live_path<'a>(&'a self, saved_path: &'a Path) -> &'a Path {
        match &self.state_folders {
            Some((saved, folder)) if saved == saved_path => folder,
            Some(_) | None => self.disk(saved_path).map_or(saved_path, |disk| &disk.path),
        }
    }

    /// The directory that must be on the right storage for a [live path](Self::live_path). `None`: Palisade owns that directory.
    #[must_use]
    pub fn storage_folder<'a>(&self, live_path: &'a Path) -> Option<&'a Path> {
        if live_path == LocalGuestState::for_domain(&self.guest.domain).unshared_state_folder() {
            return None;
        }
        let folder = live_path.parent()?;
        if folder.ends_with(SHARED_STATE_FOLDER) { folder.parent() } else { Some(folder) }
    }

    /// Lets the guest start from `image`, from which it later moves to the device of the disk with this path in the backup.
    pub fn start_from_image(&mut self, saved_path: &Path, image: &Path) {
        if let Some(disk) = self.disks.iter_mut().find(|disk| disk.saved_path == saved_path) {
            disk.source = Some(DiskSource::File(image.to_owned()));
            self.needs_move_to_devices = true;
        }
    }

    /// Lets the guest start from a qcow2 overlay, from which it later moves to the raw file or the device of this disk.
    pub fn start_from_overlay(&mut self, saved_path: &Path, overlay: &Path) {
        if let Some(disk) = self.disks.iter_mut().find(|disk| disk.saved_path == saved_path) {
            disk.source = Some(DiskSource::File(overlay.to_owned()));
            "qcow2".clone_into(&mut disk.format);
        }
    }

    /// Checks that no snapshot or block copy has overtaken the plan. Fetching the disks can take hours.
    ///
    /// # Errors
    /// The guest has other disks by now.
    pub fn check_disks_unchanged(&self) -> Result<(), String> {
        let present = PresentGuest::read(&self.guest, self.saved_uuid.as_deref(), self.is_whole)?;
        if paths_of(&present.disks) == self.present_paths {
            return Ok(());
        }
        Err(format!(
            "the disks of {} have changed during the restore. Run the command again",
            self.guest.domain
        ))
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

/// Turns the argument of `--only` into a path of the backup. An unknown name stays as it is, and the caller reports it.
fn resolve_only(
    only: &Path,
    saved: &SavedGuest,
    saved_disks: &[SavedDisk],
    present: &PresentGuest,
) -> Result<PathBuf, String> {
    match destinations::disks_named(only, saved_disks, &present.disks).as_slice() {
        [] if present.state_folder.as_deref() == Some(only) => {
            Ok(saved.state_folder().unwrap_or(only).to_owned())
        }
        [] => Ok(only.to_owned()),
        [path] => Ok(path.to_path_buf()),
        [_, _, ..] => Err(format!(
            "{} is another disk now than in the backup. Name the disk by its target, such as --only vda",
            only.display()
        )),
    }
}

fn check_can_relocate(guest: &GuestSpec, saved: &SavedGuest) -> Result<(), String> {
    if guest.state_setting.as_deref().is_some_and(is_drbd_volume) {
        return Err(format!(
            "{} is replicated by DRBD, so its disks cannot be files. Leave out --to. --replace creates lost volumes again",
            guest.domain
        ));
    }
    if saved.state.is_none() {
        return Err(
            "this backup has only disks, and --to needs the guest's definition too. Restore with --as DIR"
                .to_owned(),
        );
    }
    Ok(())
}

/// A guest whose state has moved has left the paths of the backup, so these are no fallback for a lost definition.
fn check_disks_are_known(
    guest: &GuestSpec,
    saved: &SavedGuest,
    present: &PresentGuest,
) -> Result<(), String> {
    match (&present.definition, present.state_folder.as_deref(), saved.state_folder()) {
        (None, Some(now), Some(then)) if now != then => Err(format!(
            "{} has moved since the backup, and this host cannot read its state in {}. Mount that storage, or run the command on the host that has run the guest last. {NEW_FOLDER_HINT}",
            guest.domain,
            now.display()
        )),
        _ => Ok(()),
    }
}

fn check_not_encrypted(saved: &SavedDisk, now: Option<&PresentDisk>) -> Result<(), String> {
    if saved.disk.is_encrypted || now.is_some_and(|now| now.disk.is_encrypted) {
        return Err(format!(
            "disk {} is encrypted, and a restored image is not. Restore with `--as`, and encrypt the image with `qemu-img convert`",
            saved.disk.target
        ));
    }
    Ok(())
}

/// A restore does not change the file of the setting `xml`, so that file has to name the destination already.
fn check_xml_file_names(
    guest: &GuestSpec,
    present: &PresentGuest,
    destination: &DiskDestination,
    saved_disks: &[SavedDisk],
) -> Result<(), String> {
    let (Some(file), Some(definition)) = (&guest.xml, &present.xml_file) else { return Ok(()) };
    let DiskDestination { target, path, format, .. } = destination;
    let Some(named) = definition.disks.iter().find(|disk| disk.target == *target) else { return Ok(()) };
    let has_same_path = match present::locate(&GuestHost::default(), named).path {
        Some(named_path) => named_path == *path,
        None => saved_disks.iter().any(|saved| saved.path == *path && saved.disk.source == named.source),
    };
    if has_same_path && named.format == *format {
        return Ok(());
    }
    Err(format!(
        "disk {target} would be restored as the {format} image {}, but {} starts the guest from the {} image {}. So the guest would not get the restored data. Correct that file on every host first, or restore with `--as`",
        path.display(),
        file.display(),
        named.format,
        named.source
    ))
}

/// No backup has the data of a read-only disk. If its file is gone, the restored guest uses the one that it has now.
fn moved_read_only_disks(saved: &GuestDefinition, now: &GuestDefinition) -> Vec<GuestDisk> {
    let is_read_only = |disk: &&GuestDisk| !disk.is_writable && !disk.is_removable;
    let is_gone = |disk: &GuestDisk| matches!(&disk.source, DiskSource::File(path) if !path.exists());
    let has_moved = |disk: &&GuestDisk| {
        saved.disks.iter().filter(is_read_only).any(|then| then.target == disk.target && is_gone(then))
    };
    now.disks.iter().filter(is_read_only).filter(has_moved).cloned().collect()
}

/// UEFI variables outside of libvirt's folder usually lie beside the disks, and move with them.
fn uefi_destination(
    saved: &GuestDefinition,
    now: Option<&GuestDefinition>,
    new_folder: Option<&Path>,
) -> Option<PathBuf> {
    let then = saved.uefi_variables.as_ref().filter(|file| !file.starts_with(NVRAM_FOLDER))?;
    let file = now.and_then(|now| now.uefi_variables.as_ref()).unwrap_or(then);
    match new_folder {
        Some(folder) if !file.starts_with(NVRAM_FOLDER) && file.parent() != Some(folder) => {
            Some(unused_path(&folder.join(file.file_name()?)))
        }
        Some(_) | None => Some(file.clone()),
    }
}
