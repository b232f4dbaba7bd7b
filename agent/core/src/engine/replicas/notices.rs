//! Exchanges the *notices* in which hosts describe their replicas to each other.
//!
//! A notice gives the state of one replica, its lag, and the newest *sync set* that its host knows. The sync
//! set lists the replicas that have every acknowledged write, and is written by the host that runs the
//! workload (the *primary*).
//!
//! Notices are sent in heartbeats. A host with more replicas than fit into one heartbeat sends their notices
//! in rotation. Each heartbeat then says for how many heartbeats each notice has been unchanged, so a
//! receiver can tell whether its cached copy is still current (`witness/proto/PROTOCOL.md`, "Copies", rule
//! 10).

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

/// The number of times that a changed notice is sent with priority, in case a packet is lost.
const CHANGED_NOTICE_REPEATS: u8 = 2;

/// The notices that this host has sent and received in rotation. Both maps are empty while no host has more
/// than [`MAX_NOTICES`] replicas.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReplicaNoticeRotation {
    sent: BTreeMap<WorkloadId, SentNotice>,
    heard: BTreeMap<(HostId, WorkloadId), ReceivedNotice>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename = "Sent")]
struct SentNotice {
    /// The notice without `max_lag`, which changes all the time.
    notice: ReplicaNotice,
    /// The sequence number of the first heartbeat since the notice last changed.
    #[serde(rename = "since")]
    unchanged_since: Seq,
    /// The sequence number of the last heartbeat that carried the notice.
    #[serde(rename = "last")]
    last_sent_in: Seq,
    /// How often the notice has been sent since it changed, up to [`CHANGED_NOTICE_REPEATS`].
    repeats: u8,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename = "Heard")]
struct ReceivedNotice {
    notice: ReplicaNotice,
    /// The sequence number of the sender's last heartbeat for which the notice is known to be valid.
    #[serde(rename = "holds_at")]
    valid_through: Seq,
    /// The time to which the notice's `max_lag` refers.
    #[serde(rename = "at")]
    lag_updated_at: Time,
}

impl Engine {
    /// Returns the notices about this host's replicas, or none while a peer is too old to parse them.
    ///
    /// Without notices, the hosts cannot agree on a new sync set. This is safe: a running primary keeps
    /// running, and no other host takes over.
    pub(in crate::engine) fn own_replica_notices(&self) -> impl Iterator<Item = ReplicaNotice> {
        let replicas = &self.workloads.replicas;
        let version = if replicas.len() > MAX_NOTICES {
            LIVE_MIGRATION_VERSION
        } else if replicas
            .values()
            .any(|replica| replica.known_sync_set.successors != SuccessorSet::default())
        {
            SUCCESSORS_VERSION
        } else {
            REPLICAS_VERSION
        };
        let peers_can_read = !replicas.is_empty() && !self.hears_older_agent(version);
        let reports_migrations = peers_can_read && !self.hears_older_agent(LIVE_MIGRATION_VERSION);
        let peers_support_standby_fields = peers_can_read && !self.knows_older_agent(STANDBY_VERSION);
        replicas.iter().take(if peers_can_read { MAX_REPLICATED_WORKLOADS } else { 0 }).map(
            move |(id, replica)| ReplicaNotice {
                workload: *id,
                sync_set: self.reported_sync_set(*id, replica),
                state: replica.advertised_state(),
                max_lag: replica.lag_at(self.now),
                is_in_force: replica.known_sync_set == replica.stored_sync_set
                    && replica.known_sync_set.written_by == Some(self.me)
                    && self.workloads.local_phases().get(id) == Some(&WorkloadPhase::Running),
                migration: if reports_migrations {
                    self.replica_migration_state(*id)
                } else {
                    ReplicaMigration::None
                },
                is_disk_unread: peers_support_standby_fields
                    && !replica.has_driver_report
                    && self.is_configured_replica_host(*id),
                standby_timeout: if peers_support_standby_fields {
                    self.promised_standby_timeout(*id)
                } else {
                    None
                },
            },
        )
    }

    /// Whether the configuration gives this host a replica, so that the driver can be expected to report its
    /// state.
    fn is_configured_replica_host(&self, id: WorkloadId) -> bool {
        self.cluster
            .workload(id)
            .is_some_and(|workload| workload.is_replicated() && workload.hosts.contains(&self.me.host))
    }

    /// Adds as many notices to `heartbeat` as fit, beginning with those that have changed. Returns true if a
    /// changed notice still has to be sent or repeated.
    pub(in crate::engine) fn add_replica_notices(&mut self, heartbeat: &mut Heartbeat) -> bool {
        let mut notices: Vec<ReplicaNotice> = self.own_replica_notices().collect();
        let seq = heartbeat.seq;
        let mut previous = std::mem::take(&mut self.workloads.notice_rotation.sent);
        let sent = &mut self.workloads.notice_rotation.sent;
        if notices.len() > MAX_NOTICES {
            for notice in &notices {
                let workload = notice.workload;
                let notice = ReplicaNotice { max_lag: None, ..notice.clone() };
                let unchanged = previous.remove(&workload).filter(|entry| entry.notice == notice);
                let entry = unchanged.unwrap_or(SentNotice {
                    notice,
                    unchanged_since: seq,
                    last_sent_in: 0,
                    repeats: 0,
                });
                // The push cannot fail, because `notice_ages` has room for every replicated workload.
                let _ = heartbeat.notice_ages.push(NoticeAge {
                    workload,
                    unchanged_heartbeats: u8::try_from(seq - entry.unchanged_since).unwrap_or(u8::MAX),
                });
                sent.insert(workload, entry);
            }
            notices.sort_by_key(|notice| {
                sent.get(&notice.workload)
                    .map(|entry| (entry.repeats, entry.last_sent_in, entry.unchanged_since))
            });
            notices.truncate(MAX_NOTICES);
            notices.sort_by_key(|notice| notice.workload);
        }
        for notice in &notices {
            if let Some(entry) = sent.get_mut(&notice.workload) {
                entry.last_sent_in = seq;
                entry.repeats = CHANGED_NOTICE_REPEATS.min(entry.repeats + 1);
            }
        }
        heartbeat.replica_notices = notices.into_iter().collect();
        sent.values().any(|entry| entry.repeats < CHANGED_NOTICE_REPEATS)
    }

    /// Stores the notices of a host that sends them in rotation. `is_same_incarnation` is false if the sender
    /// may have rebooted or rejoined since its previous heartbeat, which invalidates its cached notices.
    pub(in crate::engine) fn store_replica_notices(
        &mut self,
        heartbeat: &Heartbeat,
        is_same_incarnation: bool,
    ) {
        let host = heartbeat.from.host;
        let now = self.now;
        let heard = &mut self.workloads.notice_rotation.heard;
        heard.retain(|(sender, id), entry| {
            if *sender != host {
                return true;
            }
            if !is_same_incarnation {
                return false;
            }
            let Some(age) = notice_age(heartbeat, *id) else { return false };
            if entry.valid_through.saturating_add(u64::from(age)) >= heartbeat.seq {
                entry.valid_through = heartbeat.seq;
            }
            entry.notice.max_lag = entry
                .notice
                .max_lag
                .map(|lag| Duration(lag.0.saturating_add(now.since(entry.lag_updated_at).0)));
            entry.lag_updated_at = now;
            true
        });
        for notice in
            heartbeat.replica_notices.iter().filter(|notice| notice_age(heartbeat, notice.workload).is_some())
        {
            heard.insert(
                (host, notice.workload),
                ReceivedNotice { notice: notice.clone(), valid_through: heartbeat.seq, lag_updated_at: now },
            );
        }
    }

    /// Returns a host's last notice about a replica, given the host's latest heartbeat. A notice from the
    /// rotation may be out of date.
    pub(in crate::engine) fn last_replica_notice<'a>(
        &'a self,
        heartbeat: &'a Heartbeat,
        id: WorkloadId,
    ) -> Option<&'a ReplicaNotice> {
        heartbeat
            .replica_notice(id)
            .or_else(|| Some(&self.workloads.notice_rotation.heard.get(&(heartbeat.from.host, id))?.notice))
    }

    /// Whether every member's last notice about this workload is valid for its latest heartbeat. Decisions
    /// about the workload have to wait until this is true (SAFE-13).
    pub(in crate::engine) fn has_current_replica_notices(&self, id: WorkloadId) -> bool {
        let is_current = |heartbeat: &Heartbeat| {
            let heard = self.workloads.notice_rotation.heard.get(&(heartbeat.from.host, id));
            notice_age(heartbeat, id).is_none()
                || heard.is_some_and(|heard| heard.valid_through == heartbeat.seq)
        };
        mutant::is_active(Mutant::AcceptOutdatedReplicaNotice)
            || self.electorate.living_voters().filter_map(|member| self.heartbeat_of(member)).all(is_current)
    }

    /// Returns the sender's notices whose sync sets are newer than this host's, and may be adopted.
    pub(super) fn notices_with_newer_sync_set(&self, heartbeat: &Heartbeat) -> Vec<ReplicaNotice> {
        let newer = self.workloads.replicas.iter().filter_map(|(id, replica)| {
            self.last_replica_notice(heartbeat, *id).filter(|notice| {
                let sync_set = &notice.sync_set;
                // A sync set is normally adopted only from its author. A sync set that begins a new
                // *generation* (a replacement of the data, as in a restore) is also adopted from other
                // senders, because its author may have rebooted since. However, it is not adopted from them
                // while any host is starting or running the workload. An unknown generation would then
                // indicate a split brain.
                let is_new_generation = !replica.known_sync_set.descends_from(sync_set)
                    && !sync_set.contains_host(self.me.host)
                    && !self.is_any_host_busy(*id);
                (sync_set.written_by == Some(heartbeat.from) || is_new_generation)
                    && sync_set.is_newer(&replica.known_sync_set)
                    && !sync_set.is_disputed()
            })
        });
        newer.cloned().collect()
    }
}

/// Returns for how many heartbeats the sender's notice has been unchanged, or `None` if the sender does not
/// send that notice in rotation.
fn notice_age(heartbeat: &Heartbeat, id: WorkloadId) -> Option<u8> {
    let index = heartbeat.notice_ages.binary_search_by_key(&id, |age| age.workload).ok()?;
    Some(heartbeat.notice_ages.get(index)?.unchanged_heartbeats)
}
