//! How members make a reservation again that a disk has lost. A target without APTPL loses it at each restart, with all keys.
//!
//! Never: registers a path while a reservation stands, because a missing key then means that this host was isolated. Never: reserves a
//! disk before each member has registered, because that member would lose the disk.
//!
//! A host can hang between its look and its command, and a late registration would undo its isolation. So it registers a provisional key,
//! which keeps the others from reserving, and so from isolating it. When each path has that key, the host exchanges it for its own. The
//! disk rejects that exchange on a path that is no longer registered.

use palisade_ladder::{DeviceError, DeviceResponse};

use super::open::is_reserved;
use super::{Job, Lun};
use crate::scsi::io_path::Ordered;
use crate::scsi::key::Key;
use crate::scsi::meaning::Out;

impl Job<'_> {
    /// Does this member's part on each of its disks. One that fails does not hold up the others.
    pub(super) fn renew(&self) -> Result<DeviceResponse, DeviceError> {
        let mine = self.config.key_of(self.own_life()?.life);
        let mut outcome = Ok(DeviceResponse::Acknowledged);
        for mut lun in self.luns()? {
            if let Err(failure) = self.renew_one(&mut lun, mine) {
                outcome = Err(failure);
            }
        }
        outcome
    }

    fn renew_one(&self, lun: &mut Lun<'_>, mine: Key) -> Result<(), DeviceError> {
        let can = lun.capabilities(self)?;
        let of_host = self.config.keys();
        let provisional = of_host.provisional();
        let look = lun.look(self)?;
        // SAFE-1: once the disk shows a final key of this host, another host may reserve it, and isolate this one, at any moment.
        if !is_reserved(lun.name, &look)? && !look.keys().any(|key| of_host.is_final(key)) {
            lun.has_all_paths()?;
            self.register(lun, provisional, can)?;
        }
        if lun.look(self)?.has(provisional) {
            let exchange = Out::Register { key: mine, instead_of: Some(provisional), persist: can.persists };
            for path in &mut lun.paths {
                // A path with a conflict has the final key already, or has lost its key. The next test of the device tells.
                let (Ordered::Done | Ordered::Conflict) = path.order(exchange, self.talk)?;
            }
        }
        let look = lun.look(self)?;
        let mut writers =
            self.talk.warrant.writers.iter().filter(|who| self.config.is_user(who.host, lun.name));
        if !is_reserved(lun.name, &look)? && writers.all(|who| look.has(self.config.key_of(*who))) {
            self.reserve(lun, mine)?;
        }
        Ok(())
    }
}
