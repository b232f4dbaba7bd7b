//! The guest's state in a backup: its definition, UEFI variables, TPM and list of snapshots. It is restored as one more path beside the disks.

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
    /// Adds the state, and the folder in which the guest has it.
    pub(super) fn add_state(
        &mut self,
        (place, bytes): (PathBuf, Vec<u8>),
        folder: &Path,
    ) -> Result<(), String> {
        let path = folder.join(names::state_file(self.checkpoint_number));
        self.manifest.state_folder = Some(place);
        file::replace(&path, &bytes, FileAccess::Private, Durability::ProcessCrash).map_err(with_path(&path))
    }
}

impl VirtNbdBackup<'_> {
    pub(super) fn fetch_state(
        &self,
        folder: &Path,
        point: &BackupManifest,
        fetch: &FetchRequest<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let bytes = match fetch.guest_state {
            // The repository may have changed since the restore was planned.
            Some(checked) => checked.to_vec(),
            None if fetch.guest_placement.is_some() => {
                return Err("the backup has changed. Run the command again".to_owned().into());
            }
            None => read(folder, point, run)?,
        };
        Ok(restore::restore_guest_state(&bytes, fetch)?)
    }
}

pub(super) fn read(folder: &Path, point: &BackupManifest, run: &JobRun<'_>) -> Result<Vec<u8>, JobError> {
    let name = names::state_file(names::parse_domain_xml_number(&point.domain_xml_file));
    let path = folder.join(&name);
    point.check_checksum(folder, &name, &checksum_file(&path, run)?)?;
    Ok(fs::read(&path).map_err(|error| damage_failure(&path, &error.to_string()))?)
}
