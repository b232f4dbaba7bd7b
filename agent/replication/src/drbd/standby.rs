//! The standby's periodic work: connecting to the primary, and resynchronising if DRBD refuses the
//! connection.
//!
//! DRBD refuses to connect a disk that has writes which the primary lacks. The standby then reports that it
//! cannot follow. If the agent answers with an order to reinitialise, the standby discards those writes.
//!
//! The *sync set* that is stored with a replica lists the replicas that had every acknowledged write.

use std::time::{Duration, Instant};

use palisade_core::action::ReplicaReport;
use palisade_drbd::{ConnectionState, DiskState, ResourceState};
use palisade_proto::HostId;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::discard::DiscardableWrites;
use super::{DrbdReplica, RETRY_INTERVAL};
use crate::agent_link::AgentLink;
use crate::replica_file::ReplicaFile;

/// The delay before a refused connection is tried again. DRBD gives no reason, and the cause may be
/// temporary.
const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl DrbdReplica {
    /// Begins to follow the primary on `host`.
    pub(super) fn follow(&mut self, host: HostId) -> Result<(), String> {
        self.followed_host = Some(host);
        self.has_tried_connecting = false;
        self.may_be_superseded = true;
        self.mark_if_superseded()
    }

    /// SAFE-13: if this host has run the workload alone and has been ordered to follow, its data is
    /// superseded even if DRBD never connects. The disk may be attached before or after that order.
    pub(super) fn mark_if_superseded(&mut self) -> Result<(), String> {
        if !self.may_be_superseded || self.replica_file_folder.is_none() {
            return Ok(());
        }
        let file = self.read_replica_file()?;
        let was_primary = file.sync_set.written_by.is_some_and(|writer| writer.host == file.host);
        if was_primary && file.sync_set.complete_replicas.len() == 1 {
            self.mark_superseded()?;
        }
        self.may_be_superseded = false;
        Ok(())
    }

    /// SAFE-13: after a reboot, this host knows only its stored sync set. If that still listed this disk, the
    /// host could start the workload alone with the superseded data.
    fn mark_superseded(&self) -> Result<(), String> {
        let mut file = self.read_replica_file()?;
        file.sync_set.complete_replicas.clear();
        self.write_replica_file(&file)
    }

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

        if self.followed_host.is_none() {
            "is waiting for a primary".clone_into(&mut self.details.activity);
            return Ok(());
        }

        let (_, primary_name) = self.peer_host()?;
        self.details.activity = match state.connection {
            ConnectionState::Connected if state.disk <= DiskState::Inconsistent => {
                format!("is synchronising with {primary_name}")
            }
            ConnectionState::Connected => format!("follows {primary_name}"),
            ConnectionState::StandAlone | ConnectionState::Connecting => {
                format!("is waiting for {primary_name}")
            }
        };

        if state.connection == ConnectionState::Connected {
            self.has_tried_connecting = false;
            self.address_problem = None;
        }
        if state.connection != ConnectionState::StandAlone || now < self.next_attempt_at {
            return Ok(());
        }

        self.next_attempt_at = now + RETRY_INTERVAL;
        if let Err(error) = self.check_address() {
            // The last attempt may have failed because of the address, so it is no evidence of diverged data.
            if !self.is_rebuild_ordered {
                self.has_tried_connecting = false;
            }
            return Err(error);
        }
        if self.has_tried_connecting {
            // DRBD is standalone again, so it has found writes on this disk that the primary lacks.
            return self.request_discard(agent);
        }

        // SAFE-14: the stored sync set stays, because it tells the agent whether this disk has writes that
        // must be kept. Connecting loses nothing, because DRBD refuses to overwrite writes that the primary
        // lacks.
        self.has_tried_connecting = true;
        self.resource.run_drbdadm(&["connect"]).map(drop)
    }

    /// Asks the agent for permission to discard this disk's own writes. If they may have been acknowledged,
    /// asks the operator instead.
    pub(super) fn request_discard(&mut self, agent: &AgentLink) -> Result<(), String> {
        self.discardable_writes =
            DiscardableWrites::check(self.is_rebuild_ordered, || self.has_acknowledged_writes())?;
        if self.discardable_writes.is_some() {
            agent.report(ReplicaReport::CannotFollow);
        } else {
            let (_, primary_name) = self.peer_host()?;
            self.details.problem = Some(format!(
                "DRBD refuses to synchronise this disk. See `dmesg` for the reason. The disk may have acknowledged writes that {primary_name} lacks, if their loss was accepted, a backup was restored, or the disk of {primary_name} has failed or was restored from a snapshot. Save them if you need them, and then rebuild this replica with `palisade replica rebuild`"
            ));
            self.has_tried_connecting = false;
            self.next_attempt_at = Instant::now() + REFUSAL_RETRY_INTERVAL;
        }
        Ok(())
    }

    /// Discards the writes that only this disk has, now that the primary no longer relies on it. With
    /// `keeps_old_replica`, the writes may be valuable, so that step is left to the operator.
    pub(super) fn reinitialise(&mut self, keeps_old_replica: bool) -> Result<(), String> {
        let Some(writes) = self.discardable_writes.take() else { return Ok(()) };
        if keeps_old_replica && !self.is_rebuild_ordered {
            // With this marker, the next poll asks the operator instead of the agent.
            self.mark_acknowledged_writes()?;
            return self.mark_superseded();
        }

        if self.was_reinitialised && !self.is_rebuild_ordered {
            let name = &self.resource.name;
            self.details.problem = Some(format!(
                "DRBD refuses to synchronise this disk. See `dmesg` for the reason. If its data is unrelated to the primary's, replace all of it with \
                 `drbdadm down {name}`, `drbdadm create-md {name}` and `drbdadm up {name}`"
            ));
            self.next_attempt_at = Instant::now() + REFUSAL_RETRY_INTERVAL;
        }

        self.was_reinitialised = true;
        let local_host = self.settings()?.local_host;
        self.write_replica_file(&ReplicaFile::new(local_host, ReplicaState::Partial, SyncSet::default()))?;
        writes.discard(&self.resource, std::mem::take(&mut self.is_rebuild_ordered))
    }
}

#[cfg(test)]
mod tests {
    use palisade_proto::Incarnation;

    use super::*;

    #[test]
    fn safe_13_a_superseded_disk_is_kept_but_no_longer_counts_as_complete() {
        let folder = tempfile::tempdir().unwrap();
        let old_primary = Incarnation::new(HostId::new(0).unwrap(), [1; 8]);
        let settings = serde_json::json!({ "me": old_primary.host, "hosts": {}, "password": "" });
        let mut replica = DrbdReplica::new("shop");
        replica.settings = Some(serde_json::from_value(settings).unwrap());
        replica.replica_file_folder = Some(folder.path().to_owned());
        let sync_set = SyncSet {
            generations: [7].into_iter().collect(),
            written_by: Some(old_primary),
            complete_replicas: [old_primary].into_iter().collect(),
            ..SyncSet::default()
        };
        let before = ReplicaFile::new(old_primary.host, ReplicaState::Usable, sync_set);
        replica.write_replica_file(&before).unwrap();
        replica.discardable_writes = DiscardableWrites::check(false, || Ok(false)).unwrap();

        replica.follow(HostId::new(1).unwrap()).unwrap();
        assert!(!replica.read_replica_file().unwrap().sync_set.contains_host(old_primary.host));

        // An order that arrives before the disk is attached takes effect later, but only once.
        replica.replica_file_folder = None;
        replica.follow(HostId::new(1).unwrap()).unwrap();
        replica.replica_file_folder = Some(folder.path().to_owned());
        for is_complete in [false, true] {
            replica.write_replica_file(&before).unwrap();
            replica.mark_if_superseded().unwrap();
            let sync_set = replica.read_replica_file().unwrap().sync_set;
            assert_eq!(sync_set.contains_host(old_primary.host), is_complete);
        }

        replica.reinitialise(true).unwrap();

        let after = replica.read_replica_file().unwrap();
        assert!(replica.has_acknowledged_writes().unwrap());
        assert!(!after.sync_set.contains_host(old_primary.host));
        // An operator can still go back to this disk, which requires its state and its generation.
        assert_eq!((after.state, after.sync_set.generation()), (ReplicaState::Usable, Some(7)));
    }
}
