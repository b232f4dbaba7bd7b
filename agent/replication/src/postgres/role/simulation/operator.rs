//! A fake operator, who restores a backup, sets the replication up anew, accepts a loss, or has a replica rebuilt. New data ends with a
//! record that counts as acknowledged, so a primary without it has undone the operator's work.

use palisade_postgres::ControlState;
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::agent::FakeAgent;
use super::{SimulatedCluster, host_id};
use crate::replica_file::ReplicaFile;

impl SimulatedCluster {
    fn is_idle_primary(&self, at: usize) -> bool {
        self.accepts_writes(at) && self.hosts[at].agent.as_ref().is_some_and(FakeAgent::is_idle_primary)
    }

    /// Whether this host could start alone with data that an operator has given up. The operator runs it only beside the other host.
    pub(super) fn has_missed_generation(&self, at: usize) -> bool {
        let [own, other] = [at, 1 - at].map(|at| self.hosts[at].disk.replica_file(host_id(at)).sync_set);
        other.supersedes(&own) && own.contains_host(host_id(at)) && !own.contains_host(host_id(1 - at))
    }

    /// The primary goes back to an earlier position, on a new timeline. A rollback of such a restore is the same to the keepers.
    pub(super) fn restore(&mut self, at: usize) {
        if !self.is_idle_primary(at) {
            return;
        }
        self.stop_server(at);
        let newest_timeline = self.hosts.iter().map(|host| host.disk.wal_end().timeline).max().unwrap_or(0);
        let length = 1 + self.random_below(self.hosts[at].disk.wal.len());
        let disk = &mut self.hosts[at].disk;
        disk.wal.truncate(length);
        (disk.state, disk.positions) = (ControlState::Standby, None);
        let new_timelines = newest_timeline + 1 - disk.wal_end().timeline;
        self.append_wal(at, new_timelines);
        self.acknowledged_writes.extend(self.hosts[at].disk.wal.last().map(|record| record.number));
        self.begin_generation(at);
    }

    /// The workload is removed, and the database runs by hand. Then a setup discards the other replica.
    pub(super) fn set_up(&mut self, at: usize) {
        if !self.is_idle_primary(at) || self.hosts[1 - at].agent.is_none() {
            return;
        }
        self.stop_server(1 - at);
        self.append_wal(at, 0);
        self.acknowledged_writes.extend(self.hosts[at].disk.wal.last().map(|record| record.number));
        self.stop_server(at);
        let other = &mut self.hosts[1 - at];
        (other.disk.replica_file, other.keeper) = (Some(ReplicaFile::discarded(host_id(1 - at))), None);
        if let Some(agent) = &mut other.agent {
            agent.stop_for_new_data(None);
        }
        self.begin_generation(at);
    }

    /// The other host is off, and the replica on this one may lack writes.
    pub(super) fn accept_loss(&mut self, at: usize) {
        let is_standby = self.hosts[at].agent.as_ref().is_some_and(FakeAgent::is_idle_standby);
        let is_usable = self.hosts[at].disk.replica_file(host_id(at)).state == ReplicaState::Usable;
        if is_standby && is_usable && self.hosts[1 - at].agent.is_none() && !self.ignores_generations {
            self.begin_generation(at);
        }
    }

    pub(super) fn order_rebuild(&mut self, at: usize) {
        // An operator who rebuilds a replica that is ahead gives up its writes.
        if self.is_idle_primary(1 - at)
            && !self.was_rolled_back
            && let Some(agent) = &mut self.hosts[at].agent
        {
            agent.order_rebuild();
            self.was_rebuilt = true;
        }
    }

    /// A rebuild has removed a replica just as the primary began to count it, and the primary has rebooted. It cannot know that nothing is
    /// lost, so the operator accepts the loss.
    pub(super) fn start_only_replica(&mut self) {
        let is_usable = |at: usize| {
            let file = self.hosts[at].disk.replica_file(host_id(at));
            file.state == ReplicaState::Usable && file.sync_set != SyncSet::default()
        };
        let has_all = |at: usize| {
            let wal = &self.hosts[at].disk.wal;
            self.acknowledged_writes.iter().all(|number| wal.iter().any(|record| record.number == *number))
        };
        let is_waiting = |at: usize| self.hosts[at].agent.as_ref().is_some_and(FakeAgent::is_idle_standby);
        let only = (0..2).find(|at| is_waiting(*at) && is_usable(*at) && has_all(*at) && !is_usable(1 - at));
        if let Some(at) = only.filter(|_| self.was_rebuilt) {
            self.begin_generation(at);
        }
    }

    pub(super) fn record_unknown_generation(&mut self, at: usize) {
        let file = self.hosts[at].disk.replica_file(host_id(at));
        let has_forgotten = self.hosts[at].agent.as_ref().is_some_and(|agent| !agent.remembers_rebuild());
        self.has_unknown_generation |=
            has_forgotten && file.state == ReplicaState::Usable && file.sync_set == SyncSet::default();
    }

    /// The operator does what the alarm about such a replica says.
    pub(super) fn rebuild_unknown_generation(&mut self) {
        let is_ahead =
            |at: &usize| self.hosts[*at].disk.positions.as_ref().is_some_and(|one| one.is_ahead_of_primary);
        if let Some(at) = (0..2)
            .find(is_ahead)
            .filter(|at| self.is_idle_primary(1 - at) && self.hosts[*at].keeper.is_some())
            && std::mem::take(&mut self.has_unknown_generation)
        {
            self.order_rebuild(at);
        }
    }

    /// The operator gives up the writes that the data on this host lacks.
    fn begin_generation(&mut self, at: usize) {
        self.trace(at, || "a generation begins".to_owned());
        let random = u64::from(self.next_number());
        let other = self.hosts[1 - at].disk.replica_file(host_id(1 - at)).sync_set;
        let Some(agent) = &self.hosts[at].agent else { return };
        let sync_set: Option<SyncSet> =
            (!self.ignores_generations).then(|| agent.next_generation(&other, random));
        let host = &mut self.hosts[at];
        self.acknowledged_writes.retain(|number| host.disk.wal.iter().any(|record| record.number == *number));
        host.keeper = None;
        if let Some(agent) = &mut host.agent {
            agent.stop_for_new_data(sync_set.as_ref());
        }
        if let Some(sync_set) = sync_set {
            host.disk.replica_file =
                Some(ReplicaFile { sync_set: sync_set.clone(), ..host.disk.replica_file(host_id(at)) });
            if let Some(agent) = &mut self.hosts[1 - at].agent {
                agent.learn_sync_set(sync_set);
            }
        }
        // A snapshot from an older generation would be another restore.
        self.hosts.iter_mut().for_each(|host| host.snapshot = None);
    }
}
