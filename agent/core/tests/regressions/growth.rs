//! Tests how hosts join a cluster: which hosts the members count as voters, and which heartbeats a joining
//! host trusts.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves. A *lineage* identifies a cluster by
//! the cold start that formed it. During a cold start, a host takes a *lock*, which is a promise to follow
//! one deciding host.
//!
//! A prefix such as `ce26` gives the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.

use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::Event;
use palisade_ladder::DeviceReading;
use palisade_proto::message::{HeartbeatEcho, IncarnationSet, MemberPresence};
use palisade_proto::{ColdStartId, Incarnation, Time};

use crate::common::{
    Bench, HOST_B, HOST_C, HOST_D, START_MS, answer_all_orders, incarnation, joining_heartbeat, peers,
    test_cluster,
};

/// A host with a lock may join only the cluster of that cold start, even if it had begun to join another one
/// before it took the lock.
#[test]
fn a_host_with_a_lock_is_not_admitted_to_another_cluster() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let d = incarnation(HOST_D, 1);
    let dead_lineage = ColdStartId { decider: c, epoch: 7 };
    let me = Bench::new(4, "", &[]).me();
    let mut saved = PersistedState::new(0);
    saved.cold_start_id = Some(dead_lineage);
    saved.electorate = vec![me, c, d];
    let after_delayed_heartbeats = |lock: Option<ColdStartId>| {
        let mut saved = saved.clone();
        saved.cold_start_lock = lock;
        let mut bench = Bench::start(test_cluster(4, ""), StateFileContent::Found(Box::new(saved)), START_MS);
        bench.advance(400);
        for from in [c, d] {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[c, d]);
            heartbeat.lineage = Some(dead_lineage);
            heartbeat.electorate = [c, d, me].into_iter().collect();
            bench.receive(heartbeat);
        }
        bench.advance(50);
        bench
    };
    assert!(after_delayed_heartbeats(None).engine.admitted());
    let lock = Some(ColdStartId { decider: b, epoch: 50 });
    let bench = after_delayed_heartbeats(lock);
    assert!(!bench.engine.admitted() && bench.engine.cold_start_lock() == lock);
}

/// A joining host that is already a voter in one cluster may switch to another cluster only on a heartbeat
/// that echoes one of its own recent heartbeats. A delayed heartbeat from a cluster that no longer exists
/// must not be enough.
///
/// Without this rule, the following could happen. Host a forms a new cluster with b and c as voters, and then
/// reboots, which releases the lock of c. A heartbeat that b sent in the old cluster now arrives late, and
/// admits c to the old cluster, while b is a member of the new one.
#[test]
fn a_joining_host_switches_lineage_only_on_a_fresh_heartbeat() {
    let [b, c] = peers();
    let me = Bench::new(3, "", &[]).me();
    let old_lineage = ColdStartId { decider: b, epoch: 7 };
    let new_lineage = ColdStartId { decider: c, epoch: 9 };
    let mut saved = PersistedState::new(0);
    saved.cold_start_id = Some(new_lineage);
    saved.electorate = vec![me, incarnation(HOST_B, 2), c];
    let mut bench = Bench::start(test_cluster(3, ""), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.advance(400);
    let first_seq = bench.sent_heartbeats.first().unwrap().seq;
    let old_cluster_heartbeat = |bench: &Bench, echoed: Option<u64>| {
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
        heartbeat.lineage = Some(old_lineage);
        heartbeat.electorate = [b, me].into_iter().collect();
        heartbeat.echoes = echoed.map(|seq| HeartbeatEcho { sender: me, seq }).into_iter().collect();
        heartbeat
    };

    // The last heartbeat that this host has received from b is from the old incarnation.
    let mut earlier = old_cluster_heartbeat(&bench, Some(first_seq));
    earlier.presence = MemberPresence::Joining;
    earlier.electorate = IncarnationSet::new();
    bench.receive(earlier);
    for echoed in [None, Some(first_seq - 1)] {
        bench.advance(50);
        bench.receive(old_cluster_heartbeat(&bench, echoed));
        bench.advance(50);
        assert_eq!((bench.engine.cold_start_id(), bench.engine.admitted()), (Some(new_lineage), false));
    }
    let answer = old_cluster_heartbeat(&bench, Some(bench.last_seq()));
    bench.receive(answer);
    bench.advance(50);
    assert_eq!((bench.engine.cold_start_id(), bench.engine.admitted()), (Some(old_lineage), true));
}

/// Host d dies just before this host is admitted. Host b knows that, but c still counts the vote of d. If
/// this host did not count d, it could have a quorum with b (2 of 3) while c has one with d and the
/// tie-breaking witness (2 of 4).
#[test]
fn ce26_a_joining_host_counts_dead_hosts_whose_votes_may_still_be_valid() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let d = incarnation(HOST_D, 1);
    let mut bench = Bench::new(4, "", &[]);
    bench.advance(400);
    let receive_from_peers = |bench: &mut Bench, mut voters_of_b: Vec<Incarnation>| {
        voters_of_b.push(bench.me());
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[c]);
        heartbeat.electorate = voters_of_b.iter().copied().collect();
        heartbeat.dead = [d].into_iter().collect();
        bench.receive(heartbeat);
        let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq(), &[b, d]);
        heartbeat.electorate = [b, c, d, bench.me()].into_iter().collect();
        bench.receive(heartbeat);
    };
    receive_from_peers(&mut bench, vec![b, c, d]);
    let learned_at = bench.now;
    while bench.now < learned_at + 1000 {
        assert!(bench.is_dead(d) && bench.engine.voters().contains(&d) && !bench.engine.admitted());
        bench.advance(50);
        receive_from_peers(&mut bench, vec![b, c, d]);
    }

    // Host b now removes d from its voters, while c still lists d. Host a removes d too, and must not add it
    // back because of the list from c.
    bench.advance(50);
    receive_from_peers(&mut bench, vec![b, c]);
    assert!(bench.engine.admitted() && !bench.engine.voters().contains(&d));
}

/// Hosts may boot minutes apart. So `join_timeout` begins when a host is counted as a voter, and not when the
/// counting agent started.
#[test]
fn the_join_timeout_begins_when_a_host_becomes_a_voter() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[]);
    for _ in 0..300 {
        bench.advance(50);
        let heartbeat = joining_heartbeat(&bench, b, bench.engine.cold_start_lock());
        bench.receive(heartbeat);
        answer_all_orders(&mut bench, DeviceReading::On);
    }
    while !bench.engine.admitted() {
        bench.advance(50);
        for from in [b, c] {
            let heartbeat = joining_heartbeat(&bench, from, bench.engine.cold_start_lock());
            bench.receive(heartbeat);
        }
    }

    // Host b follows at once, which gives a quorum. For a while, only outdated heartbeats arrive from c.
    let lock = bench.engine.cold_start_id();
    for _ in 0..100 {
        bench.run_with_peers(50, &[b]);
        let mut heartbeat = joining_heartbeat(&bench, c, lock);
        heartbeat.seq += 1;
        bench.receive(heartbeat);
    }
    assert!(bench.engine.is_coordinator(Time(bench.now)));
    assert_eq!(bench.count_events(|event| matches!(event, Event::FenceDecided { .. })), 0);
    for _ in 0..120 {
        bench.run_with_peers(50, &[b]);
        let mut heartbeat = joining_heartbeat(&bench, c, lock);
        heartbeat.seq += 1;
        bench.receive(heartbeat);
    }
    assert_eq!(
        bench.count_events(|event| matches!(event, Event::FenceDecided { .. })),
        1,
        "a fence is decided after 11 s"
    );
}

/// A host has only one living incarnation, so a fresh heartbeat (one that acknowledges a recent heartbeat of
/// the receiver) proves all other incarnations of its sender dead. This must also hold for an old incarnation
/// that this host learns of only after it has first heard the new one.
#[test]
fn each_fresh_heartbeat_proves_the_other_incarnations_of_its_host_dead() {
    let b = incarnation(HOST_B, 1);
    let old = incarnation(HOST_C, 1);
    let new = incarnation(HOST_C, 2);
    let mut bench = Bench::new(3, "", &[b]);
    bench.run_with_peers(2_000, &[b]);
    let from_new_incarnation = |bench: &Bench| joining_heartbeat(bench, new, None);
    let heartbeat = from_new_incarnation(&bench);
    bench.receive(heartbeat);
    bench.advance(250);
    let earlier_seq = bench.last_seq();
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
    heartbeat.electorate = [bench.me(), b, old].into_iter().collect();
    bench.receive(heartbeat);
    assert!(bench.engine.voters().contains(&old) && !bench.is_dead(old));
    bench.advance(250);

    // This heartbeat may have been sent before host a learned of the old incarnation, so it does not prove
    // that incarnation dead.
    let mut heartbeat = from_new_incarnation(&bench);
    heartbeat.echoes = [HeartbeatEcho { sender: bench.me(), seq: earlier_seq }].into_iter().collect();
    bench.receive(heartbeat);
    assert!(!bench.is_dead(old));
    bench.advance(250);
    let heartbeat = from_new_incarnation(&bench);
    bench.receive(heartbeat);
    assert!(bench.is_dead(old) && !bench.is_dead(new));
}

/// A host that is locked on another cold start cannot join. If the members counted it as a voter, it would be
/// fenced at the end of its `join_timeout`.
#[test]
fn a_host_with_a_lock_on_another_cold_start_does_not_become_a_voter() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let d = incarnation(HOST_D, 1);
    let lock = Some(ColdStartId { decider: c, epoch: 5 });
    let mut bench = Bench::new(4, "", &[b]);
    let run = |bench: &mut Bench, ms: u64, joining: &[Incarnation]| {
        for _ in 0..ms / 50 {
            bench.run_with_peers(50, &[b]);
            let heard: IncarnationSet = joining.iter().copied().chain([bench.me(), b]).collect();
            // Host b receives heartbeats from d, but not from c. The only member that c can reach is a.
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
            heartbeat.recently_heard = [bench.me(), d].into_iter().collect();
            bench.receive(heartbeat);
            for from in joining {
                let mut heartbeat = joining_heartbeat(bench, *from, lock);
                heartbeat.recently_heard = heard.clone();
                assert_eq!(heartbeat.presence, MemberPresence::Joining);
                bench.receive(heartbeat);
            }
        }
    };
    run(&mut bench, 20_000, &[c, d]);
    assert_eq!(
        bench.engine.voters().len(),
        2,
        "d is not counted while its lock binds it to c, which is present"
    );
    run(&mut bench, 3_000, &[d]);
    assert!(bench.engine.voters().contains(&d), "d is counted once c is gone");
}
