//! The status of a workload's replicated data.
//!
//! The *primary* replica accepts writes, and sends them to the standbys. A replica is *in sync* if it has
//! every write that has been acknowledged to a client. A new *generation* of the data begins whenever the
//! data is replaced, for example by a restore.
//!
//! Many details are known only to the host that holds a replica. [`Status::merge_replicas_from`] combines the
//! reports of several hosts.

use std::collections::BTreeMap;

use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

use super::{ReplicaRole, Status};

/// A takeover that would take longer than this is reported as slow.
const SLOW_TAKEOVER_THRESHOLD_MS: u64 = 5000;

/// The state of all replicas of one workload's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// One entry for each host that has a replica, or is configured to have one.
    #[serde(rename = "hosts")]
    pub replicas: Vec<ReplicaStatus>,
    /// How long fewer than two replicas have been in sync. Absent if two are in sync, or if redundancy was
    /// lost before the reporting host joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "single_for_ms")]
    pub no_redundancy_for_ms: Option<u64>,
    /// Why no host may start the workload now, and how to fix that. Absent while the workload is running or
    /// can start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "waits")]
    pub start_obstacle: Option<String>,
    /// The host of the current or most recent primary. A stopped workload is started there again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_primary: Option<String>,
    /// Whether writes are blocked while no standby is available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub synchronous_strict: bool,
    /// The number of the latest generation. Absent if the data was set up by release 0.5 or earlier, and has
    /// not been replaced since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "generation")]
    pub data_generation: Option<u64>,
    /// The members with a replica that have not learned of the latest generation yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unaware_of_generation: Vec<String>,
}

/// The state of the replica on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The host that holds the replica.
    pub host: String,
    /// The replica's role.
    pub state: ReplicaRole,
    /// Whether the replica is in sync, as far as the reporting host knows.
    #[serde(rename = "complete")]
    pub is_in_sync: bool,
    /// How long the replica has been out of sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "incomplete_for_ms")]
    pub out_of_sync_for_ms: Option<u64>,
    /// For an asynchronous replica, an upper bound on the age of its latest data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "age_ms")]
    pub data_age_ms: Option<u64>,
    /// The amount of data that the replica has not received yet. Only the primary's host reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_bytes: Option<u64>,
    /// A description of what the replica is currently doing. Only its own host reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "does")]
    pub activity: Option<String>,
    /// The time up to which a standby has all writes, in milliseconds since the Unix epoch. Only its own host
    /// reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_write_ms: Option<u64>,
    /// Folders with old data that was set aside, because it contains writes that no current replica has. Only
    /// the replica's own host reports these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "kept_aside")]
    pub set_aside_folders: Vec<String>,
    /// Whether the replica's own host has contributed to this entry. If not, the following fields are
    /// unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "answered")]
    pub has_host_answered: bool,
    /// The amount of data that a standby has received but not applied yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_behind_bytes: Option<u64>,
    /// An upper bound on the time that this standby would need to take over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "takeover_ms")]
    pub max_takeover_ms: Option<u64>,
    /// Why this standby would fail to take over now, even if it is in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "cannot_take_over")]
    pub takeover_obstacle: Option<String>,
    /// The changes that need a restart to take effect, such as a setting or an upgraded program.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restart_pending: Vec<String>,
    /// Remarks for the operator that do not indicate a fault.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The database server that uses this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<DatabaseServerStatus>,
    /// The process that manages this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeper: Option<KeeperStatus>,
    /// The generation of the data on the replica's disk. Only its own host reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "generation")]
    pub data_generation: Option<u64>,
}

/// The process that manages a replica. This process outlives restarts of the agent, so its version may differ
/// from the agent's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperStatus {
    /// The process id.
    pub pid: i32,
    /// The version of Palisade that the process runs. Absent before 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// The result of the latest poll of a database server. Commands use this to confirm that a restart or reload
/// has completed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseServerStatus {
    /// The sequence number of this poll. The server is polled at least once per second.
    #[serde(rename = "reading")]
    pub reading_number: u64,
    /// When the server started, in milliseconds since the Unix epoch. `None` if the server does not answer.
    #[serde(rename = "started_ms")]
    pub started_at_ms: Option<u64>,
    /// The version of the running server.
    pub version: String,
    /// Why the server does not answer.
    #[serde(rename = "silent_because")]
    pub no_answer_reason: Option<String>,
    /// The error with which the server exited, if it is not running.
    #[serde(rename = "ended_with")]
    pub exit_error: Option<String>,
    /// On a standby, how long the oldest received write has been waiting to be applied.
    pub replay_delay_ms: Option<u64>,
    /// The errors in the server's configuration files.
    #[serde(rename = "file_errors")]
    pub config_file_errors: Vec<String>,
    /// The settings whose value would decrease at the next restart. Only includes settings that must be at
    /// least as high on a standby as on its primary.
    #[serde(rename = "lowered")]
    pub lowered_settings: Vec<String>,
    /// The number of reloads and checkpoints that operators have requested and that have finished.
    #[serde(rename = "tasks_ended")]
    pub finished_task_count: u64,
    /// The error from the latest of these tasks, if it failed.
    pub task_error: Option<String>,
    /// The furthest write-ahead log (WAL) position that this replica has seen on each other host. A host that
    /// is now behind that position has been rolled back.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "seen_on")]
    pub wal_seen_by_host: BTreeMap<HostId, WalPosition>,
    /// Whether the server has yet to read its WAL to the end, in which case `wal_seen_by_host` may still
    /// grow.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reading_wal: bool,
    /// Whether this replica cannot connect to its primary, because clients occupy all connection slots there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "needs_connection")]
    pub lacks_connection_slot: bool,
    /// Whether this former primary is still archiving its WAL, which it must finish before it can follow the
    /// new primary.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_archiving: bool,
}

/// A position in the write-ahead log of a PostgreSQL database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    /// The system identifier, which all replicas of a database share.
    #[serde(rename = "system")]
    pub system_identifier: String,
    /// The timeline id, which increases each time that a standby is promoted.
    pub timeline: u32,
    /// The log sequence number, in bytes.
    pub lsn: u64,
}

impl WalPosition {
    /// Whether both positions belong to the same database, and `self` is the earlier one.
    #[must_use]
    pub fn is_before(&self, other: &Self) -> bool {
        self.system_identifier == other.system_identifier
            && (self.timeline, self.lsn) < (other.timeline, other.lsn)
    }
}

/// Whether a replica could become the primary now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverReadiness<'a> {
    /// The replica could take over within a few seconds, or is already the primary.
    Ready,
    /// The replica could take over, but may need the given number of milliseconds.
    Slow(u64),
    /// The replica may lack acknowledged writes.
    OutOfSync,
    /// The replica is in sync, but its host has not reported whether it could take over.
    Unknown,
    /// The replica is in sync, but a takeover would fail for the given reason.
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
    /// Returns whether this replica could become the primary now. The result depends on details from the
    /// replica's own host, so call [`Status::merge_replicas_from`] first.
    #[must_use]
    pub fn takeover_readiness(&self) -> TakeoverReadiness<'_> {
        if !self.is_in_sync {
            return TakeoverReadiness::OutOfSync;
        }
        if !self.has_host_answered || self.state == ReplicaRole::Unknown {
            return TakeoverReadiness::Unknown;
        }
        if let Some(obstacle) = &self.takeover_obstacle {
            return TakeoverReadiness::WouldFail(obstacle);
        }
        match self.max_takeover_ms {
            Some(takeover_ms) if takeover_ms > SLOW_TAKEOVER_THRESHOLD_MS => {
                TakeoverReadiness::Slow(takeover_ms)
            }
            Some(_) | None => TakeoverReadiness::Ready,
        }
    }

    /// Returns how many bytes of the primary's writes this replica has not applied, whether or not it has
    /// received them.
    #[must_use]
    pub fn unapplied_bytes(&self) -> Option<u64> {
        let known_amounts = [self.behind_bytes, self.replay_behind_bytes.filter(|bytes| *bytes > 0)];
        known_amounts.into_iter().flatten().reduce(u64::saturating_add)
    }

    /// Whether this replica accepts writes.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.state == ReplicaRole::Primary
    }
}

impl Status {
    /// Adds the details that only `peer` knows: the state of its own replicas, and the lag of the standbys
    /// whose primary it runs.
    pub fn merge_replicas_from(&mut self, peer: &Self) {
        for workload in &mut self.workloads {
            if let Some(replication) = &mut workload.replication
                && let Some(peer_workload) = peer.workload_named(&workload.name)
                && let Some(peer_replication) = &peer_workload.replication
            {
                replication.add(peer_replication, &peer.host);
            }
        }
    }
}

impl ReplicationStatus {
    /// Adds the details that only `peer_host` knows, from that host's own report `peer`.
    pub fn add(&mut self, peer: &Self, peer_host: &str) {
        for replica in &mut self.replicas {
            let Some(reported) = peer.replica_on(&replica.host) else { continue };
            let behind_bytes = replica.behind_bytes.or(reported.behind_bytes);
            if replica.host == peer_host {
                *replica = ReplicaStatus {
                    state: std::mem::take(&mut replica.state),
                    // The replica counts as in sync only if both reports agree. The replica's own host
                    // refuses to take over until it has learned that the replica is in sync.
                    is_in_sync: replica.is_in_sync && reported.is_in_sync,
                    out_of_sync_for_ms: replica.out_of_sync_for_ms,
                    // An agent of version 0.3 does not set `has_host_answered`, but does report an activity.
                    has_host_answered: reported.has_host_answered || reported.activity.is_some(),
                    ..reported.clone()
                };
            }
            replica.behind_bytes = behind_bytes;
        }
    }

    /// Whether a generation newer than `previous` has begun.
    ///
    /// The result can change back to `false`, because an agent that leaves the cluster forgets a generation
    /// that it has not stored yet.
    #[must_use]
    pub fn has_generation_after(&self, previous: Option<u64>) -> bool {
        self.data_generation > previous
    }

    /// Whether at least two replicas are in sync.
    #[must_use]
    pub fn has_two_in_sync(&self) -> bool {
        self.replicas.iter().filter(|replica| replica.is_in_sync).count() > 1
    }

    /// Returns the replica on `host`.
    #[must_use]
    pub fn replica_on(&self, host: &str) -> Option<&ReplicaStatus> {
        self.replicas.iter().find(|replica| replica.host == host)
    }
}
