//! What the keeper's loop asks of the thread.

use std::time::Instant;

use super::{Instance, Role, Upkeep};
use crate::postgres::{Keeper, role};

impl Keeper {
    /// Has a thread work for the role that this host has now. `is_starting`: a stopped standby is about to start.
    pub(in crate::postgres) fn keep_up(&mut self, is_starting: bool) {
        let was_starting = self.upkeep.as_ref().is_some_and(|upkeep| upkeep.role() == Role::Starting);
        let role = match (&self.primary, self.replica.followed()) {
            (Some(_), _) => Some(Role::Primary),
            (None, Some(host)) => Some(Role::Standby(host)),
            (None, None) => {
                (is_starting || (was_starting && self.server.pid().is_none())).then_some(Role::Starting)
            }
        };
        Upkeep::assign(&mut self.upkeep, Instance::of(&self.server), &self.replica.settings, role);
        if let Some(upkeep) = &self.upkeep {
            upkeep.count(self.replica.counted());
        }
    }

    /// A stopped standby first gets the files of the primary, and new files end the pause after a failed start.
    pub(in crate::postgres) fn has_files_for_start(&mut self) -> bool {
        self.keep_up(true);
        let (role::Role::Standby(standby), Some(upkeep)) = (&mut self.replica.role, &mut self.upkeep) else {
            return false;
        };
        let now = Instant::now();
        if upkeep.take_change() {
            standby.retry_at_once(now);
        }
        if !standby.is_start_due(now) {
            return false;
        }
        let has_files = upkeep.may_start();
        if !has_files {
            self.standby.look_at_once();
        }
        has_files
    }
}
