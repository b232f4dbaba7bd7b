//! What the keeper's loop asks of the thread.

use std::time::Instant;

use super::{Instance, Role, Upkeep};
use crate::postgres::Postgres;

impl Postgres {
    pub(in crate::postgres) fn site(&self) -> Instance {
        Instance {
            cluster: self.server.cluster.clone(),
            data: self.server.data.clone(),
            port: self.server.port,
        }
    }

    /// Has a thread work for the role that this host has now. `is_starting`: a stopped standby is about to start.
    pub(in crate::postgres) fn keep_up(&mut self, is_starting: bool) {
        let Some(settings) = &self.settings else { return };
        let was_starting = self.upkeep.as_ref().is_some_and(|upkeep| upkeep.role() == Role::Starting);
        let role = match (&self.primary, self.following) {
            (Some(_), _) => Some(Role::Primary),
            (None, Some(host)) => Some(Role::Standby(host)),
            (None, None) => {
                (is_starting || (was_starting && self.server.pid().is_none())).then_some(Role::Starting)
            }
        };
        let site = self.site();
        Upkeep::assign(&mut self.upkeep, site, settings, role);
        if let Some(upkeep) = &self.upkeep {
            upkeep.count(self.waits_for.as_deref().unwrap_or_default());
        }
    }

    /// Whether a stopped standby is to start now. It first gets the files of the primary, and new files end the pause after a failed start.
    pub(in crate::postgres) fn is_time_to_start(&mut self) -> bool {
        self.keep_up(true);
        let now = Instant::now();
        if self.upkeep.as_ref().is_some_and(Upkeep::take_change) {
            self.standby.next_start = now;
        }
        if now < self.standby.next_start {
            return false;
        }
        let may_start = self.upkeep.as_mut().is_none_or(Upkeep::may_start);
        if !may_start {
            self.next_look = now;
        }
        may_start
    }
}
