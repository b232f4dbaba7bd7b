//! Records of the members of the cluster, and of a host that starts, joins and leaves.

use serde::{Deserialize, Serialize};

use super::{NamedIncarnation, Record, THIS_HOST, join_with_commas};

/// The agent's process started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// This host, and its life.
    #[serde(rename = "me")]
    pub incarnation: NamedIncarnation,
    /// Whether the process continues the life of an earlier process.
    pub resumed: bool,
}

impl Record for Started {
    fn sentence(&self) -> String {
        let Self { incarnation: me, resumed } = self;
        let life = &me.life;
        if *resumed {
            format!(
                "the agent on {me} restarted, and the host keeps its identity in the cluster (`life` {life})"
            )
        } else {
            format!(
                "the agent on {me} started, and the host gets a new identity in the cluster (`life` {life})"
            )
        }
    }

    fn hosts(&self) -> Vec<&str> {
        vec![&self.incarnation.host]
    }
}

/// In a cold start, this host chose the host that is to form the cluster, or gave up its choice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The chosen host. `None`: the choice was given up.
    #[serde(rename = "on")]
    pub chosen_host: Option<NamedIncarnation>,
    /// The reason.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for Lock {
    fn sentence(&self) -> String {
        let why = &self.reason;
        match &self.chosen_host {
            Some(on) => format!("cold start: host {on} is to form the cluster ({why})"),
            None => format!(
                "cold start: this host no longer waits for the chosen host to form the cluster ({why})"
            ),
        }
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}

/// This host formed the cluster in a cold start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founded {
    /// The first members.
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

/// This host became a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    /// The members.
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

/// The members changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Electorate {
    /// The new members.
    pub joined: Vec<NamedIncarnation>,
    /// The hosts that are no longer members.
    pub removed: Vec<NamedIncarnation>,
    /// The number of members now.
    #[serde(rename = "count")]
    pub member_count: usize,
}

impl Record for Electorate {
    fn sentence(&self) -> String {
        let named = |title: &str, hosts: &[NamedIncarnation]| match hosts {
            [] => String::new(),
            hosts => format!("{title}: {}; ", join_with_commas(hosts)),
        };
        let (joined, removed) = (named("joined", &self.joined), named("removed", &self.removed));
        format!("{joined}{removed}members in all: {}", self.member_count)
    }
}

/// This host leaves the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// The reason.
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

/// This host fences itself: it reboots at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboots {
    /// The reason.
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

/// The agent's process announces its restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {}

impl Record for Away {
    fn sentence(&self) -> String {
        "the agent announces its restart, and the workloads keep running".to_owned()
    }
}
