//! Tracks which parts of a running guest's disks have changed since the last backup, using QEMU's dirty
//! bitmaps (see `bitmaps.rst` in QEMU).
//!
//! Each backup has a unique *token*, which is part of the name of its bitmaps. The bitmaps are not
//! persistent. They therefore work for any kind of disk, but disappear after a restart, migration, snapshot,
//! revert or block copy. A bitmap starts recording shortly before its own backup is taken, and stops shortly
//! after the next backup is taken. It may thus report too many changes, but never too few.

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

/// The number of bytes per bit. At this granularity, the bitmap for 1 TiB takes 128 KiB.
const GRANULARITY: u64 = 1 << 20;

/// The bitmaps that have recorded changes since the last backup.
#[derive(Default)]
pub(crate) struct ChangeBitmaps {
    bitmap: String,
    /// The QEMU block node that has the bitmap, by the target name of its disk.
    nodes: BTreeMap<String, String>,
}

impl ChangeBitmaps {
    /// Creates the bitmaps for the backup with `new_token`, and returns those of the backup with
    /// `last_token`. Other bitmaps of the same `series` of backups are removed. Call this before libvirt's
    /// backup job begins.
    pub(crate) fn track(
        export: &DiskExport<'_>,
        series: &str,
        last_token: &str,
        new_token: &str,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let prefix = format!("palisade-changes-{series}-");
        let mut changes = Self { bitmap: format!("{prefix}{last_token}"), nodes: BTreeMap::new() };
        let nodes = BlockNode::read_all(export.guest_name, run)?;
        // A bitmap misses the writes of another guest to a shared disk, and SCSI commands that are passed
        // through.
        let mut untrackable = GuestDefinition::parse(&export.xml)?.disks;
        untrackable.retain(|disk| disk.copy_obstacle.is_some() && !disk.is_encrypted);

        let mut actions = Vec::new();
        for disk in
            export.disks.iter().filter(|disk| untrackable.iter().all(|other| other.target != disk.target))
        {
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
            let add = json!({ "node": node_name, "name": format!("{prefix}{new_token}"), "granularity": GRANULARITY });
            actions.push(json!({ "type": "block-dirty-bitmap-add", "data": add }));
        }
        run_monitor_command(export.guest_name, "transaction", &json!({ "actions": actions }), run)?;
        Ok(changes)
    }

    /// Returns the byte ranges of `disk` that may have changed, or `None` if all of it has to be read. Call
    /// this while libvirt's backup job runs, because the bitmap is read through the job's NBD server.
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
        // If an error occurs below, QEMU removes this export when the backup job ends.
        let add = json!({ "type": "nbd", "id": id, "name": id, "node-name": node, "bitmaps": [self.bitmap] });
        run_monitor_command(export.guest_name, "block-export-add", &add, run)?;

        let mut changed = Vec::new();
        address.for_each_extent(
            &format!("qemu:dirty-bitmap:{}", self.bitmap),
            *bytes,
            run,
            |range, flags| {
                if flags & DIRTY != 0 {
                    changed.push(range);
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
