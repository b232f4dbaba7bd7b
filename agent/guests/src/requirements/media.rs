//! Finds the CDs of a guest that this host cannot read. An installation CD often stays in its drive for years, and must not keep the guest
//! down after a failover. So the guest starts with an empty drive then, and its definition keeps the CD.

use std::sync::mpsc;
use std::time::Duration;

use palisade_libvirt::definition::{DiskSource, GuestDefinition, GuestDisk};

use super::reading::{StorageLocation, StorageReading};
use super::{GuestHost, refusal};

/// A start waits this long for a medium whose last reading was good.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

impl GuestHost {
    /// The drives whose medium cannot be read right now. The last regular reading may be older than the loss of its storage.
    pub(crate) fn drives_to_empty<'a>(&self, domain: &str, guest: &'a GuestDefinition) -> Vec<&'a str> {
        let is_unreadable = |disk: &GuestDisk| {
            self.last_fault(domain, disk).is_some()
                || self.places_of(disk, None).is_ok_and(|places| places.into_iter().any(fails_now))
        };
        let media = guest.disks.iter().filter(|disk| guest.is_spare_medium(disk) && is_unreadable(disk));
        media.map(|disk| disk.target.as_str()).collect()
    }

    /// Like [`Self::describe_missing_medium`], for a command that has no regular readings.
    pub(crate) fn missing_medium_now(&self, guest: &GuestDefinition) -> Option<String> {
        let target = *self.drives_to_empty(&guest.name, guest).first()?;
        let disk = guest.disks.iter().find(|disk| disk.target == target && !disk.is_optional)?;
        Some(format!(
            "{} in its drive {target} cannot be read. Copy it to this host, or eject it",
            disk.source
        ))
    }

    /// Describes the first medium that this host cannot read. `running` is the guest as it runs on this host.
    pub(crate) fn describe_missing_medium(
        &self,
        domain: &str,
        guest: &GuestDefinition,
        running: Option<&GuestDefinition>,
    ) -> Option<String> {
        let mut media = guest.disks.iter().filter(|disk| guest.is_spare_medium(disk) && !disk.is_optional);
        let (disk, why) = media.find_map(|disk| Some((disk, self.last_fault(domain, disk)?)))?;
        let GuestDisk { target, source, .. } = disk;
        let is_empty = |drive: &GuestDisk| drive.target == *target && drive.source == DiskSource::Empty;
        let consequence = if running.is_some_and(|running| running.disks.iter().any(is_empty)) {
            "The guest runs with an empty drive"
        } else {
            "The guest cannot move here. After a crash, it would start here with an empty drive"
        };
        Some(format!(
            "{source} in its drive {target} {why}. {consequence}. Repair that storage, or run `virsh change-media {} {target} --eject --config` on the guest's host",
            palisade_libvirt::quote_for_shell(&guest.name)
        ))
    }

    fn last_fault(&self, domain: &str, medium: &GuestDisk) -> Option<String> {
        if let Err(failure) = self.path_of(&medium.source) {
            return refusal(Err(failure)).map(|why| format!("is not there ({why})"));
        }
        let readings = self.disks.guest_readings(domain);
        let mut its = readings.iter().filter(|(used, _)| used.disk.as_ref() == Some(medium));
        its.find_map(|(_, answer)| answer.fault())
    }
}

/// The reading has a thread of its own, which stays behind while the storage hangs.
fn fails_now(place: StorageLocation) -> bool {
    let (sender, receiver) = mpsc::channel::<StorageReading>();
    let reader = std::thread::Builder::new().spawn(move || drop(sender.send(place.read(false))));
    // Without a thread, libvirt has to try the medium.
    reader.is_ok() && receiver.recv_timeout(READ_TIMEOUT).map_or(true, |answer| answer.fault().is_some())
}
