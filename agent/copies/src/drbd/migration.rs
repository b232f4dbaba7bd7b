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

use super::{Drbd, REPORT_AGAIN};
use crate::files::with_path;
use crate::link::Agent;

impl Drbd {
    fn mark(&self) -> PathBuf {
        open_marker_file(&self.socket())
    }

    /// The mark outlives this program, and the agent reads it too.
    pub(super) fn is_open(&self) -> bool {
        self.mark().exists()
    }

    pub(super) fn open(&mut self, agent: &Agent) -> Result<(), String> {
        if !self
            .resource
            .state()?
            .is_some_and(|state| state.is_in_sync() && state.peer_is_primary && !state.is_primary)
        {
            return Err("it is not a complete standby that is connected to its primary".to_owned());
        }
        (self.waits_for, self.allows_two) = (None, true);
        fs::write(self.mark(), "").map_err(with_path(&self.mark()))?;
        // DRBD passes this setting on to the other host.
        self.resource.adm(&["net-options", "--allow-two-primaries=yes"])?;
        self.resource.adm(&["primary"])?;
        self.told_open = Instant::now();
        agent.report(ReplicaReport::OpenForMigration);
        Ok(())
    }

    /// An open copy becomes the primary. False: it was not open.
    pub(super) fn take_over_open(&mut self) -> Result<bool, String> {
        if !file::exists(&self.mark())? {
            return Ok(false);
        }
        (self.following, self.other.reported, self.other.followed) = (None, None, Instant::now());
        PrivateFiles.remove(&self.mark()).map(|()| true).map_err(with_path(&self.mark()))
    }

    /// Removes the mark, after the resource has become secondary.
    pub(super) fn close(&mut self) -> Result<(), String> {
        if !file::exists(&self.mark())? {
            return Ok(());
        }
        PrivateFiles.remove(&self.mark()).map_err(with_path(&self.mark()))
    }

    /// A kill may end without closing the copy, and the agent's looks take an open copy for stopped. So the engine hears of it again.
    pub(super) fn look_at_open(&mut self, state: ResourceState, now: Instant, agent: &Agent) {
        if now > self.told_open + REPORT_AGAIN {
            self.told_open = now;
            agent.report(ReplicaReport::OpenForMigration);
        }
        if state.connection == ConnectionState::Connected {
            self.peer.was_connected(now);
        }
        "is open for a guest that migrates to this host".clone_into(&mut self.details.activity);
    }

    /// The other host may have allowed two primaries for both, and can no longer take that back. DRBD refuses a host whose setting differs.
    pub(super) fn note_lost_connection(&mut self, state: ResourceState) {
        self.allows_two |= state.connection == ConnectionState::Connecting
            && self.last.is_some_and(|last| last.connection == ConnectionState::Connected);
    }

    /// Without a connection, the next one gets its settings from the configuration.
    pub(super) fn forbid_two_primaries(&mut self, state: ResourceState) {
        // A takeover must not wait for this, and DRBD changes no setting during a promotion.
        let is_busy = self.promotion.is_some() || state.is_io_frozen;
        let has_two = state.is_primary && state.peer_is_primary;
        if self.allows_two && !is_busy && !has_two && !self.is_open() {
            self.allows_two = state.connection != ConnectionState::StandAlone
                && self.resource.adm(&["net-options", "--allow-two-primaries=no"]).is_err();
        }
    }
}
