//! Records of operators' orders, and of the configuration.

use serde::{Deserialize, Serialize};

use super::{NamedWorkload, OrderKind, Record, Refusal, Subject, list, list_or, reason};

/// Operators stopped workloads or started them again. After a boot, the last record of this kind in the journal is in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Desired {
    /// Rises with each change.
    pub version: u64,
    /// The workloads that stay stopped.
    pub stopped: Vec<NamedWorkload>,
    /// The operator, or the host that reported the change.
    pub by: String,
}

impl Record for Desired {
    fn sentence(&self) -> String {
        format!("stopped workloads: {}; reported by {}", list_or(&self.stopped, "no workload"), self.by)
    }

    fn keep_decision(&mut self) {
        self.by.clear();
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
    pub disarmed_ms: u64,
    /// The operator, or the host that reported the change.
    pub by: String,
    /// The hosts in maintenance.
    #[serde(default)]
    pub maintenance: Vec<Maintained>,
    /// The workloads that no host checks, restarts or moves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmanaged: Vec<Unmanaged>,
}

/// An unmanaged workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmanaged {
    /// The workload's name.
    pub workload: String,
    /// The rest of the announced time, in ms. Zero: it lasts longer than announced.
    pub left_ms: u64,
}

/// A host in maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintained {
    /// The host's name.
    pub host: String,
    /// The rest of the announced time, in ms. Zero: the maintenance lasts longer than announced.
    pub left_ms: u64,
}

impl Record for AdminChange {
    fn sentence(&self) -> String {
        let Self { drained, disarmed_ms, by, maintenance, unmanaged, .. } = self;
        let fencing = match disarmed_ms {
            0 => "armed".to_owned(),
            ms => format!("DISARMED for {}", palisade_proto::Duration(*ms)),
        };
        let hosts: Vec<&str> = maintenance.iter().map(|one| one.host.as_str()).collect();
        let maintenance =
            if hosts.is_empty() { String::new() } else { format!(", in MAINTENANCE: {}", list(&hosts)) };
        let names: Vec<&str> = unmanaged.iter().map(|one| one.workload.as_str()).collect();
        let unmanaged =
            if names.is_empty() { String::new() } else { format!(", UNMANAGED: {}", list(&names)) };
        format!("automatic fencing is {fencing}, drained: {}{maintenance}{unmanaged}, by {by}", list(drained))
    }

    fn keep_decision(&mut self) {
        self.by.clear();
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

    fn keep_decision(&mut self) {
        self.outcome.clear();
    }
}

/// An operator gave an order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The operator.
    pub by: String,
    /// The order in words.
    pub asked: String,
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
    pub refused: Option<Refusal>,
    /// The host or the workload that the order is about.
    #[serde(default, skip_serializing_if = "Subject::is_cluster")]
    pub about: Subject,
}

impl Record for Operator {
    fn sentence(&self) -> String {
        format!("operator {} asked: {}: {}", self.by, self.asked, self.outcome)
    }

    fn keep_decision(&mut self) {
        let Self { by, statement, .. } = std::mem::take(self);
        *self = Self { by, statement, ..Self::default() };
    }
}

/// `palisade-jobs` tells what a drill, a plan or a notification has done. Every member that takes the note of the job records it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The name of the note, such as `drill-7`.
    pub note: String,
    /// What has happened.
    pub text: String,
    /// The host that a drill causes its fault on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// At the end of a drill: its report, as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<String>,
}

impl Record for Job {
    fn sentence(&self) -> String {
        self.text.clone()
    }
}
