//! A fake operator for the simulation, who restores a backup, sets up replication again, accepts a loss of
//! data, or orders a rebuild.
//!
//! A new *generation* of the data begins whenever an operator deliberately gives up writes, for example by
//! restoring a backup. After replacing the data, the operator appends a WAL record that counts as
//! acknowledged. The simulation therefore fails if a later primary goes back to the old data. A *sync set*
//! lists the replicas that are known to have every acknowledged write. The two hosts have the indexes 0 and
//! 1.

use palisade_postgres::ControlState;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::agent::FakeAgent;
use super::{SimulatedCluster, host_id};
use crate::replica_file::ReplicaFile;

impl SimulatedCluster {
    fn is_idle_primary(&self, index: usize) -> bool {
        self.accepts_writes(index) && self.hosts[index].agent.as_ref().is_some_and(FakeAgent::is_idle_primary)
    }

    /// Whether this host could start alone with data that an operator has given up. The fake operator keeps
    /// such a host powered on only while the other one is.
    pub(super) fn could_start_with_old_generation(&self, index: usize) -> bool {
        let [own, other] =
            [index, 1 - index].map(|index| self.hosts[index].disk.replica_file(host_id(index)).sync_set);
        other.supersedes(&own) && own.contains_host(host_id(index)) && !own.contains_host(host_id(1 - index))
    }

    /// Restores a backup: the primary goes back to an earlier position, on a new timeline. This also covers
    /// undoing a restore, which the replicas cannot tell apart from a restore.
    pub(super) fn restore(&mut self, index: usize) {
        if !self.is_idle_primary(index) {
            return;
        }
        self.stop_server(index);
        let newest_timeline = self.hosts.iter().map(|host| host.disk.wal_end().timeline).max().unwrap_or(0);
        let length = 1 + self.random_below(self.hosts[index].disk.wal.len());
        let disk = &mut self.hosts[index].disk;
        disk.wal.truncate(length);
        disk.state = ControlState::Standby;
        disk.positions = None;
        let new_timelines = newest_timeline + 1 - disk.wal_end().timeline;
        self.append_wal(index, new_timelines);
        self.acknowledged_writes.extend(self.hosts[index].disk.wal.last().map(|record| record.number));
        self.begin_generation(index);
    }

    /// Takes the database out of Palisade's control, writes to it by hand, and sets up replication again,
    /// which discards the other replica.
    pub(super) fn set_up_replication_again(&mut self, index: usize) {
        if !self.is_idle_primary(index) || self.hosts[1 - index].agent.is_none() {
            return;
        }
        self.stop_server(1 - index);
        self.append_wal(index, 0);
        self.acknowledged_writes.extend(self.hosts[index].disk.wal.last().map(|record| record.number));
        self.stop_server(index);
        let other = &mut self.hosts[1 - index];
        other.disk.replica_file = Some(ReplicaFile::discarded(host_id(1 - index)));
        other.keeper = None;
        if let Some(agent) = &mut other.agent {
            agent.stop_for_new_data(None);
        }
        self.begin_generation(index);
    }

    /// Accepts that this replica may lack writes, so that it can start while the other host is off.
    pub(super) fn accept_loss(&mut self, index: usize) {
        let is_standby = self.hosts[index].agent.as_ref().is_some_and(FakeAgent::is_idle_standby);
        let is_usable = self.hosts[index].disk.replica_file(host_id(index)).state == ReplicaState::Usable;
        if is_standby && is_usable && self.hosts[1 - index].agent.is_none() && !self.ignores_generations {
            self.begin_generation(index);
        }
    }

    pub(super) fn order_rebuild(&mut self, index: usize) {
        // After a rollback, a rebuild could discard acknowledged writes on purpose, which the simulation
        // would report as a loss.
        if self.is_idle_primary(1 - index)
            && !self.was_rolled_back
            && let Some(agent) = &mut self.hosts[index].agent
        {
            agent.order_rebuild();
            self.was_rebuilt = true;
        }
    }

    /// Starts the only usable replica by accepting a possible loss of writes. This is needed if a rebuild
    /// removed the standby just as it joined the sync set, and the primary then rebooted. The primary would
    /// wait forever for that standby, which might have had newer writes.
    pub(super) fn start_sole_usable_replica(&mut self) {
        let is_usable = |index: usize| {
            let file = self.hosts[index].disk.replica_file(host_id(index));
            file.state == ReplicaState::Usable && file.sync_set != SyncSet::default()
        };
        let has_all_writes = |index: usize| {
            let wal = &self.hosts[index].disk.wal;
            self.acknowledged_writes.iter().all(|number| wal.iter().any(|record| record.number == *number))
        };
        let is_waiting =
            |index: usize| self.hosts[index].agent.as_ref().is_some_and(FakeAgent::is_idle_standby);
        let only_usable = (0..2).find(|index| {
            is_waiting(*index) && is_usable(*index) && has_all_writes(*index) && !is_usable(1 - index)
        });
        if self.was_rebuilt
            && let Some(index) = only_usable
        {
            self.begin_generation(index);
        }
    }

    /// Sets `has_unknown_generation` if this replica was rebuilt, but its host has rebooted before storing
    /// the generation of the data.
    pub(super) fn record_unknown_generation(&mut self, index: usize) {
        let file = self.hosts[index].disk.replica_file(host_id(index));
        let has_forgotten =
            self.hosts[index].agent.as_ref().is_some_and(|agent| !agent.has_sync_set_from_rebuild());
        self.has_unknown_generation |=
            has_forgotten && file.state == ReplicaState::Usable && file.sync_set == SyncSet::default();
    }

    /// Rebuilds a replica that does not know the generation of its data. Such a replica raises an alarm,
    /// which tells the operator to do this.
    pub(super) fn rebuild_replica_of_unknown_generation(&mut self) {
        let is_ahead = |index: &usize| {
            self.hosts[*index].disk.positions.as_ref().is_some_and(|positions| positions.is_ahead_of_primary)
        };
        if let Some(index) = (0..2)
            .find(is_ahead)
            .filter(|index| self.is_idle_primary(1 - index) && self.hosts[*index].keeper.is_some())
            && std::mem::take(&mut self.has_unknown_generation)
        {
            self.order_rebuild(index);
        }
    }

    /// Begins a new generation from this host's data. This gives up all writes that the data on this host
    /// lacks.
    fn begin_generation(&mut self, index: usize) {
        self.trace(index, || "a generation begins".to_owned());
        let random = u64::from(self.next_id());
        let other = self.hosts[1 - index].disk.replica_file(host_id(1 - index)).sync_set;
        let Some(agent) = &self.hosts[index].agent else { return };
        let sync_set =
            if self.ignores_generations { None } else { Some(agent.next_generation(&other, random)) };

        let host = &mut self.hosts[index];
        self.acknowledged_writes.retain(|number| host.disk.wal.iter().any(|record| record.number == *number));
        host.keeper = None;
        if let Some(agent) = &mut host.agent {
            agent.stop_for_new_data(sync_set.as_ref());
        }
        if let Some(sync_set) = sync_set {
            host.disk.replica_file =
                Some(ReplicaFile { sync_set: sync_set.clone(), ..host.disk.replica_file(host_id(index)) });
            if let Some(agent) = &mut self.hosts[1 - index].agent {
                agent.learn_sync_set(sync_set);
            }
        }
        // Restoring a snapshot from an older generation would amount to another restore.
        for host in &mut self.hosts {
            host.snapshot = None;
        }
    }
}
