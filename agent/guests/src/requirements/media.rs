//! Finds the CD images of a guest that this host cannot read.
//!
//! An installation CD often stays in its drive for years, and must not prevent a failover. If the image is
//! unreadable, the guest starts with an empty drive, while its definition keeps the CD.

use std::sync::mpsc;
use std::time::Duration;

use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};

use super::GuestHost;
use super::reading::{StorageLocation, StorageReading, Usage};
use crate::libvirt::VirshError;

/// How long to wait for a CD image to be read before a start.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

impl GuestHost {
    /// Returns the drives whose medium is unreadable. Each medium is read again, because its storage may have
    /// failed since the last periodic reading.
    pub(crate) fn drives_to_empty<'a>(&self, domain: &str, guest: &'a GuestDefinition) -> Vec<&'a str> {
        let is_unreadable = |disk: &GuestDisk| {
            self.last_fault(domain, disk).is_some()
                || self
                    .storage_locations(disk, None)
                    .is_ok_and(|locations| locations.into_iter().any(is_unreadable_now))
        };
        let media = guest.disks.iter().filter(|disk| guest.is_spare_medium(disk) && is_unreadable(disk));
        media.map(|disk| disk.target.as_str()).collect()
    }

    /// Like [`Self::describe_missing_medium`], for a command that does not read the disks periodically.
    pub(crate) fn probe_for_missing_medium(&self, guest: &GuestDefinition) -> Option<String> {
        let target = *self.drives_to_empty(&guest.name, guest).first()?;
        let disk = guest.disks.iter().find(|disk| disk.target == target && !disk.is_optional)?;
        Some(format!(
            "{} in its drive {target} cannot be read. Copy it to this host, or eject it",
            disk.source
        ))
    }

    /// Describes the first medium that this host cannot read. `running` is the live definition, if the guest
    /// runs on this host.
    pub(crate) fn describe_missing_medium(
        &self,
        domain: &str,
        guest: &GuestDefinition,
        running: Option<&GuestDefinition>,
    ) -> Option<String> {
        let mut media = guest.disks.iter().filter(|disk| guest.is_spare_medium(disk) && !disk.is_optional);
        let (disk, reason) = media.find_map(|disk| Some((disk, self.last_fault(domain, disk)?)))?;
        let GuestDisk { target, source, .. } = disk;
        let is_empty = |drive: &GuestDisk| drive.target == *target && drive.source == DiskSource::Empty;
        let consequence = if running.is_some_and(|running| running.disks.iter().any(is_empty)) {
            "The VM runs with an empty drive"
        } else {
            "The VM cannot move here. After a crash, it would start here with an empty drive"
        };
        Some(format!(
            "{source} in its drive {target} {reason}. {consequence}. Repair that storage, or run `virsh change-media {} {target} --eject --config` on the VM's host",
            palisade_libvirt::quote_for_shell(&guest.name)
        ))
    }

    fn last_fault(&self, domain: &str, medium: &GuestDisk) -> Option<String> {
        match self.path_of(&medium.source) {
            Ok(_) => {}
            Err(VirshError::Refused(message)) => return Some(format!("is missing ({message})")),
            Err(VirshError::NoAnswer(_)) => return None,
        }
        let readings = self.disks.guest_readings(domain);
        let mut medium_readings = readings.iter().filter(|(used, _)| used.disk.as_ref() == Some(medium));
        medium_readings.find_map(|(_, reading)| reading.fault())
    }
}

/// Whether reading `location` fails or times out. The read runs in a separate thread, which is abandoned if
/// the storage hangs.
fn is_unreadable_now(location: StorageLocation) -> bool {
    let (sender, receiver) = mpsc::channel::<StorageReading>();
    let reader = std::thread::Builder::new().spawn(move || drop(sender.send(location.read(Usage::Idle))));
    // If no thread can be started, it is left to libvirt to try the medium.
    reader.is_ok() && receiver.recv_timeout(READ_TIMEOUT).map_or(true, |reading| reading.fault().is_some())
}
