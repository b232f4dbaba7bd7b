//! The part of a restore's plan that `--live` adds: each disk becomes an overlay, and a record hands the rest
//! over to a job.

use std::path::PathBuf;

use palisade_client::format_size;
use palisade_guests::backup::{GuestPlacement, devices, overlay};
use palisade_os::destroy::CreatedFile;
use palisade_os::file;

use super::PlannedRestore;
use crate::backup::live_restore::{FinalPlace, LiveDisk, LiveRestore, ReplacedRecord};
use crate::backup::tool::restic::BackupView;
use crate::job::JobError;
use crate::mounts::resolve_path;
use crate::run::JobRun;
use crate::with_path;

pub(super) struct LivePlan {
    /// Where the job is going to serve the backup.
    pub(super) socket: PathBuf,
    disks: Vec<PlannedOverlay>,
}

struct PlannedOverlay {
    target: String,
    path: PathBuf,
    final_place: Option<FinalPlace>,
}

impl PlannedRestore<'_> {
    /// Whether the guest starts before its disks are copied.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.live_plan.is_some()
    }

    pub(super) fn plan_live(&mut self, run: &JobRun<'_>) -> Result<(), JobError> {
        let stored_bytes = self.tool.stored_disk_bytes(&self.snapshot, run)?;
        let (Some(stored_bytes), Some(placement)) = (stored_bytes, &mut self.guest_placement) else {
            return Err("--live needs the backup of a virtual machine by restic. Use --replace"
                .to_owned()
                .into());
        };
        if !BackupView::is_available() {
            return Err("--live needs fusermount. Install the package fuse3".to_owned().into());
        }
        let mut disks = Vec::new();
        for place in &self.paths {
            let Some(disk) = placement.disk(&place.backup_path).cloned() else { continue };
            let final_place = match disk.format.as_str() {
                _ if place.is_for_device => Some(FinalPlace {
                    device_id: devices::device_id(&disk.path),
                    path: disk.path,
                    is_device: true,
                    ..FinalPlace::default()
                }),
                "raw" => Some(FinalPlace { path: resolve_path(&disk.path), ..FinalPlace::default() }),
                "qcow2" => None,
                format => {
                    let target = disk.target;
                    return Err(format!(
                        "--live needs qcow2 or raw, and disk {target} is {format}. Use --replace"
                    )
                    .into());
                }
            };
            if final_place.is_some() {
                placement.start_from_overlay(&place.backup_path, &place.target);
            }
            disks.push(PlannedOverlay { target: disk.target, path: place.target.clone(), final_place });
        }
        check_xml_file(placement, &disks)?;
        let mut room = 0;
        for place in self.paths.iter().filter(|place| placement.disk(&place.backup_path).is_some()) {
            room = room.max(place.spare_bytes()?);
        }
        if stored_bytes > room {
            self.remarks.push(format!(
                "Warning: the disks may grow to {}, and their storage can spare {}. The copy waits when it is full",
                format_size(stored_bytes),
                format_size(room)
            ));
        }
        self.live_plan = Some(LivePlan { socket: overlay::new_socket_path(&self.backup.host)?, disks });
        Ok(())
    }

    /// The overlays must be in their places.
    pub(super) fn begin_live_restore(&self) -> Result<Option<ReplacedRecord>, String> {
        let (Some(plan), Some(placement)) = (&self.live_plan, &self.guest_placement) else { return Ok(None) };
        let mut disks = Vec::new();
        for planned in &plan.disks {
            disks.push(LiveDisk {
                target: planned.target.clone(),
                overlay: planned.path.clone(),
                overlay_identity: CreatedFile::from_path(&planned.path).map_err(with_path(&planned.path))?,
                final_place: planned.final_place.clone(),
            });
        }
        let record = LiveRestore {
            backup: self.backup.settings.name.clone(),
            workload: placement.guest.workload.clone(),
            domain: placement.guest.domain.clone(),
            repository: self.snapshot.repository.clone(),
            snapshot_id: self.snapshot.stable_id().to_owned(),
            snapshot_time_ms: self.snapshot.time_ms(),
            socket: plan.socket.clone(),
            skips_damaged_data: self.request.skips_damaged_data,
            skipped_damage: None,
            disks,
        };
        record.begin().map(Some)
    }

    /// Only a restore of the whole guest can take the place of an unfinished live restore.
    pub(super) fn check_unfinished_live_restores(&mut self) -> Result<(), String> {
        if self.guest_placement.is_some() && !self.is_whole {
            self.backup
                .check_no_live_restore()
                .map_err(|why| format!("{why}. Wait for it, or leave out --only"))?;
        }
        let replaced = self.replaced_live_restores()?;
        self.remarks.extend(replaced.iter().map(LiveRestore::describe_replacement));
        Ok(())
    }

    /// Ends the earlier live restores of the guest, after this restore has succeeded.
    ///
    /// # Errors
    /// A record cannot be read or removed.
    pub fn end_replaced_live_restores(&self) -> Result<(), String> {
        self.replaced_live_restores()?.iter().try_for_each(LiveRestore::remove)
    }

    fn replaced_live_restores(&self) -> Result<Vec<LiveRestore>, String> {
        if self.guest_placement.is_none() || !self.is_whole {
            return Ok(Vec::new());
        }
        let own_socket = self.live_plan.as_ref().map(|plan| &plan.socket);
        let mut records = self.backup.unfinished_live_restores()?;
        records.retain(|record| Some(&record.socket) != own_socket);
        Ok(records)
    }
}

/// A restore does not change the file of the setting `xml`, so the guest must be able to start from its
/// overlays with that file.
fn check_xml_file(placement: &GuestPlacement, disks: &[PlannedOverlay]) -> Result<(), String> {
    let Some(path) = &placement.guest.xml else { return Ok(()) };
    // With that element, libvirt ignores the backing file that an image names.
    let fixes_backing_chain = file::read_text_or_empty(path)?.contains("<backingStore");
    if fixes_backing_chain || disks.iter().any(|disk| disk.final_place.is_some()) {
        return Err(format!(
            "--live needs {} to have only qcow2 files as disks, without `backingStore`. Use --replace",
            path.display()
        ));
    }
    Ok(())
}
