//! Records of operators' orders, and of the configuration.

use serde::{Deserialize, Serialize};

use super::{
    AlarmSubject, NamedWorkload, OrderKind, Record, RefusalCode, join_with_commas, join_with_commas_or,
    reason,
};

/// Operators stopped workloads or started them again. After a boot, the last record of this kind in the journal is in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Desired {
    /// Rises with each change.
    pub version: u64,
    /// The workloads that stay stopped.
    pub stopped: Vec<NamedWorkload>,
    /// The operator, or the host that reported the change.
    #[serde(rename = "by")]
    pub ordered_by: String,
}

impl Record for Desired {
    fn sentence(&self) -> String {
        format!(
            "stopped workloads: {}; reported by {}",
            join_with_commas_or(&self.stopped, "no workload"),
            self.ordered_by
        )
    }

    fn strip_wording(&mut self) {
        self.ordered_by.clear();
    }
}

/// The lasting orders of operators for hosts changed. After a boot, the last record of this kind in the journal is in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminChange {
    /// Rises with each change.
    pub version: u64,
    /// The names of the drained hosts, which are to run no workloads.
    pub drained: Vec<String>,
    /// For how much longer no host is fenced automatically, in ms. Zero: fencing is armed.
    #[serde(rename = "disarmed_ms")]
    pub disarmed_remaining_ms: u64,
    /// The operator, or the host that reported the change.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// The hosts in maintenance.
    #[serde(default)]
    pub maintenance: Vec<MaintenanceEntry>,
    /// The workloads that no host checks, restarts or moves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmanaged: Vec<UnmanagedEntry>,
}

/// An unmanaged workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmanagedEntry {
    /// The workload's name.
    pub workload: String,
    /// The rest of the announced time, in ms. Zero: it lasts longer than announced.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}

/// A host in maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceEntry {
    /// The host's name.
    pub host: String,
    /// The rest of the announced time, in ms. Zero: the maintenance lasts longer than announced.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}

impl Record for AdminChange {
    fn sentence(&self) -> String {
        let Self {
            drained, disarmed_remaining_ms: disarmed_ms, ordered_by: by, maintenance, unmanaged, ..
        } = self;
        let fencing = match disarmed_ms {
            0 => "armed".to_owned(),
            ms => format!("DISARMED for {}", palisade_proto::Duration(*ms)),
        };
        let hosts: Vec<&str> = maintenance.iter().map(|one| one.host.as_str()).collect();
        let maintenance = if hosts.is_empty() {
            String::new()
        } else {
            format!(", in MAINTENANCE: {}", join_with_commas(&hosts))
        };
        let names: Vec<&str> = unmanaged.iter().map(|one| one.workload.as_str()).collect();
        let unmanaged = if names.is_empty() {
            String::new()
        } else {
            format!(", UNMANAGED: {}", join_with_commas(&names))
        };
        format!(
            "automatic fencing is {fencing}, drained: {}{maintenance}{unmanaged}, by {by}",
            join_with_commas(drained)
        )
    }

    fn strip_wording(&mut self) {
        self.ordered_by.clear();
    }
}

/// The agent read the configuration anew, and uses it or rejected it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The result in words.
    pub outcome: String,
}

impl Record for Configuration {
    fn sentence(&self) -> String {
        format!("configuration: {}", self.outcome)
    }

    fn strip_wording(&mut self) {
        self.outcome.clear();
    }
}

/// An operator gave an order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The operator.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// The order in words.
    #[serde(rename = "asked")]
    pub order_description: String,
    /// The result: that it was accepted, or why it was rejected.
    pub outcome: String,
    /// The signed statement of the operator, with its signature. `ssh-keygen -Y verify` checks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statement: Option<String>,
    /// The order as a code. `None`: the order is not valid, or belongs to a later version.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "reason::known")]
    pub order: Option<OrderKind>,
    /// Why the order was rejected. `None`: it was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "refused")]
    pub refusal: Option<RefusalCode>,
    /// The host or the workload that the order is about.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for Operator {
    fn sentence(&self) -> String {
        format!("operator {} asked: {}: {}", self.ordered_by, self.order_description, self.outcome)
    }

    fn strip_wording(&mut self) {
        let Self { ordered_by: by, statement, .. } = std::mem::take(self);
        *self = Self { ordered_by: by, statement, ..Self::default() };
    }
}

/// `palisade-jobs` tells what a drill, a plan or a notification has done. Every member that takes the note of the job records it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The name of the note, such as `drill-7`.
    #[serde(rename = "note")]
    pub note_name: String,
    /// What has happened.
    pub text: String,
    /// The host that a drill causes its fault on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "host")]
    pub fault_host: Option<String>,
    /// At the end of a drill: its report, as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<String>,
}

impl Record for Job {
    fn sentence(&self) -> String {
        self.text.clone()
    }
}
