//! Restores the reservation on a disk that has lost it while the cluster is running. Storage that cannot
//! persist reservations through a power loss forgets the reservation and all keys whenever it restarts.
//!
//! Each member of the cluster registers again, and the last one reserves the disk. Two rules make this safe:
//! - A member does not register while the disk is reserved, because a missing key then means that the member
//!   has been isolated by a fence.
//! - The disk is not reserved until all members have registered, because an unregistered member would lose
//!   access.
//!
//! A member can stall after it has seen the disk unreserved, and its delayed registration could then undo a
//! fence. To prevent this, the member first registers a *provisional* key. The other members do not count a
//! provisional key as a registration, so they neither reserve the disk nor isolate the member yet. Once all
//! of its paths have the provisional key, the member replaces it with its final key. A delayed replacement is
//! harmless, because the disk rejects it on a path that is no longer registered.

use palisade_ladder::{DeviceError, DeviceResponse};

use super::registration::is_reserved;
use super::{LogicalUnit, ScsiJob};
use crate::scsi::io_path::ReservationOutcome;
use crate::scsi::key::ReservationKey;
use crate::scsi::reservation::ReservationCommand;

impl ScsiJob<'_> {
    /// Registers this member again on every disk that has lost its reservation, and reserves the disk if all
    /// members have registered. Continues after a disk has failed, and returns the last error.
    pub(super) fn renew_reservations(&self) -> Result<DeviceResponse, DeviceError> {
        let own_key = self.config.key_for(self.sender_if_fenced_host()?.incarnation);
        let mut result = Ok(DeviceResponse::Acknowledged);
        for mut lun in self.open_luns()? {
            if let Err(error) = self.renew_lun(&mut lun, own_key) {
                result = Err(error);
            }
        }
        result
    }

    fn renew_lun(&self, lun: &mut LogicalUnit<'_>, own_key: ReservationKey) -> Result<(), DeviceError> {
        let capabilities = lun.read_capabilities(self)?;
        let host_keys = self.config.fenced_host_keys();
        let provisional_key = host_keys.provisional();

        // SAFE-1: once the disk shows a final key of this host, another member may reserve the disk and
        // isolate this host at any moment. Registering unconditionally at that point could undo the
        // isolation.
        let registrations = lun.read_registrations(self)?;
        let has_final_key = registrations.keys().any(|key| host_keys.is_incarnation_key(key));
        if !is_reserved(lun.name, &registrations)? && !has_final_key {
            lun.check_all_paths_answered()?;
            self.register(lun, provisional_key, capabilities)?;
        }

        if lun.read_registrations(self)?.has_key(provisional_key) {
            let replace_key = ReservationCommand::Register {
                key: own_key,
                old_key: Some(provisional_key),
                persist: capabilities.survives_power_loss,
            };
            for path in &mut lun.paths {
                // A conflict means that the path already has the final key, or has lost its registration. The
                // next periodic check of the device detects a lost registration.
                let (ReservationOutcome::Done | ReservationOutcome::Conflict) =
                    path.send_command(replace_key, self.context)?;
            }
        }

        let registrations = lun.read_registrations(self)?;
        let members = &self.context.warrant.protected_writers;
        let all_members_registered = members
            .iter()
            .filter(|member| self.config.uses_disk(member.host, lun.name))
            .all(|member| registrations.has_key(self.config.key_for(*member)));
        if !is_reserved(lun.name, &registrations)? && all_members_registered {
            self.reserve(lun, own_key)?;
        }
        Ok(())
    }
}
