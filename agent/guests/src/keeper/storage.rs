//! Derives a guest's storage fault from the readings of its disks. This module never waits for storage or
//! libvirt.

use palisade_core::guest::{GuestReading, StorageFault, StorageFaultImpact};
use palisade_libvirt::definition::GuestDefinition;

use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::{StorageLocation, StorageReading};

/// Adds the worst fault among the `disk_readings` to `reading`.
///
/// `running` returns the live definition if the guest runs on this host. `max_impact` caps the impact of a
/// fault. A missing file counts only if the guest's thread has found that the host `lacks_storage`.
pub(super) fn add_worst_fault(
    reading: &mut GuestReading,
    lacks_storage: bool,
    domain: &str,
    disk_readings: &[(UsedStorage, StorageReading)],
    running: impl FnOnce() -> Option<GuestDefinition>,
    max_impact: impl Fn(&UsedStorage, &StorageReading) -> StorageFaultImpact,
) {
    let faults = disk_readings.iter().filter(|(used, disk_reading)| {
        // Read-only media are reported separately, and a missing file may not be needed yet.
        let matters = *disk_reading != StorageReading::Missing || (lacks_storage && !used.is_created_by_hook);
        matters && disk_reading.fault().is_some() && used.disk.as_ref().is_none_or(|disk| disk.is_writable)
    });
    let faults: Vec<_> = faults.collect();
    if faults.is_empty() {
        return;
    }

    let running = running();
    let impacts = faults.into_iter().map(|(used, disk_reading)| {
        (impact(used, disk_reading, running.as_ref()).min(max_impact(used, disk_reading)), used, disk_reading)
    });
    let Some((impact, used, disk_reading)) =
        impacts.max_by_key(|(impact, used, _)| (*impact, used.disk.is_some()))
    else {
        return;
    };
    if impact > StorageFaultImpact::FileMissing {
        reading.start_obstacle = used.start_obstacle(domain, disk_reading);
    }
    let prefix = if matches!(used.location, StorageLocation::Network(_)) {
        "a disk ".to_owned()
    } else {
        String::new()
    };
    let reason = format!("{prefix}{} {}", used.location, disk_reading.fault().unwrap_or_default());
    reading.storage_fault =
        Some(StorageFault { name: used.location.storage_name(), reason, impact, unprotected_guest: None });
}

fn impact(
    used: &UsedStorage,
    disk_reading: &StorageReading,
    running: Option<&GuestDefinition>,
) -> StorageFaultImpact {
    // A block job may have moved the disk away from its failing storage.
    let is_in_use = used.disk.as_ref().zip(running).is_some_and(|(disk, running)| {
        running.disks.iter().any(|live_disk| {
            (&live_disk.source, &live_disk.network_disk) == (&disk.source, &disk.network_disk)
                && (live_disk.has_backing || !used.is_backing_file)
        })
    });
    match disk_reading {
        StorageReading::Failed(_) | StorageReading::NoAnswerFor(_) if !is_in_use => {
            StorageFaultImpact::PreventsStart
        }
        StorageReading::Failed(_) => StorageFaultImpact::IoFails,
        // QEMU's own connection ends when its process is killed, whereas requests in the kernel keep hanging.
        StorageReading::NoAnswerFor(_) if matches!(used.location, StorageLocation::Network(_)) => {
            StorageFaultImpact::IoFails
        }
        StorageReading::NoAnswerFor(_) => StorageFaultImpact::IoHangs,
        StorageReading::Missing
        | StorageReading::Readable
        | StorageReading::DeviceSize(_)
        | StorageReading::StateStamp(_)
        | StorageReading::Unknown => StorageFaultImpact::FileMissing,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn guest(source: &str) -> GuestDefinition {
        GuestDefinition::parse(&format!(
            "<domain><devices><disk><source {source}/></disk></devices></domain>"
        ))
        .unwrap()
    }

    #[test]
    fn fault_affects_io_only_if_the_running_guest_uses_the_disk() {
        let file = "file='/srv/vm/erp'";
        let device = "dev='/dev/mapper/erp'";
        let remote = "protocol='nbd'";
        let failed = || StorageReading::Failed(String::new());
        let silent = |seconds| StorageReading::NoAnswerFor(Duration::from_secs(seconds));
        for (source, runs_on, disk_reading, expected) in [
            (file, Some(file), StorageReading::Readable, None),
            (file, Some(file), StorageReading::Unknown, None),
            (file, Some(file), StorageReading::Missing, Some(StorageFaultImpact::FileMissing)),
            (file, None, failed(), Some(StorageFaultImpact::PreventsStart)),
            (file, Some(device), silent(600), Some(StorageFaultImpact::PreventsStart)),
            (file, Some(file), failed(), Some(StorageFaultImpact::IoFails)),
            (file, Some(file), silent(10), Some(StorageFaultImpact::IoHangs)),
            (device, Some(device), silent(10), Some(StorageFaultImpact::IoHangs)),
            (remote, Some(remote), silent(10), Some(StorageFaultImpact::IoFails)),
        ] {
            let disk = guest(source).disks.remove(0);
            let location = disk.network_disk.clone().map_or_else(
                || StorageLocation::Path(disk.source.to_string().into()),
                StorageLocation::Network,
            );
            let used =
                UsedStorage { location, disk: Some(disk), is_backing_file: false, is_created_by_hook: false };
            let mut reading = GuestReading::default();
            add_worst_fault(
                &mut reading,
                true,
                "erp",
                &[(used, disk_reading.clone())],
                || runs_on.map(guest),
                |_, _| StorageFaultImpact::IoHangs,
            );
            assert_eq!(
                reading.storage_fault.map(|fault| fault.impact),
                expected,
                "{source}, {disk_reading:?}"
            );
            assert_eq!(reading.start_obstacle.is_some(), expected > Some(StorageFaultImpact::FileMissing));
        }
    }
}
