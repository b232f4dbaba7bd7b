//! Where a running guest has written since a backup, by a bitmap that has that backup's token in its name (`bitmaps.rst` of QEMU).
//!
//! QEMU keeps such a bitmap only in memory, and only for the open image. So it works for each kind of disk, and is gone after each start,
//! migration, snapshot, revert and block copy. A bitmap begins before the moment of its backup, and ends after the moment of the next one.
//! So it may mark too much, and never too little.

use std::collections::BTreeMap;
use std::ops::Range;

use palisade_libvirt::backup_xml::WritableDisk;
use palisade_libvirt::definition::GuestDefinition;
use serde_json::json;

use super::bitmaps::{BlockNode, run_monitor_command};
use super::export::DiskExport;
use super::nbd::NbdAddress;
use crate::job::JobError;
use crate::run::JobRun;

/// The bytes for which a bit stands. The bitmap of 1 TiB takes 128 KiB.
const GRANULARITY: u64 = 1 << 20;

/// The bitmaps of the last backup.
#[derive(Default)]
pub(crate) struct ChangeBitmaps {
    bitmap: String,
    /// The node that has the bitmap, by the target of its disk.
    nodes: BTreeMap<String, String>,
}

impl ChangeBitmaps {
    /// Begins the bitmaps for the backup with the token `new`, and removes those of this `series` that are not of the `last` one. Call this
    /// before libvirt's job begins.
    pub(crate) fn track(
        export: &DiskExport<'_>,
        series: &str,
        last: &str,
        new: &str,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let prefix = format!("palisade-changes-{series}-");
        let mut changes = Self { bitmap: format!("{prefix}{last}"), nodes: BTreeMap::new() };
        let nodes = BlockNode::read_all(export.guest_name, run)?;
        // Another guest's writes, and SCSI commands that are passed through, reach no bitmap.
        let mut special = GuestDefinition::parse(&export.xml)?.disks;
        special.retain(|disk| disk.copy_obstacle.is_some() && !disk.is_encrypted);
        let mut actions = Vec::new();
        for disk in export.disks.iter().filter(|disk| special.iter().all(|one| one.target != disk.target)) {
            let Some(BlockNode { node_name, dirty_bitmaps, .. }) = BlockNode::find_for_disk(disk, &nodes)
            else {
                continue;
            };
            for bitmap in dirty_bitmaps.iter().filter(|bitmap| bitmap.name.starts_with(&prefix)) {
                if bitmap.name == changes.bitmap && bitmap.recording {
                    changes.nodes.insert(disk.target.clone(), node_name.clone());
                } else {
                    actions.push(json!({ "type": "block-dirty-bitmap-remove", "data": { "node": node_name, "name": bitmap.name } }));
                }
            }
            let add =
                json!({ "node": node_name, "name": format!("{prefix}{new}"), "granularity": GRANULARITY });
            actions.push(json!({ "type": "block-dirty-bitmap-add", "data": add }));
        }
        run_monitor_command(export.guest_name, "transaction", &json!({ "actions": actions }), run)?;
        Ok(changes)
    }

    /// The parts of a disk that may have changed. `None`: all of it. Call this while libvirt's job runs, whose server shows the bitmap.
    pub(crate) fn changed_ranges(
        &self,
        disk: &WritableDisk,
        export: &DiskExport<'_>,
        run: &JobRun<'_>,
    ) -> Result<Option<Vec<Range<u64>>>, JobError> {
        const DIRTY: u64 = 1;
        let Some((node, bytes)) = self.nodes.get(&disk.target).zip(export.disk_sizes.get(&disk.target))
        else {
            return Ok(None);
        };
        let address =
            NbdAddress { export_name: format!("palisade-changes-{}", disk.target), ..export.address(disk)? };
        let id = &address.export_name;
        run_monitor_command(
            export.guest_name,
            "block-dirty-bitmap-disable",
            &json!({ "node": node, "name": self.bitmap }),
            run,
        )?;
        // The end of the job also ends this export.
        let add = json!({ "type": "nbd", "id": id, "name": id, "node-name": node, "bitmaps": [self.bitmap] });
        run_monitor_command(export.guest_name, "block-export-add", &add, run)?;
        let mut changed = Vec::new();
        address.for_each_extent(
            &format!("qemu:dirty-bitmap:{}", self.bitmap),
            *bytes,
            run,
            |part, flags| {
                if flags & DIRTY != 0 {
                    changed.push(part);
                }
            },
        )?;
        run_monitor_command(
            export.guest_name,
            "block-export-del",
            &json!({ "id": id, "mode": "hard" }),
            run,
        )?;
        Ok(Some(changed))
    }
}
