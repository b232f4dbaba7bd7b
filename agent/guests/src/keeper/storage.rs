//! What the readings of its disks mean for a guest. Nothing here waits for a storage or for libvirt.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use nix::sys::stat::{major, minor};
use palisade_core::guest::{GuestReading, StorageFault, StorageFaultImpact};
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::file;

use crate::requirements::disks::UsedStorage;
use crate::requirements::reading::{StorageLocation, StorageReading};

/// For so long a server may be silent before that counts against this host.
const SERVER_STALLS: Duration = Duration::from_secs(20);
/// TCP may send again only after 25 s, although the outage was too short for another host to notice.
const FILE_STALLS: Duration = Duration::from_secs(25);
/// multipath changes to another path only after SCSI's time-out of 30 s, and its handling of that error.
const DEVICE_STALLS: Duration = Duration::from_secs(60);

/// Adds the worst fault among the `answers` to a reading. `running` gives the guest as it runs on this host. `most` is the
/// worst impact that the other evidence about a disk allows.
pub(super) fn add_worst_fault(
    reading: &mut GuestReading,
    domain: &str,
    answers: &[(UsedStorage, StorageReading)],
    running: impl FnOnce() -> Option<GuestDefinition>,
    most: impl Fn(&StorageLocation, &StorageReading) -> StorageFaultImpact,
) {
    let faults = answers.iter().filter(|(used, answer)| {
        // Without a CD, or with a missing file that is not needed yet, the guest has an obstacle of its own, or none.
        let matters =
            *answer != StorageReading::Missing || (reading.has_lost_storage && !used.is_created_by_hook);
        matters && answer.fault().is_some() && used.disk.as_ref().is_none_or(|disk| disk.is_writable)
    });
    let faults: Vec<_> = faults.collect();
    let running = (!faults.is_empty()).then(running).flatten();
    let judged = faults.into_iter().map(|(used, answer)| {
        (impact(used, answer, running.as_ref()).min(most(&used.location, answer)), used, answer)
    });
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
    let (stalls, hangs) = match &used.location {
        StorageLocation::Network(_) => (SERVER_STALLS, StorageFaultImpact::IoFails),
        StorageLocation::Path(path) if path.starts_with("/dev") => {
            // The kernel has already waited for each path, with multipath for `fast_io_fail_tmo`.
            (
                if has_lost_all_paths(path) { Duration::ZERO } else { DEVICE_STALLS },
                StorageFaultImpact::IoHangs,
            )
        }
        StorageLocation::Path(_) | StorageLocation::StateFile(_) => {
            (FILE_STALLS, StorageFaultImpact::IoHangs)
        }
    };
    match answer {
        StorageReading::Failed(_) | StorageReading::NoAnswerFor(_) if !is_in_use => {
            StorageFaultImpact::PreventsStart
        }
        StorageReading::Failed(_) | StorageReading::NoAnswerFor(_) if used.is_created_by_hook => {
            StorageFaultImpact::IoStalled
        }
        StorageReading::Failed(_) => StorageFaultImpact::IoFails,
        StorageReading::NoAnswerFor(silence) if *silence < stalls => StorageFaultImpact::IoStalled,
        StorageReading::NoAnswerFor(_) => hangs,
        StorageReading::Missing
        | StorageReading::Readable
        | StorageReading::DeviceSize(_)
        | StorageReading::StateStamp(_)
        | StorageReading::Unknown => StorageFaultImpact::FileMissing,
    }
}

/// Whether the kernel has given up each path of a device, so that no change of paths is under way.
fn has_lost_all_paths(device: &Path) -> bool {
    let number = fs::metadata(device).map(|found| found.rdev());
    number.is_ok_and(|number| {
        is_offline(&Path::new("/sys/dev/block").join(format!("{}:{}", major(number), minor(number))))
    })
}

/// `folder` is that of a block device in sysfs. What cannot be read there may still work.
fn is_offline(folder: &Path) -> bool {
    let read = |name| fs::read_to_string(folder.join(name)).unwrap_or_default();
    match file::list(&folder.join("slaves")) {
        Ok(below) if !below.is_empty() => below.iter().all(|device| is_offline(device)),
        Ok(_) => read("device/state").trim().ends_with("offline") || read("dm/uuid").starts_with("mpath-"),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_offline_only_without_any_path() {
        for (paths, expected) in [
            (&["transport-offline", "offline"][..], true),
            (&[], true),
            (&["transport-offline", "blocked"], false),
            (&["running", "offline"], false),
        ] {
            let volume = tempfile::tempdir().unwrap();
            let write = |file: String, text| {
                let file = volume.path().join("slaves/dm-0").join(file);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, format!("{text}\n")).unwrap();
            };
            write("dm/uuid".to_owned(), "mpath-3600");
            paths
                .iter()
                .enumerate()
                .for_each(|(at, state)| write(format!("slaves/sd{at}/device/state"), state));
            assert_eq!(is_offline(volume.path()), expected, "{paths:?}");
        }
    }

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
            (file, Some(file), silent(24), Some(StorageFaultImpact::IoStalled)),
            (file, Some(file), silent(25), Some(StorageFaultImpact::IoHangs)),
            (device, Some(device), silent(59), Some(StorageFaultImpact::IoStalled)),
            (device, Some(device), silent(60), Some(StorageFaultImpact::IoHangs)),
            (remote, Some(remote), silent(20), Some(StorageFaultImpact::IoFails)),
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
            let mut reading = GuestReading { has_lost_storage: true, ..GuestReading::default() };
            add_worst_fault(
                &mut reading,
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
