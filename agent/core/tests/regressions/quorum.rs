//! Tests the quorum, and the hardware watchdog that resets a host that has lost it.
//!
//! A host with an armed watchdog announces a *bound*: if the host stays silent for that long, it has been
//! reset, and counts as dead. A host without a quorum kills its workloads when the grace period (the `grace`
//! setting) has elapsed. The *view* of a host is the set of members that it can reach. The engine under test
//! runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-4, or the test prefix `safe_4`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{EngineAction, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::IncarnationSet;
use palisade_proto::{Duration, Heartbeat, Incarnation, Time, WorkloadId};

use crate::common::{Bench, HOST_B, HOST_C, HOST_D, HOST_E, WATCHDOG, incarnation, peers, test_cluster};
use crate::pending_power_offs::run_with_bmcs;
use crate::split_brain::report_workload_running;

const BOUND: Duration = Duration::secs(32);

fn count_actions(bench: &Bench, predicate: fn(&EngineAction) -> bool) -> usize {
    bench.actions.iter().filter(|(_, action)| predicate(action)).count()
}

fn arm_count(bench: &Bench) -> usize {
    count_actions(bench, |action| matches!(action, EngineAction::ArmWatchdog))
}

fn feed_count(bench: &Bench) -> usize {
    count_actions(bench, |action| matches!(action, EngineAction::FeedWatchdog))
}

fn disarm_count(bench: &Bench) -> usize {
    count_actions(bench, |action| matches!(action, EngineAction::DisarmWatchdog))
}

/// Builds a heartbeat of a host that hears no other host, and so cannot be in any view.
fn one_way_heartbeat(bench: &Bench, from: Incarnation, bound: Duration) -> Heartbeat {
    let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq() + 1, &[]);
    heartbeat.recently_heard = IncarnationSet::new();
    heartbeat.view = [from].into_iter().collect();
    heartbeat.watchdog_bound = bound;
    heartbeat
}

/// Host c was frozen before it could arm its watchdog, and announces a bound only when it is back. Its
/// earlier silence must not count towards that bound.
#[test]
fn a_watchdog_bound_counts_from_the_last_heartbeat_of_its_host() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(40_000, &[b]);
    let heartbeat = one_way_heartbeat(&bench, c, BOUND);
    bench.receive(heartbeat);
    bench.run_with_peers(3_000, &[b]);
    assert!(bench.engine.is_quorate(Time(bench.now)) && !bench.engine.view().contains(&c));
    assert!(!bench.is_dead(c), "c sent a heartbeat 3 s ago");
    bench.run_with_peers(32_000, &[b]);
    assert!(bench.is_dead(c), "c has been silent for longer than its watchdog bound");
}

#[test]
pub(crate) fn a_shorter_bound_is_announced_only_after_the_watchdog_timeout_is_shortened() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    let bound_and_feeds_after_5_s = |bench: &mut Bench| {
        let before = feed_count(bench);
        bench.run_with_peers(5_000, &[b, c]);
        (bench.last_heartbeat().watchdog_bound.0, feed_count(bench) - before)
    };
    assert!(matches!(bound_and_feeds_after_5_s(&mut bench), (32_300, 2 | 3)));
    bench.engine.handle_watchdog_shortened(Duration::secs(3), Time(bench.now));
    assert!(matches!(bound_and_feeds_after_5_s(&mut bench), (15_837, 25 | 26)));
}

/// A host that sends heartbeats has evidently not been reset, even if it is outside the view.
#[test]
fn a_host_that_sends_heartbeats_is_not_proven_dead_by_its_watchdog() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    for _ in 0..100 {
        bench.run_with_peers(500, &[b]);
        let heartbeat = one_way_heartbeat(&bench, c, BOUND);
        bench.receive(heartbeat);
        assert!(!bench.engine.view().contains(&c) && !bench.is_dead(c));
    }
}

/// A new member arms its watchdog before it asks for its first vote.
#[test]
fn admission_arms_the_watchdog() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WATCHDOG, &[]);
    bench.advance(400);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
    heartbeat.electorate = [b, bench.me()].into_iter().collect();
    assert_eq!(arm_count(&bench), 0, "the watchdog is not armed before admission");
    bench.receive(heartbeat);
    assert!(bench.engine.admitted() && !bench.engine.is_quorate(Time(bench.now)));
    assert_eq!(arm_count(&bench), 1);
}

/// The quorum is checked immediately before each power-off is sent (SAFE-2). Votes for a view that has just
/// ended do not count.
#[test]
fn a_power_off_is_sent_only_with_a_quorum_for_the_current_view() {
    let members =
        [incarnation(HOST_B, 1), incarnation(HOST_C, 1), incarnation(HOST_D, 1), incarnation(HOST_E, 1)];
    let [b, c, d, _] = members;
    let mut bench = Bench::new(5, "", &members);
    bench.run_with_peers(2_500, &members);
    bench.disk_hangs = true;
    bench.run_with_peers(1_200, &[b, c, d]);
    let read_order = *bench.device_orders.last().expect("the fence begins with a power reading");
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
    assert_eq!(bench.pending_records.len(), 1, "the power-off order waits until its intent is on disk");

    // Host c falls silent. The power-off has been waiting for its audit log record, which reaches the disk
    // just as c drops out of the view.
    let silent_at = bench.now + bench.cluster.timing.suspect_after.0;
    bench.run_with_view(1_000, &[b, d], &[b, c, d]);
    assert!(bench.engine.is_quorate(Time(silent_at)) && bench.engine.view().contains(&c));
    bench.now = silent_at;
    bench.release_disk();
    assert!(!bench.engine.view().contains(&c));
    assert!(bench.hosts_ordered_off().is_empty(), "all votes were for a view that has been replaced");
    bench.run_with_peers(1_000, &[b, d]);
    assert!(
        bench.device_orders.iter().any(|order| order.command == DeviceCommand::Off),
        "the new view has a quorum by now"
    );
}

/// The host stops its watchdog only after its workloads have stopped and its departure has been saved.
#[test]
fn a_leaving_host_feeds_its_watchdog_until_it_has_left() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    bench.report(WorkloadReport::Started);
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    let before = feed_count(&bench);
    bench.run_with_peers(30_000, &[b, c]);
    assert!(
        feed_count(&bench) >= before + 10,
        "the watchdog is fed four times per 10 s while the workload stops"
    );
    assert_eq!(disarm_count(&bench), 0);
    bench.report(WorkloadReport::Stopped);
    assert!(disarm_count(&bench) == 1 && bench.saved.has_left);
}

#[test]
fn a_failed_watchdog_is_armed_again_after_a_pause() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let has_bound = |bench: &Bench| bench.engine.status(Time(bench.now)).hosts[0].watchdog_bound_ms.is_some();
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    assert!(has_bound(&bench));
    bench.engine.handle_watchdog_armed(Err("feed: input/output error".to_owned()), Time(bench.now));
    assert!(
        !has_bound(&bench),
        "a failed watchdog must not report a bound, because `palisade site check` would rely on it"
    );
    bench.process_actions();
    let before = arm_count(&bench);
    bench.run_with_peers(900, &[b, c]);
    assert_eq!(arm_count(&bench), before, "arming is not retried in a tight loop");
    bench.run_with_peers(500, &[b, c]);
    assert_eq!(arm_count(&bench), before + 1);
}

/// The watchdog may still be running although the last attempt to feed it has failed. Unless the leaving host
/// stops the watchdog, the host will be reset.
#[test]
fn a_leaving_host_stops_a_watchdog_whose_feed_has_failed() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::StartFailed("test".to_owned()));
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    bench.engine.handle_watchdog_armed(Err("feed: input/output error".to_owned()), Time(bench.now));
    bench.engine.handle_leave("test", Time(bench.now));
    bench.process_actions();
    bench.advance(50);
    assert!(disarm_count(&bench) == 1 && bench.saved.has_left);
}

/// Returns a test bench for host a in a cluster of three hosts. The watchdog of host a is armed, and its
/// timeout has been shortened to 3 s.
fn with_armed_watchdog() -> Bench {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    bench.engine.handle_watchdog_shortened(Duration::secs(3), Time(bench.now));
    bench.run_with_peers(500, &[b, c]);
    assert!(bench.saved.watchdog_armed);
    bench.actions.clear();
    bench
}

fn reload(bench: &mut Bench, extra_config: &str) {
    bench.cluster = test_cluster(3, extra_config);
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.sent_heartbeats.clear();
    bench.process_actions();
}

fn announces_no_bound(bench: &Bench) -> bool {
    bench.sent_heartbeats.iter().all(|heartbeat| heartbeat.watchdog_bound == Duration::ms(0))
}

/// The watchdog has been removed from the configuration, and must be stopped so that it does not reset a
/// healthy host. The host must first have a quorum, and withdraw its bound from all members. Otherwise a peer
/// could wrongly conclude that the watchdog has reset the host.
#[test]
fn a_removed_watchdog_is_stopped_only_after_its_bound_is_withdrawn() {
    let [b, c] = peers();
    let before = with_armed_watchdog();
    let saved = StateFileContent::Found(Box::new(before.saved.clone()));
    let mut bench = Bench::start(test_cluster(3, ""), saved, before.now + 50);
    bench.advance(1_500);
    assert!(
        disarm_count(&bench) == 0 && feed_count(&bench) == 0 && bench.saved.watchdog_armed,
        "the watchdog is neither stopped nor fed without a quorum"
    );
    bench.run_with_peers(2_500, &[b]);
    assert!(
        disarm_count(&bench) == 0 && feed_count(&bench) > 0,
        "c has not yet heard that the bound is withdrawn"
    );
    bench.run_with_peers(500, &[b, c]);
    assert!(disarm_count(&bench) == 1 && !bench.saved.watchdog_armed);
    assert!(announces_no_bound(&bench) && arm_count(&bench) == 0);
}

#[test]
fn a_reload_adds_a_watchdog() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    reload(&mut bench, WATCHDOG);
    bench.run_with_peers(500, &[b, c]);
    assert!(arm_count(&bench) == 1 && announces_no_bound(&bench));
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    bench.run_with_peers(500, &[b, c]);
    assert_eq!(bench.last_heartbeat().watchdog_bound.0, 32_300);
}

/// The host withdraws its bound, and waits until all members have seen that, before it lengthens the timeout
/// to a minute. Otherwise c could still rely on the old bound, and count the host as dead after 15.8 s
/// (SAFE-4).
#[test]
fn safe_4_watchdog_settings_change_only_after_the_old_bound_is_withdrawn() {
    let [b, c] = peers();
    for restarts in [false, true] {
        let mut bench = with_armed_watchdog();
        reload(&mut bench, &WATCHDOG.replace("10s", "60s"));
        bench.run_with_peers(500, &[b]);
        if restarts {
            let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
            bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
        }
        bench.run_with_peers(4_000, &[b]);
        assert!(announces_no_bound(&bench) && (arm_count(&bench), disarm_count(&bench)) == (0, 0));
        assert!(feed_count(&bench) >= 8, "the device still has its short time-out");
        bench.run_with_peers(2_500, &[b, c]);
        assert!(announces_no_bound(&bench) && (arm_count(&bench), disarm_count(&bench)) == (1, 1));
        bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
        bench.run_with_peers(500, &[b, c]);
        assert_eq!(bench.last_heartbeat().watchdog_bound.0, 183_800);
    }
}

#[test]
fn a_peers_new_watchdog_settings_are_detected_only_if_no_other_setting_differs() {
    let [b, c] = peers();
    let delay = "[timing]\nfence_delay = \"10s\"\n";
    let with_watchdog = test_cluster(3, &format!("{delay}{WATCHDOG}"));
    let with_other_changes = test_cluster(3, &format!("{delay}{WATCHDOG}[fencing]\nmode = \"shadow\"\n"));
    let mut bench = Bench::new(3, delay, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    assert!(
        !bench.engine.is_watchdog_change_under_way(&with_watchdog),
        "no other host has the new watchdog settings"
    );
    for (config, is_detected) in [(with_watchdog, true), (with_other_changes, false)] {
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq(), &[b, c]);
        heartbeat.config_digest = config.digest();
        bench.receive(heartbeat);
        assert_eq!(bench.engine.is_watchdog_change_under_way(&config), is_detected);
    }
}

/// A host without a quorum kills its workloads within `grace`, however often its agent crashes meanwhile
/// (SAFE-3).
#[test]
fn a_crash_of_the_agent_does_not_restart_the_grace_period() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let restart_after_crash = |bench: &Bench| {
        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut restarted = Bench::start_unpolled(bench.cluster.clone(), saved, bench.now + 50);
        restarted.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
        restarted
    };
    bench.run_with_peers(500, &[b, c]);
    assert!(bench.engine.is_quorate(Time(bench.now)));

    // After a crash with a quorum, the new process has the whole grace period of 3 s to regain it.
    let mut restarted = restart_after_crash(&bench);
    restarted.advance(2_500);
    assert!(!restarted.workload_actions.contains(&(WorkloadId(0), WorkloadAction::Kill)));

    // The grace period also elapses while the agent keeps crashing before its first heartbeat.
    let mut restarted = restart_after_crash(&bench);
    for _ in 0..30 {
        restarted.advance(100);
        assert!(restarted.sent_heartbeats.is_empty());
        restarted = restart_after_crash(&restarted);
    }
    assert!(restarted.workload_actions.contains(&(WorkloadId(0), WorkloadAction::Kill)));

    // After 2 s without a quorum and two crashes, only the rest of the grace period remains.
    bench.advance(3_000);
    assert!(
        !bench.engine.is_quorate(Time(bench.now))
            && bench.workload_actions.last() == Some(&(WorkloadId(0), WorkloadAction::Start))
    );
    let mut restarted = restart_after_crash(&bench);
    restarted.advance(400);
    let mut restarted = restart_after_crash(&restarted);
    restarted.advance(1_500);
    assert!(restarted.workload_actions.contains(&(WorkloadId(0), WorkloadAction::Kill)));
}

/// A host without a quorum stops feeding its watchdog. The engine must then sleep until its next input or
/// heartbeat.
#[test]
fn an_unfed_watchdog_causes_no_busy_loop() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    bench.process_actions();
    bench.run_with_peers(5_000, &[b, c]);
    bench.advance(10_000);
    let before = bench.ticks;
    bench.advance(10_000);
    assert!(bench.ticks - before <= 200, "{} ticks in 10 s", bench.ticks - before);
}

/// A host whose view has changed has no quorum until it gets new votes. So its peers must send their votes at
/// once, and not with their next periodic heartbeat.
#[test]
fn a_vote_request_for_a_new_view_is_answered_at_once() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.advance(30);
    let seq = bench.peer_seq();
    let last_grant = |bench: &Bench| bench.last_heartbeat().grant_to(b);
    let same_view = bench.heartbeat_from(b, seq, &[b]);
    bench.receive(same_view);
    bench.advance(10);
    assert_ne!(last_grant(&bench), Some(seq), "a request for an unchanged view is not answered at once");
    let mut new_view = bench.heartbeat_from(b, seq + 1, &[b]);
    new_view.view = [bench.me(), b, c].into_iter().collect();
    bench.receive(new_view);
    bench.advance(10);
    assert_eq!(last_grant(&bench), Some(seq + 1));
}

/// A network switch is down for longer than the timeout of the watchdog.
#[test]
pub(crate) fn a_host_that_runs_nothing_leaves_before_its_watchdog_resets_it() {
    for runs_workload in [false, true] {
        let [b, c] = peers();
        let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
        for _ in 0..60 {
            run_with_bmcs(&mut bench, 50, &[b, c], DeviceReading::On, |heartbeat| {
                if !runs_workload && heartbeat.from == b {
                    report_workload_running(heartbeat);
                }
            });
            bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
        }
        bench.report(if runs_workload { WorkloadReport::Started } else { WorkloadReport::Stopped });
        bench.advance(5_000);
        bench.report(WorkloadReport::Stopped);
        bench.advance(2_600);
        assert_eq!(
            bench.actions.iter().any(|(_, action)| matches!(action, EngineAction::DisarmWatchdog)),
            !runs_workload
        );
    }
}
