//! Finds the *bystanders*: unprotected guests that would be harmed by fencing this host.
//!
//! While a protected guest has lost a disk, the disks of all unprotected guests are monitored too. An
//! unprotected guest that has also lost a disk is not a bystander, because it has already stopped working. A
//! guest that an operator has marked with `palisade guest ignore` does not count either.

use palisade_client::unprotected_guests;
use palisade_os::sync::lock;

use super::{GuestKeeper, has_lost_disk};
use crate::libvirt;

impl GuestKeeper {
    pub(super) fn check_bystanders(&self) {
        let guests = lock(&self.guests);
        let is_any_disk_lost =
            guests.values().any(|entry| entry.published_reading.as_ref().is_some_and(has_lost_disk));
        let protected: Vec<&str> = guests.keys().map(String::as_str).collect();
        if !is_any_disk_lost {
            self.host.disks.retain(|domain| guests.contains_key(domain));
            *lock(&self.working_bystander) = None;
            return;
        }
        *lock(&self.working_bystander) = match unprotected_guests::running_except(&protected) {
            Ok(others) => {
                let mut working = others
                    .into_iter()
                    .filter(|guest| !guest.is_ignored)
                    .map(|guest| guest.name)
                    .collect::<Vec<_>>();
                working.retain(|name| !self.has_bystander_lost_disk(name));
                working.into_iter().next()
            }
            Err(error) => Some(format!("that may run here ({error})")),
        };
    }

    fn has_bystander_lost_disk(&self, name: &str) -> bool {
        // A domain name cannot contain a slash, so this key never collides with that of a protected guest.
        let key = format!("unprotected/{name}");
        let readings = self.host.disks.guest_readings(&key);
        if readings.is_empty() {
            let running = libvirt::running_definition_by_name(name);
            self.host.watch_running_disks(&key, running);
        }
        readings.iter().any(|(_, reading)| reading.is_lost())
    }
}
