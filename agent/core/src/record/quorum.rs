//! Records of the hosts that this host can reach, and of its quorum.

use core::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::{NamedIncarnation, Record, join_with_commas};

/// The view changed: the hosts that this host can reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The hosts in the view.
    pub view: Vec<NamedIncarnation>,
    /// The hosts that fell out of the view.
    pub lost: Vec<LostHost>,
}

/// A host that fell out of the view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostHost {
    /// The host.
    #[serde(rename = "who")]
    pub incarnation: NamedIncarnation,
    /// For how long this host had not heard it, in ms.
    pub silent_ms: u64,
}

impl Record for View {
    fn sentence(&self) -> String {
        let mut sentence = format!("reachable: {}", join_with_commas(&self.view));
        for LostHost { incarnation: who, silent_ms } in &self.lost {
            // Writing to a string never fails.
            let _ = write!(sentence, "; lost: {who} (unreachable for {silent_ms} ms)");
        }
        sentence
    }

    fn hosts(&self) -> Vec<&str> {
        let lost = self.lost.iter().map(|lost| &lost.incarnation);
        lost.chain(&self.view).map(|who| who.host.as_str()).collect()
    }
}

/// This host gained or lost its quorum, or its votes changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// Whether this host has a quorum.
    pub quorate: bool,
    /// The hosts that support this host's view.
    pub votes: Vec<NamedIncarnation>,
    /// Whether the witness supports it.
    #[serde(rename = "witness")]
    pub has_witness_vote: bool,
    /// The number of votes that are needed, and of how many members.
    #[serde(rename = "needed")]
    pub needed_votes_text: String,
    /// The number of members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "counted")]
    pub electorate_size: Option<usize>,
}

impl Record for Quorum {
    fn sentence(&self) -> String {
        let a_quorum = if self.quorate { "a quorum" } else { "NO quorum" };
        let witness = if self.has_witness_vote { " and the witness" } else { "" };
        format!(
            "this host has {a_quorum}; votes: {}{witness} ({})",
            join_with_commas(&self.votes),
            self.needed_votes_text
        )
    }

    fn strip_wording(&mut self) {
        self.electorate_size = None;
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

    fn strip_wording(&mut self) {
        self.verdict.clear();
    }
}

/// This host killed all its workloads, because it lost its quorum (SAFE-3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfFenced {
    /// The reason.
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
