//! The manifest `palisade-N.json`, which Palisade writes once a backup is complete.
//!
//! virtnbdbackup records neither whether a backup is complete nor which files it needs. The manifest does
//! both, and has a checksum for each file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use palisade_client::format_versions::GUEST_REPOSITORY;
use palisade_libvirt::backup_xml::{self, WritableDisk};
use serde::{Deserialize, Serialize};

use super::names;
use super::stream::{DiskLayer, FileChecksum, LayerReader, damage_failure};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// SAFE-12: bounds the work that a damaged manifest can cause. One backup per minute takes two years to get
/// here.
const MAX_CHAIN_LENGTH: u32 = 1 << 20;

/// Describes a complete backup. Manifests of release 0.3.0 lack the fields that have a default.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    pub(super) time: String,
    /// The size of the non-zero data on the disks. Release 0.3.0 stored the size of the full backup instead.
    pub(super) bytes: u64,
    /// The path of each live disk image, keyed by the device name, such as `vda`.
    pub(super) disks: BTreeMap<String, PathBuf>,
    /// The files of the chain that this backup needs. Release 0.3.0 listed all files in the folder.
    pub(super) files: BTreeSet<String>,
    /// The file with the guest's libvirt XML.
    #[serde(rename = "description")]
    pub(super) domain_xml_file: String,
    /// The checksum of each file, keyed by its name.
    #[serde(default)]
    #[serde(rename = "sums")]
    pub(super) checksums: BTreeMap<String, FileChecksum>,
    /// Keyed by the device name of the disk.
    #[serde(default)]
    pub(super) images: BTreeMap<String, ImageMetadata>,
    /// The live folder with the guest's state, or `None` if the backup contains only disks.
    #[serde(default)]
    #[serde(rename = "state")]
    pub(super) state_folder: Option<PathBuf>,
}

/// The size and ownership of a disk image at the time of a backup.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ImageMetadata {
    /// The size of the disk.
    pub(super) bytes: u64,
    pub(super) user: u32,
    pub(super) group: u32,
    pub(super) mode: u32,
}

impl BackupManifest {
    pub(super) fn load(path: &Path) -> Result<Self, JobFailure> {
        let text = fs::read(path).map_err(|error| damage_failure(path, &error.to_string()))?;
        GUEST_REPOSITORY.check_version(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        let manifest = serde_json::from_slice(&text).ok().filter(Self::is_valid);
        manifest.ok_or_else(|| damage_failure(path, "it is not a backup manifest"))
    }

    fn is_valid(&self) -> bool {
        // These names become paths on this host, so they must not lead out of their folders.
        let mut names = self
            .files
            .iter()
            .chain(self.checksums.keys())
            .chain(self.disks.keys())
            .chain([&self.domain_xml_file]);
        names.all(|name| !name.contains('/'))
            && self.disks.values().chain(&self.state_folder).all(|file| is_contained_path(file))
            && !self.disks.is_empty()
            && self.time().is_some()
            && self.number() < MAX_CHAIN_LENGTH
    }

    pub(super) fn time(&self) -> Option<SystemTime> {
        time::parse(&self.time)
    }

    /// Returns the backup's position in its chain. The manifest's file name may have a lower number, if
    /// release 0.3.0 copied the backup to a second repository.
    pub(super) fn number(&self) -> u32 {
        names::parse_domain_xml_number(&self.domain_xml_file).unwrap_or(0)
    }

    /// Reads and verifies the guest's libvirt XML.
    pub(super) fn read_xml(&self, folder: &Path, run: &JobRun<'_>) -> Result<String, JobError> {
        let path = folder.join(&self.domain_xml_file);
        self.check_checksum(folder, &self.domain_xml_file, &checksum_file(&path, run)?)?;
        Ok(fs::read_to_string(&path).map_err(|error| damage_failure(&path, &error.to_string()))?)
    }

    /// Returns the disk `target` from the guest's libvirt XML.
    pub(super) fn read_disk(
        &self,
        folder: &Path,
        target: &str,
        run: &JobRun<'_>,
    ) -> Result<WritableDisk, JobError> {
        let path = folder.join(&self.domain_xml_file);
        let xml = self.read_xml(folder, run)?;
        let disks = backup_xml::file_disks_to_save(&xml).map_err(|error| damage_failure(&path, &error))?.0;
        let disk = disks.into_iter().find(|disk| disk.target == target);
        Ok(disk.ok_or_else(|| damage_failure(&path, &format!("it has no disk {target}")))?)
    }

    /// Returns the files of a disk, oldest first. They are derived from the backup's number, so that a
    /// missing file is noticed and file times do not matter.
    pub(super) fn layers(&self, disk: &WritableDisk) -> Vec<DiskLayer> {
        match names::parse_domain_xml_number(&self.domain_xml_file) {
            Some(last) => (0..=last).map(|number| names::disk_layer(disk, Some(number))).collect(),
            None => vec![names::disk_layer(disk, None)],
        }
    }

    /// Checks that a file exists and has the recorded size, without reading it.
    pub(super) fn check_size(&self, folder: &Path, name: &str) -> Result<(), JobFailure> {
        let path = folder.join(name);
        let actual = fs::metadata(&path).map_err(|error| damage_failure(&path, &error.to_string()))?.len();
        match self.checksums.get(name).filter(|recorded| recorded.bytes != actual) {
            Some(recorded) => {
                Err(damage_failure(&path, &format!("it has {actual} bytes instead of {}", recorded.bytes)))
            }
            None => Ok(()),
        }
    }

    /// Returns the expected SHA-256 of a file. For a backup by release 0.3.0, the first verification stores
    /// it in a separate file.
    pub(super) fn recorded_sha256(&self, folder: &Path, name: &str) -> Option<String> {
        if let Some(checksum) = self.checksums.get(name) {
            return Some(checksum.sha256.clone());
        }
        fs::read_to_string(folder.join(format!("{name}.sha256"))).ok().filter(|sha256| sha256.len() == 64)
    }

    /// Checks that the `actual` checksum of a file matches the recorded one.
    pub(super) fn check_checksum(
        &self,
        folder: &Path,
        name: &str,
        actual: &FileChecksum,
    ) -> Result<(), JobFailure> {
        match self.recorded_sha256(folder, name) {
            Some(recorded) if recorded != actual.sha256 => {
                Err(damage_failure(&folder.join(name), "its checksum has changed"))
            }
            None if !self.checksums.is_empty() => {
                Err(damage_failure(&folder.join(name), "the backup manifest does not list it"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether a saved path is absolute, and cannot escape from the folder into which it is restored.
pub(super) fn is_contained_path(file: &Path) -> bool {
    file.is_absolute() && !file.iter().any(|name| name == "..")
}

pub(super) fn checksum_file(path: &Path, run: &JobRun<'_>) -> Result<FileChecksum, JobError> {
    LayerReader::open_raw(path)?.read(&mut |_| run.pause(std::time::Duration::ZERO))
}
