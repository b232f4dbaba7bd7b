//! Models how a live migration hands a replicated disk from one host to the other, as DRBD does in
//! dual-primary mode.
//!
//! The destination first *opens* its standby replica, so that the VM can write to it on arrival. Such a
//! workload has exactly two replicas, so `1 - host` is the other host.

use palisade_core::action::ReplicaReport;
use palisade_proto::WorkloadId;
use palisade_proto::replication::ReplicaState;

use super::{REPLICATED_WORKLOAD, SimDatabase};
use crate::sim::world::SimWorld;

impl SimWorld {
    pub(super) fn is_replica_open(&self, host: usize) -> bool {
        let replica = self.database.as_ref().and_then(|database| database.replicas.get(host));
        replica.is_some_and(|replica| replica.open_in_boot == Some(self.machines[host].boot_count))
    }

    /// Opens the standby on `host`, provided that the primary replicates to it synchronously. From then on,
    /// each replica waits for the other to confirm writes.
    pub(super) fn open_replica(&mut self, host: usize) -> Option<ReplicaReport> {
        let primary = Some(1 - host).filter(|other| self.is_primary(*other))?;
        let replicas = &mut self.database.as_mut()?.replicas;
        if !replicas[primary].waits_for.contains(&host) || replicas[host].state != ReplicaState::Usable {
            return None;
        }
        (replicas[host].open_in_boot, replicas[host].waits_for) =
            (Some(self.machines[host].boot_count), vec![primary]);
        Some(ReplicaReport::OpenForMigration)
    }

    fn database_of(&mut self, id: WorkloadId) -> Option<&mut SimDatabase> {
        self.database.as_mut().filter(|_| id == REPLICATED_WORKLOAD)
    }

    /// Closes the replica on `host`, as any stop or kill of the workload does.
    pub(in crate::sim) fn close_replica(&mut self, host: usize, id: WorkloadId) {
        if let Some(replica) = self.database_of(id).and_then(|database| database.replicas.get_mut(host)) {
            replica.open_in_boot = None;
        }
    }

    /// Hands the disks over to the destination, and returns whether that succeeded. As in QEMU, all of the
    /// VM's writes must have been acknowledged.
    pub(in crate::sim) fn try_hand_over_disks(&mut self, id: WorkloadId, from: usize, to: usize) -> bool {
        let is_open = self.is_replica_open(to);
        let Some(database) = self.database_of(id) else { return true };
        if !is_open || database.replicas[from].writes != database.acknowledged_writes {
            return false;
        }
        database.replicas[from].followed_primary = Some(to);
        database.replicas.iter_mut().for_each(|replica| replica.reported_following = None);
        database.stats.migrations += 1;
        true
    }
}
