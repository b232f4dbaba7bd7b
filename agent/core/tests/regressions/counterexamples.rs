//! Replays the first counterexamples in `witness/proto/COUNTEREXAMPLES.md`: message sequences that would break the
//! protocol if one of its rules were missing. A prefix such as `ce02` gives the number of the counterexample.
//! Numbers 1, 3 and 17 are unit tests of the engine, 13 is a test of the witness, and 18 is in
//! `reservations.rs`.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves. In a *cold start*, hosts form a new
//! cluster. Each of them takes a *lock*, which is a promise to follow one deciding host.
//!
//! The *electorate* is the set of voting members. A vote is valid for a limited time, and is also called a
//! *lease*. Each heartbeat *echoes* the sequence number of the last heartbeat received from each peer, which
//! shows how recent it is. A *claim* is a host's announcement that it is about to start a workload.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they check")]

use std::sync::Arc;

use palisade_core::action::{WorkloadAction, WorkloadReport};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_ladder::{DeviceReading, DeviceResponse};
use palisade_proto::message::{HeartbeatEcho, MemberPresence, Placement};
use palisade_proto::{ColdStartId, Duration, Time, WitnessRequestKind, WorkloadId};

use crate::common::{
    Bench, HOST_B, HOST_C, HOST_D, START_MS, WITNESS, answer_all_orders, incarnation,
    joining_heartbeat_from_b, peers, test_cluster,
};

#[test]
fn ce02_a_reordered_old_vote_request_does_not_replace_a_newer_lease() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    let seq = bench.peer_seq() + 10;
    let newer = bench.heartbeat_from(b, seq, &[c]);
    bench.receive(newer);
    let leased = bench.leased_view(b).expect("b was granted a lease");
    let older = bench.heartbeat_from(b, seq - 5, &[]);
    bench.receive(older);
    assert_eq!(bench.leased_view(b), Some(leased));
}

#[test]
fn ce04_a_delayed_heartbeat_does_not_prove_a_rebooted_host_dead() {
    let old = incarnation(HOST_B, 1);
    let new = incarnation(HOST_B, 2);
    let c = incarnation(HOST_C, 1);
    let mut bench = Bench::new(3, "", &[new, c]);
    let mut delayed = bench.heartbeat_from(old, bench.peer_seq(), &[c]);
    bench.run_with_peers(2_000, &[new, c]);

    // The delayed heartbeat echoes a message from before the new incarnation was heard.
    delayed.echoes =
        [HeartbeatEcho { sender: bench.me(), seq: bench.sent_heartbeats[0].seq }].into_iter().collect();
    bench.receive(delayed);
    assert!(!bench.is_dead(new));

    // A new incarnation that echoes a recent heartbeat does prove that its predecessor is dead.
    let newest = incarnation(HOST_B, 3);
    bench.advance(250);
    let fresh = bench.heartbeat_from(newest, 5, &[]);
    bench.receive(fresh);
    assert!(bench.is_dead(new) && !bench.is_dead(newest));
}

#[test]
fn ce05_a_late_bmc_answer_applies_only_to_the_fenced_incarnation() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_500, &[b]);

    // The fence reads the power first, and then orders it off. Its target is the first incarnation of c.
    let read_order = *bench.device_orders.last().expect("the fence begins with a power reading");
    bench.engine.handle_device_answer(
        read_order.id,
        Ok(DeviceResponse::Reading(DeviceReading::On)),
        Time(bench.now),
    );
    bench.process_actions();
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    let power_off = *bench.device_orders.last().unwrap();

    // Before the BMC answers, c reboots and sends a heartbeat.
    let rebooted = incarnation(HOST_C, 2);
    let mut heartbeat = bench.heartbeat_from(rebooted, 5, &[]);
    heartbeat.presence = MemberPresence::Joining;
    bench.receive(heartbeat);
    assert!(bench.is_dead(c) && !bench.is_dead(rebooted));
    bench.engine.handle_device_answer(power_off.id, Ok(DeviceResponse::Acknowledged), Time(bench.now));
    bench.process_actions();
    for order in bench.device_orders.clone() {
        bench.engine.handle_device_answer(
            order.id,
            Ok(DeviceResponse::Reading(DeviceReading::Off)),
            Time(bench.now),
        );
        bench.process_actions();
    }
    assert!(!bench.is_dead(rebooted));
}

/// A host with an armed watchdog announces a *bound*: the time within which the watchdog resets the host once
/// it is cut off. The observer must keep its quorum for that whole time.
#[test]
fn ce06_silence_proves_a_host_dead_only_with_an_armed_watchdog_and_a_steady_quorum() {
    let [b, c] = peers();
    let bound = Duration::secs(32);
    let with_last_heartbeat_of_c = |armed: bool| {
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        let mut last_heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[b]);
        last_heartbeat.watchdog_bound = if armed { bound } else { Duration::ms(0) };
        bench.receive(last_heartbeat);
        bench
    };
    let mut bench = with_last_heartbeat_of_c(true);
    bench.run_with_peers(32_000, &[b]);
    assert!(!bench.is_dead(c), "c is not dead before its watchdog bound has passed");
    bench.run_with_peers(2_000, &[b]);
    assert!(bench.is_dead(c), "c is dead once its watchdog bound has passed");
    let mut bench = with_last_heartbeat_of_c(false);
    bench.run_with_peers(40_000, &[b]);
    assert!(!bench.is_dead(c), "a watchdog that was never armed proves nothing");

    // Host a freezes for 5 s and so loses its quorum, which restarts the wait.
    let mut bench = with_last_heartbeat_of_c(true);
    bench.run_with_peers(20_000, &[b]);
    bench.now += 5_000;
    bench.run_with_peers(15_000, &[b]);
    assert!(!bench.is_dead(c), "a gap in the quorum restarts the wait");
    bench.run_with_peers(20_000, &[b]);
    assert!(bench.is_dead(c), "c is dead once its watchdog bound has passed after the gap");
}

#[test]
fn ce07_a_restarted_agent_remembers_the_electorate_and_the_dead_hosts() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let mut leave_heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
    leave_heartbeat.presence = MemberPresence::Left;
    bench.receive(leave_heartbeat);
    bench.advance(20);
    assert!(bench.is_dead(c) && bench.engine.voters().contains(&c));
    let restarted = Bench::start(
        Arc::clone(&bench.cluster),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now + 100,
    );
    assert_eq!(restarted.engine.me(), bench.me());
    assert!(
        restarted.is_dead(c)
            && restarted.engine.voters() == bench.engine.voters()
            && restarted.engine.admitted()
    );
}

#[test]
fn ce08_a_joining_host_is_admitted_once_every_member_counts_it_as_a_voter() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[]);
    bench.advance(400);
    let member_heartbeat = |bench: &Bench, from, counts_this_host: bool| {
        let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
        let voters = if counts_this_host { vec![b, c, bench.me()] } else { vec![b, c] };
        heartbeat.electorate = voters.into_iter().collect();
        heartbeat
    };
    let heartbeat = member_heartbeat(&bench, b, true);
    bench.receive(heartbeat);
    bench.advance(50);
    let heartbeat = member_heartbeat(&bench, c, false);
    bench.receive(heartbeat);
    assert!(!bench.engine.admitted(), "c does not count this host as a voter yet");
    bench.advance(50);
    let heartbeat = member_heartbeat(&bench, c, true);
    bench.receive(heartbeat);
    assert!(bench.engine.admitted());
}

#[test]
fn ce09_no_cold_start_while_a_silent_host_may_be_running() {
    let mut bench = Bench::new(3, "", &[]);
    for (power, admitted) in
        [(DeviceReading::On, false), (DeviceReading::Unknown, false), (DeviceReading::Off, true)]
    {
        for _ in 0..100 {
            bench.advance(100);
            let heartbeat = joining_heartbeat_from_b(&bench, bench.engine.cold_start_lock());
            bench.receive(heartbeat);
            answer_all_orders(&mut bench, power);
        }
        assert_eq!(bench.engine.admitted(), admitted, "c reads {power:?}");
    }
    assert_eq!(bench.engine.voters().len(), 2);
}

#[test]
fn ce10_a_cold_start_completes_only_after_every_host_has_confirmed_its_lock() {
    let mut bench = Bench::new(2, WITNESS, &[]);
    bench.advance(700);
    let lock = bench.engine.cold_start_lock();
    assert!(lock.is_some());

    // Host b takes the lock, but then stops receiving the heartbeats of a.
    let mut heartbeat = joining_heartbeat_from_b(&bench, lock);
    heartbeat.echoes = [HeartbeatEcho { sender: bench.me(), seq: bench.last_seq() }].into_iter().collect();
    bench.receive(heartbeat.clone());
    bench.advance(600);
    heartbeat.seq += 1;
    bench.receive(heartbeat);
    assert!(!bench.engine.admitted(), "a stale echo confirms nothing");
    bench.advance(50);
    let heartbeat = joining_heartbeat_from_b(&bench, lock);
    bench.receive(heartbeat);
    assert!(bench.engine.admitted());
}

#[test]
fn ce11_a_host_joins_only_the_cold_start_that_it_has_promised_to_follow() {
    // Host a has promised to follow a cold start that b decides.
    let [b, c] = peers();
    let lock = ColdStartId { decider: b, epoch: 50 };
    let mut saved = PersistedState::new(0);
    saved.cold_start_lock = Some(lock);
    let mut bench = Bench::start(test_cluster(4, ""), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.advance(400);

    // Hosts c and d belong to another cluster and count a as a voter, but the lock keeps a from joining them.
    for from in [c, incarnation(HOST_D, 1)] {
        let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[c, incarnation(HOST_D, 1)]);
        heartbeat.electorate = [c, incarnation(HOST_D, 1), bench.me()].into_iter().collect();
        bench.receive(heartbeat);
    }
    assert!(!bench.engine.admitted() && bench.engine.cold_start_lock() == Some(lock));

    // A heartbeat that b sent before its cold start began does not release the lock.
    let mut stale = joining_heartbeat_from_b(&bench, None);
    stale.seq = 49;
    bench.receive(stale);
    assert_eq!(bench.engine.cold_start_lock(), Some(lock), "a stale packet does not release the lock");

    // Neither does the silence of b, as long as its BMC reports `on`.
    for _ in 0..50 {
        bench.advance(100);
        answer_all_orders(&mut bench, DeviceReading::On);
    }
    assert_eq!(bench.engine.cold_start_lock(), Some(lock), "silence alone does not release the lock");
    for _ in 0..30 {
        bench.advance(100);
        answer_all_orders(&mut bench, DeviceReading::Off);
    }
    assert_ne!(
        bench.engine.cold_start_lock(),
        Some(lock),
        "the lock is released once the silent host is confirmed off"
    );
}

#[test]
fn ce12_a_start_waits_until_every_member_has_acknowledged_the_claim() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.advance(250);

    // The vote of b makes a the coordinator. Host c echoes only an old heartbeat, so it may have claimed or
    // started the workload in the meantime.
    let stale = bench.last_seq();
    for _ in 0..60 {
        bench.advance(50);
        for from in [b, c] {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &[b, c]);
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            if from == c {
                heartbeat.echoes = [HeartbeatEcho { sender: bench.me(), seq: stale }].into_iter().collect();
                heartbeat.grants = Default::default();
            }
            bench.receive(heartbeat);
        }
    }
    assert!(bench.last_heartbeat().busy_workloads.contains(WorkloadId(0)), "the workload is claimed");
    assert_eq!(bench.workload_actions, [], "c has not sent a heartbeat since the claim");

    // Host c reports that it has claimed or started the workload, so a withdraws its claim.
    bench.advance(50);
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq(), &[b, c]);
    heartbeat.busy_workloads.insert(WorkloadId(0));
    bench.receive(heartbeat);
    assert_eq!(bench.workload_actions, []);

    // The workload starts once no other host reports it.
    bench.run_with_peers(1_000, &[b, c]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
}

/// A *placement* assigns a workload to a host. Only the coordinator, which is the member with the lowest id
/// among those with a quorum, may make one.
#[test]
fn only_the_coordinators_placements_count() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
    heartbeat.placements = [Placement { workload: WorkloadId(0), target: b }].into_iter().collect();
    bench.receive(heartbeat);
    assert_eq!(
        bench.workload_actions,
        [(WorkloadId(0), WorkloadAction::Start)],
        "a is the coordinator, so the placement by b is ignored"
    );
}

/// A restarted agent does not vote for a short time (its *silent period*), so the other host needs the vote
/// of the witness, the tie-breaker on a third machine.
#[test]
fn ce14_the_witness_is_asked_while_the_only_peer_cannot_vote() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    bench.run_with_peers(2_000, &[b]);
    bench.witness_requests.clear();
    bench.run_with_peers(1_000, &[b]);
    assert!(
        bench.witness_requests.iter().all(|request| request.kind == WitnessRequestKind::Beacon),
        "the witness's vote is not requested while both hosts can vote"
    );
    for _ in 0..10 {
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[]);
        heartbeat.in_silent_period = true;
        bench.receive(heartbeat);
    }
    assert!(
        bench
            .witness_requests
            .iter()
            .any(|request| matches!(request.kind, WitnessRequestKind::QuorumVote { .. })),
        "the witness's vote is requested when b cannot vote"
    );
}

#[test]
fn ce15_leaving_ends_only_the_current_incarnation_and_its_votes() {
    let old = incarnation(HOST_B, 1);
    let new = incarnation(HOST_B, 2);
    let c = incarnation(HOST_C, 1);
    let mut bench = Bench::new(3, "", &[new, c]);
    let mut delayed = bench.heartbeat_from(old, bench.peer_seq(), &[]);
    delayed.presence = MemberPresence::Left;
    bench.run_with_peers(2_000, &[new, c]);
    bench.engine.handle_workload_report(WorkloadId(0), WorkloadReport::Started, Time(bench.now));
    bench.receive(delayed);
    assert!(!bench.is_dead(new), "a leave by an earlier incarnation does not affect the new one");

    // Host a announces its own leave only after it has saved it, and grants no votes from then on.
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Stop)));
    bench.advance(300);
    assert!(
        !bench.saved.has_left && bench.last_heartbeat().presence == MemberPresence::Admitted,
        "the host does not leave while its workload is still running"
    );
    bench.engine.handle_workload_report(WorkloadId(0), WorkloadReport::Stopped, Time(bench.now));
    bench.process_actions();
    assert!(bench.saved.has_left);
    let leave_heartbeat = bench.last_heartbeat();
    assert!(
        leave_heartbeat.presence == MemberPresence::Left
            && leave_heartbeat.grants.is_empty()
            && leave_heartbeat.view.is_empty()
    );
    assert_eq!(bench.engine.granted_leases().count(), 0);
}

/// A host that announces a restart of its agent loses its lease. The fence is delayed until the agent
/// returns, or until `restart_hold` has elapsed.
#[test]
fn ce16_an_announced_restart_delays_the_fence() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    assert!(bench.leased_view(c).is_some());
    let mut restarting = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
    restarting.presence = MemberPresence::AgentRestarting;
    bench.receive(restarting);
    assert!(bench.leased_view(c).is_none() && !bench.engine.view().contains(&c));
    bench.run_with_peers(4_500, &[b]);
    assert!(bench.device_orders.is_empty(), "the fence is delayed during an announced restart");

    // Host c returns and falls silent again. The rest of `restart_hold` no longer protects it.
    bench.run_with_peers(1_000, &[b, c]);
    assert!(bench.engine.view().contains(&c));
    bench.run_with_peers(900, &[b]);
    assert!(bench.device_orders.is_empty());
    bench.run_with_peers(400, &[b]);
    assert!(!bench.device_orders.is_empty(), "silence without an announced restart leads to a fence");

    // A host whose agent does not return in time is fenced.
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let mut restarting = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
    restarting.presence = MemberPresence::AgentRestarting;
    bench.receive(restarting);
    bench.run_with_peers(5_500, &[b]);
    assert!(!bench.device_orders.is_empty(), "a host that does not return in time is fenced");
}

#[test]
fn a_cloned_host_raises_an_alarm_and_does_not_replace_the_original() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    let mut clone = bench.heartbeat_from(incarnation(HOST_B, 2), 5, &[]);
    clone.machine_id = [9; 16];
    bench.receive(clone);
    assert!(!bench.is_dead(b));
    assert!(
        bench.engine.status(Time(bench.now)).alarms.iter().any(|alarm| alarm.contains("another machine"))
    );
}
