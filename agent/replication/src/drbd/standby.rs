//! A standby connects to its primary. If DRBD refuses that, the standby is made anew.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_drbd::{ConnectionState, DiskState, ResourceState};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::discard::DiscardableWrites;
use super::{DrbdReplica, RETRY_INTERVAL};
use crate::agent_link::AgentLink;
use crate::replica_file::ReplicaFile;

/// DRBD does not tell why it refuses a connection, and the cause may pass.
const AFTER_REFUSAL: Duration = Duration::from_secs(30);

impl DrbdReplica {
    pub(super) fn poll_standby(
        &mut self,
        state: ResourceState,
        now: Instant,
        agent: &AgentLink,
    ) -> Result<(), String> {
        self.details.bytes_behind_by_host.clear();
        if state.is_in_sync() && state.peer_is_primary {
            self.was_reinitialised = false;
            self.discardable_writes = None;
            self.details.problem = None;
            self.mark_following()?;
        }
        if self.following_host.is_none() {
            "waits for a primary".clone_into(&mut self.details.activity);
            return Ok(());
        }
        let (_, name) = self.peer_host()?;
        self.details.activity = match state.connection {
            ConnectionState::Connected if state.disk <= DiskState::Inconsistent => {
                format!("is synchronised with {name}")
            }
            ConnectionState::Connected => format!("follows {name}"),
            ConnectionState::StandAlone | ConnectionState::Connecting => format!("waits for {name}"),
        };
        if state.connection == ConnectionState::Connected {
            (self.has_tried_connecting, self.address_problem) = (false, None);
        }
        if state.connection != ConnectionState::StandAlone || now < self.next_attempt_at {
            return Ok(());
        }
        self.next_attempt_at = now + RETRY_INTERVAL;
        self.check_address().inspect_err(|_| self.has_tried_connecting &= self.is_rebuild_ordered)?;
        if self.has_tried_connecting {
            // DRBD has refused, so it has found writes on this disk that the primary lacks.
            return self.request_discard(agent);
        }
        self.has_tried_connecting = true;
        // The primary has left this copy out. From now on DRBD may change the disk, so its old sync set is removed.
        let file = self.read_replica_file()?;
        self.write_replica_file(&ReplicaFile { sync_set: SyncSet::default(), ..file })?;
        self.resource.run_drbdadm(&["connect"]).map(drop)
    }

    pub(super) fn request_discard(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.discardable_writes =
            DiscardableWrites::check(self.is_rebuild_ordered, || self.has_only_replicated_writes())?;
        if self.discardable_writes.is_some() {
            agent.report(ReplicaReport::CannotFollow);
        } else {
            let (_, name) = self.peer_host()?;
            self.details.problem = Some(format!(
                "DRBD does not synchronise this disk, and `dmesg` says why. The disk may have acknowledged writes that {name} lacks, if the disk of {name} has failed or was restored from a snapshot. Save them if you need them, and then rebuild this replica with `palisade replica rebuild`"
            ));
            (self.has_tried_connecting, self.next_attempt_at) = (false, Instant::now() + AFTER_REFUSAL);
        }
        Ok(())
    }

    /// The primary goes on without this copy, so the writes that only this copy has may be lost.
    pub(super) fn reinitialise(&mut self, keeps_old: bool) -> Result<(), String> {
        let Some(writes) = self.discardable_writes.take() else { return Ok(()) };
        let name = &self.resource.name;
        let connect = format!("`drbdadm connect --discard-my-data {name}`");
        if keeps_old {
            self.details.problem = Some(format!(
                "this disk has writes that no other host has, because their loss was accepted or a backup was restored. Save them if you need them, and then run {connect}"
            ));
            return Ok(());
        }
        if self.was_reinitialised && !self.is_rebuild_ordered {
            self.details.problem = Some(format!(
                "DRBD does not synchronise this disk, and `dmesg` says why. If its data has nothing to do with that of the primary, replace all of it with \
                 `drbdadm down {name}`, `drbdadm create-md {name}` and `drbdadm up {name}`"
            ));
            self.next_attempt_at = Instant::now() + AFTER_REFUSAL;
        }
        self.was_reinitialised = true;
        let me = self.settings()?.local_host;
        self.write_replica_file(&ReplicaFile::new(me, ReplicaState::Partial, SyncSet::default()))?;
        writes.discard(&self.resource, std::mem::take(&mut self.is_rebuild_ordered))
    }
}
