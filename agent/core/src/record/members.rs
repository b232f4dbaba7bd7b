//! Records of the members of the cluster, and of a host that starts, joins and leaves.

use serde::{Deserialize, Serialize};

use super::{HostLife, Record, THIS_HOST, list};

/// The agent's process started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// This host, and its life.
    pub me: HostLife,
    /// Whether the process continues the life of an earlier process.
    pub resumed: bool,
}

impl Record for Started {
    fn sentence(&self) -> String {
        let Self { me, resumed } = self;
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
        vec![&self.me.host]
    }
}

/// In a cold start, this host chose the host that is to form the cluster, or gave up its choice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The chosen host. `None`: the choice was given up.
    pub on: Option<HostLife>,
    /// The reason.
    pub why: String,
}

impl Record for Lock {
    fn sentence(&self) -> String {
        let why = &self.why;
        match &self.on {
            Some(on) => format!("cold start: host {on} is to form the cluster ({why})"),
            None => format!(
                "cold start: this host no longer waits for the chosen host to form the cluster ({why})"
            ),
        }
    }

    fn keep_decision(&mut self) {
        self.why.clear();
    }
}

/// This host formed the cluster in a cold start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founded {
    /// The first members.
    pub electorate: Vec<HostLife>,
}

impl Record for Founded {
    fn sentence(&self) -> String {
        format!("cold start: the cluster is formed, and its members are {}", list(&self.electorate))
    }
}

/// This host became a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    /// The members.
    pub electorate: Vec<HostLife>,
}

impl Record for Admitted {
    fn sentence(&self) -> String {
        format!("this host is a cluster member now, and the members are {}", list(&self.electorate))
    }
}

/// The members changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Electorate {
    /// The new members.
    pub joined: Vec<HostLife>,
    /// The hosts that are no longer members.
    pub removed: Vec<HostLife>,
    /// The number of members now.
    pub count: usize,
}

impl Record for Electorate {
    fn sentence(&self) -> String {
        let named = |title: &str, hosts: &[HostLife]| match hosts {
            [] => String::new(),
            hosts => format!("{title}: {}; ", list(hosts)),
        };
        let (joined, removed) = (named("joined", &self.joined), named("removed", &self.removed));
        format!("{joined}{removed}members in all: {}", self.count)
    }
}

/// This host leaves the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// The reason.
    pub why: String,
}

impl Record for Left {
    fn sentence(&self) -> String {
        self.sentence_of(THIS_HOST)
    }

    fn sentence_of(&self, writer: &str) -> String {
        format!("{writer} leaves the cluster: {}", self.why)
    }

    fn keep_decision(&mut self) {
        self.why.clear();
    }
}

/// This host fences itself: it reboots at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboots {
    /// The reason.
    pub why: String,
}

impl Record for Reboots {
    fn sentence(&self) -> String {
        self.sentence_of(THIS_HOST)
    }

    fn sentence_of(&self, writer: &str) -> String {
        format!("{writer} reboots itself at once: {}", self.why)
    }

    fn keep_decision(&mut self) {
        self.why.clear();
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
