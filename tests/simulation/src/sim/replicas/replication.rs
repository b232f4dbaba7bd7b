//! Clients write, the primary sends its writes to the standbys, and clients learn which writes are safe.

use palisade_core::action::ReplicaReport;
use palisade_proto::HostId;
use palisade_proto::replication::ReplicaState;

use super::{REPLICATED_WORKLOAD, SimDatabase};
use crate::sim::event::SimEvent;
use crate::sim::world::SimWorld;
use crate::sim::{Micros, ms};

/// A primary reports a standby as lagging when it has not reached the standby for so long.
const LAGS_AFTER: Micros = ms(700);

impl SimWorld {
    /// How far a copy is behind now: it lacks no write that was acknowledged earlier.
    pub(super) fn lag_report(&self, host: usize) -> Option<ReplicaReport> {
        let database = self.database.as_ref()?;
        let writes = &database.replicas[host].writes;
        let missing = database
            .acknowledged_writes
            .iter()
            .enumerate()
            .find(|(at, write)| writes.get(*at) != Some(write));
        let last =
            missing.and_then(|(_, write)| database.write_times.get(write)).copied().unwrap_or(self.now);
        Some(ReplicaReport::LagMeasured { lag_ms: (self.now - last).div_ceil(1000) + 1 })
    }

    /// One moment in the life of the database.
    pub(in crate::sim) fn replicate(&mut self) {
        let after = self.rng.range(ms(5), ms(60));
        self.queue.push(self.now + after, SimEvent::ReplicationStep);
        self.end_runs_without_disk();
        self.note_generation_out_of_reach();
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
            reports.extend(caught_up(&mut database, primary).map(|report| (primary, report)));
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
        let works =
            machine.is_up && !machine.is_frozen && database.replicas[standby].can_take_writes(self.now);
        let follows_it = database.replicas[standby].followed_primary == Some(primary);
        let is_reached =
            is_linked && works && follows_it && !machine.workload_runs.contains_key(&REPLICATED_WORKLOAD);
        let from = database.replicas[primary].writes.clone();
        let mut writes = std::mem::take(&mut database.replicas[standby].writes);
        let mut follows = false;
        // Data that is copied now and then is copied whole.
        let is_due =
            self.setup.replication_interval_ms.is_none_or(|every| self.rng.chance(ms(50) * 1000 / ms(every)));
        let is_usable = database.replicas[standby].state == ReplicaState::Usable
            && !database.replicas[standby].is_marked_for_rebuild;
        if is_reached && is_usable && from.starts_with(&writes) {
            follows = is_due;
            let lacks = if is_due { from.len() - writes.len() } else { 0 } as u64;
            let sent = if self.rng.chance(700) { lacks } else { self.rng.below(lacks + 1) }
                .min(database.max_batch_size);
            writes.extend_from_slice(&from[writes.len()..writes.len() + sent as usize]);
        } else if is_reached {
            // The copy has writes that the primary lacks, or it is not usable.
            let process = machine.process.as_ref().map(|process| process.id);
            let copy = &mut database.replicas[standby];
            if copy.rebuilding_process.is_none() || copy.rebuilding_process != process {
                if self.rng.chance(200) {
                    copy.asks_to_reinitialise = true;
                    reports.push((standby, ReplicaReport::CannotFollow));
                }
            } else if self.rng.chance(100) {
                copy.state = ReplicaState::Usable;
                copy.rebuilding_process = None;
                writes = from;
                let report =
                    ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
                reports.push((standby, report));
            }
        }
        let copy = &mut database.replicas[standby];
        copy.writes = writes;
        if follows && self.setup.max_loss_ms > 0 {
            reports.push((standby, ReplicaReport::LagMeasured { lag_ms: 0 }));
        }
        if self.setup.replication_interval_ms.is_some() {
            return;
        }
        copy.last_reached_at = if follows { self.now } else { copy.last_reached_at };
        let lags = !follows && self.now > copy.last_reached_at + LAGS_AFTER;
        // It is reported again now and then, because a new agent does not know it.
        if (follows || lags) && (copy.reported_following != Some(follows) || self.rng.chance(20)) {
            copy.reported_following = Some(follows);
            let host = HostId::new(standby as u8).expect("few hosts");
            let report = if follows {
                ReplicaReport::StandbyConnected(host)
            } else {
                ReplicaReport::StandbyLagging(host)
            };
            reports.push((primary, report));
        }
    }

    /// A write is acknowledged when all copies have it that the primary waits for.
    fn acknowledge(&mut self, database: &mut SimDatabase, primary: usize) {
        let writes = &database.replicas[primary].writes;
        if !writes.starts_with(&database.acknowledged_writes) {
            return;
        }
        let on_disk = |host: &usize| {
            let copy = &database.replicas[*host];
            let is_same = copy.state == ReplicaState::Usable && writes.starts_with(&copy.writes);
            if is_same { copy.writes.len() } else { 0 }
        };
        let least = database.replicas[primary].waits_for.iter().map(on_disk).min();
        let alone = if database.replicas[primary].runs_without_disk() { 0 } else { writes.len() };
        let safe = least.unwrap_or(alone).min(writes.len());
        if safe > database.acknowledged_writes.len() {
            database.stats.acknowledged_writes += (safe - database.acknowledged_writes.len()) as u64;
            database.acknowledged_writes = writes[..safe].to_vec();
            let last = database.acknowledged_writes.last().and_then(|write| database.write_times.get(write));
            database.last_acknowledged_write_at =
                last.copied().unwrap_or(database.last_acknowledged_write_at);
            if let Some(lost_at) = database.primary_lost_at.take() {
                let pause = (self.now - lost_at) / 1000;
                database.stats.lost_primaries += 1;
                database.stats.total_write_pause_ms += pause;
                database.stats.longest_write_pause_ms = database.stats.longest_write_pause_ms.max(pause);
            }
        }
    }
}

fn caught_up(database: &mut SimDatabase, primary: usize) -> Option<ReplicaReport> {
    let (host, position, order) = database.replicas[primary].catch_up_query?;
    let (copy, writes) = (&database.replicas[host], &database.replicas[primary].writes);
    let has_all = copy.state == ReplicaState::Usable
        && copy.writes.len() >= position
        && writes.starts_with(&copy.writes);
    has_all.then(|| {
        database.replicas[primary].catch_up_query = None;
        ReplicaReport::CaughtUp { host: HostId::new(host as u8).expect("few hosts"), order_number: order }
    })
}
