//! How members make a reservation again that a disk has lost. A target without APTPL loses it at each restart, with all keys.
//!
//! Never: registers a path while a reservation stands, because a missing key then means that this host was isolated. Never: reserves a
//! disk before each member has registered, because that member would lose the disk.
//!
//! A host can hang between its look and its command, and a late registration would undo its isolation. So it registers a provisional key,
//! which keeps the others from reserving, and so from isolating it. When each path has that key, the host exchanges it for its own. The
//! disk rejects that exchange on a path that is no longer registered.

use palisade_ladder::{DeviceError, DeviceResponse};

use super::registration::is_reserved;
use super::{LogicalUnit, ScsiJob};
use crate::scsi::io_path::ReservationOutcome;
use crate::scsi::key::ReservationKey;
use crate::scsi::reservation::ReservationCommand;

impl ScsiJob<'_> {
    /// Does this member's part on each of its disks. One that fails does not hold up the others.
    pub(super) fn renew_reservations(&self) -> Result<DeviceResponse, DeviceError> {
        let mine = self.config.key_for(self.sender_if_own_host()?.incarnation);
        let mut outcome = Ok(DeviceResponse::Acknowledged);
        for mut lun in self.open_luns()? {
            if let Err(failure) = self.renew_one(&mut lun, mine) {
                outcome = Err(failure);
            }
        }
        outcome
    }

    fn renew_one(&self, lun: &mut LogicalUnit<'_>, mine: ReservationKey) -> Result<(), DeviceError> {
        let can = lun.read_capabilities(self)?;
        let of_host = self.config.fenced_host_keys();
        let provisional = of_host.provisional();
        let look = lun.read_registrations(self)?;
        // SAFE-1: once the disk shows a final key of this host, another host may reserve it, and isolate this one, at any moment.
        if !is_reserved(lun.name, &look)? && !look.keys().any(|key| of_host.is_incarnation_key(key)) {
            lun.check_all_paths()?;
            self.register(lun, provisional, can)?;
        }
        if lun.read_registrations(self)?.has_key(provisional) {
            let exchange = ReservationCommand::Register {
                key: mine,
                old_key: Some(provisional),
                persist: can.survives_power_loss,
            };
            for path in &mut lun.paths {
                // A path with a conflict has the final key already, or has lost its key. The next test of the device tells.
                let (ReservationOutcome::Done | ReservationOutcome::Conflict) =
                    path.send_order(exchange, self.context)?;
            }
        }
        let look = lun.read_registrations(self)?;
        let mut writers = self
            .context
            .warrant
            .protected_writers
            .iter()
            .filter(|who| self.config.uses_disk(who.host, lun.name));
        if !is_reserved(lun.name, &look)? && writers.all(|who| look.has_key(self.config.key_for(*who))) {
            self.reserve(lun, mine)?;
        }
        Ok(())
    }
}
