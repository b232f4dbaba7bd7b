//! The UEFI variables and the TPM, on their way between libvirt's folders and the saved state.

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

/// The files of a TPM, without swtpm's lock and its unfinished files.
fn files_in(folder: Option<&Path>) -> Result<Vec<(String, PathBuf)>, ReadError> {
    // What root may not read lies on NFS, where the other hosts have it too.
    let paths = folder.map_or(Ok(Vec::new()), file::list).or_else(ReadError::default_if_denied)?;
    let files = paths.into_iter().filter_map(|path| Some((path.file_name()?.to_str()?.to_owned(), path)));
    Ok(files
        .filter(|(name, path)| !name.starts_with('.') && !name.starts_with("TMP") && !path.is_dir())
        .collect())
}

impl GuestState {
    /// The files that libvirt has on this host for a guest.
    pub(crate) fn firmware_paths(guest: &GuestDefinition) -> Result<Vec<PathBuf>, ReadError> {
        let tpm = files_in(libvirt::tpm_folder(guest).as_deref())?;
        Ok(libvirt::nvram_file(guest).into_iter().chain(tpm.into_iter().map(|(_, path)| path)).collect())
    }

    /// Takes the files of this host that were written after `since`. A missing file changes nothing: libvirt deletes files by itself.
    pub(crate) fn import_firmware_files(
        &mut self,
        guest: &GuestDefinition,
        since: SystemTime,
    ) -> Result<(), ReadError> {
        let read = |path: &Path| -> Result<Option<String>, ReadError> {
            // What root may not read lies on NFS, where the other hosts have it too.
            let bytes = file::read_if_exists(path).or_else(ReadError::default_if_denied)?;
            let is_new = fs::metadata(path).and_then(|file| file.modified()).is_ok_and(|time| time >= since);
            Ok(bytes.filter(|bytes| is_new && !bytes.is_empty()).map(|bytes| STANDARD.encode(bytes)))
        };
        if let Some(path) = libvirt::nvram_file(guest)
            && let Some(variables) = read(&path)?
        {
            self.uefi_variables = Some(variables);
        }
        let mut tpm = BTreeMap::new();
        for (name, path) in files_in(libvirt::tpm_folder(guest).as_deref())? {
            // The files of a TPM are only valid together.
            let Some(content) = read(&path)? else { return Ok(()) };
            tpm.insert(name, content);
        }
        if !tpm.is_empty() {
            self.tpm_files = tpm;
        }
        Ok(())
    }

    /// Each file with its content, for these places of the variables and the TPM.
    pub(crate) fn firmware_files(
        &self,
        variables: Option<PathBuf>,
        tpm: Option<&Path>,
    ) -> Result<Vec<(PathBuf, Vec<u8>)>, String> {
        let of_tpm = tpm.into_iter().flat_map(|folder| {
            self.tpm_files
                .iter()
                .filter(|(name, _)| !name.contains('/'))
                .map(move |(name, content)| (folder.join(name), content))
        });
        let decoded = |(path, content)| {
            Ok((
                path,
                STANDARD.decode(content).map_err(|error| format!("its saved state is damaged: {error}"))?,
            ))
        };
        variables.zip(self.uefi_variables.as_ref()).into_iter().chain(of_tpm).map(decoded).collect()
    }

    /// Why the UEFI variables are not written to the file that the definition names. The state lies in `folder`.
    pub(crate) fn nvram_path_problem(&self, guest: &GuestDefinition, folder: &Path) -> Option<String> {
        let path = libvirt::nvram_file(guest).filter(|_| self.uefi_variables.is_some())?;
        let is_plain = path.is_absolute() && path.iter().all(|name| name != "..");
        let place = path.parent().and_then(|place| place.canonicalize().ok());
        // A user who can write the state can also write the folder of the disks.
        let beside_disks = folder
            .ancestors()
            .nth(2)
            .filter(|_| folder.parent().is_some_and(|above| above.ends_with(super::SHARED_STATE_FOLDER)));
        let is_beside_disks = place.as_ref().is_some_and(|place| {
            Some(place) == beside_disks.and_then(|one| one.canonicalize().ok()).as_ref()
        });
        // A seal proves that the path comes from libvirt on a host of the cluster.
        let is_of_administrator = self.seal != SealStatus::LegacyUnsealed && place.is_some();
        let is_allowed = path.starts_with(libvirt::NVRAM_FOLDER) || is_beside_disks || is_of_administrator;
        (!is_plain || !is_allowed).then(|| {
            format!(
                "its UEFI variables would be written to {}, outside of libvirt's folders. Create that folder, or move the file to {} and correct `nvram` with `virsh edit`",
                path.display(),
                libvirt::NVRAM_FOLDER
            )
        })
    }

    /// Gives the files to this host's libvirt, which sets their owner at the start. The state lies in `folder`.
    pub(crate) fn install_firmware_files(
        &self,
        guest: &GuestDefinition,
        folder: &Path,
        own: &LocalGuestState,
    ) -> Result<(), String> {
        self.nvram_path_problem(guest, folder).map_or(Ok(()), Err)?;
        let tpm = libvirt::tpm_folder(guest);
        let files = self.firmware_files(libvirt::nvram_file(guest), tpm.as_deref())?;
        // A file on shared storage is at least as new as its copy, unless the copy is restored from a backup.
        let is_newest = |path: &Path| {
            self.claim.is_some()
                && folder != own.unshared_state_folder()
                && is_on_shared_storage(path, folder)
        };
        for (path, content) in &files {
            match fs::read(path) {
                Ok(present) if present == *content || (!present.is_empty() && is_newest(path)) => continue,
                Ok(present) if own.has_never_run_here() => {
                    own.set_aside(&path.file_name().unwrap_or_default().to_string_lossy(), &present)?
                }
                // An NFS server may keep root from a file that QEMU can read.
                Err(error) if error.kind() != std::io::ErrorKind::NotFound && is_newest(path) => continue,
                Ok(_) | Err(_) => {}
            }
            let missing: Vec<&Path> =
                path.ancestors().skip(1).take_while(|folder| !folder.exists()).collect();
            for folder in missing.into_iter().rev() {
                // swtpm runs as a user of its own, and has to pass.
                DirBuilder::new()
                    .recursive(true)
                    .create(folder)
                    .and_then(|()| fs::set_permissions(folder, Permissions::from_mode(0o711)))
                    .map_err(with_path(folder))?;
            }
            file::replace(path, content, FileAccess::Private, Durability::ProcessCrash)
                .map_err(with_path(path))?;
        }
        let present = files_in(tpm.as_deref().filter(|_| !self.tpm_files.is_empty()))?;
        let mut outdated =
            present.into_iter().filter(|(name, path)| !self.tpm_files.contains_key(name) && !is_newest(path));
        outdated.try_for_each(|(name, path)| {
            // A TPM of a guest with this UUID may have been here before Palisade.
            let (content, aside) = (fs::read(&path).map_err(with_path(&path))?, own.set_aside_path(&name));
            own.set_aside(&name, &content)?;
            CopiedFile(&aside).remove(&path).map_err(with_path(&path))
        })
    }
}

impl StateReader {
    /// Saves the files of a guest that runs here, if this host holds the claim. Waits for nothing but the storage.
    pub(crate) fn save_firmware_files(&mut self, domain: &str) -> Result<(), String> {
        let own = LocalGuestState::for_domain(domain);
        let Some(place) = own.state_location().filter(|_| libvirt::is_active(domain)) else { return Ok(()) };
        let (folder, _writing) = (Path::new(&place.folder), own.lock_writing()?);
        let Some(mut state) = self.read(folder, &own)? else { return Ok(()) };
        if state.seal == SealStatus::Broken || !own.holds_claim(&state)? {
            return Ok(());
        }
        let before = (state.uefi_variables.clone(), state.tpm_files.clone());
        state.import_firmware_files(&state.definition()?, SystemTime::UNIX_EPOCH)?;
        if (&state.uefi_variables, &state.tpm_files) == (&before.0, &before.1) {
            return Ok(());
        }
        state.update_save_time();
        state.write(folder, &own)
    }
}

/// Whether a file lies on a file system of several hosts, or on the one of the state.
pub(crate) fn is_on_shared_storage(path: &Path, state: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|file| file.dev());
    // A file of which this is not known counts as this host's own.
    host::is_on_shared_fs(path).is_ok_and(|is_shared| is_shared)
        || device(path).is_some_and(|own| Some(own) == device(state))
}
