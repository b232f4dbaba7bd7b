//! What the readings of its disks mean for a guest. Nothing here waits for a storage or for libvirt.

use palisade_core::guest::{GuestReading, StorageFault, StorageFaultImpact};
use palisade_libvirt::definition::GuestDefinition;

use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::{StorageLocation, StorageReading};

/// Adds the worst fault among the `answers` to a reading. `running` gives the guest as it runs on this host. `most` is the
/// worst impact that the other evidence about a disk allows. A missing file counts only if the guest's thread has found that the host
/// `lacks_storage`.
pub(super) fn add_worst_fault(
    reading: &mut GuestReading,
    lacks_storage: bool,
    domain: &str,
    answers: &[(UsedStorage, StorageReading)],
    running: impl FnOnce() -> Option<GuestDefinition>,
    most: impl Fn(&UsedStorage, &StorageReading) -> StorageFaultImpact,
) {
    let faults = answers.iter().filter(|(used, answer)| {
        // Without a CD, or with a missing file that is not needed yet, the guest has an obstacle of its own, or none.
        let matters = *answer != StorageReading::Missing || (lacks_storage && !used.is_created_by_hook);
        matters && answer.fault().is_some() && used.disk.as_ref().is_none_or(|disk| disk.is_writable)
    });
    let faults: Vec<_> = faults.collect();
    let running = (!faults.is_empty()).then(running).flatten();
    let judged = faults
        .into_iter()
        .map(|(used, answer)| (impact(used, answer, running.as_ref()).min(most(used, answer)), used, answer));
    let Some((impact, used, answer)) = judged.max_by_key(|(impact, used, _)| (*impact, used.disk.is_some()))
    else {
        return;
    };
    if impact > StorageFaultImpact::FileMissing {
        reading.start_obstacle = used.start_obstacle(domain, answer);
    }
    let what = if matches!(used.location, StorageLocation::Network(_)) {
        "a disk ".to_owned()
    } else {
        String::new()
    };
    let why = format!("{what}{} {}", used.location, answer.fault().unwrap_or_default());
    reading.storage_fault = Some(StorageFault {
        name: used.location.storage_name(),
        reason: why,
        impact,
        unprotected_guest: None,
    });
}

fn impact(
    used: &UsedStorage,
    answer: &StorageReading,
    running: Option<&GuestDefinition>,
) -> StorageFaultImpact {
    // A block job may have moved the disk away from its failing storage.
    let is_in_use = used.disk.as_ref().zip(running).is_some_and(|(disk, running)| {
        running.disks.iter().any(|own| {
            (&own.source, &own.network_disk) == (&disk.source, &disk.network_disk)
                && (own.has_backing || !used.is_backing_file)
        })
    });
    match answer {
        StorageReading::Failed(_) | StorageReading::NoAnswerFor(_) if !is_in_use => {
            StorageFaultImpact::PreventsStart
        }
        StorageReading::Failed(_) => StorageFaultImpact::IoFails,
        // QEMU's own connection ends with its process. The kernel's requests do not.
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
    fn a_guest_is_concerned_only_by_a_disk_that_it_runs_on() {
        let (file, device, remote) = ("file='/srv/vm/erp'", "dev='/dev/mapper/erp'", "protocol='nbd'");
        let (failed, silent) = (
            || StorageReading::Failed(String::new()),
            |seconds| StorageReading::NoAnswerFor(Duration::from_secs(seconds)),
        );
        for (source, runs_on, answer, expected) in [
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
            let place = disk.network_disk.clone().map_or_else(
                || StorageLocation::Path(disk.source.to_string().into()),
                StorageLocation::Network,
            );
            let used = UsedStorage {
                location: place,
                disk: Some(disk),
                is_backing_file: false,
                is_created_by_hook: false,
            };
            let mut reading = GuestReading::default();
            add_worst_fault(
                &mut reading,
                true,
                "erp",
                &[(used, answer.clone())],
                || runs_on.map(guest),
                |_, _| StorageFaultImpact::IoHangs,
            );
            assert_eq!(reading.storage_fault.map(|fault| fault.impact), expected, "{source}, {answer:?}");
            assert_eq!(reading.start_obstacle.is_some(), expected > Some(StorageFaultImpact::FileMissing));
        }
    }
}
