//! Plans and begins a live restore (`--live`), in which a guest starts before its disks are copied.
//!
//! Each disk is restored as an *overlay*: an empty qcow2 image that reads from the backup. A stored record
//! then hands the copying over to the job in [`crate::backup::live_restore`].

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
    /// The socket on which the job will serve the backup.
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
            return Err("--live needs a restic backup of a VM. Use --replace".to_owned().into());
        };
        if !BackupView::is_available() {
            return Err("--live needs fusermount. Install the package fuse3".to_owned().into());
        }

        let mut disks = Vec::new();
        for restored in &self.paths {
            let Some(disk) = placement.disk(&restored.backup_path).cloned() else { continue };
            let final_place = match disk.format.as_str() {
                _ if restored.is_for_device => Some(FinalPlace {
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
                placement.start_from_overlay(&restored.backup_path, &restored.target);
            }
            disks.push(PlannedOverlay { target: disk.target, path: restored.target.clone(), final_place });
        }
        check_xml_file(placement, &disks)?;

        let mut spare_bytes = 0;
        for restored in self.paths.iter().filter(|restored| placement.disk(&restored.backup_path).is_some()) {
            spare_bytes = spare_bytes.max(restored.spare_bytes()?);
        }
        if stored_bytes > spare_bytes {
            self.remarks.push(format!(
                "Warning: the disks may grow to {}, and their storage has {} available. The copy waits when it is full",
                format_size(stored_bytes),
                format_size(spare_bytes)
            ));
        }
        self.live_plan = Some(LivePlan { socket: overlay::new_socket_path(&self.backup.host)?, disks });
        Ok(())
    }

    /// Stores the record that starts the job, if this is a live restore. The overlays must be in place.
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

    /// Warns if this restore ends an unfinished live restore. Fails if it would replace only a part of that
    /// guest.
    pub(super) fn check_unfinished_live_restores(&mut self) -> Result<(), String> {
        if self.guest_placement.is_some() && !self.is_whole {
            self.backup
                .check_no_live_restore()
                .map_err(|error| format!("{error}. Wait for it, or omit --only"))?;
        }
        let replaced = self.replaced_live_restores()?;
        self.remarks.extend(replaced.iter().map(LiveRestore::describe_replacement));
        Ok(())
    }

    /// Ends the earlier live restores of the guest, after this restore has succeeded.
    ///
    /// # Errors
    /// Fails if a record cannot be read or removed.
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

/// Checks that the guest can start from its overlays with the definition in its configured `xml` file, which
/// a restore never changes.
fn check_xml_file(placement: &GuestPlacement, disks: &[PlannedOverlay]) -> Result<(), String> {
    let Some(path) = &placement.guest.xml else { return Ok(()) };
    // If the definition has this element, libvirt ignores the backing file that is recorded in an image.
    let has_explicit_backing_chain = file::read_text_or_empty(path)?.contains("<backingStore");
    if has_explicit_backing_chain || disks.iter().any(|disk| disk.final_place.is_some()) {
        return Err(format!(
            "--live needs {} to have only qcow2 files as disks, without `backingStore`. Use --replace",
            path.display()
        ));
    }
    Ok(())
}
