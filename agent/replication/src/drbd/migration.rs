//! The second primary of a live migration (PROTOCOL, "Live migration with copies"). Its handler `fence-peer` waits until the engine says for
//! which hosts writes wait, so none of its writes is acknowledged without the other host until then.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use palisade_client::replication::open_marker_file;
use palisade_core::action::ReplicaReport;
use palisade_drbd::{ConnectionState, ResourceState};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file;

use super::{DrbdReplica, REPORT_INTERVAL};
use crate::agent_link::AgentLink;
use crate::files::with_path;

impl DrbdReplica {
    fn mark(&self) -> PathBuf {
        open_marker_file(&self.socket_path())
    }

    /// The mark outlives this program, and the agent reads it too.
    pub(super) fn is_open_for_migration(&self) -> bool {
        self.mark().exists()
    }

    pub(super) fn open_for_migration(&mut self, agent: &AgentLink) -> Result<(), String> {
        if !self
            .resource
            .state()?
            .is_some_and(|state| state.is_in_sync() && state.peer_is_primary && !state.is_primary)
        {
            return Err("it is not a complete standby that is connected to its primary".to_owned());
        }
        (self.writes_wait_for, self.allows_two_primaries) = (None, true);
        fs::write(self.mark(), "").map_err(with_path(&self.mark()))?;
        // DRBD passes this setting on to the other host.
        self.resource.run_drbdadm(&["net-options", "--allow-two-primaries=yes"])?;
        self.resource.run_drbdadm(&["primary"])?;
        self.migration_open_reported_at = Instant::now();
        agent.report(ReplicaReport::OpenForMigration);
        Ok(())
    }

    /// An open copy becomes the primary. False: it was not open.
    pub(super) fn promote_if_open(&mut self) -> Result<bool, String> {
        if !file::exists(&self.mark())? {
            return Ok(false);
        }
        (self.following_host, self.peer_progress.last_report, self.peer_progress.last_followed_at) =
            (None, None, Instant::now());
        PrivateFiles.remove(&self.mark()).map(|()| true).map_err(with_path(&self.mark()))
    }

    /// Removes the mark, after the resource has become secondary.
    pub(super) fn close_after_migration(&mut self) -> Result<(), String> {
        if !file::exists(&self.mark())? {
            return Ok(());
        }
        PrivateFiles.remove(&self.mark()).map_err(with_path(&self.mark()))
    }

    /// A kill may end without closing the copy, and the agent's looks take an open copy for stopped. So the engine hears of it again.
    pub(super) fn poll_migration(&mut self, state: ResourceState, now: Instant, agent: &AgentLink) {
        if now > self.migration_open_reported_at + REPORT_INTERVAL {
            self.migration_open_reported_at = now;
            agent.report(ReplicaReport::OpenForMigration);
        }
        if state.connection == ConnectionState::Connected {
            self.fence_handlers.record_connected(now);
        }
        "is open for a guest that migrates to this host".clone_into(&mut self.details.activity);
    }

    /// The other host may have allowed two primaries for both, and can no longer take that back. DRBD refuses a host whose setting differs.
    pub(super) fn handle_lost_connection(&mut self, state: ResourceState) {
        self.allows_two_primaries |= state.connection == ConnectionState::Connecting
            && self.last_state.is_some_and(|last| last.connection == ConnectionState::Connected);
    }

    /// Without a connection, the next one gets its settings from the configuration.
    pub(super) fn forbid_two_primaries(&mut self, state: ResourceState) {
        // A takeover must not wait for this, and DRBD changes no setting during a promotion.
        let is_busy = self.promotion.is_some() || state.is_io_frozen;
        let has_two = state.is_primary && state.peer_is_primary;
        if self.allows_two_primaries && !is_busy && !has_two && !self.is_open_for_migration() {
            self.allows_two_primaries = state.connection != ConnectionState::StandAlone
                && self.resource.run_drbdadm(&["net-options", "--allow-two-primaries=no"]).is_err();
        }
    }
}
