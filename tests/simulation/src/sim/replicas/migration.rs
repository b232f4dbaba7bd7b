//! A guest migrates from one copy of its disk to the other, as it does with two primaries of DRBD.

use palisade_core::action::ReplicaReport;
use palisade_proto::WorkloadId;
use palisade_proto::replication::ReplicaState;

use super::{REPLICATED_WORKLOAD, SimDatabase};
use crate::sim::world::SimWorld;

impl SimWorld {
    pub(super) fn is_replica_open(&self, host: usize) -> bool {
        let copy = self.database.as_ref().and_then(|database| database.replicas.get(host));
        copy.is_some_and(|copy| copy.open_in_boot == Some(self.machines[host].boot_count))
    }

    /// Only a standby opens that the primary waits for. From then on, each of them waits for the other.
    pub(super) fn open_replica(&mut self, host: usize) -> Option<ReplicaReport> {
        let primary = Some(1 - host).filter(|other| self.is_primary(*other))?;
        let copies = &mut self.database.as_mut()?.replicas;
        if !copies[primary].waits_for.contains(&host) || copies[host].state != ReplicaState::Usable {
            return None;
        }
        (copies[host].open_in_boot, copies[host].waits_for) =
            (Some(self.machines[host].boot_count), vec![primary]);
        Some(ReplicaReport::OpenForMigration)
    }

    fn copies_of(&mut self, id: WorkloadId) -> Option<&mut SimDatabase> {
        self.database.as_mut().filter(|_| id == REPLICATED_WORKLOAD)
    }

    /// A stop or a kill does this.
    pub(in crate::sim) fn close_replica(&mut self, host: usize, id: WorkloadId) {
        if let Some(copy) = self.copies_of(id).and_then(|database| database.replicas.get_mut(host)) {
            copy.open_in_boot = None;
        }
    }

    /// Whether the guest gets its disks on the other host. QEMU first waits until each of its writes is acknowledged.
    pub(in crate::sim) fn try_hand_over_disks(&mut self, id: WorkloadId, from: usize, to: usize) -> bool {
        let is_open = self.is_replica_open(to);
        let Some(database) = self.copies_of(id) else { return true };
        if !is_open || database.replicas[from].writes != database.acknowledged_writes {
            return false;
        }
        database.replicas[from].followed_primary = Some(to);
        database.replicas.iter_mut().for_each(|copy| copy.reported_following = None);
        database.stats.migrations += 1;
        true
    }
}
