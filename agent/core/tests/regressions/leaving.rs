//! Tests how a host leaves the cluster, and how its agent announces a restart.
//!
//! The announcement `Left` proves to the other hosts that no workload runs here. `AgentRestarting` asks them
//! to delay a fence. After either one, the agent must neither vote nor fence.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves.
//!
//! Tags such as SAFE-9 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::action::{EngineAction, ExitKind, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceReading, DeviceResponse};
use palisade_proto::message::{IncarnationSet, MemberPresence};
use palisade_proto::{Heartbeat, Time, WorkloadId};

use crate::common::{Bench, HOST_B, HOST_C, START_MS, incarnation, joining_heartbeat, peers, test_cluster};

/// Advances the clock while both peers ask for an immediate answer every 5 ms.
fn run_with_frequent_requests(bench: &mut Bench, ms: u64) {
    let members = peers();
    for _ in 0..ms / 5 {
        bench.advance(5);
        for member in members {
            let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &members);
            heartbeat.awaited_claim_echoes = [bench.me()].into_iter().collect();
            bench.receive(heartbeat);
        }
    }
}

fn is_exit_last_action(bench: &Bench) -> bool {
    matches!(bench.actions.last(), Some((_, EngineAction::Exit(_))))
}

/// `Left` guarantees that no workload runs, which a host cannot know before it has polled them (SAFE-9).
#[test]
fn a_host_that_has_not_polled_its_workloads_leaves_silently() {
    let mut bench = Bench::start_unpolled(test_cluster(3, ""), StateFileContent::Absent, START_MS);
    bench.advance(500);
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    bench.advance(500);
    assert!(bench.sent_heartbeats.is_empty() && bench.saved.has_left);
    assert_eq!(bench.exits(), [ExitKind::LeftCluster]);

    // A host that has polled its workloads and sent heartbeats announces its leave.
    let mut bench = Bench::new(3, "", &[]);
    bench.advance(500);
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    assert_eq!(bench.last_heartbeat().presence, MemberPresence::Left);
}

/// The announcement lists no reachable members and grants no votes, and the agent exits afterwards.
#[test]
fn a_restart_is_announced_at_most_three_times_and_nothing_else_is_sent() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let before = bench.sent_heartbeats.len();
    bench.engine.handle_restart(Time(bench.now));
    bench.process_actions();
    run_with_frequent_requests(&mut bench, 500);
    let heartbeats = &bench.sent_heartbeats[before..];
    assert!((1..=3).contains(&heartbeats.len()), "{} heartbeats were sent", heartbeats.len());
    assert!(heartbeats.iter().all(|heartbeat| {
        heartbeat.presence == MemberPresence::AgentRestarting
            && heartbeat.view.is_empty()
            && heartbeat.grants.is_empty()
    }));
    assert_eq!(bench.exits(), [ExitKind::AgentRestart]);
    assert!(is_exit_last_action(&bench));
}

/// The agent process cannot exit while its disk hangs. If the agent announced its restart anyway, it would
/// not return in time, and its host would be fenced.
#[test]
fn an_agent_stays_a_member_while_its_restart_waits_for_the_disk() {
    let [b, c] = peers();
    for disk_recovers in [true, false] {
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.disk_hangs = true;
        bench.engine.handle_restart(Time(bench.now));
        bench.run_with_peers(8_000, &[b, c]);
        assert!(bench.engine.is_quorate(Time(bench.now)) && bench.exits().is_empty());
        assert_eq!(bench.last_heartbeat().presence, MemberPresence::Admitted);
        if disk_recovers {
            bench.release_disk();
        }
        bench.run_with_peers(if disk_recovers { 100 } else { 2_500 }, &[b, c]);
        assert_eq!(
            (bench.last_heartbeat().presence, bench.exits()),
            (MemberPresence::AgentRestarting, vec![ExitKind::AgentRestart])
        );
    }
}

#[test]
fn nothing_is_sent_after_the_last_announcement_of_a_leave() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.advance(300);
    let before = bench.sent_heartbeats.len();
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    run_with_frequent_requests(&mut bench, 1_000);
    let heartbeats = &bench.sent_heartbeats[before..];
    assert!(
        (2..=5).contains(&heartbeats.len()),
        "the leave is announced at once and repeated a few times, but {} heartbeats were sent",
        heartbeats.len()
    );
    assert!(
        heartbeats
            .iter()
            .all(|heartbeat| heartbeat.presence == MemberPresence::Left && heartbeat.grants.is_empty())
    );
    assert_eq!(bench.exits(), [ExitKind::LeftCluster]);
    assert!(is_exit_last_action(&bench));
}

fn heartbeat_declaring_host_a_dead(bench: &Bench) -> Heartbeat {
    let mut heartbeat =
        bench.heartbeat_from(incarnation(HOST_B, 1), bench.peer_seq() + 1, &[incarnation(HOST_C, 1)]);
    heartbeat.dead = [bench.me()].into_iter().collect();
    heartbeat
}

/// The host stops taking part in the cluster as soon as a peer reports it dead, without waiting until its
/// workloads have been killed.
#[test]
fn a_host_that_is_declared_dead_stops_sending_voting_and_fencing() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    bench.run_with_peers(500, &[b, c]);
    let heartbeat = heartbeat_declaring_host_a_dead(&bench);
    bench.receive(heartbeat);
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));
    let now = Time(bench.now);
    assert!(!bench.engine.is_quorate(now) && !bench.engine.is_coordinator(now));
    let sent_count = bench.sent_heartbeats.len();
    let order_count = bench.device_orders.len();

    // While the kill is running, c falls silent, and b asks for a vote for a new view.
    for _ in 0..60 {
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
        heartbeat.grants = [bench.peer_vote()].into_iter().collect();
        bench.receive(heartbeat);
    }
    assert_eq!((bench.sent_heartbeats.len(), bench.device_orders.len()), (sent_count, order_count));
    assert!(bench.leased_view(b).is_none(), "the last lease has run out, and none followed");
    bench.report(WorkloadReport::Stopped);
    bench.advance(1_000);
    assert!(bench.saved.has_left && bench.exits() == [ExitKind::NewIncarnation]);
}

/// A dead incarnation is never admitted, so without a new incarnation the host would wait forever.
#[test]
fn a_joining_host_that_is_declared_dead_starts_a_new_incarnation() {
    let mut bench = Bench::new(3, "", &[]);
    bench.advance(400);
    let mut heartbeat = heartbeat_declaring_host_a_dead(&bench);
    heartbeat.electorate = peers().into_iter().collect::<IncarnationSet>();
    bench.receive(heartbeat);
    bench.advance(1_000);
    assert!(bench.saved.has_left && bench.exits() == [ExitKind::NewIncarnation]);
}

/// A poll that finds the workload stopped may have begun before the workload started. A stop is therefore
/// complete only when the driver reports the result of the stop itself.
#[test]
fn polling_a_workload_as_stopped_does_not_complete_a_pending_stop() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
    bench.report(WorkloadReport::Started);
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    bench.run_with_peers(500, &[b, c]);
    assert!(!bench.saved.has_left && bench.last_heartbeat().busy_workloads.contains(WorkloadId(0)));

    // A failed stop becomes a kill. A poll that finds the workload stopped counts only after the kill has
    // failed too.
    bench.report(WorkloadReport::StopFailed("it hangs".to_owned()));
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    assert!(!bench.saved.has_left);
    bench.report(WorkloadReport::StopFailed("it hangs".to_owned()));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    assert!(bench.saved.has_left);
}

/// A joining host announces the restart of its agent by sending a heartbeat with an empty `recently_heard`
/// list. The members then postpone making the host a voter. If the host is already a voter, they give it time
/// to return instead of fencing it.
#[test]
fn restarting_the_agent_of_a_joining_host_causes_no_fence() {
    let [b, c] = peers();
    let run_with_joining_c = |bench: &mut Bench, ms: u64| {
        for _ in 0..ms / 50 {
            bench.run_with_peers(50, &[b]);
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b]);
            heartbeat.recently_heard = [bench.me(), c].into_iter().collect();
            bench.receive(heartbeat);
            let mut heartbeat = joining_heartbeat(bench, c, None);
            heartbeat.recently_heard = [bench.me(), b].into_iter().collect();
            bench.receive(heartbeat);
        }
    };
    let announce_restart = |bench: &mut Bench| {
        let mut heartbeat = joining_heartbeat(bench, c, None);
        heartbeat.seq += 2;
        heartbeat.recently_heard = IncarnationSet::new();
        bench.receive(heartbeat);
    };

    // The agent restarts before c has become a voter.
    let mut bench = Bench::new(3, "", &[b]);
    run_with_joining_c(&mut bench, 9_000);
    announce_restart(&mut bench);
    bench.run_with_peers(2_500, &[b]);
    assert_eq!((bench.engine.voters().len(), bench.power_read_count(HOST_C)), (2, 0));

    // The agent restarts after c has become a voter, and c is given time to return.
    let mut bench = Bench::new(3, "", &[b]);
    run_with_joining_c(&mut bench, 12_000);
    assert!(bench.engine.voters().contains(&c));
    announce_restart(&mut bench);
    bench.run_with_peers(3_000, &[b]);
    assert_eq!(bench.power_read_count(HOST_C), 0);

    // Host c does not return in time, so its fence begins.
    bench.run_with_peers(4_000, &[b]);
    assert!(bench.power_read_count(HOST_C) > 0);
}

/// A restarting host must count as reachable again only when its new agent process sends a heartbeat. If
/// peers still reported the old process as reachable, the set of reachable members would change back and
/// forth, and each change interrupts the quorum.
#[test]
fn a_restarting_host_is_not_announced_as_reachable() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let announces_c_as_heard = |bench: &Bench| bench.last_heartbeat().recently_heard.contains(c);
    assert!(announces_c_as_heard(&bench));
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
    heartbeat.presence = MemberPresence::AgentRestarting;
    heartbeat.view = IncarnationSet::new();
    heartbeat.recently_heard = IncarnationSet::new();
    bench.receive(heartbeat);
    bench.run_with_peers(150, &[b]);
    assert!(bench.cluster.timing.suspect_after.0 > 150 && !announces_c_as_heard(&bench));
    bench.run_with_peers(150, &[b, c]);
    assert!(announces_c_as_heard(&bench));
}

/// A host that is leaving could not verify the result of a power-off, so it must not send one (SAFE-2). The
/// simulation found this with seed 186425.
#[test]
fn a_leaving_host_does_not_send_a_power_off_that_waited_for_the_disk() {
    let [b, c] = peers();
    for leaves in [false, true] {
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.disk_hangs = true;
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        let read_order = *bench.device_orders.last().unwrap();
        bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
        assert_eq!(
            bench.pending_records.len(),
            2,
            "the start and the power-off order both wait until their intents are on disk"
        );
        if leaves {
            bench.engine.handle_leave("test", Time(bench.now));
        }
        bench.pending_records.reverse();
        bench.release_disk();
        assert_eq!(
            (bench.hosts_ordered_off().is_empty(), bench.workload_actions.is_empty()),
            (leaves, leaves)
        );
        assert_eq!(bench.saved.has_left, leaves);
    }
}
