//! How a host opens its own paths: it registers on each disk, and the disk is reserved.

use std::collections::BTreeSet;

use palisade_ladder::{DeviceError, DeviceResponse};

use super::refused::{may_not_register, not_own, other_kind, shared};
use super::{Job, Lun, Me};
use crate::scsi::io_path::{IoPath, Ordered};
use crate::scsi::key::Key;
use crate::scsi::meaning::{Capabilities, Look, Out, Reservation};

impl Job<'_> {
    /// Registers this life on each of its own paths, and takes what earlier lives of this host have left.
    pub(super) fn on(&self) -> Result<DeviceResponse, DeviceError> {
        let me = self.own_life()?;
        let mine = self.config.key_of(me.life);
        for mut lun in self.luns()? {
            lun.has_all_paths()?;
            let can = lun.capabilities(self)?;
            self.is_clean(me, &mut lun)?;
            self.register(&mut lun, mine, can)?;
            let look = lun.look(self)?;
            // Members that are not registered write to the disk now, and would lose it. The last one to register reserves.
            let is_awaited =
                self.talk.warrant.others_run && !self.config.unregistered(lun.name, &look).is_empty();
            if !is_reserved(lun.name, &look)? && !is_awaited {
                self.reserve(&mut lun, mine)?;
            }
            self.clear_earlier_lives(&mut lun, mine)?;
        }
        Ok(DeviceResponse::Acknowledged)
    }

    pub(super) fn own_life(&self) -> Result<Me, DeviceError> {
        self.me.filter(|me| me.life.host == self.config.host).ok_or_else(not_own)
    }

    /// Gives each path this key, whether or not the path is registered.
    pub(super) fn register(&self, lun: &mut Lun<'_>, key: Key, can: Capabilities) -> Result<(), DeviceError> {
        for path in &mut lun.paths {
            let instead_of = self.left_there(lun.name, path, key)?;
            if path.order(Out::Register { key, instead_of, persist: can.persists }, self.talk)?
                == Ordered::Conflict
            {
                return Err(may_not_register(lun.name, path));
            }
        }
        Ok(())
    }

    /// The key of an earlier life, where registrations are the host's (NVMe): it is replaced, and only while it is that one. A key
    /// of anybody else there means that two hosts have one Host Identifier: to the namespace they are one, and a fence of one of
    /// them lets it write on by the other's registration.
    fn left_there(&self, lun: &str, path: &mut IoPath, mine: Key) -> Result<Option<Key>, DeviceError> {
        let Some(host) = path.host_identifier(self.talk)? else { return Ok(None) };
        let look = path.look(self.talk)?;
        let there = look.registrants.iter().find(|there| there.host == Some(host) && there.key != mine);
        match there.map(|there| there.key) {
            Some(other) if !self.config.keys().contains(other) => Err(shared(lun, host, other)),
            left => Ok(left),
        }
    }

    /// A host that was cut in this boot may have writes in its memory that were refused and are tried again: they are older than
    /// what its survivors have written since. With a key of an earlier life still there nothing was ever refused.
    fn is_clean(&self, me: Me, lun: &mut Lun<'_>) -> Result<(), DeviceError> {
        let of_host = self.config.keys();
        let look = lun.look(self)?;
        // Without a reservation nothing is refused: what this host had to write, it could write since.
        let is_open = matches!(look.reservation, Reservation::None);
        if me.first_of_boot || is_open || look.keys().any(|key| of_host.contains(key)) {
            return Ok(());
        }
        let code = format!(
            "{}: this host was isolated from this disk, and may still hold old data that it would write. Reboot this host",
            lun.name
        );
        Err(DeviceError::Refused { code })
    }

    pub(super) fn reserve(&self, lun: &mut Lun<'_>, mine: Key) -> Result<(), DeviceError> {
        let Some(path) = lun.paths.first_mut() else { return Ok(()) };
        // After a conflict, another host may have been faster: what stands now is what counts.
        if path.order(Out::Reserve { key: mine }, self.talk)? == Ordered::Done
            || is_reserved(lun.name, &lun.look(self)?)?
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
    fn clear_earlier_lives(&self, lun: &mut Lun<'_>, mine: Key) -> Result<(), DeviceError> {
        let of_host = self.config.keys();
        let stale: BTreeSet<Key> =
            lun.look(self)?.keys().filter(|key| of_host.contains(*key) && *key != mine).collect();
        let Some(path) = lun.paths.first_mut() else { return Ok(()) };
        for victim in stale {
            if path.order(Out::PreemptAndAbort { key: mine, victim }, self.talk)? == Ordered::Conflict {
                // Gone by itself meanwhile, or our own registration is: the reading tells.
                break;
            }
        }
        Ok(())
    }
}

impl Lun<'_> {
    /// A silent path would stay unregistered, and its disk would fail whenever the kernel chooses that path.
    pub(super) fn has_all_paths(&self) -> Result<(), DeviceError> {
        self.silent.clone().map_or(Ok(()), Err)
    }
}

/// Whether our reservation stands. One of another kind is a failure.
pub(super) fn is_reserved(lun: &str, look: &Look) -> Result<bool, DeviceError> {
    match look.reservation {
        Reservation::Ours { .. } => Ok(true),
        Reservation::Other { kind } => Err(other_kind(lun, kind)),
        Reservation::None => Ok(false),
    }
}
