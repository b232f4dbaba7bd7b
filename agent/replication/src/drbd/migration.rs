//! Runs a DRBD resource with two primaries while a virtual machine is live-migrated to this host.
//!
//! The destination must open the disk for writing while the source still has it open. Such a replica is *open
//! for migration*: DRBD treats it as a primary, but the cluster still treats it as a standby. Its
//! `fence-peer` handler gets no answer until the agent says which hosts writes must wait for, so until then
//! no write is acknowledged without the peer. See `witness/proto/PROTOCOL.md`, "Live migration with copies".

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
    fn migration_marker(&self) -> PathBuf {
        open_marker_file(&self.socket_path())
    }

    /// Whether this replica is open for an incoming migration. The state is kept in a marker file, because it
    /// must survive a restart of this process, and because the agent reads it too.
    pub(super) fn is_open_for_migration(&self) -> bool {
        self.migration_marker().exists()
    }

    /// Makes this standby a second DRBD primary.
    pub(super) fn open_for_migration(&mut self, agent: &AgentLink) -> Result<(), String> {
        let state = self.resource.state()?;
        let is_synced_standby =
            state.is_some_and(|state| state.is_in_sync() && state.peer_is_primary && !state.is_primary);
        if !is_synced_standby {
            return Err("it is not a standby that is in sync and connected to its primary".to_owned());
        }

        self.writes_wait_for = None;
        self.allows_two_primaries = true;
        fs::write(self.migration_marker(), "").map_err(with_path(&self.migration_marker()))?;
        // DRBD passes this setting on to the other host.
        self.resource.run_drbdadm(&["net-options", "--allow-two-primaries=yes"])?;
        self.resource.run_drbdadm(&["primary"])?;
        self.migration_open_reported_at = Instant::now();
        agent.report(ReplicaReport::OpenForMigration);
        Ok(())
    }

    /// Completes an incoming migration by turning the open replica into the regular primary. Returns `false`
    /// if the replica was not open for migration.
    pub(super) fn adopt_migration_as_primary(&mut self) -> Result<bool, String> {
        if !file::exists(&self.migration_marker())? {
            return Ok(false);
        }

        self.followed_host = None;
        self.peer_progress.last_report = None;
        self.peer_progress.last_in_sync_at = Instant::now();
        PrivateFiles
            .remove(&self.migration_marker())
            .map(|()| true)
            .map_err(with_path(&self.migration_marker()))
    }

    /// Records that the replica is no longer open for migration. Call this only after the resource has become
    /// secondary.
    pub(super) fn remove_migration_marker(&mut self) -> Result<(), String> {
        if !file::exists(&self.migration_marker())? {
            return Ok(());
        }
        PrivateFiles.remove(&self.migration_marker()).map_err(with_path(&self.migration_marker()))
    }

    /// Reminds the agent periodically that the replica is open for migration. If closing the replica has
    /// failed after an aborted migration, the agent would otherwise not notice, because its own status checks
    /// report an open replica as stopped.
    pub(super) fn poll_migration(&mut self, state: ResourceState, now: Instant, agent: &AgentLink) {
        if now > self.migration_open_reported_at + REPORT_INTERVAL {
            self.migration_open_reported_at = now;
            agent.report(ReplicaReport::OpenForMigration);
        }
        if state.connection == ConnectionState::Connected {
            self.fence_handlers.record_connected(now);
        }
        "is open for a VM that is migrating to this host".clone_into(&mut self.details.activity);
    }

    /// Assumes that two primaries are allowed whenever the connection has just been lost.
    ///
    /// The peer may have enabled `allow-two-primaries` on both hosts, and can no longer disable it here. DRBD
    /// refuses to reconnect while the two hosts disagree about the option, so this host has to disable it
    /// itself.
    pub(super) fn handle_lost_connection(&mut self, state: ResourceState) {
        let was_connected = self.last_state.is_some_and(|last| last.connection == ConnectionState::Connected);
        if was_connected && state.connection == ConnectionState::Connecting {
            self.allows_two_primaries = true;
        }
    }

    /// Disables `allow-two-primaries` once it is no longer needed. A failure is retried at the next poll.
    pub(super) fn forbid_two_primaries(&mut self, state: ResourceState) {
        // This must not delay a takeover, and DRBD changes no option during a promotion anyway.
        let is_busy = self.promotion.is_some() || state.is_io_frozen;
        let has_two_primaries = state.is_primary && state.peer_is_primary;
        if self.allows_two_primaries && !is_busy && !has_two_primaries && !self.is_open_for_migration() {
            // A standalone resource has no network options. It gets them from the configuration when it
            // connects.
            self.allows_two_primaries = state.connection != ConnectionState::StandAlone
                && self.resource.run_drbdadm(&["net-options", "--allow-two-primaries=no"]).is_err();
        }
    }
}
