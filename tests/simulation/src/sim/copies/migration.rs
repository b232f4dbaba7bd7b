//! A guest migrates from one copy of its disk to the other, as it does with two primaries of DRBD.

use palisade_core::action::ReplicaReport;
use palisade_proto::WorkloadId;
use palisade_proto::replication::ReplicaState;

use super::{DATA, Database};
use crate::sim::world::World;

impl World {
    pub(super) fn is_copy_open(&self, host: usize) -> bool {
        let copy = self.database.as_ref().and_then(|database| database.copies.get(host));
        copy.is_some_and(|copy| copy.open_in == Some(self.machines[host].boot))
    }

    /// Only a standby opens that the primary waits for. From then on, each of them waits for the other.
    pub(super) fn open_copy(&mut self, host: usize) -> Option<ReplicaReport> {
        let primary = Some(1 - host).filter(|other| self.is_primary(*other))?;
        let copies = &mut self.database.as_mut()?.copies;
        if !copies[primary].waits_for.contains(&host) || copies[host].state != ReplicaState::Usable {
            return None;
        }
        (copies[host].open_in, copies[host].waits_for) = (Some(self.machines[host].boot), vec![primary]);
        Some(ReplicaReport::OpenForMigration)
    }

    fn copies_of(&mut self, id: WorkloadId) -> Option<&mut Database> {
        self.database.as_mut().filter(|_| id == DATA)
    }

    /// A stop or a kill does this.
    pub(in crate::sim) fn close_copy(&mut self, host: usize, id: WorkloadId) {
        if let Some(copy) = self.copies_of(id).and_then(|database| database.copies.get_mut(host)) {
            copy.open_in = None;
        }
    }

    /// Whether the guest gets its disks on the other host. QEMU first waits until each of its writes is acknowledged.
    pub(in crate::sim) fn hands_over_disks(&mut self, id: WorkloadId, from: usize, to: usize) -> bool {
        let is_open = self.is_copy_open(to);
        let Some(database) = self.copies_of(id) else { return true };
        if !is_open || database.copies[from].writes != database.acknowledged {
            return false;
        }
        database.copies[from].follows = Some(to);
        database.copies.iter_mut().for_each(|copy| copy.reported = None);
        database.events.migrations += 1;
        true
    }
}
