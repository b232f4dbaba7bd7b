//! Audit log records about the replicas of a workload's data.
//!
//! The *primary* is the replica that accepts writes. A replica is *in sync* if it has every write that has
//! been acknowledged to a client.

use serde::{Deserialize, Serialize};

use super::{NamedWorkload, Record, join_with_commas};

/// The primary or the set of in-sync replicas of a workload has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    /// The workload that owns the data.
    pub workload: NamedWorkload,
    /// The kind of change.
    pub change: ReplicaChange,
    /// The host of the affected replica.
    pub host: String,
    /// The host of the primary.
    pub primary: String,
    /// The hosts whose replicas are in sync after the change.
    #[serde(rename = "complete")]
    pub in_sync_hosts: Vec<String>,
}

/// A change to one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaChange {
    /// The replica has become the primary.
    #[serde(rename = "taken_over")]
    Promoted,
    /// The primary continues without the replica, which is therefore no longer in sync.
    #[serde(rename = "left_out")]
    RemovedFromSyncSet,
    /// The replica is in sync again.
    #[serde(rename = "complete")]
    BackInSync,
    /// The replica is being recreated from the primary.
    #[serde(rename = "made_anew")]
    Rebuilding,
    /// The replica's data supersedes that of all other replicas, for example after a restore from a backup.
    NewGeneration,
    /// A code from a later release.
    #[serde(other)]
    Other,
}

impl Record for Replicas {
    fn sentence(&self) -> String {
        let Self { workload, change, host, primary, in_sync_hosts } = self;
        let in_sync_hosts = join_with_commas(in_sync_hosts);
        match change {
            ReplicaChange::Promoted => {
                format!("{host} accepts the writes of {workload}. Replicas in sync: {in_sync_hosts}")
            }
            ReplicaChange::RemovedFromSyncSet => format!(
                "{primary} continues without the replica of {workload} on {host}, which lacks all later writes. Replicas in sync: {in_sync_hosts}"
            ),
            ReplicaChange::BackInSync => {
                format!(
                    "the replica of {workload} on {host} is in sync again. Replicas in sync: {in_sync_hosts}"
                )
            }
            ReplicaChange::Rebuilding => format!("{host} rebuilds its replica of {workload} from {primary}"),
            ReplicaChange::NewGeneration => {
                format!(
                    "the data of {workload} on {host} begins a new generation, and supersedes all other replicas"
                )
            }
            ReplicaChange::Other => format!("the replicas of {workload} have changed"),
        }
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.host]
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }
}

/// A host has taken over a workload with a replica that may lack acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The workload that owns the data.
    pub workload: NamedWorkload,
    /// The host that has taken over.
    #[serde(rename = "host")]
    pub surviving_host: String,
    /// The hosts whose replicas were in sync.
    #[serde(rename = "kept_on")]
    pub in_sync_hosts: Vec<String>,
    /// A description of where the previous primary will keep its old data.
    #[serde(rename = "kept_in")]
    pub old_replica_location: String,
    /// The start of the period whose writes are lost, in milliseconds before this record. `None` if the
    /// replica's lag is unknown.
    #[serde(rename = "from_ago_ms")]
    pub loss_start_ago_ms: Option<u64>,
    /// The end of the period whose writes are lost, in milliseconds before this record. No host has
    /// acknowledged a write since then.
    #[serde(rename = "until_ago_ms")]
    pub loss_end_ago_ms: u64,
    /// Whether an operator has accepted the loss. Otherwise the loss is within the `max_loss` setting.
    #[serde(rename = "by_operator")]
    pub is_accepted_by_operator: bool,
    /// Whether the replica was in sync as far as the reachable hosts know. In that case, writes are lost only
    /// if an unreachable host has continued to accept writes without this replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "may_be_none")]
    pub may_be_lossless: bool,
}

impl DataLoss {
    /// Describes the loss. `format_time` formats a point in time, which it receives as the number of
    /// milliseconds before this record.
    pub fn describe(&self, format_time: &dyn Fn(u64) -> String) -> String {
        let Self {
            workload,
            surviving_host,
            in_sync_hosts,
            old_replica_location,
            loss_start_ago_ms,
            loss_end_ago_ms,
            is_accepted_by_operator,
            may_be_lossless,
        } = self;
        if *may_be_lossless {
            return format!(
                "{surviving_host} takes over {workload} without {0}, as an operator has accepted. No write is lost, unless {workload} has run on {0} without {surviving_host} since both were in sync. Then the old replica is kept {old_replica_location}",
                join_with_commas(in_sync_hosts)
            );
        }
        let interval = match loss_start_ago_ms {
            Some(start_ago_ms) => {
                format!("from {} to {}", format_time(*start_ago_ms), format_time(*loss_end_ago_ms))
            }
            None => "since this replica last replicated".to_owned(),
        };
        let justification =
            if *is_accepted_by_operator { "an operator has accepted" } else { "`max_loss` allows" };
        let recovery_hint = match in_sync_hosts.as_slice() {
            [] => String::new(),
            hosts => format!(
                ". They are still on {}. When the last primary returns, it keeps its old replica {old_replica_location}",
                join_with_commas(hosts)
            ),
        };
        format!(
            "{surviving_host} takes over {workload} without the writes {interval}, as {justification}{recovery_hint}"
        )
    }
}

impl Record for DataLoss {
    fn sentence(&self) -> String {
        self.describe(&|ms| format!("{}.{} s ago", ms / 1000, ms % 1000 / 100))
    }

    fn hosts(&self) -> Vec<&str> {
        [&self.surviving_host].into_iter().chain(&self.in_sync_hosts).map(String::as_str).collect()
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }
}
