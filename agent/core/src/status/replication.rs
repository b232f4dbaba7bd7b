//! The copies of a workload's data, for `palisade status --json`.

use std::collections::BTreeMap;

use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

use super::{ReplicaRole, Status};

/// A takeover that takes no longer than this is not worth a word.
const PROMPT_TAKEOVER_MS: u64 = 5000;

/// The copies of one workload's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// One for each host that has a copy, or is to have one.
    #[serde(rename = "hosts")]
    pub replicas: Vec<ReplicaStatus>,
    /// For how long no second copy has had every acknowledged write; absent while there is one, or if that began before this host was a
    /// member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "single_for_ms")]
    pub no_redundancy_for_ms: Option<u64>,
    /// Why no host may start the workload now, with the way out. Absent while it runs, or can start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "waits")]
    pub start_obstacle: Option<String>,
    /// The host that is or last was the primary. A stopped workload starts there again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_primary: Option<String>,
    /// Whether writes wait whenever there is no second copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub synchronous_strict: bool,
    /// The number of the newest generation of the data. Absent if the data has not been replaced since release 0.5 or earlier set it up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "generation")]
    pub data_generation: Option<u64>,
    /// The members with a copy that do not know this generation yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unaware_of_generation: Vec<String>,
}

/// The copy on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The host.
    pub host: String,
    /// Its state.
    pub state: ReplicaRole,
    /// Whether it has every acknowledged write, as far as this host knows.
    #[serde(rename = "complete")]
    pub is_in_sync: bool,
    /// For how long it has lacked acknowledged writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "incomplete_for_ms")]
    pub out_of_sync_for_ms: Option<u64>,
    /// For data whose writes do not wait for this copy: how old its newest data are at most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "age_ms")]
    pub data_age_ms: Option<u64>,
    /// How many bytes it has not received from the primary. Only the primary's host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_bytes: Option<u64>,
    /// What happens to the copy now, in words. Only its own host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "does")]
    pub activity: Option<String>,
    /// Until when a standby has all writes, in ms since 1970. Only its own host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_write_ms: Option<u64>,
    /// Folders with writes that only this copy had, and that are in no copy now. Only its own host knows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "kept_aside")]
    pub set_aside_folders: Vec<String>,
    /// Whether its own host has answered. Otherwise the following fields are not known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "answered")]
    pub has_host_answered: bool,
    /// How many bytes a standby has received, and not applied yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_behind_bytes: Option<u64>,
    /// How long a takeover by this standby would take at most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "takeover_ms")]
    pub max_takeover_ms: Option<u64>,
    /// Why a takeover by this standby would fail now, even if it has every write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "cannot_take_over")]
    pub takeover_obstacle: Option<String>,
    /// What takes effect only with a restart, such as a setting or a new program.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restart_pending: Vec<String>,
    /// What an operator should know, and what is not a fault.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The database server that has this copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<DatabaseServerStatus>,
    /// The process that keeps this copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeper: Option<KeeperStatus>,
    /// The generation of the data on its disk. Only its own host knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "generation")]
    pub data_generation: Option<u64>,
}

/// The process that keeps a copy. It goes on when the agent restarts, so it may be of another version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperStatus {
    /// Its process id.
    pub pid: i32,
    /// Its version of Palisade. Absent before 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// The newest reading of a database server. Restarts and reloads are confirmed by it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseServerStatus {
    /// The number of this reading. There is at least one each second.
    #[serde(rename = "reading")]
    pub reading_number: u64,
    /// When the server has started, in ms since 1970. Absent if it does not answer.
    #[serde(rename = "started_ms")]
    pub started_at_ms: Option<u64>,
    /// The version of the running program.
    pub version: String,
    /// Why the server does not answer.
    #[serde(rename = "silent_because")]
    pub no_answer_reason: Option<String>,
    /// The error with which the server has ended, if it does not run.
    #[serde(rename = "ended_with")]
    pub exit_error: Option<String>,
    /// On a standby: for how long the oldest write that it has received has been waiting to be applied.
    pub replay_delay_ms: Option<u64>,
    /// The faults in its configuration files.
    #[serde(rename = "file_errors")]
    pub config_file_errors: Vec<String>,
    /// The settings that a restart would lower, and that a standby must not have lower than its primary.
    #[serde(rename = "lowered")]
    pub lowered_settings: Vec<String>,
    /// How many reloads and checkpoints that operators have ordered have ended.
    #[serde(rename = "tasks_ended")]
    pub finished_task_count: u64,
    /// Why the last of them has failed.
    pub task_error: Option<String>,
    /// The WAL that this copy has seen on other hosts, by their ids. A host that has less now was rolled back.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "seen_on")]
    pub wal_seen_by_host: BTreeMap<HostId, WalPosition>,
    /// The server has not read its WAL to the end yet, so `wal_seen_by_host` may still grow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reading_wal: bool,
    /// This copy cannot join its primary, because clients use all connections there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "needs_connection")]
    pub lacks_connection_slot: bool,
    /// This previous primary is still archiving its WAL, and cannot follow a new one until then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_archiving: bool,
}

/// A position in the WAL of one database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    /// The system identifier, which all copies of a database share.
    #[serde(rename = "system")]
    pub system_identifier: String,
    /// Each promotion begins a timeline with a higher number.
    pub timeline: u32,
    /// The log sequence number, in bytes.
    pub lsn: u64,
}

impl WalPosition {
    /// Whether both belong to one database, and this one is earlier.
    #[must_use]
    pub fn is_before(&self, other: &Self) -> bool {
        self.system_identifier == other.system_identifier
            && (self.timeline, self.lsn) < (other.timeline, other.lsn)
    }
}

/// Whether a copy could take over now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverReadiness<'a> {
    /// It could within a few seconds, or it is the primary.
    Ready,
    /// It could within so many ms.
    Slow(u64),
    /// It may lack acknowledged writes.
    OutOfSync,
    /// It has every write, and its host has not told more.
    Unknown,
    /// It has every write, and would fail for this reason.
    WouldFail(&'a str),
}

impl TakeoverReadiness<'_> {
    /// Whether the takeover would succeed.
    #[must_use]
    pub fn would_succeed(self) -> bool {
        match self {
            Self::Ready | Self::Slow(_) => true,
            Self::OutOfSync | Self::Unknown | Self::WouldFail(_) => false,
        }
    }
}

impl ReplicaStatus {
    /// Whether this copy could take over now. Ask its own host first: see [`Status::merge_replicas_from`].
    #[must_use]
    pub fn takeover_readiness(&self) -> TakeoverReadiness<'_> {
        match (&self.takeover_obstacle, self.max_takeover_ms) {
            _ if !self.is_in_sync => TakeoverReadiness::OutOfSync,
            _ if !self.has_host_answered || self.state == ReplicaRole::Unknown => TakeoverReadiness::Unknown,
            (Some(why), _) => TakeoverReadiness::WouldFail(why),
            (None, Some(ms)) if ms > PROMPT_TAKEOVER_MS => TakeoverReadiness::Slow(ms),
            (None, Some(_) | None) => TakeoverReadiness::Ready,
        }
    }

    /// How many bytes of the primary's writes it has not applied, whether it has received them or not.
    #[must_use]
    pub fn unapplied_bytes(&self) -> Option<u64> {
        let known = [self.behind_bytes, self.replay_behind_bytes.filter(|bytes| *bytes > 0)];
        known.into_iter().flatten().reduce(u64::saturating_add)
    }

    /// Whether it accepts the writes.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.state == ReplicaRole::Primary
    }
}

impl Status {
    /// Adds what only another host knows: the state of its own copies, and how far the standbys of its primaries are behind.
    pub fn merge_replicas_from(&mut self, other: &Self) {
        for workload in &mut self.workloads {
            let there = other.workloads.iter().find(|there| there.name == workload.name);
            if let Some((copies, there)) =
                workload.replication.as_mut().zip(there.and_then(|one| one.replication.as_ref()))
            {
                copies.add(there, &other.host);
            }
        }
    }
}

impl ReplicationStatus {
    /// Adds what only the agent of `host` knows.
    pub fn add(&mut self, there: &Self, host: &str) {
        for copy in &mut self.replicas {
            let Some(known) = there.replica_on(&copy.host) else { continue };
            let behind_bytes = copy.behind_bytes.or(known.behind_bytes);
            if copy.host == host {
                *copy = ReplicaStatus {
                    state: std::mem::take(&mut copy.state),
                    // The host refuses a takeover until it has heard itself that its copy counts.
                    is_in_sync: copy.is_in_sync && known.is_in_sync,
                    out_of_sync_for_ms: copy.out_of_sync_for_ms,
                    // An agent of version 0.3 tells only what its copy does.
                    has_host_answered: known.has_host_answered || known.activity.is_some(),
                    ..known.clone()
                };
            }
            copy.behind_bytes = behind_bytes;
        }
    }

    /// Whether a generation has begun since `previous` was the newest. An agent that leaves the cluster forgets one that it has not stored.
    #[must_use]
    pub fn has_generation_after(&self, previous: Option<u64>) -> bool {
        self.data_generation > previous
    }

    /// Whether two copies have every acknowledged write.
    #[must_use]
    pub fn has_two_in_sync(&self) -> bool {
        self.replicas.iter().filter(|copy| copy.is_in_sync).count() > 1
    }

    /// The copy of this host.
    #[must_use]
    pub fn replica_on(&self, host: &str) -> Option<&ReplicaStatus> {
        self.replicas.iter().find(|copy| copy.host == host)
    }
}
