//! Gives a host write access to its shared disks before it joins the cluster.
//!
//! Each *incarnation* of a host (one run, until the host reboots or its agent stops) has its own key. The
//! host registers that key on all of its paths, reserves each disk that is not reserved yet, and removes the
//! keys of its earlier incarnations.

use std::collections::BTreeSet;

use palisade_ladder::{DeviceError, DeviceResponse};

use super::errors::{
    not_the_fenced_host, registration_denied, shared_host_identifier, wrong_reservation_kind,
};
use super::{FenceSender, LogicalUnit, ScsiJob};
use crate::scsi::io_path::{IoPath, ReservationOutcome};
use crate::scsi::key::ReservationKey;
use crate::scsi::reservation::{Registrations, Reservation, ReservationCapabilities, ReservationCommand};

impl ScsiJob<'_> {
    /// Registers this host's current incarnation on every disk.
    pub(super) fn register_all(&self) -> Result<DeviceResponse, DeviceError> {
        let sender = self.sender_if_fenced_host()?;
        let own_key = self.config.key_for(sender.incarnation);
        for mut lun in self.open_luns()? {
            lun.check_all_paths_answered()?;
            let capabilities = lun.read_capabilities(self)?;
            self.check_no_stale_writes(sender, &mut lun)?;
            self.register(&mut lun, own_key, capabilities)?;

            // Hosts that are already in the cluster may be using the disk without a key, and a reservation
            // would lock them out. In that case, leave the reservation to the last host that registers.
            let registrations = lun.read_registrations(self)?;
            let must_wait_for_others = self.context.warrant.has_other_members
                && !self.config.unregistered_hosts(lun.name, &registrations).is_empty();
            if !is_reserved(lun.name, &registrations)? && !must_wait_for_others {
                self.reserve(&mut lun, own_key)?;
            }
            self.remove_stale_keys(&mut lun, own_key)?;
        }
        Ok(DeviceResponse::Acknowledged)
    }

    /// Returns the local host's identity, provided that this fence device is the one that isolates the local
    /// host. Fails otherwise, because a host can register only its own paths.
    pub(super) fn sender_if_fenced_host(&self) -> Result<FenceSender, DeviceError> {
        self.sender
            .filter(|sender| sender.incarnation.host == self.config.fenced_host)
            .ok_or_else(not_the_fenced_host)
    }

    /// Registers `key` on every path, whether or not the path is already registered.
    pub(super) fn register(
        &self,
        lun: &mut LogicalUnit<'_>,
        key: ReservationKey,
        capabilities: ReservationCapabilities,
    ) -> Result<(), DeviceError> {
        for path in &mut lun.paths {
            let old_key = self.key_to_replace(lun.name, path, key)?;
            let command =
                ReservationCommand::Register { key, old_key, persist: capabilities.survives_power_loss };
            if path.send_command(command, self.context)? == ReservationOutcome::Conflict {
                return Err(registration_denied(lun.name, path));
            }
        }
        Ok(())
    }

    /// Returns the key with which this host is still registered on an NVMe disk, if it differs from
    /// `new_key`. Returns `None` for SCSI, which can replace a key without knowing it.
    ///
    /// Fails if the key belongs to another host. The two hosts then share a Host Identifier, so either could
    /// keep writing through the other's registration after a fence.
    fn key_to_replace(
        &self,
        lun: &str,
        path: &mut IoPath,
        new_key: ReservationKey,
    ) -> Result<Option<ReservationKey>, DeviceError> {
        let Some(host) = path.read_host_identifier(self.context)? else { return Ok(None) };
        let registrations = path.read_registrations(self.context)?;
        let existing =
            registrations.registrants.iter().find(|entry| entry.host == Some(host) && entry.key != new_key);
        let Some(existing) = existing else { return Ok(None) };
        if !self.config.fenced_host_keys().contains(existing.key) {
            return Err(shared_host_identifier(lun, host, existing.key));
        }
        Ok(Some(existing.key))
    }

    /// Fails if this host may have been isolated since it booted. Its kernel could then retry rejected
    /// writes, and overwrite newer data from the hosts that took over.
    fn check_no_stale_writes(
        &self,
        sender: FenceSender,
        lun: &mut LogicalUnit<'_>,
    ) -> Result<(), DeviceError> {
        let host_keys = self.config.fenced_host_keys();
        let registrations = lun.read_registrations(self)?;
        // An unreserved disk accepts all writes, so the kernel holds no rejected writes that it could retry.
        let is_unreserved = matches!(registrations.reservation, Reservation::None);
        // A fence removes the key of the earlier incarnation, so a remaining key shows that there was no
        // fence.
        let is_still_registered = registrations.keys().any(|key| host_keys.contains(key));
        if sender.is_first_since_boot || is_unreserved || is_still_registered {
            return Ok(());
        }
        let code = format!(
            "{}: this host was isolated from this disk, and may still hold old data that it would write. Reboot this host",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    pub(super) fn reserve(
        &self,
        lun: &mut LogicalUnit<'_>,
        own_key: ReservationKey,
    ) -> Result<(), DeviceError> {
        let Some(path) = lun.paths.first_mut() else { return Ok(()) };
        let outcome = path.send_command(ReservationCommand::Reserve { key: own_key }, self.context)?;
        // A conflict is fine if another host has just made the same reservation.
        if outcome == ReservationOutcome::Done || is_reserved(lun.name, &lun.read_registrations(self)?)? {
            return Ok(());
        }
        let code = format!(
            "{}: the disk rejected the reservation because of a conflict, but shows no other reservation",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    /// Removes the keys of this host's earlier incarnations. A path that the host no longer uses, for example
    /// after a change of adapter or initiator name, would otherwise keep its write access.
    fn remove_stale_keys(
        &self,
        lun: &mut LogicalUnit<'_>,
        own_key: ReservationKey,
    ) -> Result<(), DeviceError> {
        let host_keys = self.config.fenced_host_keys();
        let stale_keys: BTreeSet<ReservationKey> = lun
            .read_registrations(self)?
            .keys()
            .filter(|key| host_keys.contains(*key) && *key != own_key)
            .collect();
        let Some(path) = lun.paths.first_mut() else { return Ok(()) };
        for victim in stale_keys {
            let command = ReservationCommand::PreemptAndAbort { key: own_key, victim };
            if path.send_command(command, self.context)? == ReservationOutcome::Conflict {
                // Either the stale key or this host's own key has been removed in the meantime. The next read
                // command will show which key is missing.
                break;
            }
        }
        Ok(())
    }
}

impl LogicalUnit<'_> {
    /// Fails if any path did not answer. That path would stay unregistered, so writes would fail whenever
    /// the kernel chose it.
    pub(super) fn check_all_paths_answered(&self) -> Result<(), DeviceError> {
        self.path_failure.clone().map_or(Ok(()), Err)
    }
}

/// Returns whether the disk is reserved for its registrants. Fails if it has a reservation of another type.
pub(super) fn is_reserved(lun: &str, registrations: &Registrations) -> Result<bool, DeviceError> {
    match registrations.reservation {
        Reservation::RegistrantsOnly { .. } => Ok(true),
        Reservation::Other { kind } => Err(wrong_reservation_kind(lun, kind)),
        Reservation::None => Ok(false),
    }
}
