//! A bounded model checker over the shipped code: engines, voters and arbiter, never a model of them.
//!
//! Time goes in steps of a heartbeat interval, in which everything sent arrives. An adversary deviates from that a bounded
//! number of times, at any step: cuts ways, holds packets, takes power, ends processes. Every such history of a [`Scene`] is
//! gone through; worlds that are the same (see `fingerprint`) once. What the random simulation rarely meets is met here for
//! sure, within these bounds: all clocks go alike, a host looks at its clock once a step, and no more deviations than stated.

#![allow(
    clippy::indexing_slicing,
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "a simulated world that contradicts itself should stop at once"
)]

use palisade_proto::mutant::Mutant;

mod deviation;
mod fingerprint;
mod guest;
mod invariants;
mod machines;
mod replication;
mod scene;
mod search;
mod world;

pub use deviation::Deviation;
pub use scene::{Scene, scenes};
pub use search::{replay, run};

/// How far a scene is explored.
#[derive(Clone, Copy, Debug)]
pub struct SearchBounds {
    /// Deviations in one history.
    pub max_deviations: u8,
    /// Distinct states; at this many the search ends unfinished.
    pub max_states: u64,
    /// Threads.
    pub threads: usize,
}

/// What an exploration found.
#[derive(Debug)]
pub struct SearchResult {
    /// Distinct states.
    pub states: u64,
    /// Steps taken.
    pub transitions: u64,
    /// Steps from the scene's beginning to its deepest new state.
    pub max_depth: u64,
    /// Every history within the number of deviations was gone through.
    pub is_exhaustive: bool,
    /// The first failure found, with the fewest deviations of those found at the same time.
    pub failure: Option<Counterexample>,
}

/// A history that fails.
#[derive(Debug)]
pub struct Counterexample {
    /// Which invariant, and how.
    pub violation: String,
    /// Which deviation of the scene's list, at which step of the scene.
    pub deviations: Vec<(u64, usize)>,
}

/// Rules whose loss a scene shows within its own bounds and random histories do not, or late: which rule, and the scene.
pub const DETECTED_MUTANTS: [(Mutant, &str); 10] = [
    (Mutant::JoinDespiteColdStartLock, "old-lineage"),
    (Mutant::ReleaseColdStartLockOnSilence, "old-silence"),
    (Mutant::SkipColdStartConfirmation, "old-lock"),
    (Mutant::KeyWitnessLeasesByHost, "old-ask"),
    (Mutant::AcceptOutdatedLeaveInColdStart, "leaving"),
    (Mutant::ReleaseColdStartLockOnOldPacket, "old-unlocked"),
    (Mutant::InferDeathsWhileJoining, "lost-word"),
    (Mutant::AcceptOutdatedReadingInColdStart, "old-reading"),
    (Mutant::VoteForAnyHostAfterWitnessRestart, "split"),
    (Mutant::IgnoreRecentlyDeadVotersOnJoin, "growth-leaving"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::mutant_search::all_searches;

    #[test]
    fn every_rule_is_hunted_in_one_place() {
        for mutant in Mutant::ALL.iter().copied() {
            let places = all_searches().iter().filter(|hunt| hunt.mutant == mutant).count()
                + DETECTED_MUTANTS.iter().filter(|(seen, _)| *seen == mutant).count()
                + usize::from(Mutant::IN_REGRESSION_TESTS.contains(&mutant));
            assert_eq!(places, 1, "{}", mutant.name());
        }
    }
}
