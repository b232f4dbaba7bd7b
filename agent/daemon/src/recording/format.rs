//! The content of the frames of a segment. The first is a [`SegmentHead`], every other one a [`SegmentEntry`].

use palisade_core::replay::ActionDigest;
use serde::{Deserialize, Serialize};

/// The first bytes of a segment. Another layout of the frames gets another number.
pub(super) const MAGIC: &[u8] = b"palisade recording 1\n";

/// The layout of what the core serialises into a recording: the engine, its inputs, its actions. Raise it once in a release that
/// changes those, name what has grown in `old_layouts.rs`, and add a segment of the new one to `golden/`: the test beside this tells.
pub const LAYOUT_VERSION: u32 = 30;

/// Where a segment begins: everything to build the engine as it stood then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHead {
    /// See [`LAYOUT_VERSION`]. First, so that it can be read whatever the rest is.
    #[serde(rename = "layout")]
    pub layout_version: u32,
    /// The version of the program that wrote it.
    #[serde(rename = "program")]
    pub program_version: String,
    /// The highest wire version that it spoke.
    #[serde(rename = "wire")]
    pub wire_version: u8,
    /// The host's name in the configuration.
    pub host: String,
    /// Its life, in hexadecimal.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The wall clock then, in ms since 1970. For people; nothing is decided by it.
    pub unix_ms: u64,
    /// The engine's clock at that moment, in ms.
    #[serde(rename = "at_ms")]
    pub engine_time_ms: u64,
    /// The configuration's text. It names secrets by where they lie and holds none (SAFE-6).
    pub configuration: String,
    /// The engine between two inputs, in postcard.
    #[serde(rename = "engine")]
    pub engine_snapshot: Vec<u8>,
}

impl SegmentHead {
    /// Whether an earlier release made the recording. Its rules may differ from those of this program.
    #[must_use]
    pub fn is_from_earlier_release(&self) -> bool {
        let versions = version_numbers(&self.program_version).zip(version_numbers(env!("CARGO_PKG_VERSION")));
        self.layout_version < LAYOUT_VERSION || versions.is_some_and(|(recorded, own)| recorded < own)
    }
}

/// The numbers of a version such as `0.5.0` or `0.6.0-rc1`.
fn version_numbers(version: &str) -> Option<Vec<u32>> {
    let release = version.split(['-', '+']).next()?;
    release.split('.').map(|number| number.parse().ok()).collect()
}

/// Everything after the head.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SegmentEntry {
    /// One input, and what came of it.
    Step {
        /// Since the one before, or since the head, on the engine's clock.
        #[serde(rename = "after_ms")]
        since_previous_ms: u64,
        /// The input, in postcard.
        input: InputBytes,
        /// Of the actions that followed, if any did.
        digest: Option<ActionDigest>,
        /// The records among them, as JSON (the journal's own form).
        events: Vec<String>,
    },
    /// Inputs were not recorded from here on: the disk did not take them.
    Gap {
        /// How many.
        #[serde(rename = "lost")]
        lost_inputs: u64,
    },
    /// The recording goes on in the next segment, or the process ended.
    End,
}

/// The bytes of an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum InputBytes {
    /// As they are.
    Whole(Vec<u8>),
    /// Those of the last heartbeat of this host, with these runs of bytes replaced.
    #[serde(rename = "Like")]
    HeartbeatDiff {
        /// The host's id.
        host: u8,
        /// The changed bytes, from the front.
        #[serde(rename = "runs")]
        changed_runs: Vec<Run>,
    },
}

/// Some bytes that differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    /// How many before them are the same.
    skip: u16,
    bytes: Vec<u8>,
}

/// The changes from `old` to `new`, if they have the same length. Heartbeats of a quiet peer differ only in a few counters.
pub(super) fn diff(old: &[u8], new: &[u8]) -> Option<Vec<Run>> {
    if old.len() != new.len() || u16::try_from(new.len()).is_err() {
        return None;
    }
    let mut runs: Vec<Run> = Vec::new();
    let mut skip = 0;
    for (old, new) in old.iter().zip(new) {
        match runs.last_mut() {
            _ if old == new => skip += 1,
            Some(run) if skip == 0 => run.bytes.push(*new),
            Some(_) | None => runs.push(Run { skip: std::mem::take(&mut skip), bytes: vec![*new] }),
        }
    }
    Some(runs)
}

/// `old` with the runs replaced; `None` if they do not lie within it.
pub(super) fn apply_diff(old: &[u8], runs: &[Run]) -> Option<Vec<u8>> {
    let mut new = old.to_vec();
    let mut at = 0_usize;
    for run in runs {
        at = at.checked_add(usize::from(run.skip))?;
        let end = at.checked_add(run.bytes.len())?;
        new.get_mut(at..end)?.copy_from_slice(&run.bytes);
        at = end;
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_difference_turns_the_one_into_the_other(
            pairs in prop::collection::vec((any::<u8>(), prop::option::of(any::<u8>())), 0..200),
        ) {
            let old: Vec<u8> = pairs.iter().map(|(old, _)| *old).collect();
            let new: Vec<u8> = pairs.iter().map(|(old, new)| new.unwrap_or(*old)).collect();
            let runs = diff(&old, &new).unwrap();
            prop_assert_eq!(apply_diff(&old, &runs), Some(new));
        }
    }

    #[test]
    fn runs_that_lie_outside_are_refused() {
        assert_eq!(diff(b"ab", b"abc"), None);
        assert_eq!(apply_diff(b"ab", &[Run { skip: 1, bytes: vec![1, 2] }]), None);
        assert_eq!(apply_diff(b"ab", &[Run { skip: 9, bytes: vec![] }]), None);
    }
}
