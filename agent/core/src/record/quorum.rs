//! Audit log records about this host's connectivity and quorum.
//!
//! The *view* is the group of members that this host can reach, and that can all reach each other. A host has
//! a quorum while enough members vote for its view. The *witness* is a tie-breaker on a third machine.
//!
//! Tags such as SAFE-3 refer to the safety rules in `agent/ARCHITECTURE.md`.

use core::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::{NamedIncarnation, Record, join_with_commas};

/// This host's view has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The hosts in the new view.
    pub view: Vec<NamedIncarnation>,
    /// The hosts that have dropped out of the view.
    pub lost: Vec<LostHost>,
}

/// A host that has dropped out of the view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostHost {
    /// The host's identity in the cluster.
    #[serde(rename = "who")]
    pub incarnation: NamedIncarnation,
    /// The time since the host's last heartbeat.
    pub silent_ms: u64,
}

impl Record for View {
    fn sentence(&self) -> String {
        let mut sentence = format!("reachable: {}", join_with_commas(&self.view));
        for LostHost { incarnation, silent_ms } in &self.lost {
            // Writing to a string never fails.
            let _ = write!(sentence, "; lost: {incarnation} (unreachable for {silent_ms} ms)");
        }
        sentence
    }

    fn hosts(&self) -> Vec<&str> {
        let lost = self.lost.iter().map(|lost| &lost.incarnation);
        lost.chain(&self.view).map(|incarnation| incarnation.host.as_str()).collect()
    }
}

/// This host has gained or lost its quorum, or its votes have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// Whether this host has a quorum.
    pub quorate: bool,
    /// The hosts that vote for this host's view.
    pub votes: Vec<NamedIncarnation>,
    /// Whether the witness votes for this host's view.
    #[serde(rename = "witness")]
    pub has_witness_vote: bool,
    /// A description of how many votes a quorum needs, and out of how many members.
    #[serde(rename = "needed")]
    pub needed_votes_text: String,
    /// The number of voting members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "counted")]
    pub electorate_size: Option<usize>,
}

impl Record for Quorum {
    fn sentence(&self) -> String {
        let quorum_text = if self.quorate { "a quorum" } else { "NO quorum" };
        let witness = if self.has_witness_vote { " and the witness" } else { "" };
        format!(
            "this host has {quorum_text}; votes: {}{witness} ({})",
            join_with_commas(&self.votes),
            self.needed_votes_text
        )
    }

    fn strip_wording(&mut self) {
        self.electorate_size = None;
    }
}

/// The witness's answer differs from its previous one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// A description of the answer.
    pub verdict: String,
}

impl Record for Witness {
    fn sentence(&self) -> String {
        self.verdict.clone()
    }

    fn strip_wording(&mut self) {
        self.verdict.clear();
    }
}

/// This host has killed all its workloads, because it has lost its quorum (SAFE-3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfFenced {
    /// An explanation for the operator.
    #[serde(rename = "why")]
    pub reason: String,
}

impl Record for SelfFenced {
    fn sentence(&self) -> String {
        format!("this host killed its own workloads: {}", self.reason)
    }

    fn strip_wording(&mut self) {
        self.reason.clear();
    }
}
