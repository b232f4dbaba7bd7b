//! Keeps a guest from overwriting the UEFI variables of another guest on this host.
//!
//! libvirt names the file with the variables after the guest, and keeps the path after a rename. A new guest
//! with the former name therefore gets the same path, which is harmless only while the two guests are on
//! different hosts.

use std::path::{Path, PathBuf};

use palisade_client::guest_identity::libvirt_name;
use palisade_libvirt::DEFINITIONS_FOLDER;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::host::is_on_shared_fs;

use super::{GuestCustody, SavedGuestState};
use crate::libvirt::{self, FileSetStamp};
use crate::requirements::reading::is_locked;

/// The latest result of [`GuestCustody::uefi_variables_warning`].
#[derive(Default)]
pub(super) struct CachedUefiWarning {
    /// The stamps of libvirt's folder of definitions and of the guest's file, just before the check.
    stamp: FileSetStamp,
    message: Option<String>,
}

impl GuestCustody {
    /// Returns a message if this guest is defined here, but another guest runs with its file.
    pub(super) fn uefi_variables_conflict(&self, guest: &GuestDefinition) -> Option<String> {
        let path = self.exposed_variables_file(guest)?;
        // QEMU locks the file, so the other guests have to be read only if there is a lock.
        if matches!(libvirt::is_defined(self.name()), Ok(false)) || !is_locked(&path) {
            return None;
        }
        let other = self.find_other_user(libvirt::running_definitions(), guest, &path)?;
        Some(describe_conflict(&other, &path))
    }

    /// Returns a warning if another guest on this host has this guest's file, whether it runs or not. A live
    /// migration to this host would overwrite that file.
    pub(crate) fn uefi_variables_warning(&self, guest: &GuestDefinition) -> Option<String> {
        let path = self.exposed_variables_file(guest)?;
        // A guest leaves its file behind on each host that has run it, so this check is common. It reads the
        // definitions again only if libvirt has changed one.
        let stamp = libvirt::stamp_files([DEFINITIONS_FOLDER.into(), path.clone()]);
        let mut cached = self.uefi_warning.borrow_mut();
        if cached.stamp != stamp {
            let other = self.find_other_user(libvirt::all_definitions(), guest, &path);
            *cached =
                CachedUefiWarning { stamp, message: other.map(|other| describe_conflict(&other, &path)) };
        }
        cached.message.clone()
    }

    /// Installs the saved firmware files, and returns the definition that refers to them. If the guest is new
    /// to this host's libvirt and its path is taken, the guest gets a file of its own.
    pub(super) fn install_firmware_files(
        &self,
        saved: &mut SavedGuestState,
    ) -> Result<GuestDefinition, String> {
        let mut guest = saved.state.definition()?;
        let is_defined = self.uses_libvirt_definition() && libvirt::is_defined(self.name())?;
        if !is_defined
            && let Some(path) = self.exposed_variables_file(&guest)
            && let Some(other) = self.find_other_user(libvirt::all_definitions(), &guest, &path)
        {
            let extension = path.extension().unwrap_or_default().to_string_lossy();
            let own_path = path.with_file_name(format!("{}_VARS.{extension}", saved.state.series));
            guest = GuestDefinition::parse(&guest.xml_with_uefi_variables(&own_path))?;
            // A definition file may leave the path to libvirt, and then cannot be edited.
            if libvirt::nvram_file(&guest).as_ref() == Some(&path) {
                return Err(describe_conflict(&other, &path));
            }
            saved.state.redefine(&guest);
            // Reverting to a snapshot restores the definition that it contains.
            for snapshot in &mut saved.state.snapshots {
                snapshot.xml = snapshot.xml.replace(&*path.to_string_lossy(), &own_path.to_string_lossy());
            }
        }
        saved.state.install_firmware_files(&guest, &saved.folder, &self.local_state)?;
        Ok(guest)
    }

    /// Returns the path of the guest's variables if the guest would overwrite an existing file there. A file
    /// on shared storage is never overwritten, because all hosts use it directly.
    fn exposed_variables_file(&self, guest: &GuestDefinition) -> Option<PathBuf> {
        let path = libvirt::nvram_file(guest)?;
        let is_shared = || is_on_shared_fs(&path).is_ok_and(|is_shared| is_shared);
        if libvirt::is_active(self.name()) || !path.exists() || is_shared() { None } else { Some(path) }
    }

    /// Returns the name of another guest among `candidates` that keeps its variables in `path`.
    fn find_other_user(
        &self,
        mut candidates: impl Iterator<Item = GuestDefinition>,
        guest: &GuestDefinition,
        path: &Path,
    ) -> Option<String> {
        let local_name = libvirt_name(self.name());
        let is_other_user = |other: &GuestDefinition| {
            other.name != guest.name
                && other.name != local_name
                && libvirt::nvram_file(other).as_deref() == Some(path)
        };
        Some(candidates.find(is_other_user)?.name)
    }
}

fn describe_conflict(other_guest: &str, path: &Path) -> String {
    format!(
        "the VM {other_guest} also keeps its UEFI variables in {}. Stop one of the two VMs, copy that file to a new name on its host, and correct `nvram` with `virsh edit`",
        path.display()
    )
}
