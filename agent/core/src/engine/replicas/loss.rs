//! Writes a journal record when a host takes over a workload with a replica that may lack acknowledged
//! writes. Such a takeover needs the consent of an operator, or has to be within the `max_loss` setting
//! (SAFE-13).
//!
//! The *sync set* lists the replicas that have every acknowledged write. Only the primary, the host that runs
//! the workload, changes it.

use palisade_proto::replication::SyncSet;
use palisade_proto::{Time, WorkloadId};

use crate::engine::Engine;
use crate::record;
use palisade_config::{PartKind, Workload};

impl Engine {
    /// Whether this host is the last known primary, and its last sync set lists the absent hosts that could
    /// have taken over from it. In that case, the local replica lacks writes only if one of those hosts has
    /// run the workload in the meantime.
    pub(super) fn was_in_sync_with_absent_hosts(&self, id: WorkloadId) -> bool {
        let Some(replica) = self.workloads.replicas.get(&id) else { return false };
        let known = &replica.known_sync_set;
        let is_absent = |host| self.other_replica_holders(id).all(|(member, _)| member.host != host);
        *known == replica.stored_sync_set
            && !known.is_disputed()
            && known.written_by.is_some_and(|writer| writer.host == self.me.host)
            && known
                .complete_replicas
                .iter()
                .any(|member| is_absent(member.host) && member.host != self.me.host)
            && known.successors.iter().all(|host| known.contains_host(host))
            && self
                .other_replica_holders(id)
                .all(|(_, notice)| notice.is_none_or(|notice| !notice.sync_set.is_newer(known)))
    }

    /// Records a loss of writes in the journal. Call this before the sync set is replaced. `previous` is the
    /// newest sync set from before the loss.
    pub(super) fn record_data_loss(&mut self, id: WorkloadId, previous: &SyncSet) {
        let Some((workload, replica)) = self.cluster.workload(id).zip(self.workloads.replicas.get(&id))
        else {
            return;
        };
        let ago_ms = |at: Time| self.now.since(at).0;
        let others =
            previous.complete_replicas.iter().map(|member| member.host).filter(|host| *host != self.me.host);
        let event = record::DataLoss {
            workload: self.named_workload(id),
            surviving_host: self.host_name(self.me.host).to_owned(),
            in_sync_hosts: others.map(|host| self.host_name(host).to_owned()).collect(),
            old_replica_location: old_replica_location(workload, previous),
            loss_start_ago_ms: replica.lag_at(self.now).map(|lag| lag.0),
            loss_end_ago_ms: replica.unknown_primary_until.map_or(0, ago_ms),
            is_accepted_by_operator: replica.accepted_loss.is_some(),
            may_be_lossless: replica.accepted_loss.is_some() && self.was_in_sync_with_absent_hosts(id),
        };
        self.record(event);
    }
}

/// Describes where the former primary's data will be preserved when that host returns as a standby.
fn old_replica_location(workload: &Workload, previous: &SyncSet) -> String {
    let location = |kind: &PartKind| {
        if let PartKind::Postgres(database) = kind {
            Some(format!("in the folder {}.before-TIME beside the data directory", database.name))
        } else if let PartKind::CustomReplica(_) = kind {
            Some(format!("under the name old-{}", previous.term))
        } else {
            None
        }
    };
    let location = workload.parts.iter().find_map(|part| location(&part.kind));
    location.unwrap_or_else(|| "on its disk, which DRBD does not overwrite until you say so".to_owned())
}
