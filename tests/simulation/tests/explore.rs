//! Runs the model checker on every scene, with limits that are small enough for a test. The `explore` binary
//! searches deeper.

#![allow(clippy::expect_used, clippy::panic, reason = "a test may panic")]

use palisade_simulation::explore::{Counterexample, SearchBounds, run, scenes};

/// Asserts that all histories of a scene with up to `max_deviations` faults keep the invariants. `min_states`
/// guards against a scene that has become trivial.
fn assert_scene_passes(name: &str, max_deviations: u8, min_states: u64) {
    let scenes = scenes();
    let scene = scenes.iter().find(|scene| scene.name == name).expect("a scene of this name");
    let outcome = run(scene, SearchBounds { max_deviations, max_states: 200_000, threads: 2 });
    if let Some(Counterexample { violation, deviations: path }) = outcome.failure {
        let path: Vec<String> = path.iter().map(|(step, index)| format!("{step}:{index}")).collect();
        panic!("{violation}; whole: explore {name} --path {}", path.join(","));
    }
    assert!(outcome.is_exhaustive, "{name} was not gone through to its end");
    assert!(outcome.states >= min_states, "{name} has {} states only", outcome.states);
}

macro_rules! scenes {
    ($($test:ident $name:literal $max_deviations:literal $min_states:literal)*) => {
        $(
            /// Checks every history of this scene against the invariants I0 to I5, P and D1 of
            /// `witness/proto/PROTOCOL.md`, and the rules SAFE-2 and SAFE-9 of `agent/ARCHITECTURE.md`.
            #[test]
            fn $test() {
                assert_scene_passes($name, $max_deviations, $min_states);
            }
        )*
    };
}

scenes! {
    two_and_witness "two-and-witness" 2 60_000
    two_deep "two-deep" 2 13_000
    three "three" 1 700
    three_deep "three-deep" 2 25_000
    three_and_witness "three-and-witness" 2 19_000
    by_turns "by-turns" 1 500
    off_for_a_moment "off-for-a-moment" 1 200
    growth_three "growth-three" 1 7_000
    growth_deep "growth-deep" 1 3_000
    growth_leaving "growth-leaving" 1 1_000
    cold_two_witness "cold-two-witness" 1 3_000
    cold_three "cold-three" 1 7_000
    old_lineage "old-lineage" 1 3_000
    old_silence "old-silence" 2 100
    old_lock "old-lock" 1 3_000
    leaving "leaving" 1 11_000
    old_ask "old-ask" 1 6_000
    split "split" 2 10_000
    old_unlocked "old-unlocked" 2 20_000
    lost_word "lost-word" 1 1_000
    old_reading "old-reading" 1 1_000
    harmless_join "harmless-join" 1 1_000
    harmless_two "harmless-two" 2 5_000
    harmless_three "harmless-three" 2 10_000
    borne_two "borne-two" 1 100
    borne_three "borne-three" 1 100
    delayed_two "delayed-two" 1 100
    copies_two "copies-two" 2 5_000
    migration "migration" 1 1_000
    copies_three "copies-three" 1 200
    power_dip_two "power-dip-two" 2 1_000
    power_dip_three "power-dip-three" 2 1_000
}

/// The search is deterministic: the number of states does not depend on how threads share the work.
#[test]
fn state_count_is_independent_of_thread_count() {
    let scenes = scenes();
    let scene = scenes.iter().find(|scene| scene.name == "three").expect("a scene of this name");
    let states =
        |threads| run(scene, SearchBounds { max_deviations: 1, max_states: 200_000, threads }).states;
    assert_eq!(states(1), states(2));
}
