//! The record of writes that are given up, by `max_loss` or by an operator (SAFE-13). It decides nothing.

use palisade_proto::replication::SyncSet;
use palisade_proto::{Time, WorkloadId};

use crate::engine::Engine;
use crate::record;
use palisade_config::{PartKind, Workload};

impl Engine {
    /// Whether this host waits only for absent hosts, and was the primary with all of them in sync when it last knew of them.
    pub(super) fn was_in_sync_with_absent(&self, id: WorkloadId) -> bool {
        let Some(copy) = self.workloads.replicas.get(&id) else { return false };
        let known = &copy.known_sync_set;
        let is_absent = |host| self.other_replica_holders(id).all(|(who, _)| who.host != host);
        *known == copy.stored_sync_set
            && !known.is_disputed()
            && known.written_by.is_some_and(|by| by.host == self.me.host)
            && known.complete_replicas.iter().any(|who| is_absent(who.host) && who.host != self.me.host)
            && known.successors.iter().all(|host| known.contains_host(host))
            && self
                .other_replica_holders(id)
                .all(|(_, notice)| notice.is_none_or(|one| !one.sync_set.is_newer(known)))
    }

    /// This host is about to write a sync set with a new loss. `last` is the newest sync set before it.
    pub(super) fn record_data_loss(&mut self, id: WorkloadId, last: &SyncSet) {
        let Some((workload, copy)) = self.cluster.workload(id).zip(self.workloads.replicas.get(&id)) else {
            return;
        };
        let ago_ms = |at: Time| self.now.since(at).0;
        let others = last.complete_replicas.iter().map(|who| who.host).filter(|host| *host != self.me.host);
        let event = record::DataLoss {
            workload: self.named_workload(id),
            surviving_host: self.host_name(self.me.host).to_owned(),
            in_sync_hosts: others.map(|host| self.host_name(host).to_owned()).collect(),
            old_replica_location: place_of_old_copy(workload, last),
            loss_start_ago_ms: copy.lag_at(self.now).map(|behind| behind.0),
            loss_end_ago_ms: copy.unknown_primary_until.map_or(0, ago_ms),
            is_accepted_by_operator: copy.accepted_loss.is_some(),
            may_be_lossless: copy.accepted_loss.is_some() && self.was_in_sync_with_absent(id),
        };
        self.record(event);
    }
}

/// Where the program that keeps a copy puts the old one, before it follows the new primary.
fn place_of_old_copy(workload: &Workload, last: &SyncSet) -> String {
    let place = |kind: &PartKind| {
        if let PartKind::Postgres(database) = kind {
            Some(format!("in the folder {}.before-TIME beside the data directory", database.name))
        } else if let PartKind::CustomReplica(_) = kind {
            Some(format!("under the name old-{}", last.term))
        } else {
            None
        }
    };
    let place = workload.parts.iter().find_map(|part| place(&part.kind));
    place.unwrap_or_else(|| "on its disk, which DRBD does not overwrite until you say so".to_owned())
}
