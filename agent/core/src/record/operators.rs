//! Audit log records about operators' commands, configuration reloads and background jobs.

use serde::{Deserialize, Serialize};

use super::{
    AlarmSubject, NamedWorkload, OrderKind, Record, RefusalCode, join_with_commas, join_with_commas_or,
    reason,
};

/// An operator has changed the desired state of a workload, by stopping or starting it. After a reboot, the
/// agent restores the list of stopped workloads from the last record of this kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Desired {
    /// Increases with each change.
    pub version: u64,
    /// The workloads that must stay stopped.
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

/// An operator has drained a host, changed its maintenance state, changed whether a workload is managed, or
/// disarmed (suspended) or re-armed automatic fencing.
///
/// The record contains all of these settings. After a reboot, the agent restores them from the last record of
/// this kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminChange {
    /// Increases with each change.
    pub version: u64,
    /// The names of the drained hosts, which should run no workloads.
    pub drained: Vec<String>,
    /// How much longer automatic fencing is suspended, or zero if it is armed.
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

/// A workload that an operator has taken out of Palisade's control.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmanagedEntry {
    /// The workload's name.
    pub workload: String,
    /// The time until the planned end, or zero if the planned end has passed.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}

/// A host in maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceEntry {
    /// The host's name.
    pub host: String,
    /// The time until the planned end, or zero if the planned end has passed.
    #[serde(rename = "left_ms")]
    pub remaining_ms: u64,
}

impl Record for AdminChange {
    fn sentence(&self) -> String {
        let Self { drained, disarmed_remaining_ms, ordered_by, maintenance, unmanaged, .. } = self;
        let fencing = match disarmed_remaining_ms {
            0 => "armed".to_owned(),
            ms => format!("DISARMED for {}", palisade_proto::Duration(*ms)),
        };
        let hosts: Vec<&str> = maintenance.iter().map(|entry| entry.host.as_str()).collect();
        let maintenance = if hosts.is_empty() {
            String::new()
        } else {
            format!(", in MAINTENANCE: {}", join_with_commas(&hosts))
        };
        let workloads: Vec<&str> = unmanaged.iter().map(|entry| entry.workload.as_str()).collect();
        let unmanaged = if workloads.is_empty() {
            String::new()
        } else {
            format!(", UNMANAGED: {}", join_with_commas(&workloads))
        };
        format!(
            "automatic fencing is {fencing}, drained: {}{maintenance}{unmanaged}, by {ordered_by}",
            join_with_commas(drained)
        )
    }

    fn strip_wording(&mut self) {
        self.ordered_by.clear();
    }
}

/// The agent has reloaded its configuration, and has either applied or rejected it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// A description of the result.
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

/// An operator has sent a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The operator's name.
    #[serde(rename = "by")]
    pub ordered_by: String,
    /// A description of the command.
    #[serde(rename = "asked")]
    pub order_description: String,
    /// A message that says that the command was accepted, or why it was rejected.
    pub outcome: String,
    /// The operator's signed statement, including the signature, which `ssh-keygen -Y verify` can check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statement: Option<String>,
    /// The kind of command. `None` if the command is invalid, or was introduced by a later release.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "reason::deserialize_order_kind"
    )]
    pub order: Option<OrderKind>,
    /// The reason why the command was rejected. `None` if it was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "refused")]
    pub refusal: Option<RefusalCode>,
    /// The host or workload that the command applies to.
    #[serde(default, skip_serializing_if = "AlarmSubject::is_whole_cluster")]
    #[serde(rename = "about")]
    pub subject: AlarmSubject,
}

impl Record for Operator {
    fn sentence(&self) -> String {
        format!("operator {} asked: {}: {}", self.ordered_by, self.order_description, self.outcome)
    }

    fn strip_wording(&mut self) {
        let Self { ordered_by, statement, .. } = std::mem::take(self);
        *self = Self { ordered_by, statement, ..Self::default() };
    }
}

/// The background service `palisade-jobs` has reported progress on a failover drill, a plan or a
/// notification.
///
/// The progress is stored in a *note*, a small document that is replicated to all members. Each member writes
/// this record when it receives the note.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The name of the note, such as `drill-7`.
    #[serde(rename = "note")]
    pub note_name: String,
    /// A description of what has happened.
    pub text: String,
    /// The host on which a drill injects its fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "host")]
    pub fault_host: Option<String>,
    /// The final report of a drill, as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<String>,
}

impl Record for Job {
    fn sentence(&self) -> String {
        self.text.clone()
    }
}
