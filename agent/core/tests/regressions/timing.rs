//! Tests that the limits on the timing settings are needed (SAFE-10).
//!
//! With a setting just inside a limit, a healthy host keeps its workload. With one beyond the limit, the host
//! kills the workload, and the configuration reports a *hazard*: a setting that is known to be unsafe. The
//! engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-10, or the test prefix `safe_10`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{EngineAction, WorkloadAction, WorkloadReport};
use palisade_proto::message::{MemberPresence, VoteGrant};
use palisade_proto::{Incarnation, Time, WorkloadId};

use crate::common::{Bench, HOST_B, WITNESS, incarnation, test_cluster};

/// Returns whether host a kills its workload after it has lost b, if the witness takes `round_trip_ms` to
/// answer. The witness is the tie-breaker on a third machine. Host b ran more workloads, so host a gives b a
/// head start before it asks the witness.
fn survivor_kills_workload(timing: &str, round_trip_ms: u64) -> bool {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, &format!("[timing]\n{timing}\n{WITNESS}"), &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.report(WorkloadReport::Started);

    // In the worst case, the last heartbeat of b votes for a request that is a whole interval old.
    let before = bench.last_seq();
    while bench.last_seq() == before {
        bench.advance(1);
    }
    let vote_request_seq = bench.last_seq();
    bench.advance(bench.cluster.timing.heartbeat_interval.0 - 1);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
    heartbeat.grants = [VoteGrant { grantee: bench.me(), seq: vote_request_seq }].into_iter().collect();
    heartbeat.busy_workloads = [WorkloadId(1), WorkloadId(2)].into_iter().collect();
    bench.receive(heartbeat);
    let mut answered = bench.actions.len();
    for _ in 0..12_000 {
        bench.advance(1);
        while let Some((requested_at, action)) = bench.actions.get(answered).cloned()
            && requested_at + round_trip_ms <= bench.now
        {
            answered += 1;
            if let EngineAction::AskWitness(request) = action {
                bench.grant_witness_request(&request);
            }
        }
    }
    bench.workload_actions.iter().any(|(_, action)| *action == WorkloadAction::Kill)
}

/// A host asks the witness only after its peer has been silent for `suspect`. The vote must arrive before the
/// host has been without a quorum for `grace`, when it kills its workloads.
#[test]
fn safe_10_the_suspect_time_must_leave_a_survivor_time_to_ask_the_witness() {
    for (suspect, kills) in [("3199ms", false), ("3300ms", true)] {
        let timing = format!("suspect = \"{suspect}\"\nrestart_hold = \"5s\"");
        let round_trip_ms = 200;
        assert_eq!(survivor_kills_workload(&timing, round_trip_ms), kills, "suspect = {suspect}");
        let cluster = test_cluster(2, &format!("[timing]\n{timing}\n{WITNESS}"));
        assert_eq!(cluster.hazards.is_empty(), !kills, "{:?}", cluster.hazards);
    }
}

/// In a cluster of two hosts without a witness, a host has no quorum while the agent of its peer restarts.
#[test]
fn safe_10_the_grace_period_must_cover_the_restart_of_a_peers_agent() {
    for (grace, kills) in [(1412, false), (1300, true)] {
        assert_eq!(
            kills_workload_when_peer_departs(grace, MemberPresence::AgentRestarting),
            kills,
            "grace = {grace} ms"
        );
        assert!(!kills_workload_when_peer_departs(grace, MemberPresence::Left), "grace = {grace} ms");
        let cluster = test_cluster(2, &format!("[timing]\ngrace = \"{grace}ms\"\n"));
        assert_eq!(cluster.hazards.is_empty(), !kills, "{:?}", cluster.hazards);
    }
}

/// The agent accepts a configuration with unsafe timing settings, but warns about it.
#[test]
fn safe_10_unsafe_timing_settings_raise_an_alarm() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, &format!("[timing]\nsuspect = \"5s\"\n{WITNESS}"), &[b]);
    bench.run_with_peers(2_500, &[b]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert!(bench.has_alarm("unsafe setting: timing.suspect (5 s) must be less than"));
    let safe = test_cluster(2, WITNESS);
    bench.engine.handle_reload(safe, Time(bench.now)).unwrap();
    assert!(!bench.has_alarm("unsafe setting"));
}

/// Returns whether host a kills its workload when its only peer leaves, or restarts its agent as fast as
/// possible.
fn kills_workload_when_peer_departs(grace: u64, presence: MemberPresence) -> bool {
    let b: Incarnation = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, &format!("[timing]\ngrace = \"{grace}ms\"\n"), &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.report(WorkloadReport::Started);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[]);
    heartbeat.presence = presence;
    bench.receive(heartbeat);
    if presence == MemberPresence::Left {
        bench.advance(5_000);
    } else {
        bench.advance(220);
        let silent_until = bench.now + bench.cluster.timing.voter_lease().0;
        for _ in 0..50 {
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
            heartbeat.in_silent_period = bench.now < silent_until;
            if bench.now >= silent_until {
                heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            }
            bench.receive(heartbeat);
            bench.advance(100);
        }
    }
    bench.workload_actions.iter().any(|(_, action)| *action == WorkloadAction::Kill)
}
