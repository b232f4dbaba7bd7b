//! How a host opens its own paths: it registers on each disk, and the disk is reserved.

use std::collections::BTreeSet;

use palisade_ladder::{DeviceError, DeviceResponse};

use super::errors::{not_own_host, registration_denied, shared_host_identifier, wrong_reservation_kind};
use super::{FenceSender, LogicalUnit, ScsiJob};
use crate::scsi::io_path::{IoPath, ReservationOutcome};
use crate::scsi::key::ReservationKey;
use crate::scsi::reservation::{Registrations, Reservation, ReservationCapabilities, ReservationCommand};

impl ScsiJob<'_> {
    /// Registers this life on each of its own paths, and takes what earlier lives of this host have left.
    pub(super) fn register_all(&self) -> Result<DeviceResponse, DeviceError> {
        let me = self.sender_if_own_host()?;
        let mine = self.config.key_for(me.incarnation);
        for mut lun in self.open_luns()? {
            lun.check_all_paths()?;
            let can = lun.read_capabilities(self)?;
            self.is_clean(me, &mut lun)?;
            self.register(&mut lun, mine, can)?;
            let look = lun.read_registrations(self)?;
            // Members that are not registered write to the disk now, and would lose it. The last one to register reserves.
            let is_awaited = self.context.warrant.has_other_members
                && !self.config.unregistered_hosts(lun.name, &look).is_empty();
            if !is_reserved(lun.name, &look)? && !is_awaited {
                self.reserve(&mut lun, mine)?;
            }
            self.clear_earlier_lives(&mut lun, mine)?;
        }
        Ok(DeviceResponse::Acknowledged)
    }

    pub(super) fn sender_if_own_host(&self) -> Result<FenceSender, DeviceError> {
        self.sender.filter(|me| me.incarnation.host == self.config.fenced_host).ok_or_else(not_own_host)
    }

    /// Gives each path this key, whether or not the path is registered.
    pub(super) fn register(
        &self,
        lun: &mut LogicalUnit<'_>,
        key: ReservationKey,
        can: ReservationCapabilities,
    ) -> Result<(), DeviceError> {
        for path in &mut lun.paths {
            let instead_of = self.left_there(lun.name, path, key)?;
            if path.send_order(
                ReservationCommand::Register { key, old_key: instead_of, persist: can.survives_power_loss },
                self.context,
            )? == ReservationOutcome::Conflict
            {
                return Err(registration_denied(lun.name, path));
            }
        }
        Ok(())
    }

    /// The key of an earlier life, where registrations are the host's (NVMe): it is replaced, and only while it is that one. A key
    /// of anybody else there means that two hosts have one Host Identifier: to the namespace they are one, and a fence of one of
    /// them lets it write on by the other's registration.
    fn left_there(
        &self,
        lun: &str,
        path: &mut IoPath,
        mine: ReservationKey,
    ) -> Result<Option<ReservationKey>, DeviceError> {
        let Some(host) = path.read_host_identifier(self.context)? else { return Ok(None) };
        let look = path.read_registrations(self.context)?;
        let there = look.registrants.iter().find(|there| there.host == Some(host) && there.key != mine);
        match there.map(|there| there.key) {
            Some(other) if !self.config.fenced_host_keys().contains(other) => {
                Err(shared_host_identifier(lun, host, other))
            }
            left => Ok(left),
        }
    }

    /// A host that was cut in this boot may have writes in its memory that were refused and are tried again: they are older than
    /// what its survivors have written since. With a key of an earlier life still there nothing was ever refused.
    fn is_clean(&self, me: FenceSender, lun: &mut LogicalUnit<'_>) -> Result<(), DeviceError> {
        let of_host = self.config.fenced_host_keys();
        let look = lun.read_registrations(self)?;
        // Without a reservation nothing is refused: what this host had to write, it could write since.
        let is_open = matches!(look.reservation, Reservation::None);
        if me.is_first_since_boot || is_open || look.keys().any(|key| of_host.contains(key)) {
            return Ok(());
        }
        let code = format!(
            "{}: this host was isolated from this disk, and may still hold old data that it would write. Reboot this host",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    pub(super) fn reserve(&self, lun: &mut LogicalUnit<'_>, mine: ReservationKey) -> Result<(), DeviceError> {
        let Some(path) = lun.paths.first_mut() else { return Ok(()) };
        // After a conflict, another host may have been faster: what stands now is what counts.
        if path.send_order(ReservationCommand::Reserve { key: mine }, self.context)?
            == ReservationOutcome::Done
            || is_reserved(lun.name, &lun.read_registrations(self)?)?
        {
            return Ok(());
        }
        let code = format!(
            "{}: the disk rejected the reservation because of a conflict, but shows no other reservation",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    /// A path that this host had in an earlier life (another adapter, another initiator name) would otherwise stay open.
    fn clear_earlier_lives(
        &self,
        lun: &mut LogicalUnit<'_>,
        mine: ReservationKey,
    ) -> Result<(), DeviceError> {
        let of_host = self.config.fenced_host_keys();
        let stale: BTreeSet<ReservationKey> = lun
            .read_registrations(self)?
            .keys()
            .filter(|key| of_host.contains(*key) && *key != mine)
            .collect();
        let Some(path) = lun.paths.first_mut() else { return Ok(()) };
        for victim in stale {
            if path.send_order(ReservationCommand::PreemptAndAbort { key: mine, victim }, self.context)?
                == ReservationOutcome::Conflict
            {
                // Gone by itself meanwhile, or our own registration is: the reading tells.
                break;
            }
        }
        Ok(())
    }
}

impl LogicalUnit<'_> {
    /// A silent path would stay unregistered, and its disk would fail whenever the kernel chooses that path.
    pub(super) fn check_all_paths(&self) -> Result<(), DeviceError> {
        self.path_failure.clone().map_or(Ok(()), Err)
    }
}

/// Whether our reservation stands. One of another kind is a failure.
pub(super) fn is_reserved(lun: &str, look: &Registrations) -> Result<bool, DeviceError> {
    match look.reservation {
        Reservation::Ours { .. } => Ok(true),
        Reservation::Other { kind } => Err(wrong_reservation_kind(lun, kind)),
        Reservation::None => Ok(false),
    }
}
