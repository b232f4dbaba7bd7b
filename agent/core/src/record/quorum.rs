//! Records of the hosts that this host can reach, and of its quorum.

use core::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::{HostLife, Record, list};

/// The view changed: the hosts that this host can reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The hosts in the view.
    pub view: Vec<HostLife>,
    /// The hosts that fell out of the view.
    pub lost: Vec<Lost>,
}

/// A host that fell out of the view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The host.
    pub who: HostLife,
    /// For how long this host had not heard it, in ms.
    pub silent_ms: u64,
}

impl Record for View {
    fn sentence(&self) -> String {
        let mut sentence = format!("reachable: {}", list(&self.view));
        for Lost { who, silent_ms } in &self.lost {
            // Writing to a string never fails.
            let _ = write!(sentence, "; lost: {who} (unreachable for {silent_ms} ms)");
        }
        sentence
    }

    fn hosts(&self) -> Vec<&str> {
        let lost = self.lost.iter().map(|lost| &lost.who);
        lost.chain(&self.view).map(|who| who.host.as_str()).collect()
    }
}

/// This host gained or lost its quorum, or its votes changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// Whether this host has a quorum.
    pub quorate: bool,
    /// The hosts that support this host's view.
    pub votes: Vec<HostLife>,
    /// Whether the witness supports it.
    pub witness: bool,
    /// The number of votes that are needed, and of how many members.
    pub needed: String,
    /// The number of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<usize>,
}

impl Record for Quorum {
    fn sentence(&self) -> String {
        let a_quorum = if self.quorate { "a quorum" } else { "NO quorum" };
        let witness = if self.witness { " and the witness" } else { "" };
        format!("this host has {a_quorum}; votes: {}{witness} ({})", list(&self.votes), self.needed)
    }

    fn keep_decision(&mut self) {
        self.counted = None;
    }
}

/// The witness gave another answer than before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The answer in words.
    pub verdict: String,
}

impl Record for Witness {
    fn sentence(&self) -> String {
        self.verdict.clone()
    }

    fn keep_decision(&mut self) {
        self.verdict.clear();
    }
}

/// This host killed all its workloads, because it lost its quorum (SAFE-3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfFenced {
    /// The reason.
    pub why: String,
}

impl Record for SelfFenced {
    fn sentence(&self) -> String {
        format!("this host killed its own workloads: {}", self.why)
    }

    fn keep_decision(&mut self) {
        self.why.clear();
    }
}
