//! A bounded model checker that runs the production code of the hosts and the witness.
//!
//! Time advances in steps of one heartbeat interval, and by default every packet arrives within its step. At
//! any step the checker may inject a [`Deviation`], such as a cut link, a delayed packet, a power loss or a
//! crash. A [`Scene`] defines the starting state and the allowed deviations. The checker visits every history
//! of a scene, and skips states that it has seen before (see `fingerprint`).
//!
//! This reliably finds interleavings that the random simulation rarely hits. The price is that all clocks run
//! at the same rate, each host gets one tick per step, and the number of deviations is limited.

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

/// The limits of a search.
#[derive(Clone, Copy, Debug)]
pub struct SearchBounds {
    /// The maximum number of deviations in one history.
    pub max_deviations: u8,
    /// The search stops unfinished after this many distinct states.
    pub max_states: u64,
    /// The number of worker threads.
    pub threads: usize,
}

/// What an exploration found.
#[derive(Debug)]
pub struct SearchResult {
    /// The number of distinct states visited.
    pub states: u64,
    /// The number of steps executed.
    pub transitions: u64,
    /// The number of steps from the start of the scene to the deepest new state.
    pub max_depth: u64,
    /// Whether every history within the limit on deviations was checked.
    pub is_exhaustive: bool,
    /// The first failure found. If several threads fail at once, this is the failure with the fewest
    /// deviations.
    pub failure: Option<Counterexample>,
}

/// A history that fails.
#[derive(Debug)]
pub struct Counterexample {
    /// The violated invariant, with a description.
    pub violation: String,
    /// The injected deviations, each as its step and its index in [`Scene::allowed_deviations`].
    pub deviations: Vec<(u64, usize)>,
}

/// The mutants (deliberately disabled rules) that random histories detect late or never, each with the name
/// of the scene that detects it.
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
    fn every_mutant_is_assigned_to_exactly_one_check() {
        for mutant in Mutant::ALL.iter().copied() {
            let check_count = all_searches().iter().filter(|search| search.mutant == mutant).count()
                + DETECTED_MUTANTS.iter().filter(|(detected, _)| *detected == mutant).count()
                + usize::from(Mutant::IN_REGRESSION_TESTS.contains(&mutant));
            assert_eq!(check_count, 1, "{}", mutant.name());
        }
    }
}
