//! Moves a disk of a running guest from its filled overlay to its *final place*, a raw file or a device.
//!
//! During a live restore, each disk is a qcow2 *overlay* that is gradually filled from the backup. A raw file
//! or a device cannot serve as such an overlay, so the disk has to be moved there afterwards. Once the
//! overlay is complete, the previous content of the final place is preserved. libvirt then copies the disk
//! and switches the guest over. The overlay has all data until that switch, so an interrupted move simply
//! starts again.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use palisade_client::jobs::JobProgress;
use palisade_guests::backup::devices;
use palisade_guests::disk_replication::copy_disks_as_raw;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, rename_no_replace};
use palisade_os::time::from_unix_ms;
use palisade_os::{file, host};
use serde_json::Value;

use super::copy::{CopyStatus, CopyStep, WAITING_FOR_GUEST_STEP, find_disk_on, read_image_info};
use super::{FinalPlace, LiveDisk, LiveRestore};
use crate::backup::guest::restore::{read_ownership, set_image_ownership};
use crate::backup::swap::set_aside_name;
use crate::job::JobError;
use crate::mounts::exists;
use crate::{agent, disks, with_path};

/// Advances the move of `disk` by one step. If the disk has no block job, one is started if `may_start_copy`
/// is set. Otherwise an earlier job is assumed to have failed, and an error is returned.
pub(super) fn take_step(
    record: &mut LiveRestore,
    disk: &LiveDisk,
    running: Option<&GuestDefinition>,
    may_start_copy: bool,
    status: &CopyStatus,
) -> Result<CopyStep, JobError> {
    let Some(place) = &disk.final_place else { return Ok(CopyStep::Finished) };
    let Some(running) = running else { return wait_for_guest(record, disk) };
    let Some(attached) = find_disk_on(running, &disk.overlay)? else {
        if find_disk_on(running, &place.path)?.is_none() {
            abandon_move(record, disk, "a snapshot or another image has taken its place")?;
        }
        return Ok(CopyStep::Waiting("waiting until the new disks are in the saved definition"));
    };
    // Neither a raw file nor a device can keep a snapshot.
    if may_start_copy && read_image_info(&disk.overlay)?.get("snapshots").is_some() {
        abandon_move(record, disk, "it has a snapshot")?;
        return Ok(CopyStep::Waiting("keeping the overlay"));
    }

    if place.is_device {
        prepare_device_for_overwrite(record, disk, place, status)?;
    } else if !place.created_file.is_some_and(|created| created.owns(&place.path)) {
        create_raw_file(record, disk, place)?;
        return Ok(CopyStep::Waiting("preparing the raw file"));
    }
    let progress =
        copy_disks_as_raw(&record.domain, &[(attached.target.clone(), place.path.clone())], may_start_copy)?;
    Ok(CopyStep::Working(JobProgress {
        step: format!("moving disk {} to {}", disk.target, place.path.display()),
        done_bytes: progress.copied_bytes,
        total_bytes: progress.total_bytes,
        unchanged_ms: None,
    }))
}

/// Waits for the guest to start. If it has started on another host, which is possible with a filled overlay
/// on shared storage, the disk stays in the overlay.
fn wait_for_guest(record: &mut LiveRestore, disk: &LiveDisk) -> Result<CopyStep, JobError> {
    let status = agent::status()?;
    let workload = status.workload_named(&record.workload);
    if let Some(other_host) =
        workload.and_then(|workload| workload.running_host()).filter(|host| *host != status.host)
    {
        abandon_move(record, disk, &format!("the VM has moved to {other_host}"))?;
    }
    Ok(CopyStep::Waiting(WAITING_FOR_GUEST_STEP))
}

/// SAFE-14: succeeds only if the device is still the one that the operator agreed to overwrite, and its
/// content has been preserved.
fn prepare_device_for_overwrite(
    record: &mut LiveRestore,
    disk: &LiveDisk,
    place: &FinalPlace,
    status: &CopyStatus,
) -> Result<(), String> {
    let device = place.path.display();
    if devices::device_id(&place.path) != place.device_id {
        return Err(format!(
            "{device} is missing, or is not the same disk as when the restore began. Connect that disk"
        ));
    }
    // After a reboot, the path of a device without an id may lead to another disk.
    let boot_id = host::boot_id()?;
    if place
        .preserved_in_boot
        .as_ref()
        .is_some_and(|saved_boot_id| place.device_id.is_some() || *saved_boot_id == boot_id)
    {
        return Ok(());
    }

    let step = format!("saving the previous content of {device}");
    let spare_bytes = || {
        if !record.is_unfinished() {
            return Err("the live restore has ended".to_owned());
        }
        disks::usable_bytes(&disk.overlay).map_err(|error| error.to_string())
    };
    let report = |done_bytes, total_bytes| {
        status.report(JobProgress { step: step.clone(), done_bytes, total_bytes, unchanged_ms: None });
    };
    let kept = devices::preserve_device(&record.domain, &place.path, &disk.overlay, spare_bytes, report)?;
    update_final_place(record, disk, |place| {
        place.kept_files.push(kept.content_file);
        place.preserved_in_boot = Some(boot_id);
    })
}

/// Creates an empty raw file at the final place. SAFE-14: an existing file is renamed, never overwritten.
fn create_raw_file(record: &mut LiveRestore, disk: &LiveDisk, place: &FinalPlace) -> Result<(), JobError> {
    let path = &place.path;
    let bytes = virtual_size(&disk.overlay)?;
    // Without `discard='unmap'`, QEMU allocates all of the file.
    if disks::usable_bytes(path)? < bytes {
        return Ok(abandon_move(record, disk, &format!("there is no room for {}", path.display()))?);
    }
    if exists(path) {
        let kept = set_aside_name(path, false, from_unix_ms(record.snapshot_time_ms));
        update_final_place(record, disk, |place| place.kept_files.push(kept.clone()))?;
        rename_no_replace(path, &kept).map_err(with_path(path))?;
    }
    let create = || {
        let new = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        new.set_len(bytes)?;
        set_image_ownership(path, read_ownership(&disk.overlay))?;
        new.sync_all()?;
        file::sync_folder(path.parent().unwrap_or(path))?;
        CreatedFile::from_path(path)
    };
    let created = create().map_err(with_path(path))?;
    Ok(update_final_place(record, disk, |place| place.created_file = Some(created))?)
}

fn virtual_size(overlay: &Path) -> Result<u64, JobError> {
    let bytes = read_image_info(overlay)?.get("virtual-size").and_then(Value::as_u64);
    bytes.ok_or_else(|| format!("qemu-img does not report the size of {}", overlay.display()).into())
}

fn abandon_move(record: &mut LiveRestore, disk: &LiveDisk, reason: &str) -> Result<(), String> {
    let warning =
        format!("disk {} stays the qcow2 image {}, because {reason}", disk.target, disk.overlay.display());
    update_final_place(record, disk, |place| place.given_up_reason = Some(warning))
}

fn update_final_place(
    record: &mut LiveRestore,
    disk: &LiveDisk,
    change: impl FnOnce(&mut FinalPlace),
) -> Result<(), String> {
    record.update(|record| {
        let stored = record.disks.iter_mut().find(|stored| stored.target == disk.target);
        if let Some(place) = stored.and_then(|stored| stored.final_place.as_mut()) {
            change(place);
        }
    })
}

/// Removes the overlays of the disks that this restore has moved. SAFE-14: the caller must have checked that
/// the guest no longer uses them.
pub(super) fn remove_overlays_of_moved_disks(
    record: &LiveRestore,
    next_definition: Option<&GuestDefinition>,
) -> Result<(), String> {
    let Some(next_definition) = next_definition else { return Ok(()) };
    for disk in &record.disks {
        let Some(place) = &disk.final_place else { continue };
        let was_moved = place.given_up_reason.is_none()
            && (place.preserved_in_boot.is_some() || place.created_file.is_some())
            && find_disk_on(next_definition, &place.path)?.is_some();
        if was_moved && disk.overlay_identity.owns(&disk.overlay) {
            File::open(&place.path).and_then(|file| file.sync_all()).map_err(with_path(&place.path))?;
            disk.overlay_identity.remove(&disk.overlay).map_err(with_path(&disk.overlay))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_device_with_a_different_id_is_not_overwritten() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let disk = LiveDisk {
            target: "vda".to_owned(),
            overlay: file.path().to_owned(),
            overlay_identity: CreatedFile::from_path(file.path()).unwrap(),
            final_place: None,
        };
        let mut record = LiveRestore {
            backup: "erp".to_owned(),
            workload: "erp".to_owned(),
            domain: "erp".to_owned(),
            repository: String::new(),
            snapshot_id: String::new(),
            snapshot_time_ms: 0,
            socket: file.path().to_owned(),
            skips_damaged_data: false,
            skipped_damage: None,
            disks: vec![disk.clone()],
        };
        // The file stands for a device without an id, whose content was saved in this boot.
        let mut place = FinalPlace {
            path: file.path().to_owned(),
            is_device: true,
            preserved_in_boot: Some(host::boot_id().unwrap()),
            ..FinalPlace::default()
        };
        assert_eq!(prepare_device_for_overwrite(&mut record, &disk, &place, &CopyStatus::default()), Ok(()));

        place.device_id = Some("naa.6001405aaaaaaaaa".to_owned());
        let error =
            prepare_device_for_overwrite(&mut record, &disk, &place, &CopyStatus::default()).unwrap_err();
        assert!(error.contains("is not the same disk as when the restore began"), "{error}");
    }
}
