//! SAFE-10: what a healthy host loses if the time-outs do not fit together. Each relation that the configuration demands is one that a
//! host here needs.

use palisade_core::action::{EngineAction, WorkloadAction, WorkloadReport};
use palisade_proto::message::{MemberPresence, VoteGrant};
use palisade_proto::{Incarnation, Time, WorkloadId};

use crate::common::{Bench, WITNESS, cluster, life};

/// b is lost, and a has the vote of the witness `round_trip` after it asks. b was the better half, so a asks late.
fn survivor_kills(timing: &str, round_trip: u64) -> bool {
    let b = life(1, 1);
    let mut bench = Bench::new(2, &format!("[timing]\n{timing}\n{WITNESS}"), &[b]);
    bench.live(2_500, &[b]);
    bench.report(WorkloadReport::Started);
    // The last word of b votes for what a asked a whole interval ago.
    let before = bench.last_seq();
    while bench.last_seq() == before {
        bench.wait(1);
    }
    let asked = bench.last_seq();
    bench.wait(bench.cluster.timing.heartbeat_interval.0 - 1);
    let mut word = bench.word(b, bench.now * 1000, &[b]);
    word.grants = [VoteGrant { grantee: bench.me(), seq: asked }].into_iter().collect();
    word.busy_workloads = [WorkloadId(1), WorkloadId(2)].into_iter().collect();
    bench.hear(word);
    let mut answered = bench.done.len();
    for _ in 0..12_000 {
        bench.wait(1);
        while let Some((at, action)) = bench.done.get(answered).cloned()
            && at + round_trip <= bench.now
        {
            answered += 1;
            if let EngineAction::AskWitness(ask) = action {
                bench.consent(&ask);
            }
        }
    }
    bench.acts.iter().any(|(_, act)| *act == WorkloadAction::Kill)
}

#[test]
fn safe_10_a_survivor_has_the_vote_of_the_witness_before_its_grace_is_over() {
    for (suspect, kills) in [("3199ms", false), ("3300ms", true)] {
        let (timing, round_trip) = (format!("suspect = \"{suspect}\"\nrestart_hold = \"5s\""), 200);
        assert_eq!(survivor_kills(&timing, round_trip), kills, "suspect = {suspect}");
        let cluster = cluster(2, &format!("[timing]\n{timing}\n{WITNESS}"));
        assert_eq!(cluster.hazards.is_empty(), !kills, "{:?}", cluster.hazards);
    }
}

#[test]
fn safe_10_without_a_witness_a_restart_of_one_host_costs_the_other_no_workload() {
    for (grace, kills) in [(1412, false), (1300, true)] {
        assert_eq!(parting_kills(grace, MemberPresence::AgentRestarting), kills, "grace = {grace} ms");
        assert!(!parting_kills(grace, MemberPresence::Left), "grace = {grace} ms");
        let cluster = cluster(2, &format!("[timing]\ngrace = \"{grace}ms\"\n"));
        assert_eq!(cluster.hazards.is_empty(), !kills, "{:?}", cluster.hazards);
    }
}

/// An agent that has such a configuration uses it, and says so.
#[test]
fn safe_10_times_that_harm_healthy_hosts_are_an_alarm() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, &format!("[timing]\nsuspect = \"5s\"\n{WITNESS}"), &[b]);
    bench.live(2_500, &[b]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert!(bench.has_alarm("unsafe setting: timing.suspect (5 s) must be less than"));
    let safe = cluster(2, WITNESS);
    bench.engine.handle_reload(safe, Time(bench.now)).unwrap();
    assert!(!bench.has_alarm("unsafe setting"));
}

/// One of two hosts leaves, or restarts its agent, which takes no time at all.
fn parting_kills(grace: u64, how: MemberPresence) -> bool {
    let b: Incarnation = life(1, 1);
    let mut bench = Bench::new(2, &format!("[timing]\ngrace = \"{grace}ms\"\n"), &[b]);
    bench.live(2_500, &[b]);
    bench.report(WorkloadReport::Started);
    let mut word = bench.word(b, bench.now * 1000 + 1, &[]);
    word.presence = how;
    bench.hear(word);
    if how == MemberPresence::Left {
        bench.wait(5_000);
    } else {
        bench.wait(220);
        let silent = bench.now + bench.cluster.timing.voter_lease().0;
        for _ in 0..50 {
            let mut word = bench.word(b, bench.now * 1000, &[b]);
            word.in_silent_period = bench.now < silent;
            let grant = VoteGrant { grantee: bench.me(), seq: bench.last_seq() };
            word.grants = [grant].into_iter().filter(|_| bench.now >= silent).collect();
            bench.hear(word);
            bench.wait(100);
        }
    }
    bench.acts.iter().any(|(_, act)| *act == WorkloadAction::Kill)
}
