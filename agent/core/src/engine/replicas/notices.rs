//! The notices by which hosts tell each other about their copies. A host with more copies than a heartbeat has room for sends them in turns,
//! and says in each heartbeat for how long each notice has been the same (PROTOCOL, "Copies", rule 10).

use std::collections::BTreeMap;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{
    MAX_NOTICES, MAX_REPLICATED_WORKLOADS, NoticeAge, ReplicaMigration, ReplicaNotice, SuccessorSet,
};
use palisade_proto::wire::{LIVE_MIGRATION_VERSION, REPLICAS_VERSION, STANDBY_VERSION, SUCCESSORS_VERSION};
use palisade_proto::{Duration, Heartbeat, HostId, Seq, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;

/// A changed notice is sent so often before the others get their turn, because a packet may be lost.
const REPEATS: u8 = 2;

/// The notices that are sent in turns. It is empty while no host has more than [`MAX_NOTICES`] copies.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReplicaNoticeRotation {
    sent: BTreeMap<WorkloadId, Sent>,
    heard: BTreeMap<(HostId, WorkloadId), Heard>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Sent {
    /// Without `behind`, which changes all the time.
    notice: ReplicaNotice,
    /// The first heartbeat for which it held, and the last one that had it.
    since: Seq,
    last: Seq,
    repeats: u8,
}

#[derive(Debug, Serialize, Deserialize)]
struct Heard {
    notice: ReplicaNotice,
    /// The last heartbeat for which it is known to hold.
    holds_at: Seq,
    /// The time to which its `behind` refers.
    at: Time,
}

impl Engine {
    /// The notices about this host's copies. None while an agent is heard that could not read them. Then no sync set comes into force: a
    /// primary goes on, and no other host takes over.
    pub(in crate::engine) fn own_replica_notices(&self) -> impl Iterator<Item = ReplicaNotice> {
        let copies = &self.workloads.replicas;
        let version =
            match copies.values().any(|copy| copy.known_sync_set.successors != SuccessorSet::default()) {
                _ if copies.len() > MAX_NOTICES => LIVE_MIGRATION_VERSION,
                true => SUCCESSORS_VERSION,
                false => REPLICAS_VERSION,
            };
        let is_read = !copies.is_empty() && !self.hears_older_agent(version);
        let tells_migrations = is_read && !self.hears_older_agent(LIVE_MIGRATION_VERSION);
        let has_version_14 = is_read && !self.knows_older_agent(STANDBY_VERSION);
        copies.iter().take(if is_read { MAX_REPLICATED_WORKLOADS } else { 0 }).map(move |(id, copy)| {
            ReplicaNotice {
                workload: *id,
                sync_set: self.reported_sync_set(*id, copy),
                state: copy.advertised_state(),
                max_lag: copy.lag_at(self.now),
                is_in_force: copy.known_sync_set == copy.stored_sync_set
                    && copy.known_sync_set.written_by == Some(self.me)
                    && self.workloads.local_phases().get(id) == Some(&WorkloadPhase::Running),
                migration: if tells_migrations {
                    self.replica_migration_state(*id)
                } else {
                    ReplicaMigration::None
                },
                is_disk_unread: has_version_14 && !copy.has_driver_report && self.keeps_copy(*id),
                standby_timeout: self.promised_standby_timeout(*id).filter(|_| has_version_14),
            }
        })
    }

    /// Whether the configuration gives this host a copy, so that a keeper will report on it.
    fn keeps_copy(&self, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|one| one.is_replicated() && one.hosts.contains(&self.me.host))
    }

    /// Adds the notices whose turn it is to this host's heartbeat. True: a changed one had no room.
    pub(in crate::engine) fn add_replica_notices(&mut self, heartbeat: &mut Heartbeat) -> bool {
        let (mut all, seq): (Vec<ReplicaNotice>, _) = (self.own_replica_notices().collect(), heartbeat.seq);
        let mut before = std::mem::take(&mut self.workloads.notice_rotation.sent);
        let sent = &mut self.workloads.notice_rotation.sent;
        if all.len() > MAX_NOTICES {
            for notice in &all {
                let (workload, notice) = (notice.workload, ReplicaNotice { max_lag: None, ..notice.clone() });
                let same = before.remove(&workload).filter(|before| before.notice == notice);
                let one = same.unwrap_or(Sent { notice, since: seq, last: 0, repeats: 0 });
                // There are no more notices than it has room for.
                let _ = heartbeat.notice_ages.push(NoticeAge {
                    workload,
                    unchanged_heartbeats: u8::try_from(seq - one.since).unwrap_or(u8::MAX),
                });
                sent.insert(workload, one);
            }
            all.sort_by_key(|notice| {
                sent.get(&notice.workload).map(|one| (one.repeats, one.last, one.since))
            });
            all.truncate(MAX_NOTICES);
            all.sort_by_key(|notice| notice.workload);
        }
        for notice in &all {
            sent.entry(notice.workload)
                .and_modify(|one| (one.last, one.repeats) = (seq, REPEATS.min(one.repeats + 1)));
        }
        heartbeat.replica_notices = all.into_iter().collect();
        sent.values().any(|one| one.repeats < REPEATS)
    }

    /// Keeps the notices of a host that sends them in turns. `is_same_life`: as that of the host's last heartbeat.
    pub(in crate::engine) fn store_replica_notices(&mut self, heartbeat: &Heartbeat, is_same_life: bool) {
        let (host, now, heard) = (heartbeat.from.host, self.now, &mut self.workloads.notice_rotation.heard);
        heard.retain(|(of, id), one| {
            let Some(age) = age_in(heartbeat, *id).filter(|_| *of == host && is_same_life) else {
                return *of != host;
            };
            if one.holds_at.saturating_add(u64::from(age)) >= heartbeat.seq {
                one.holds_at = heartbeat.seq;
            }
            one.notice.max_lag =
                one.notice.max_lag.map(|behind| Duration(behind.0.saturating_add(now.since(one.at).0)));
            one.at = now;
            true
        });
        for notice in
            heartbeat.replica_notices.iter().filter(|notice| age_in(heartbeat, notice.workload).is_some())
        {
            heard.insert(
                (host, notice.workload),
                Heard { notice: notice.clone(), holds_at: heartbeat.seq, at: now },
            );
        }
    }

    /// The last notice about a copy from the host of this heartbeat, which is the last one of that host. It may have changed since.
    pub(in crate::engine) fn last_replica_notice<'a>(
        &'a self,
        said: &'a Heartbeat,
        id: WorkloadId,
    ) -> Option<&'a ReplicaNotice> {
        said.replica_notice(id)
            .or_else(|| Some(&self.workloads.notice_rotation.heard.get(&(said.from.host, id))?.notice))
    }

    /// SAFE-13: whether each member's last notice about this workload holds for its last heartbeat. Nothing is decided by an older one.
    pub(in crate::engine) fn has_current_replica_notices(&self, id: WorkloadId) -> bool {
        let is_current = |said: &Heartbeat| {
            let heard = self.workloads.notice_rotation.heard.get(&(said.from.host, id));
            age_in(said, id).is_none() || heard.is_some_and(|heard| heard.holds_at == said.seq)
        };
        mutant::is_active(Mutant::CopyOldNoticeCounts)
            || self.electorate.living_voters().filter_map(|who| self.heartbeat_of(who)).all(is_current)
    }

    /// The notices with a sync set that is newer than the one which this host knows, and that this host may learn from the sender.
    pub(super) fn notices_with_newer_sync_set(&self, said: &Heartbeat) -> Vec<ReplicaNotice> {
        let newer = self.workloads.replicas.iter().filter_map(|(id, copy)| {
            self.last_replica_notice(said, *id).filter(|notice| {
                let sync_set = &notice.sync_set;
                // The writer of a generation may have rebooted since. Beside a running primary, a newer generation is a split brain.
                let is_new_generation = !copy.known_sync_set.descends_from(sync_set)
                    && !sync_set.contains_host(self.me.host)
                    && !self.is_any_host_busy(*id);
                (sync_set.written_by == Some(said.from) || is_new_generation)
                    && sync_set.is_newer(&copy.known_sync_set)
                    && !sync_set.is_disputed()
            })
        });
        newer.cloned().collect()
    }
}

fn age_in(heartbeat: &Heartbeat, id: WorkloadId) -> Option<u8> {
    let at = heartbeat.notice_ages.binary_search_by_key(&id, |one| one.workload).ok()?;
    Some(heartbeat.notice_ages.get(at)?.unchanged_heartbeats)
}
