//! Defines what a segment contains. A *segment* is one file of a *recording*, the log of the decision
//! engine's inputs that `palisade replay` reads.
//!
//! After [`MAGIC`], a segment consists of checksummed frames, whose bodies are serialised with postcard. The
//! first frame holds a [`SegmentHead`], and each later one a [`SegmentEntry`]. To save space, a heartbeat is
//! stored as its difference from the previous heartbeat of the same host.
//!
//! Tags such as SAFE-6 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::replay::ActionDigest;
use serde::{Deserialize, Serialize};

/// The first bytes of a segment. The number is the version of the framing.
pub(super) const MAGIC: &[u8] = b"palisade recording 1\n";

/// The version of the serialised form of the engine, its inputs and its actions.
///
/// A release that changes any of these increments this number once, lists the changed structs in
/// `old_layouts.rs`, and adds a segment of the new layout to `golden/`. The comment on
/// `golden_segments_replay_unless_their_layout_is_unsupported` in `tests.rs` explains how.
pub const LAYOUT_VERSION: u32 = 30;

/// The first frame of a segment, with everything that is needed to restore the engine's state at that time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHead {
    /// See [`LAYOUT_VERSION`]. This field comes first, so that it can be read even if the rest cannot.
    #[serde(rename = "layout")]
    pub layout_version: u32,
    /// The version of the program that wrote the segment.
    #[serde(rename = "program")]
    pub program_version: String,
    /// The highest version of the heartbeat protocol that this program supported.
    #[serde(rename = "wire")]
    pub wire_version: u8,
    /// The host's name in the configuration.
    pub host: String,
    /// The id of the host's incarnation (its membership in the cluster at that time), in hexadecimal.
    #[serde(rename = "life")]
    pub incarnation: String,
    /// The Unix time at which the segment began, in milliseconds. Only used for display.
    pub unix_ms: u64,
    /// The time on the engine's clock at which the segment began, in milliseconds.
    #[serde(rename = "at_ms")]
    pub engine_time_ms: u64,
    /// The text of the configuration, which refers to secrets by their location and contains none (SAFE-6).
    pub configuration: String,
    /// The state of the engine before the segment's first input, serialised with postcard.
    #[serde(rename = "engine")]
    pub engine_snapshot: Vec<u8>,
}

impl SegmentHead {
    /// Whether an earlier release made the recording, and may therefore have decided by different rules.
    #[must_use]
    pub fn is_from_earlier_release(&self) -> bool {
        if self.layout_version < LAYOUT_VERSION {
            return true;
        }
        let Some(recorded) = version_numbers(&self.program_version) else { return false };
        version_numbers(env!("CARGO_PKG_VERSION")).is_some_and(|current| recorded < current)
    }
}

/// Parses the numbers of a version such as `0.5.0` or `0.6.0-rc1`.
fn version_numbers(version: &str) -> Option<Vec<u32>> {
    let release = version.split(['-', '+']).next()?;
    release.split('.').map(|number| number.parse().ok()).collect()
}

/// The content of each frame after the head.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SegmentEntry {
    /// One input of the engine, and its outcome.
    Step {
        /// The time on the engine's clock since the previous step, or since the head.
        #[serde(rename = "after_ms")]
        since_previous_ms: u64,
        /// The input, serialised with postcard.
        input: InputBytes,
        /// A digest of the actions that the input caused, or `None` if it caused none.
        digest: Option<ActionDigest>,
        /// The events that the input caused, as JSON in the format of the audit log.
        events: Vec<String>,
    },
    /// Ends a segment after which inputs were lost, because the disk was full or too slow.
    Gap {
        /// The number of lost inputs.
        #[serde(rename = "lost")]
        lost_inputs: u64,
    },
    /// Ends a segment normally: the recording continues in the next one, or the agent has stopped.
    End,
}

/// The stored form of a serialised input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum InputBytes {
    /// The complete input.
    Whole(Vec<u8>),
    /// A heartbeat, stored as its difference from the previous heartbeat of `host` in this segment.
    #[serde(rename = "Like")]
    HeartbeatDiff {
        /// The id of the sender.
        host: u8,
        /// The changes, in order of their position.
        #[serde(rename = "runs")]
        changed_runs: Vec<Run>,
    },
}

/// A run of consecutive bytes that have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    /// The number of unchanged bytes between the previous run and this one.
    skip: u16,
    bytes: Vec<u8>,
}

/// Returns the changes from `old` to `new`, or `None` if their lengths differ or exceed `u16::MAX`. In a
/// stable cluster, successive heartbeats of a host differ only in a few counters.
pub(super) fn diff(old: &[u8], new: &[u8]) -> Option<Vec<Run>> {
    if old.len() != new.len() || u16::try_from(new.len()).is_err() {
        return None;
    }
    let mut runs: Vec<Run> = Vec::new();
    let mut skip = 0;
    for (old, new) in old.iter().zip(new) {
        if old == new {
            skip += 1;
        } else if skip == 0
            && let Some(run) = runs.last_mut()
        {
            run.bytes.push(*new);
        } else {
            runs.push(Run { skip, bytes: vec![*new] });
            skip = 0;
        }
    }
    Some(runs)
}

/// Applies `runs` to a copy of `old`. Returns `None` if a run is out of bounds.
pub(super) fn apply_diff(old: &[u8], runs: &[Run]) -> Option<Vec<u8>> {
    let mut new = old.to_vec();
    let mut offset = 0_usize;
    for run in runs {
        offset = offset.checked_add(usize::from(run.skip))?;
        let end = offset.checked_add(run.bytes.len())?;
        new.get_mut(offset..end)?.copy_from_slice(&run.bytes);
        offset = end;
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn applying_a_diff_reproduces_the_new_bytes(
            pairs in prop::collection::vec((any::<u8>(), prop::option::of(any::<u8>())), 0..200),
        ) {
            let old: Vec<u8> = pairs.iter().map(|(old, _)| *old).collect();
            let new: Vec<u8> = pairs.iter().map(|(old, new)| new.unwrap_or(*old)).collect();
            let runs = diff(&old, &new).unwrap();
            prop_assert_eq!(apply_diff(&old, &runs), Some(new));
        }
    }

    #[test]
    fn different_lengths_and_out_of_bounds_runs_are_rejected() {
        assert_eq!(diff(b"ab", b"abc"), None);
        assert_eq!(apply_diff(b"ab", &[Run { skip: 1, bytes: vec![1, 2] }]), None);
        assert_eq!(apply_diff(b"ab", &[Run { skip: 9, bytes: vec![] }]), None);
    }
}
