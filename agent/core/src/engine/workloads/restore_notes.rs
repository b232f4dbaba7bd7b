//! Announces in heartbeats which restores of VMs this host knows of.
//!
//! A restore that moves a VM to another directory is recorded in a *note*, which hosts exchange over TCP. A
//! host that lacks the note would start the VM from its previous disks. The heartbeats let that host notice
//! the gap even if TCP is blocked. The engine only passes the numbers on, and the guest keeper holds back
//! starts.

use palisade_proto::Time;
use palisade_proto::wire::RESTORE_NOTES_VERSION;

use crate::engine::Engine;

impl Engine {
    /// Handles the sum of the versions of this host's notes about restores.
    pub fn handle_restore_notes_version(&mut self, version: u64, now: Time) {
        self.begin_input(now);
        self.workloads.guests.restore_notes_version = version;
        self.has_unsent_changes = true;
        self.run_state_machines();
    }

    /// Returns the number for this host's heartbeat, which is zero while a peer is too old to read it.
    pub(in crate::engine) fn advertised_restore_notes_version(&self) -> u64 {
        let version = self.workloads.guests.restore_notes_version;
        if version == 0 || self.knows_older_agent(RESTORE_NOTES_VERSION) { 0 } else { version }
    }
}
