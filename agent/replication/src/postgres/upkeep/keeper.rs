//! Controls the upkeep thread from the keeper's main loop.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. *Upkeep* is
//! the background work that keeps the configuration files and replication slots of the standbys in step with
//! the primary.

use std::time::Instant;

use super::{LocalCluster, UpkeepRole, UpkeepThread};
use crate::postgres::{PostgresKeeper, role};

impl PostgresKeeper {
    /// Makes sure that the thread is working for this host's current role. `is_starting` means that a stopped
    /// standby is about to start.
    pub(in crate::postgres) fn assign_upkeep(&mut self, is_starting: bool) {
        let was_starting = self.upkeep.as_ref().is_some_and(|upkeep| upkeep.role() == UpkeepRole::Starting);
        let role = match (&self.primary, self.state_machine.followed_host()) {
            (Some(_), _) => Some(UpkeepRole::Primary),
            (None, Some(host)) => Some(UpkeepRole::Standby(host)),
            (None, None) if is_starting || (was_starting && self.server.pid().is_none()) => {
                Some(UpkeepRole::Starting)
            }
            (None, None) => None,
        };
        UpkeepThread::ensure_for_role(
            &mut self.upkeep,
            LocalCluster::from_server(&self.server),
            &self.state_machine.settings,
            role,
        );
        if let Some(upkeep) = &self.upkeep {
            upkeep.set_sync_standbys(self.state_machine.sync_standbys());
        }
    }

    /// Whether a stopped standby can start now. The thread first fetches the primary's configuration files.
    /// New files also cancel the delay after a failed start.
    pub(in crate::postgres) fn has_files_for_start(&mut self) -> bool {
        self.assign_upkeep(true);
        let (role::KeeperRole::Standby(standby), Some(upkeep)) =
            (&mut self.state_machine.role, &mut self.upkeep)
        else {
            return false;
        };

        let now = Instant::now();
        if upkeep.take_files_changed() {
            standby.retry_at_once(now);
        }
        if !standby.is_start_due(now) {
            return false;
        }
        let has_files = upkeep.may_start();
        if !has_files {
            self.standby.schedule_immediate_poll();
        }
        has_files
    }
}
