//! Audit log records about cluster membership: hosts that start, form a cluster, join and leave.
//!
//! An *incarnation* is one membership of a host, which lasts until the host reboots or leaves the cluster. A
//! *cold start* is the forming of a cluster after all hosts were off.

use serde::{Deserialize, Serialize};

use super::{NamedIncarnation, Record, THIS_HOST, join_with_commas};

/// The agent process has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// This host's incarnation.
    #[serde(rename = "me")]
    pub incarnation: NamedIncarnation,
    /// Whether the process continues the incarnation of an earlier process.
    pub resumed: bool,
}

impl Record for Started {
    fn sentence(&self) -> String {
        let Self { incarnation, resumed } = self;
        let id = &incarnation.life;
        if *resumed {
            format!(
                "the agent on {incarnation} restarted, and the host keeps its identity in the cluster (`life` {id})"
            )
        } else {
            format!(
                "the agent on {incarnation} started, and the host gets a new identity in the cluster (`life` {id})"
            )
        }
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.incarnation.host]
    }
}

/// During a cold start, this host has chosen the host that should form the cluster, or has withdrawn its
/// choice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The chosen host, or `None` if the choice has been withdrawn.
    #[serde(rename = "on")]
    pub chosen_host: Option<NamedIncarnation>,
    /// Why the choice was made or withdrawn.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for Lock {
    fn sentence(&self) -> String {
        let reason = &self.reason;
        match &self.chosen_host {
            Some(host) => format!("cold start: host {host} is to form the cluster ({reason})"),
            None => format!(
                "cold start: this host no longer waits for the chosen host to form the cluster ({reason})"
            ),
        }
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// This host has formed the cluster in a cold start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founded {
    /// The initial voting members.
    pub electorate: Vec<NamedIncarnation>,
}

impl Record for Founded {
    fn sentence(&self) -> String {
        format!(
            "cold start: the cluster is formed, and its members are {}",
            join_with_commas(&self.electorate)
        )
    }
}

/// This host has become a member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    /// The voting members at that time.
    pub electorate: Vec<NamedIncarnation>,
}

impl Record for Admitted {
    fn sentence(&self) -> String {
        format!(
            "this host is a cluster member now, and the members are {}",
            join_with_commas(&self.electorate)
        )
    }
}

/// The set of voting members has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Electorate {
    /// The new members.
    pub joined: Vec<NamedIncarnation>,
    /// The hosts that are no longer members.
    pub removed: Vec<NamedIncarnation>,
    /// The number of members after the change.
    #[serde(rename = "count")]
    pub member_count: usize,
}

impl Record for Electorate {
    fn sentence(&self) -> String {
        let format_list = |title: &str, hosts: &[NamedIncarnation]| match hosts {
            [] => String::new(),
            hosts => format!("{title}: {}; ", join_with_commas(hosts)),
        };
        let joined = format_list("joined", &self.joined);
        let removed = format_list("removed", &self.removed);
        format!("{joined}{removed}members in all: {}", self.member_count)
    }
}

/// This host is leaving the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// Why the host is leaving.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for Left {
    fn sentence(&self) -> String {
        self.sentence_with_writer(THIS_HOST)
    }

    fn sentence_with_writer(&self, writer: &str) -> String {
        format!("{writer} leaves the cluster: {}", self.reason)
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// This host is fencing itself by rebooting immediately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboots {
    /// Why the host must reboot.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for Reboots {
    fn sentence(&self) -> String {
        self.sentence_with_writer(THIS_HOST)
    }

    fn sentence_with_writer(&self, writer: &str) -> String {
        format!("{writer} reboots itself at once: {}", self.reason)
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// The agent has announced a planned restart, during which its workloads keep running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {}

impl Record for Away {
    fn sentence(&self) -> String {
        "the agent announces its restart, and the workloads keep running".to_owned()
    }
}
