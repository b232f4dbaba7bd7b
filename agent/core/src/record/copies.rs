//! Records of the copies of workloads' data.

use serde::{Deserialize, Serialize};

use super::{NamedWorkload, Record, list};

/// Which copies of a workload's data have every acknowledged write has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// The workload.
    pub workload: NamedWorkload,
    /// The change.
    pub change: CopyChange,
    /// The host whose copy this is about.
    pub host: String,
    /// The host that accepts the writes.
    pub primary: String,
    /// The hosts whose copies have every acknowledged write from now on.
    pub complete: Vec<String>,
}

/// What has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyChange {
    /// The host accepts writes from now on.
    TakenOver,
    /// The primary goes on without the copy.
    LeftOut,
    /// The copy has every acknowledged write again.
    Complete,
    /// The copy is made anew.
    MadeAnew,
    /// The data on the host supersedes all other copies.
    NewGeneration,
    /// One of a later version.
    #[serde(other)]
    Other,
}

impl Record for Copies {
    fn sentence(&self) -> String {
        let Self { workload, change, host, primary, complete } = self;
        let complete = list(complete);
        match change {
            CopyChange::TakenOver => {
                format!("{host} accepts the writes of {workload}. Replicas in sync: {complete}")
            }
            CopyChange::LeftOut => format!(
                "{primary} goes on without the replica of {workload} on {host}, which lacks all later writes. Replicas in sync: {complete}"
            ),
            CopyChange::Complete => {
                format!("the replica of {workload} on {host} is in sync again. Replicas in sync: {complete}")
            }
            CopyChange::MadeAnew => format!("{host} rebuilds its replica of {workload} from {primary}"),
            CopyChange::NewGeneration => {
                format!(
                    "the data of {workload} on {host} begins a new generation, and supersedes all other replicas"
                )
            }
            CopyChange::Other => format!("the replicas of {workload} have changed"),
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
    pub host: String,
    /// The hosts whose copies had every write.
    pub kept_on: Vec<String>,
    /// Where the last primary keeps its old copy, in words.
    pub kept_in: String,
    /// The copy has all writes until so long before this record. Absent if the copy does not know how far it is behind.
    pub from_ago_ms: Option<u64>,
    /// No host has acknowledged a write since so long before this record.
    pub until_ago_ms: u64,
    /// An operator has accepted the loss. Otherwise `max_loss` has.
    pub by_operator: bool,
    /// This copy was in sync as far as any reachable host knows. It lacks writes only if an absent host has gone on without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_none: bool,
}

impl DataLoss {
    /// The sentence, in which `time` names the moment so many ms before the record.
    pub fn in_words(&self, time: &dyn Fn(u64) -> String) -> String {
        let Self { workload, host, kept_on, kept_in, from_ago_ms, until_ago_ms, by_operator, may_be_none } =
            self;
        if *may_be_none {
            return format!(
                "{host} takes over {workload} without {0}, as an operator has accepted. No write is lost, unless {workload} has run on {0} without {host} since both were in sync. Then the old replica is kept {kept_in}",
                list(kept_on)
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
                list(hosts)
            ),
        };
        format!("{host} takes over {workload} without the writes {interval}, as {by}{kept}")
    }
}

impl Record for DataLoss {
    fn sentence(&self) -> String {
        self.in_words(&|ms| format!("{}.{} s ago", ms / 1000, ms % 1000 / 100))
    }

    fn hosts(&self) -> Vec<&str> {
        [&self.host].into_iter().chain(&self.kept_on).map(String::as_str).collect()
    }

    fn workload(&self) -> Option<&NamedWorkload> {
        Some(&self.workload)
    }
}
