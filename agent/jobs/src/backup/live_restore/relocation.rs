//! Moves a disk of a running guest from its filled overlay to its final place, which is a raw file or a
//! device.
//!
//! Neither of these can be an overlay itself. The previous content of the place is kept first. libvirt then
//! copies the disk and switches the guest over. Until that switch the overlay has all data, so an interrupted
//! move simply begins again.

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
use crate::backup::guest::restore::{give_to_guest, read_ownership};
use crate::backup::swap::set_aside_name;
use crate::job::JobError;
use crate::mounts::exists;
use crate::{agent, disks, with_path};

/// With `begins`, a disk without a block job gets one. Otherwise its job has failed.
pub(super) fn take_step(
    record: &mut LiveRestore,
    disk: &LiveDisk,
    running: Option<&GuestDefinition>,
    begins: bool,
    status: &CopyStatus,
) -> Result<CopyStep, JobError> {
    let Some(place) = &disk.final_place else { return Ok(CopyStep::Finished) };
    let Some(running) = running else { return wait_for_guest(record, disk) };
    let Some(attached) = find_disk_on(running, &disk.overlay)? else {
        if find_disk_on(running, &place.path)?.is_none() {
            give_up(record, disk, "a snapshot or another image has taken its place")?;
        }
        return Ok(CopyStep::Waiting("waiting until the new disks are in the saved definition"));
    };
    // Neither a raw file nor a device can keep a snapshot.
    if begins && read_image_info(&disk.overlay)?.get("snapshots").is_some() {
        give_up(record, disk, "it has a snapshot")?;
        return Ok(CopyStep::Waiting("keeping the overlay"));
    }
    if place.is_device {
        clear_device(record, disk, place, status)?;
    } else if !place.created_file.is_some_and(|created| created.owns(&place.path)) {
        create_raw_file(record, disk, place)?;
        return Ok(CopyStep::Waiting("preparing the raw file"));
    }
    let progress =
        copy_disks_as_raw(&record.domain, &[(attached.target.clone(), place.path.clone())], begins)?;
    Ok(CopyStep::Working(JobProgress {
        step: format!("moving disk {} to {}", disk.target, place.path.display()),
        done_bytes: progress.copied_bytes,
        total_bytes: progress.total_bytes,
        unchanged_ms: None,
    }))
}

/// Another host can start the guest from a filled overlay on shared storage. The disk then stays there.
fn wait_for_guest(record: &mut LiveRestore, disk: &LiveDisk) -> Result<CopyStep, JobError> {
    let status = agent::status()?;
    let workload = status.workload_named(&record.workload);
    if let Some(other) =
        workload.and_then(|workload| workload.running_host()).filter(|host| *host != status.host)
    {
        give_up(record, disk, &format!("the guest has moved to {other}"))?;
    }
    Ok(CopyStep::Waiting(WAITING_FOR_GUEST_STEP))
}

/// SAFE-14: returns only if the device is still the one that the operator has agreed to, and its content is
/// kept.
fn clear_device(
    record: &mut LiveRestore,
    disk: &LiveDisk,
    place: &FinalPlace,
    status: &CopyStatus,
) -> Result<(), String> {
    let device = place.path.display();
    if devices::device_id(&place.path) != place.device_id {
        return Err(format!(
            "{device} is missing, or is another disk than when the restore began. Connect that disk"
        ));
    }
    // After a reboot, the path of a device without an id may lead to another disk.
    let boot = host::boot_id()?;
    if place.preserved_in_boot.as_ref().is_some_and(|then| place.device_id.is_some() || *then == boot) {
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
    change_place(record, disk, |place| {
        place.kept_files.push(kept.content_file);
        place.preserved_in_boot = Some(boot);
    })
}

/// SAFE-14: whatever is at the place is renamed.
fn create_raw_file(record: &mut LiveRestore, disk: &LiveDisk, place: &FinalPlace) -> Result<(), JobError> {
    let path = &place.path;
    let bytes = virtual_size(&disk.overlay)?;
    // Without `discard='unmap'`, QEMU allocates all of the file.
    if disks::usable_bytes(path)? < bytes {
        return Ok(give_up(record, disk, &format!("there is no room for {}", path.display()))?);
    }
    if exists(path) {
        let kept = set_aside_name(path, false, from_unix_ms(record.snapshot_time_ms));
        change_place(record, disk, |place| place.kept_files.push(kept.clone()))?;
        rename_no_replace(path, &kept).map_err(with_path(path))?;
    }
    let create = || {
        let new = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        new.set_len(bytes)?;
        give_to_guest(path, read_ownership(&disk.overlay))?;
        new.sync_all()?;
        file::sync_folder(path.parent().unwrap_or(path))?;
        CreatedFile::from_path(path)
    };
    let created = create().map_err(with_path(path))?;
    Ok(change_place(record, disk, |place| place.created_file = Some(created))?)
}

fn virtual_size(overlay: &Path) -> Result<u64, JobError> {
    let bytes = read_image_info(overlay)?.get("virtual-size").and_then(Value::as_u64);
    bytes.ok_or_else(|| format!("qemu-img does not tell the size of {}", overlay.display()).into())
}

fn give_up(record: &mut LiveRestore, disk: &LiveDisk, reason: &str) -> Result<(), String> {
    let warning =
        format!("disk {} stays the qcow2 image {}, because {reason}", disk.target, disk.overlay.display());
    change_place(record, disk, |place| place.given_up_reason = Some(warning))
}

fn change_place(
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

/// SAFE-14: removes the overlays of the disks that this restore has moved. The caller has checked that the
/// guest has left them.
pub(super) fn remove_used_overlays(
    record: &LiveRestore,
    next: Option<&GuestDefinition>,
) -> Result<(), String> {
    let Some(next) = next else { return Ok(()) };
    for disk in &record.disks {
        let Some(place) = &disk.final_place else { continue };
        let was_moved = place.given_up_reason.is_none()
            && (place.preserved_in_boot.is_some() || place.created_file.is_some())
            && find_disk_on(next, &place.path)?.is_some();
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
    fn safe_14_a_device_is_overwritten_only_while_it_has_the_id_that_the_operator_agreed_to() {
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
        assert_eq!(clear_device(&mut record, &disk, &place, &CopyStatus::default()), Ok(()));

        place.device_id = Some("naa.6001405aaaaaaaaa".to_owned());
        let error = clear_device(&mut record, &disk, &place, &CopyStatus::default()).unwrap_err();
        assert!(error.contains("is another disk than when the restore began"), "{error}");
    }
}
