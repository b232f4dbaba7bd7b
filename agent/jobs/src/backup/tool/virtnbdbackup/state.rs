//! Saves and restores a guest's *state*: its definition, UEFI variables, TPM and list of snapshots.
//!
//! The state is one file in the chain's folder. A restore treats it as one more path, next to the disks.

use std::fs;
use std::path::{Path, PathBuf};

use palisade_os::file::{self, Durability, FileAccess};

use super::manifest::{BackupManifest, checksum_file};
use super::pending_backup::PendingBackup;
use super::stream::damage_failure;
use super::{VirtNbdBackup, names};
use crate::backup::guest::restore;
use crate::backup::tool::FetchRequest;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

impl PendingBackup {
    /// Writes the state into the chain's `folder`, and records the live folder that it came from.
    pub(super) fn add_state(
        &mut self,
        (state_folder, bytes): (PathBuf, Vec<u8>),
        folder: &Path,
    ) -> Result<(), String> {
        let path = folder.join(names::state_file(self.checkpoint_number));
        self.manifest.state_folder = Some(state_folder);
        file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash).map_err(with_path(&path))
    }
}

impl VirtNbdBackup<'_> {
    pub(super) fn fetch_state(
        &self,
        folder: &Path,
        manifest: &BackupManifest,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let bytes = match fetch.guest_state {
            // Use what was validated when the restore was planned, because the repository may have changed
            // since.
            Some(validated) => validated.to_vec(),
            None if fetch.guest_placement.is_some() => {
                return Err("the backup has changed. Run the command again".to_owned().into());
            }
            None => read(folder, manifest, run)?,
        };
        Ok(restore::restore_guest_state(&bytes, fetch)?)
    }
}

pub(super) fn read(folder: &Path, manifest: &BackupManifest, run: &JobRun<'_>) -> Result<Vec<u8>, JobError> {
    let name = names::state_file(names::parse_domain_xml_number(&manifest.domain_xml_file));
    let path = folder.join(&name);
    manifest.check_checksum(folder, &name, &checksum_file(&path, run)?)?;
    Ok(fs::read(&path).map_err(|error| damage_failure(&path, &error.to_string()))?)
}
