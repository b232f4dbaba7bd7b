//! Copies a guest's *firmware files*, which hold its UEFI variables and its TPM, between libvirt's folders
//! and the saved state.
//!
//! libvirt keeps these files on the local disk by default, so another host would boot the guest without its
//! boot entries and keys. The host that holds the claim on the state *imports* the files whenever they
//! change, and a host that is about to start the guest *installs* them.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::{CopiedFile, OwnershipCheck as _};
use palisade_os::file::{self, Durability, FileAccess, ReadError};
use palisade_os::host;

use super::seal::SealStatus;
use super::{GuestState, LocalGuestState, StateReader};
use crate::{libvirt, with_path};

/// Lists the name and path of each file in a TPM folder, except swtpm's lock and temporary files.
fn list_tpm_files(folder: Option<&Path>) -> Result<Vec<(String, PathBuf)>, ReadError> {
    let Some(folder) = folder else { return Ok(Vec::new()) };
    // A folder that root may not read is on NFS, so the other hosts already have its files.
    let paths = file::list(folder).or_else(ReadError::default_if_denied)?;
    Ok(paths
        .into_iter()
        .filter_map(|path| Some((path.file_name()?.to_str()?.to_owned(), path)))
        .filter(|(name, path)| !name.starts_with('.') && !name.starts_with("TMP") && !path.is_dir())
        .collect())
}

/// Returns the content of a file in Base64, unless the file is missing, empty or older than `since`.
fn read_if_modified_since(path: &Path, since: SystemTime) -> Result<Option<String>, ReadError> {
    // A file that root may not read is on NFS, so the other hosts already have it.
    let bytes = file::read_if_exists(path).or_else(ReadError::default_if_denied)?;
    let is_recent = fs::metadata(path).and_then(|file| file.modified()).is_ok_and(|time| time >= since);
    match bytes {
        Some(bytes) if is_recent && !bytes.is_empty() => Ok(Some(STANDARD.encode(bytes))),
        Some(_) | None => Ok(None),
    }
}

/// Creates the missing parent folders of `path`, such that swtpm's own user can traverse them.
fn create_parent_folders(path: &Path) -> Result<(), String> {
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|folder| !folder.exists()).collect();
    for folder in missing.into_iter().rev() {
        DirBuilder::new().recursive(true).create(folder).map_err(with_path(folder))?;
        fs::set_permissions(folder, Permissions::from_mode(0o711)).map_err(with_path(folder))?;
    }
    Ok(())
}

/// Returns the folder of the disk images, if the state is stored in `DISKS/.palisade/GUEST`.
fn disk_folder_of(state_folder: &Path) -> Option<&Path> {
    state_folder.parent().filter(|parent| parent.ends_with(super::SHARED_STATE_FOLDER))?.parent()
}

impl GuestState {
    /// Returns the paths of the guest's firmware files on this host.
    pub(crate) fn firmware_paths(guest: &GuestDefinition) -> Result<Vec<PathBuf>, ReadError> {
        let tpm = list_tpm_files(libvirt::tpm_folder(guest).as_deref())?;
        Ok(libvirt::nvram_file(guest).into_iter().chain(tpm.into_iter().map(|(_, path)| path)).collect())
    }

    /// Copies the local firmware files that were modified at or after `since` into the state. A missing file
    /// leaves the saved copy as it is, because libvirt sometimes deletes these files by itself.
    pub(crate) fn import_firmware_files(
        &mut self,
        guest: &GuestDefinition,
        since: SystemTime,
    ) -> Result<(), ReadError> {
        if let Some(path) = libvirt::nvram_file(guest)
            && let Some(variables) = read_if_modified_since(&path, since)?
        {
            self.uefi_variables = Some(variables);
        }

        let mut tpm = BTreeMap::new();
        for (name, path) in list_tpm_files(libvirt::tpm_folder(guest).as_deref())? {
            // The files of a TPM are only valid as a set, so either all of them are imported or none.
            let Some(content) = read_if_modified_since(&path, since)? else { return Ok(()) };
            tpm.insert(name, content);
        }
        if !tpm.is_empty() {
            self.tpm_files = tpm;
        }
        Ok(())
    }

    /// Decodes the saved firmware files, and pairs each with its path under the given destinations.
    pub(crate) fn firmware_files(
        &self,
        variables_path: Option<PathBuf>,
        tpm_folder: Option<&Path>,
    ) -> Result<Vec<(PathBuf, Vec<u8>)>, String> {
        let decode = |content: &String| {
            STANDARD.decode(content).map_err(|error| format!("its saved state is damaged: {error}"))
        };
        let mut files = Vec::new();
        if let Some(path) = variables_path
            && let Some(content) = &self.uefi_variables
        {
            files.push((path, decode(content)?));
        }
        if let Some(folder) = tpm_folder {
            // A name with a slash could escape from the folder.
            for (name, content) in self.tpm_files.iter().filter(|(name, _)| !name.contains('/')) {
                files.push((folder.join(name), decode(content)?));
            }
        }
        Ok(files)
    }

    /// Explains why the UEFI variables must not be written to the path in the definition, if that is so.
    /// The file is written as root, so a forged state could otherwise overwrite any file on the host.
    pub(crate) fn nvram_path_problem(&self, guest: &GuestDefinition, state_folder: &Path) -> Option<String> {
        self.uefi_variables.as_ref()?;
        let path = libvirt::nvram_file(guest)?;
        let is_normalized = path.is_absolute() && path.iter().all(|component| component != "..");
        let existing_parent = path.parent().and_then(|parent| parent.canonicalize().ok());

        // A path in the folder of the disks is allowed, because anyone who can forge the state can already
        // write there.
        let is_next_to_disks = existing_parent.is_some()
            && existing_parent == disk_folder_of(state_folder).and_then(|folder| folder.canonicalize().ok());
        // The state's seal, an HMAC with the cluster's key, proves that the path comes from libvirt on a host
        // of the cluster.
        let is_authentic = self.seal != SealStatus::LegacyUnsealed && existing_parent.is_some();
        let is_allowed = path.starts_with(libvirt::NVRAM_FOLDER) || is_next_to_disks || is_authentic;
        if is_normalized && is_allowed {
            return None;
        }
        Some(format!(
            "its UEFI variables would be written to {}, outside libvirt's directories. Create that directory, or move the file to {} and correct `nvram` with `virsh edit`",
            path.display(),
            libvirt::NVRAM_FOLDER
        ))
    }

    /// Writes the saved firmware files to where this host's libvirt expects them. libvirt sets their owner
    /// when it starts the guest.
    pub(crate) fn install_firmware_files(
        &self,
        guest: &GuestDefinition,
        state_folder: &Path,
        local_state: &LocalGuestState,
    ) -> Result<(), String> {
        if let Some(problem) = self.nvram_path_problem(guest, state_folder) {
            return Err(problem);
        }
        let tpm_folder = libvirt::tpm_folder(guest);
        let files = self.firmware_files(libvirt::nvram_file(guest), tpm_folder.as_deref())?;
        // A file on shared storage is at least as new as the saved copy, unless the state comes from a
        // backup.
        let is_authoritative = |path: &Path| {
            self.claim.is_some()
                && state_folder != local_state.unshared_state_folder()
                && is_on_shared_storage(path, state_folder)
        };

        for (path, content) in &files {
            match fs::read(path) {
                Ok(existing) if existing == *content || (!existing.is_empty() && is_authoritative(path)) => {
                    continue;
                }
                Ok(existing) if local_state.has_never_run_here() => {
                    local_state
                        .set_aside(&path.file_name().unwrap_or_default().to_string_lossy(), &existing)?;
                }
                // An NFS server may deny root access to a file that QEMU can read.
                Err(error) if error.kind() != std::io::ErrorKind::NotFound && is_authoritative(path) => {
                    continue;
                }
                Ok(_) | Err(_) => {}
            }
            create_parent_folders(path)?;
            file::replace(path, content, FileAccess::Private, Durability::ProcessCrash)
                .map_err(with_path(path))?;
        }

        if self.tpm_files.is_empty() {
            return Ok(());
        }
        // Remove the files that do not belong to the saved TPM. A copy of each is kept, because this host
        // may have had a TPM for the same UUID before Palisade managed the guest.
        for (name, path) in list_tpm_files(tpm_folder.as_deref())? {
            if self.tpm_files.contains_key(&name) || is_authoritative(&path) {
                continue;
            }
            let content = fs::read(&path).map_err(with_path(&path))?;
            let copy_path = local_state.set_aside_path(&name);
            local_state.set_aside(&name, &content)?;
            CopiedFile(&copy_path).remove(&path).map_err(with_path(&path))?;
        }
        Ok(())
    }
}

impl StateReader {
    /// Saves the firmware files of a guest that runs on this host, provided that this host holds the claim.
    /// This never calls libvirt, so only the storage can delay it.
    pub(crate) fn save_firmware_files(&mut self, domain: &str) -> Result<(), String> {
        let local_state = LocalGuestState::for_domain(domain);
        let Some(location) = local_state.state_location() else { return Ok(()) };
        if !libvirt::is_active(domain) {
            return Ok(());
        }

        let folder = Path::new(&location.folder);
        let _write_lock = local_state.lock_writing()?;
        let Some(mut state) = self.read(folder, &local_state)? else { return Ok(()) };
        if state.seal == SealStatus::Broken || !local_state.holds_claim(&state)? {
            return Ok(());
        }

        let old_variables = state.uefi_variables.clone();
        let old_tpm_files = state.tpm_files.clone();
        state.import_firmware_files(&state.definition()?, SystemTime::UNIX_EPOCH)?;
        if state.uefi_variables == old_variables && state.tpm_files == old_tpm_files {
            return Ok(());
        }
        state.update_save_time();
        state.write(folder, &local_state)
    }
}

/// Whether a file is on a network or cluster file system, or on the same file system as the state. A file
/// that cannot be examined counts as local.
pub(crate) fn is_on_shared_storage(path: &Path, state_folder: &Path) -> bool {
    let device_of = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    host::is_on_shared_fs(path).is_ok_and(|is_shared| is_shared)
        || device_of(path).is_some_and(|device| Some(device) == device_of(state_folder))
}
