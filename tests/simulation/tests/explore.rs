//! Runs the model checker on every scene (a small cluster and the faults that may occur in it), with limits
//! that are small enough for a test. The `explore` binary searches deeper.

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
    two_hosts_with_witness "two-and-witness" 2 60_000
    two_hosts_with_slow_bmcs "two-deep" 2 13_000
    three_hosts "three" 1 700
    three_hosts_with_slow_bmcs "three-deep" 2 25_000
    three_hosts_with_witness "three-and-witness" 2 19_000
    freezes_during_power_off "by-turns" 1 500
    false_reading_after_fence "off-for-a-moment" 1 200
    join_with_many_faults "growth-three" 1 7_000
    join_with_few_faults "growth-deep" 1 3_000
    leave_during_join "growth-leaving" 1 1_000
    cold_start_of_two_hosts "cold-two-witness" 1 3_000
    cold_start_of_three_hosts "cold-three" 1 7_000
    stale_voter_acceptance "old-lineage" 1 3_000
    stale_voter_acceptance_and_silent_peer "old-silence" 2 100
    stale_cold_start_commitment "old-lock" 1 3_000
    stale_leave_announcement "leaving" 1 11_000
    stale_witness_request "old-ask" 1 6_000
    partition_during_bmc_outage "split" 2 10_000
    stale_heartbeat_from_before_commitment "old-unlocked" 2 20_000
    lost_voter_acceptance "lost-word" 1 1_000
    stale_off_reading "old-reading" 1 1_000
    restarts_during_join "harmless-join" 1 1_000
    harmless_faults_on_two_hosts "harmless-two" 2 5_000
    harmless_faults_on_three_hosts "harmless-three" 2 10_000
    short_outages_on_two_hosts "borne-two" 1 100
    short_outages_on_three_hosts "borne-three" 1 100
    outages_longer_than_fence_delay "delayed-two" 1 100
    replication_on_two_hosts "copies-two" 2 5_000
    migration "migration" 1 1_000
    replication_on_three_hosts "copies-three" 1 200
    power_dip_on_two_hosts "power-dip-two" 2 1_000
    power_dip_on_three_hosts "power-dip-three" 2 1_000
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
