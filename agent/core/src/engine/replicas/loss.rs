//! Records the writes that are given up when `max_loss` or an operator accepts a loss (SAFE-13).

use palisade_proto::replication::SyncSet;
use palisade_proto::{Time, WorkloadId};

use crate::engine::Engine;
use crate::record;
use palisade_config::{PartKind, Workload};

impl Engine {
    /// Whether this host waits only for absent hosts, and was the primary with all of them in sync when it
    /// last knew of them.
    pub(super) fn was_in_sync_with_absent(&self, id: WorkloadId) -> bool {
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

    /// Records the loss before this host writes the sync set that accepts it. `last` is the newest sync set
    /// before the loss.
    pub(super) fn record_data_loss(&mut self, id: WorkloadId, last: &SyncSet) {
        let Some((workload, replica)) = self.cluster.workload(id).zip(self.workloads.replicas.get(&id))
        else {
            return;
        };
        let ago_ms = |at: Time| self.now.since(at).0;
        let others =
            last.complete_replicas.iter().map(|member| member.host).filter(|host| *host != self.me.host);
        let event = record::DataLoss {
            workload: self.named_workload(id),
            surviving_host: self.host_name(self.me.host).to_owned(),
            in_sync_hosts: others.map(|host| self.host_name(host).to_owned()).collect(),
            old_replica_location: old_replica_location(workload, last),
            loss_start_ago_ms: replica.lag_at(self.now).map(|lag| lag.0),
            loss_end_ago_ms: replica.unknown_primary_until.map_or(0, ago_ms),
            is_accepted_by_operator: replica.accepted_loss.is_some(),
            may_be_lossless: replica.accepted_loss.is_some() && self.was_in_sync_with_absent(id),
        };
        self.record(event);
    }
}

/// Describes where the data program keeps the old replica before it follows the new primary.
fn old_replica_location(workload: &Workload, last: &SyncSet) -> String {
    let location = |kind: &PartKind| {
        if let PartKind::Postgres(database) = kind {
            Some(format!("in the folder {}.before-TIME beside the data directory", database.name))
        } else if let PartKind::CustomReplica(_) = kind {
            Some(format!("under the name old-{}", last.term))
        } else {
            None
        }
    };
    let location = workload.parts.iter().find_map(|part| location(&part.kind));
    location.unwrap_or_else(|| "on its disk, which DRBD does not overwrite until you say so".to_owned())
}
