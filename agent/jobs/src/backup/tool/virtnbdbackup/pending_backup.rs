//! A backup that is being made, and the check that completes it.
//!
//! The exit status of virtnbdbackup is not trusted. A backup counts as complete only after all its new files
//! have been read back, which also yields the checksums for its manifest.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use palisade_libvirt::backup_xml::{self, WritableDisk};

use super::blocks::BlockMap;
use super::integrity::{self, IntactFiles};
use super::manifest::{BackupManifest, ImageMetadata, checksum_file};
use super::names;
use super::stream::{DiskExtent, FileChecksum, LayerReader};
use crate::backup::guest::bitmaps::RunningGuest;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

pub(super) struct PendingBackup {
    pub(super) chain: String,
    /// `None` if the backup has no checkpoint, so that no increment can follow it.
    pub(super) checkpoint_number: Option<u32>,
    /// Starts as the manifest of the previous backup in the chain, or empty for a full backup.
    pub(super) manifest: BackupManifest,
    pub(super) blocks: BlockMap,
    /// A lower bound on the changed bytes of each disk, keyed by its device name.
    pub(super) changed_bytes: BTreeMap<String, u64>,
}

impl PendingBackup {
    /// Reads and checks the new files, and adds them to the manifest.
    pub(super) fn read_back(
        &mut self,
        guest: &RunningGuest<'_>,
        folder: &Path,
        intact: &mut IntactFiles,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        self.manifest.domain_xml_file = names::domain_xml_file(self.checkpoint_number);
        let path = folder.join(&self.manifest.domain_xml_file);
        let xml = fs::read_to_string(&path).map_err(with_path(&path))?;
        if backup_xml::file_disks_to_save(&xml)?.0 != guest.disks {
            return Err(format!(
                "the backup is incomplete: {} does not list the same disks as the VM has",
                path.display()
            )
            .into());
        }

        let mut checksums = BTreeMap::new();
        for disk in &guest.disks {
            let disk_bytes = guest.disk_sizes.get(&disk.target).copied().unwrap_or(0);
            let (name, checksum) = self.read_back_disk(disk, disk_bytes, folder, run)?;
            checksums.insert(name, checksum);
        }

        let image_infos =
            guest.disks.iter().map(|disk| names::image_info_file(&disk.target, self.checkpoint_number));
        let boot_files = backup_xml::boot_files(&xml)
            .into_iter()
            .map(|name| names::boot_file(&name, self.checkpoint_number));
        let xml_and_state =
            [self.manifest.domain_xml_file.clone(), names::state_file(self.checkpoint_number)];
        for name in image_infos.chain(boot_files).chain(xml_and_state) {
            // Some of these files are optional. If it is unclear whether one exists, reading it reports the
            // error.
            let path = folder.join(&name);
            if path.try_exists().unwrap_or(true) {
                checksums.insert(name, checksum_file(&path, run)?);
            }
        }

        for (name, checksum) in checksums {
            intact.add(&folder.join(&name), &checksum);
            self.manifest.files.insert(name.clone());
            self.manifest.checksums.insert(name, checksum);
        }
        self.manifest.bytes = self.blocks.used_bytes();
        Ok(())
    }

    /// Reads the new file of a disk, and updates the block map and the manifest. Returns the file's name and
    /// checksum.
    fn read_back_disk(
        &mut self,
        disk: &WritableDisk,
        disk_bytes: u64,
        folder: &Path,
        run: &JobRun<'_>,
    ) -> Result<(String, FileChecksum), JobError> {
        let target = &disk.target;
        let layer = names::disk_layer(disk, self.checkpoint_number);
        let path = folder.join(&layer.file_name);
        let reader = LayerReader::open(&path, &layer)
            .map_err(|failure| failure.with_prefix("the backup is incomplete"))?;
        let lacks_changes =
            self.changed_bytes.get(target).is_some_and(|changed| reader.data_bytes < *changed);
        if reader.disk_bytes != disk_bytes || lacks_changes {
            return Err(
                format!("the backup is incomplete: virtnbdbackup saved only part of disk {target}").into()
            );
        }

        let mut on_chunk = integrity::progress_callback(&path, run);
        let checksum = reader.read(&mut |extent| {
            if let DiskExtent::Data { offset, data } = extent {
                self.blocks.record_write(target, offset, data);
            }
            on_chunk()
        })?;

        let live = fs::metadata(&disk.file).map_err(with_path(&disk.file))?;
        let image = ImageMetadata {
            bytes: disk_bytes,
            user: live.uid(),
            group: live.gid(),
            mode: live.mode() & 0o777,
        };
        self.manifest.images.insert(target.clone(), image);
        self.manifest.disks.insert(target.clone(), disk.file.clone());
        Ok((layer.file_name, checksum))
    }
}
