//! The state of the replicas subsystem. Other subsystems can list the replicas, but only this one can read or
//! change their state.

use std::collections::BTreeMap;

use palisade_config::Cluster;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::SyncSet;
use palisade_proto::{HostId, WorkloadId, WorkloadSet};
use serde::{Deserialize, Serialize};

use super::LocalReplica;
use super::standby_timeout::StandbyPromiseState;
use crate::persisted::PersistedState;

/// The replicas on this host, by workload.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::engine) struct ReplicaTable(BTreeMap<WorkloadId, LocalReplica>);

impl ReplicaTable {
    /// Restores the replicas from the state that the previous agent process has saved.
    ///
    /// A replica stays in the table even if the configuration no longer lists it, because a primary may still
    /// rely on it.
    pub(in crate::engine) fn restore(cluster: &Cluster, saved: &PersistedState, me: HostId) -> Self {
        let mut replicas = BTreeMap::new();
        for workload in &cluster.workloads {
            if workload.is_replicated() && workload.hosts.contains(&me) {
                replicas.insert(workload.id, LocalReplica::default());
            }
        }
        if !mutant::is_active(Mutant::ForgetKnownSyncSetsOnRestart) {
            for (id, sync_set) in &saved.sync_sets {
                replicas.insert(
                    *id,
                    LocalReplica { known_sync_set: sync_set.clone(), ..LocalReplica::default() },
                );
            }
        }
        if !mutant::is_active(Mutant::ResetStandbyTimeoutOnRestart) {
            for (id, promise) in &saved.standby_promises {
                replicas.entry(*id).or_default().standby_promise =
                    Some(StandbyPromiseState::new(promise.clone()));
            }
        }
        Self(replicas)
    }

    pub(in crate::engine) fn contains_key(&self, id: &WorkloadId) -> bool {
        self.0.contains_key(id)
    }

    pub(in crate::engine) fn keys(&self) -> impl Iterator<Item = &WorkloadId> {
        self.0.keys()
    }

    /// Returns each workload's newest known sync set (the list of its up-to-date replicas), for the state
    /// file.
    pub(in crate::engine) fn sync_sets(&self) -> Vec<(WorkloadId, SyncSet)> {
        self.0.iter().map(|(id, replica)| (*id, replica.known_sync_set.clone())).collect()
    }

    /// Adds an empty replica for the workload, unless it already has one.
    pub(in crate::engine) fn add(&mut self, id: WorkloadId) {
        self.0.entry(id).or_default();
    }

    /// Forgets what is known about the replica's data, because the configuration now refers to different data
    /// for the workload.
    pub(in crate::engine) fn reset_for_new_data(&mut self, id: WorkloadId) {
        if let Some(replica) = self.0.get_mut(&id) {
            replica.reset_for_new_data();
        }
    }

    pub(super) fn get(&self, id: &WorkloadId) -> Option<&LocalReplica> {
        self.0.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &WorkloadId) -> Option<&mut LocalReplica> {
        self.0.get_mut(id)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &LocalReplica> {
        self.0.values()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&WorkloadId, &LocalReplica)> {
        self.0.iter()
    }
}

/// The workloads that have run on two hosts at once. The local replica of such a workload is *disputed*: it
/// may hold writes that exist nowhere else, so it must not be overwritten. A workload stays in this set until
/// that mark has been written to the disk.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::engine) struct DisputedWorkloads(WorkloadSet);

impl DisputedWorkloads {
    pub(in crate::engine) fn restore(saved: &PersistedState) -> Self {
        Self(saved.disputed_workloads.iter().copied().collect())
    }

    pub(in crate::engine) fn iter(&self) -> impl Iterator<Item = WorkloadId> {
        self.0.iter()
    }

    pub(super) fn contains(&self, id: WorkloadId) -> bool {
        self.0.contains(id)
    }

    pub(super) fn insert(&mut self, id: WorkloadId) {
        self.0.insert(id);
    }

    pub(super) fn remove(&mut self, id: WorkloadId) {
        self.0.remove(id);
    }
}
