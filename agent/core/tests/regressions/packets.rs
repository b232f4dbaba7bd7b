//! Tests two events that could make votes unreliable: replayed heartbeats, and a host that was suspended.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_proto::Time;

use crate::common::{Bench, HOST_B, HOST_C, incarnation, peers};

/// An attacker who replays the heartbeats of a dead incarnation must not affect its successor (SAFE-7).
#[test]
fn replayed_heartbeats_do_not_stop_votes_for_the_current_incarnation() {
    let dead = incarnation(HOST_B, 9);
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    for seq in 1..40 {
        bench.run_with_peers(50, &[b, c]);
        let mut replayed = bench.heartbeat_from(dead, seq, &[]);
        replayed.echoes = Default::default();
        bench.receive(replayed);
    }
    bench.advance(250);
    let last_heartbeat = bench.last_heartbeat();
    assert!(last_heartbeat.grant_to(b).is_some(), "{:?}", last_heartbeat.echoes);
    assert!(!bench.is_dead(b));
}

/// A host that was suspended cannot tell how old the votes that it holds are, so it drops them all. The host
/// also stops voting for a *silent period*, during which the votes that it granted earlier expire.
#[test]
fn a_suspend_drops_all_votes_and_starts_a_silent_period() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    bench.engine.handle_host_slept(Time(bench.now));
    assert!(!bench.engine.is_quorate(Time(bench.now)));
    assert_eq!(bench.engine.granted_leases().count(), 0);
    bench.run_with_peers(500, &[b, c]);
    assert!(bench.last_heartbeat().in_silent_period && bench.engine.granted_leases().count() == 0);
    bench.run_with_peers(1_000, &[b, c]);
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.engine.granted_leases().count() > 0);
}
