//! The note `palisade-N.json` of a complete backup. virtnbdbackup notes neither whether a backup is complete, nor which files it needs.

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

/// A chain with more backups is not valid (SAFE-12). A backup each minute makes half as many in a year.
const CHAIN_MAX: u32 = 1 << 20;

/// A complete backup. Release 0.3.0 has written the fields without a default.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    pub(super) time: String,
    /// The data on its disks. In release 0.3.0: the size of the full backup.
    pub(super) bytes: u64,
    /// The file of each disk, by its target.
    pub(super) disks: BTreeMap<String, PathBuf>,
    /// The files of the chain that it needs. Release 0.3.0 has listed all files of the folder.
    pub(super) files: BTreeSet<String>,
    /// Which of them is the description of the guest.
    #[serde(rename = "description")]
    pub(super) domain_xml_file: String,
    /// Each file as it was made.
    #[serde(default)]
    #[serde(rename = "sums")]
    pub(super) checksums: BTreeMap<String, FileChecksum>,
    /// By the target of the disk.
    #[serde(default)]
    pub(super) images: BTreeMap<String, ImageMetadata>,
    /// The folder with the guest's state. Absent: the backup has only disks.
    #[serde(default)]
    #[serde(rename = "state")]
    pub(super) state_folder: Option<PathBuf>,
}

/// The image of a disk at the time of a backup.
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
        GUEST_REPOSITORY.check_version(&text).map_err(|newer| format!("{}: {newer}", path.display()))?;
        // Its names become paths on this host.
        let is_sound = |point: &Self| {
            let mut names = point
                .files
                .iter()
                .chain(point.checksums.keys())
                .chain(point.disks.keys())
                .chain([&point.domain_xml_file]);
            names.all(|name| !name.contains('/'))
                && point.disks.values().chain(&point.state_folder).all(|file| is_contained_path(file))
                && !point.disks.is_empty()
                && point.time().is_some()
                && point.number() < CHAIN_MAX
        };
        let point = serde_json::from_slice(&text).ok().filter(is_sound);
        point.ok_or_else(|| damage_failure(path, "it is not the note of a backup"))
    }

    pub(super) fn time(&self) -> Option<SystemTime> {
        time::parse(&self.time)
    }

    /// Its place in the chain. In a second repository of release 0.3.0, the name of its note may have a lower number.
    pub(super) fn number(&self) -> u32 {
        names::parse_domain_xml_number(&self.domain_xml_file).unwrap_or(0)
    }

    /// The description of the guest.
    pub(super) fn read_xml(&self, folder: &Path, run: &JobRun<'_>) -> Result<String, JobError> {
        let path = folder.join(&self.domain_xml_file);
        self.check_checksum(folder, &self.domain_xml_file, &checksum_file(&path, run)?)?;
        Ok(fs::read_to_string(&path).map_err(|error| damage_failure(&path, &error.to_string()))?)
    }

    /// A disk as the description has it.
    pub(super) fn read_disk(
        &self,
        folder: &Path,
        target: &str,
        run: &JobRun<'_>,
    ) -> Result<WritableDisk, JobError> {
        let (path, xml) = (folder.join(&self.domain_xml_file), self.read_xml(folder, run)?);
        let disks = backup_xml::file_disks_to_save(&xml).map_err(|why| damage_failure(&path, &why))?.0;
        let disk = disks.into_iter().find(|disk| disk.target == target);
        Ok(disk.ok_or_else(|| damage_failure(&path, &format!("it has no disk {target}")))?)
    }

    /// The files of a disk in the order of the chain. They follow from the numbers, so that no file can be left out, and no file time counts.
    pub(super) fn layers(&self, disk: &WritableDisk) -> Vec<DiskLayer> {
        let has_checkpoint = names::parse_domain_xml_number(&self.domain_xml_file).is_some();
        (0..=self.number()).map(|number| names::disk_layer(disk, has_checkpoint.then_some(number))).collect()
    }

    /// Whether a file is there with its size. This reads none of it.
    pub(super) fn check_size(&self, folder: &Path, name: &str) -> Result<(), JobFailure> {
        let path = folder.join(name);
        let found = fs::metadata(&path).map_err(|error| damage_failure(&path, &error.to_string()))?.len();
        match self.checksums.get(name).filter(|sum| sum.bytes != found) {
            Some(sum) => {
                Err(damage_failure(&path, &format!("it has {found} bytes instead of {}", sum.bytes)))
            }
            None => Ok(()),
        }
    }

    /// The SHA-256 of a file. Release 0.3.0 has noted it beside the file, within a day.
    pub(super) fn recorded_sha256(&self, folder: &Path, name: &str) -> Option<String> {
        let beside =
            || fs::read_to_string(folder.join(format!("{name}.sha256"))).ok().filter(|sum| sum.len() == 64);
        self.checksums.get(name).map(|sum| sum.sha256.clone()).or_else(beside)
    }

    /// Whether a file is as it was made.
    pub(super) fn check_checksum(
        &self,
        folder: &Path,
        name: &str,
        found: &FileChecksum,
    ) -> Result<(), JobFailure> {
        match self.recorded_sha256(folder, name) {
            Some(noted) if noted != found.sha256 => {
                Err(damage_failure(&folder.join(name), "its checksum has changed"))
            }
            None if !self.checksums.is_empty() => {
                Err(damage_failure(&folder.join(name), "the note of the backup does not name it"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether a path stays below the folder into which it is restored.
pub(super) fn is_contained_path(file: &Path) -> bool {
    file.is_absolute() && !file.iter().any(|name| name == "..")
}

/// Reads a whole file.
pub(super) fn checksum_file(path: &Path, run: &JobRun<'_>) -> Result<FileChecksum, JobError> {
    LayerReader::open_raw(path)?.read(&mut |_| run.pause(std::time::Duration::ZERO))
}
