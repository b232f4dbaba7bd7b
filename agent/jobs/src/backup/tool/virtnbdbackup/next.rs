//! The backup that is being made. It is complete only after its files were read back, whatever the tool has said.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use palisade_libvirt::backup_xml;

use super::blocks::Blocks;
use super::intact::{self, Intact};
use super::names;
use super::point::{LiveImage, Point, sum_of};
use super::stream::{Piece, Reader};
use crate::backup::guest::bitmaps::Guest;
use crate::job::Stopped;
use crate::run::Run;
use crate::with_path;

/// The backup that is to be made.
pub(super) struct Next {
    pub(super) chain: String,
    /// Of its checkpoint. `None`: it has none, so no increment can follow.
    pub(super) number: Option<u32>,
    /// The backup that it builds on, which is empty for a full one.
    pub(super) point: Point,
    pub(super) blocks: Blocks,
    /// At least so many bytes of each disk have changed.
    pub(super) changed: BTreeMap<String, u64>,
}

impl Next {
    /// Reads the new files, and notes them in the point.
    pub(super) fn read_back(
        &mut self,
        guest: &Guest<'_>,
        folder: &Path,
        intact: &mut Intact,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let point = &mut self.point;
        point.description = names::description(self.number);
        let path = folder.join(&point.description);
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
            let (layer, target) = (names::layer(disk, self.number), &disk.target);
            let (path, bytes) = (folder.join(&layer.name), guest.sizes.get(target).copied().unwrap_or(0));
            let reader =
                Reader::open(&path, &layer).map_err(|why| why.beginning_with("the backup is incomplete"))?;
            if reader.disk_bytes != bytes
                || self.changed.get(target).is_some_and(|least| reader.data_bytes < *least)
            {
                return Err(format!(
                    "the backup is incomplete: virtnbdbackup has saved only a part of disk {target}"
                )
                .into());
            }
            let mut progress = intact::progress(&path, run);
            let sum = reader.read(&mut |piece| {
                if let Piece::Data(offset, data) = piece {
                    self.blocks.write(target, offset, data);
                }
                progress()
            })?;
            sums.insert(layer.name, sum);
            let live = fs::metadata(&disk.file).map_err(with_path(&disk.file))?;
            let image = LiveImage { bytes, user: live.uid(), group: live.gid(), mode: live.mode() & 0o777 };
            point.images.insert(target.clone(), image);
            point.disks.insert(target.clone(), disk.file.clone());
        }
        let settings = guest.disks.iter().map(|disk| names::image_settings(&disk.target, self.number));
        let boot_files =
            backup_xml::boot_files(&xml).into_iter().map(|name| names::boot_file(&name, self.number));
        for name in settings
            .chain(boot_files)
            .chain([point.description.clone(), names::state(self.number)])
            .filter(|name| folder.join(name).try_exists().unwrap_or(true))
        {
            sums.insert(name.clone(), sum_of(&folder.join(name), run)?);
        }
        sums.iter().for_each(|(name, sum)| intact.add(&folder.join(name), sum));
        point.files.extend(sums.keys().cloned());
        point.sums.extend(sums);
        point.bytes = self.blocks.bytes();
        Ok(())
    }
}
