//! The backup that is being made. It is complete only after its files were read back, whatever the tool has said.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use palisade_libvirt::backup_xml;

use super::blocks::BlockMap;
use super::integrity::{self, IntactFiles};
use super::manifest::{BackupManifest, ImageMetadata, checksum_file};
use super::names;
use super::stream::{DiskExtent, LayerReader};
use crate::backup::guest::bitmaps::RunningGuest;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

/// The backup that is to be made.
pub(super) struct PendingBackup {
    pub(super) chain: String,
    /// Of its checkpoint. `None`: it has none, so no increment can follow.
    pub(super) checkpoint_number: Option<u32>,
    /// The backup that it builds on, which is empty for a full one.
    pub(super) manifest: BackupManifest,
    pub(super) blocks: BlockMap,
    /// At least so many bytes of each disk have changed.
    pub(super) changed_bytes: BTreeMap<String, u64>,
}

impl PendingBackup {
    /// Reads the new files, and notes them in the point.
    pub(super) fn read_back(
        &mut self,
        guest: &RunningGuest<'_>,
        folder: &Path,
        intact: &mut IntactFiles,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let point = &mut self.manifest;
        point.domain_xml_file = names::domain_xml_file(self.checkpoint_number);
        let path = folder.join(&point.domain_xml_file);
        let xml = fs::read_to_string(&path).map_err(with_path(&path))?;
        if backup_xml::file_disks_to_save(&xml)?.0 != guest.disks {
            return Err(format!(
                "the backup is incomplete: {} names other disks than the guest has",
                path.display()
            )
            .into());
        }
        let mut sums = BTreeMap::new();
        for disk in &guest.disks {
            let (layer, target) = (names::disk_layer(disk, self.checkpoint_number), &disk.target);
            let (path, bytes) =
                (folder.join(&layer.file_name), guest.disk_sizes.get(target).copied().unwrap_or(0));
            let reader = LayerReader::open(&path, &layer)
                .map_err(|why| why.with_prefix("the backup is incomplete"))?;
            if reader.disk_bytes != bytes
                || self.changed_bytes.get(target).is_some_and(|least| reader.data_bytes < *least)
            {
                return Err(format!(
                    "the backup is incomplete: virtnbdbackup has saved only a part of disk {target}"
                )
                .into());
            }
            let mut progress = integrity::progress_callback(&path, run);
            let sum = reader.read(&mut |piece| {
                if let DiskExtent::Data(offset, data) = piece {
                    self.blocks.record_write(target, offset, data);
                }
                progress()
            })?;
            sums.insert(layer.file_name, sum);
            let live = fs::metadata(&disk.file).map_err(with_path(&disk.file))?;
            let image =
                ImageMetadata { bytes, user: live.uid(), group: live.gid(), mode: live.mode() & 0o777 };
            point.images.insert(target.clone(), image);
            point.disks.insert(target.clone(), disk.file.clone());
        }
        let settings =
            guest.disks.iter().map(|disk| names::image_info_file(&disk.target, self.checkpoint_number));
        let boot_files = backup_xml::boot_files(&xml)
            .into_iter()
            .map(|name| names::boot_file(&name, self.checkpoint_number));
        for name in settings
            .chain(boot_files)
            .chain([point.domain_xml_file.clone(), names::state_file(self.checkpoint_number)])
            .filter(|name| folder.join(name).try_exists().unwrap_or(true))
        {
            sums.insert(name.clone(), checksum_file(&folder.join(name), run)?);
        }
        sums.iter().for_each(|(name, sum)| intact.add(&folder.join(name), sum));
        point.files.extend(sums.keys().cloned());
        point.checksums.extend(sums);
        point.bytes = self.blocks.used_bytes();
        Ok(())
    }
}
