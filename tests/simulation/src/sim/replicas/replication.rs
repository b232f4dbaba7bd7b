//! Simulates the flow of data in the replicated database: clients write to the primary, the primary sends the
//! writes to its standbys, and writes are acknowledged once the synchronous standbys have them.

use palisade_core::action::ReplicaReport;
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use super::{REPLICATED_WORKLOAD, SimDatabase};
use crate::sim::event::SimEvent;
use crate::sim::world::SimWorld;
use crate::sim::{Micros, ms};

/// A primary reports a standby as lagging after it has not reached the standby for this long.
const LAGS_AFTER: Micros = ms(700);

impl SimWorld {
    /// Reports the replica's lag, which is the age of the oldest acknowledged write that it lacks.
    pub(super) fn lag_report(&self, host: usize) -> Option<ReplicaReport> {
        let database = self.database.as_ref()?;
        let writes = &database.replicas[host].writes;
        let missing = database
            .acknowledged_writes
            .iter()
            .enumerate()
            .find(|(index, write)| writes.get(*index) != Some(write));
        let oldest_missing_at =
            missing.and_then(|(_, write)| database.write_times.get(write)).copied().unwrap_or(self.now);
        Some(ReplicaReport::LagMeasured { lag_ms: (self.now - oldest_missing_at).div_ceil(1000) + 1 })
    }

    /// Advances the database by one step, and schedules the next step.
    pub(in crate::sim) fn replicate(&mut self) {
        let after = self.rng.range(ms(5), ms(60));
        self.queue.push(self.now + after, SimEvent::ReplicationStep);
        self.end_runs_without_disk();
        self.note_quorum_without_generation();
        self.continue_replacement();
        self.check_replicas();
        let Some(mut database) = self.database.take() else { return };
        let is_active = |host: &usize| self.is_primary(*host) && !self.machines[*host].is_frozen;
        let mut reports = Vec::new();
        if let Some(primary) = (0..database.replicas.len()).find(is_active) {
            database.last_writable_at = self.now;
            if self.rng.chance(400) {
                database.last_write += 1;
                database.replicas[primary].writes.push(database.last_write);
                database.write_times.insert(database.last_write, self.now);
            }
            for standby in (0..database.replicas.len()).filter(|host| *host != primary) {
                self.send_writes(&mut database, primary, standby, &mut reports);
            }
            self.acknowledge(&mut database, primary);
            reports.extend(answer_catch_up_query(&mut database, primary).map(|report| (primary, report)));
        }
        self.database = Some(database);
        reports.into_iter().for_each(|(host, report)| self.queue_replica_report(host, report, 3000));
        self.check_replicas();
    }

    fn send_writes(
        &mut self,
        database: &mut SimDatabase,
        primary: usize,
        standby: usize,
        reports: &mut Vec<(usize, ReplicaReport)>,
    ) {
        let machine = &self.machines[standby];
        let is_linked = database.has_own_network || !self.is_link_cut(primary, standby);
        let is_standby_working =
            machine.is_up && !machine.is_frozen && database.replicas[standby].can_take_writes(self.now);
        let is_told_to_follow = database.replicas[standby].followed_primary == Some(primary);
        let is_reached = is_linked
            && is_standby_working
            && is_told_to_follow
            && !machine.workload_runs.contains_key(&REPLICATED_WORKLOAD);
        let primary_writes = database.replicas[primary].writes.clone();
        let mut writes = std::mem::take(&mut database.replicas[standby].writes);
        let mut is_following = false;
        // With periodic replication, a transfer is only due in some steps.
        let is_due = self
            .setup
            .replication_interval_ms
            .is_none_or(|interval_ms| self.rng.chance(ms(50) * 1000 / ms(interval_ms)));
        let is_usable = database.replicas[standby].state == ReplicaState::Usable
            && !database.replicas[standby].is_marked_for_rebuild;
        if is_reached && is_usable && primary_writes.starts_with(&writes) {
            is_following = is_due;
            let missing_count = if is_due { primary_writes.len() - writes.len() } else { 0 } as u64;
            let sent_count =
                if self.rng.chance(700) { missing_count } else { self.rng.below(missing_count + 1) }
                    .min(database.max_batch_size);
            writes.extend_from_slice(&primary_writes[writes.len()..writes.len() + sent_count as usize]);
        } else if is_reached {
            // The replica has writes that the primary lacks, or it is not usable.
            let process = machine.process.as_ref().map(|process| process.id);
            let replica = &mut database.replicas[standby];
            if replica.rebuilding_process.is_none() || replica.rebuilding_process != process {
                if self.rng.chance(200) {
                    replica.asks_to_reinitialise = true;
                    reports.push((standby, ReplicaReport::CannotFollow));
                }
            } else if self.rng.chance(100) {
                replica.state = ReplicaState::Usable;
                replica.rebuilding_process = None;
                writes = primary_writes;
                let report =
                    ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() };
                reports.push((standby, report));
            }
        }
        let replica = &mut database.replicas[standby];
        replica.writes = writes;
        if is_following && self.setup.max_loss_ms > 0 {
            reports.push((standby, ReplicaReport::LagMeasured { lag_ms: 0 }));
        }
        if self.setup.replication_interval_ms.is_some() {
            return;
        }
        replica.last_reached_at = if is_following { self.now } else { replica.last_reached_at };
        let is_lagging = !is_following && self.now > replica.last_reached_at + LAGS_AFTER;
        // The report is repeated occasionally, because a restarted agent has forgotten it.
        if (is_following || is_lagging)
            && (replica.reported_following != Some(is_following) || self.rng.chance(20))
        {
            replica.reported_following = Some(is_following);
            let host = HostId::new(standby as u8).expect("few hosts");
            let report = if is_following {
                ReplicaReport::StandbyConnected(host)
            } else {
                ReplicaReport::StandbyLagging(host)
            };
            reports.push((primary, report));
        }
    }

    /// Acknowledges the writes that all synchronous standbys have received.
    fn acknowledge(&mut self, database: &mut SimDatabase, primary: usize) {
        let writes = &database.replicas[primary].writes;
        if !writes.starts_with(&database.acknowledged_writes) {
            return;
        }
        let replicated_count = |host: &usize| {
            let replica = &database.replicas[*host];
            let is_prefix = replica.state == ReplicaState::Usable && writes.starts_with(&replica.writes);
            if is_prefix { replica.writes.len() } else { 0 }
        };
        let slowest_standby_count = database.replicas[primary].waits_for.iter().map(replicated_count).min();
        let count_without_standbys =
            if database.replicas[primary].runs_without_disk() { 0 } else { writes.len() };
        let acknowledged_count = slowest_standby_count.unwrap_or(count_without_standbys).min(writes.len());
        if acknowledged_count > database.acknowledged_writes.len() {
            database.stats.acknowledged_writes +=
                (acknowledged_count - database.acknowledged_writes.len()) as u64;
            database.acknowledged_writes = writes[..acknowledged_count].to_vec();
            let last_write_at =
                database.acknowledged_writes.last().and_then(|write| database.write_times.get(write));
            database.last_acknowledged_write_at =
                last_write_at.copied().unwrap_or(database.last_acknowledged_write_at);
            if let Some(lost_at) = database.primary_lost_at.take() {
                let pause = (self.now - lost_at) / 1000;
                database.stats.lost_primaries += 1;
                database.stats.total_write_pause_ms += pause;
                database.stats.longest_write_pause_ms = database.stats.longest_write_pause_ms.max(pause);
            }
        }
    }
}

fn answer_catch_up_query(database: &mut SimDatabase, primary: usize) -> Option<ReplicaReport> {
    let (host, position, order) = database.replicas[primary].catch_up_query?;
    let (replica, writes) = (&database.replicas[host], &database.replicas[primary].writes);
    let has_all = replica.state == ReplicaState::Usable
        && replica.writes.len() >= position
        && writes.starts_with(&replica.writes);
    has_all.then(|| {
        database.replicas[primary].catch_up_query = None;
        ReplicaReport::CaughtUp { host: HostId::new(host as u8).expect("few hosts"), order_number: order }
    })
}
