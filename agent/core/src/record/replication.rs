//! Records of the copies of workloads' data.

use serde::{Deserialize, Serialize};

use super::{NamedWorkload, Record, join_with_commas};

/// Which copies of a workload's data have every acknowledged write has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    /// The workload.
    pub workload: NamedWorkload,
    /// The change.
    pub change: ReplicaChange,
    /// The host whose copy this is about.
    pub host: String,
    /// The host that accepts the writes.
    pub primary: String,
    /// The hosts whose copies have every acknowledged write from now on.
    #[serde(rename = "complete")]
    pub in_sync_hosts: Vec<String>,
}

/// What has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaChange {
    /// The host accepts writes from now on.
    #[serde(rename = "taken_over")]
    Promoted,
    /// The primary goes on without the copy.
    #[serde(rename = "left_out")]
    RemovedFromSyncSet,
    /// The copy has every acknowledged write again.
    #[serde(rename = "complete")]
    BackInSync,
    /// The copy is made anew.
    #[serde(rename = "made_anew")]
    Rebuilding,
    /// The data on the host supersedes all other copies.
    NewGeneration,
    /// One of a later version.
    #[serde(other)]
    Other,
}

impl Record for Replicas {
    fn sentence(&self) -> String {
        let Self { workload, change, host, primary, in_sync_hosts: complete } = self;
        let complete = join_with_commas(complete);
        match change {
            ReplicaChange::Promoted => {
                format!("{host} accepts the writes of {workload}. Replicas in sync: {complete}")
            }
            ReplicaChange::RemovedFromSyncSet => format!(
                "{primary} goes on without the replica of {workload} on {host}, which lacks all later writes. Replicas in sync: {complete}"
            ),
            ReplicaChange::BackInSync => {
                format!("the replica of {workload} on {host} is in sync again. Replicas in sync: {complete}")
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

/// A host goes on with a copy that may lack acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// The workload.
    pub workload: NamedWorkload,
    /// The host that goes on.
    #[serde(rename = "host")]
    pub surviving_host: String,
    /// The hosts whose copies had every write.
    #[serde(rename = "kept_on")]
    pub in_sync_hosts: Vec<String>,
    /// Where the last primary keeps its old copy, in words.
    #[serde(rename = "kept_in")]
    pub old_replica_location: String,
    /// The copy has all writes until so long before this record. Absent if the copy does not know how far it is behind.
    #[serde(rename = "from_ago_ms")]
    pub loss_start_ago_ms: Option<u64>,
    /// No host has acknowledged a write since so long before this record.
    #[serde(rename = "until_ago_ms")]
    pub loss_end_ago_ms: u64,
    /// An operator has accepted the loss. Otherwise `max_loss` has.
    #[serde(rename = "by_operator")]
    pub is_accepted_by_operator: bool,
    /// This copy was in sync as far as any reachable host knows. It lacks writes only if an absent host has gone on without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "may_be_none")]
    pub may_be_lossless: bool,
}

impl DataLoss {
    /// The sentence, in which `time` names the moment so many ms before the record.
    pub fn describe(&self, time: &dyn Fn(u64) -> String) -> String {
        let Self {
            workload,
            surviving_host: host,
            in_sync_hosts: kept_on,
            old_replica_location: kept_in,
            loss_start_ago_ms: from_ago_ms,
            loss_end_ago_ms: until_ago_ms,
            is_accepted_by_operator: by_operator,
            may_be_lossless: may_be_none,
        } = self;
        if *may_be_none {
            return format!(
                "{host} takes over {workload} without {0}, as an operator has accepted. No write is lost, unless {workload} has run on {0} without {host} since both were in sync. Then the old replica is kept {kept_in}",
                join_with_commas(kept_on)
            );
        }
        let interval = match from_ago_ms {
            Some(from) => format!("from {} to {}", time(*from), time(*until_ago_ms)),
            None => "since this replica has last followed".to_owned(),
        };
        let by = if *by_operator { "an operator has accepted" } else { "`max_loss` allows" };
        let kept = match kept_on.as_slice() {
            [] => String::new(),
            hosts => format!(
                ". They are still on {}. When the last primary returns, it keeps its old replica {kept_in}",
                join_with_commas(hosts)
            ),
        };
        format!("{host} takes over {workload} without the writes {interval}, as {by}{kept}")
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
