//! Tests that a brief disturbance, such as the restart of a switch, causes no fence and no failover.
//!
//! With `fence_delay`, a silent host has some time to return before it is fenced, and a host without a quorum
//! keeps its workloads for longer. The tests also cover the orders with which operators announce such work.
//!
//! The engine under test runs on host a, and the test plays the other hosts. The *watchdog bound* is the time
//! within which a host promises to be reset by its watchdog. A prefix such as `ce62` gives the number of a
//! counterexample in `witness/proto/COUNTEREXAMPLES.md`.

use palisade_core::action::{
    EngineAction, OrderRequest, ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{AlarmCode, Event};
use palisade_ladder::{DeviceReading, DeviceResponse};
use palisade_proto::message::WitnessVerdict;
use palisade_proto::{Duration, Heartbeat, Incarnation, Time, WitnessAnswer, WorkloadId};

use crate::common::{Bench, HOST_B, HOST_C, WATCHDOG, WITNESS, incarnation, peers, test_cluster};
use crate::pending_power_offs::run_with_bmcs;

const FENCE_DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";
const WORKLOAD: WorkloadId = WorkloadId(0);

/// Returns a test bench in which host a runs a workload, in a cluster of three hosts. The watchdog is armed
/// if `extra_config` configures one.
fn with_running_workload(extra_config: &str) -> Bench {
    let mut bench = Bench::new(3, extra_config, &peers());
    run_for(&mut bench, 3_000, &peers());
    bench.report(WorkloadReport::Started);
    if extra_config.contains(WATCHDOG) {
        bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    }
    run_for(&mut bench, 500, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
    bench.workload_actions.clear();
    bench
}

fn run_for(bench: &mut Bench, ms: u64, members: &[Incarnation]) {
    run_with_bmcs(bench, ms, members, DeviceReading::On, |_| ());
}

fn is_alarm_active(bench: &Bench, code: AlarmCode) -> bool {
    bench.engine.status(Time(bench.now)).active_alarms().any(|alarm| alarm.code == code)
}

/// Returns the time of the last action that matches the predicate.
fn last_action_time(bench: &Bench, predicate: fn(&EngineAction) -> bool) -> Option<u64> {
    bench.actions.iter().rev().find(|(_, action)| predicate(action)).map(|(time, _)| *time)
}

/// Submits the request that is built from a reason and an operator's name. Returns whether it was accepted.
fn try_order(bench: &mut Bench, request: impl FnOnce(String, String) -> OrderRequest) -> bool {
    let outcome = bench.engine.handle_request(request("test".to_owned(), "root".to_owned()), Time(bench.now));
    bench.process_actions();
    outcome.is_ok()
}

/// Apart from the changes of reachability and quorum, the incident produces a single audit log record.
#[test]
fn ce62_a_host_that_returns_within_fence_delay_is_not_fenced() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, FENCE_DELAY, &peers());
    let runs_on_b = |heartbeat: &mut Heartbeat| {
        if heartbeat.from == b {
            heartbeat.busy_workloads.insert(WORKLOAD);
        }
    };
    run_with_bmcs(&mut bench, 3_000, &[b, c], DeviceReading::On, runs_on_b);
    bench.actions.clear();
    run_with_bmcs(&mut bench, 10_000, &[c], DeviceReading::On, runs_on_b);
    assert!(
        bench.engine.status(Time(bench.now)).hosts[1].fence_delay_remaining_ms.is_some_and(|ms| ms < 1_100)
    );
    run_with_bmcs(&mut bench, 2_000, &[b, c], DeviceReading::On, runs_on_b);
    let is_view_change = |event: &Event| matches!(event, Event::View { .. } | Event::Quorum { .. });
    assert_eq!(bench.count_events(|event| !is_view_change(event)), 1, "{:?}", bench.actions);
    assert!(bench.hosts_ordered_off().is_empty() && bench.power_read_count(HOST_B) >= 9);
}

#[test]
pub(crate) fn ce63_fence_delay_does_not_apply_to_a_host_that_is_off() {
    let time_until_power_off = |extra_config, reading| {
        let mut bench = with_running_workload(extra_config);
        let lost_at = bench.now;
        while bench.hosts_ordered_off().is_empty() {
            run_with_bmcs(&mut bench, 50, &peers()[..1], reading, |heartbeat| {
                heartbeat.recently_heard = heartbeat.recently_heard.iter().chain(peers()).collect();
            });
        }
        bench.now - lost_at
    };
    assert_eq!(
        time_until_power_off(FENCE_DELAY, DeviceReading::Off),
        time_until_power_off("", DeviceReading::Off)
    );
    for reading in [DeviceReading::On, DeviceReading::Unknown] {
        assert!((11_000..11_300).contains(&time_until_power_off(FENCE_DELAY, reading)));
    }
}

#[test]
pub(crate) fn ce63_a_link_that_flaps_raises_an_alarm_and_ends_in_a_fence() {
    let mut bench = with_running_workload(FENCE_DELAY);
    for returns in 0..4 {
        assert!(
            bench.hosts_ordered_off().is_empty()
                && is_alarm_active(&bench, AlarmCode::LinkFlaps) == (returns == 3),
            "{returns}"
        );
        run_for(&mut bench, 9_000, &peers()[..1]);
        run_for(&mut bench, 2_000, &peers());
    }
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    assert!(bench.has_alarm("c (10.0.0.3)"));
}

#[test]
pub(crate) fn ce64_a_failed_health_check_gets_time_to_recover_after_a_network_outage() {
    let mut bench = with_running_workload(FENCE_DELAY);
    run_for(&mut bench, 300_000, &[]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "its address is gone".to_owned(),
    )));
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
        first_part_to_restart: 0,
        reason: "no route".to_owned(),
        has_answered: true,
    }));
    run_for(&mut bench, 25_000, &peers());
    assert_eq!(bench.workload_actions, []);
    run_for(&mut bench, 6_000, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Restart { first_part: 0 })]);
}

/// A reload adds `fence_delay`, which lets the host keep feeding its watchdog after it has lost its quorum. A
/// member that still relied on the old, shorter bound would restart the workload too early.
#[test]
pub(crate) fn ce65_a_longer_watchdog_bound_applies_only_once_all_members_know_it() {
    for (all_members_know, expected_fed_ms) in [(true, 58_000..61_100), (false, 0..1_100)] {
        let mut bench = with_running_workload(WATCHDOG);
        let cluster_with_delay = test_cluster(3, &format!("{FENCE_DELAY}{WATCHDOG}"));
        bench.engine.handle_reload(cluster_with_delay, Time(bench.now)).unwrap();
        run_for(&mut bench, 3_000, &peers()[..if all_members_know { 2 } else { 1 }]);
        assert_eq!(bench.last_heartbeat().watchdog_bound, Duration::ms(32_300 + 60_600));
        let lost_at = bench.now;
        run_for(&mut bench, 100_000, &[]);
        let fed_ms = last_action_time(&bench, |action| matches!(action, EngineAction::FeedWatchdog))
            .unwrap()
            .saturating_sub(lost_at);
        let killed_after_ms =
            last_action_time(&bench, |action| matches!(action, EngineAction::Workload { .. })).unwrap()
                - lost_at;
        assert!(
            expected_fed_ms.contains(&fed_ms) && killed_after_ms.abs_diff(expected_fed_ms.end + 3_000) < 300,
            "{fed_ms} {killed_after_ms}"
        );
    }
}

#[test]
pub(crate) fn ce65_a_watchdog_bound_sent_before_the_agent_started_is_ignored() {
    let [b, c] = peers();
    for is_delayed in [false, true] {
        let previous = with_running_workload(WATCHDOG);
        let mut heartbeat_of_c = previous.heartbeat_from(c, 1, &[b]);
        let mut bench = Bench::start(
            previous.cluster.clone(),
            StateFileContent::Found(Box::new(previous.saved)),
            previous.now + 100,
        );
        bench.advance(1_500);
        heartbeat_of_c.watchdog_bound = Duration::secs(20);
        if !is_delayed {
            heartbeat_of_c.echoes = bench.heartbeat_from(c, 1, &[]).echoes;
        }
        bench.receive(heartbeat_of_c);
        bench.run_with_view(200, &[b], &[b, c]);
        bench.run_with_peers(25_000, &[b]);
        assert_eq!(bench.is_dead(c), !is_delayed);
    }
}

/// When an operator disarms (suspends) fencing, the host first withdraws its watchdog bound. The watchdog is
/// stopped only after every member has received that heartbeat.
#[test]
fn ce66_the_watchdog_stops_only_after_all_members_know_that_fencing_is_disarmed() {
    let mut bench = with_running_workload(WATCHDOG);
    let is_stopped = |bench: &Bench| {
        last_action_time(bench, |action| matches!(action, EngineAction::DisarmWatchdog)).is_some()
    };
    let unacknowledged_by = |bench: &Bench| bench.engine.status(Time(bench.now)).disarm_unacknowledged_by;
    assert!(try_order(&mut bench, |reason, ordered_by| OrderRequest::SetDisarm {
        disarm_for: Duration::secs(100),
        reason,
        ordered_by
    }));
    run_for(&mut bench, 500, &peers()[..1]);
    assert!(
        bench.last_heartbeat().watchdog_bound.0 == 0
            && !is_stopped(&bench)
            && unacknowledged_by(&bench) == ["a", "b", "c"]
    );
    run_for(&mut bench, 500, &peers());
    assert!(
        is_stopped(&bench)
            && bench.last_heartbeat().admin_orders.is_disarm_acknowledged
            && unacknowledged_by(&bench) == ["b", "c"]
    );
    run_for(&mut bench, 90_000, &[]);
    bench.actions.clear();
    run_for(&mut bench, 10_000, &peers());
    assert!(
        bench.workload_actions.is_empty()
            && last_action_time(&bench, |action| matches!(action, EngineAction::ArmWatchdog)).is_some()
    );
}

/// The host has killed its workload, and may leave the cluster instead of being reset. Any writes that are
/// still cached could reach the disk after the workload has started elsewhere, so they must be flushed first.
#[test]
pub(crate) fn ce67_a_host_without_a_quorum_stops_its_watchdog_only_after_flushing_its_disks() {
    let mut bench = with_running_workload(WATCHDOG);
    run_for(&mut bench, 4_500, &[]);
    let flush_requested_at =
        |bench: &Bench| last_action_time(bench, |action| matches!(action, EngineAction::FlushDisks(_)));
    assert_eq!(
        (bench.workload_actions.as_slice(), flush_requested_at(&bench)),
        ([(WORKLOAD, WorkloadAction::Kill)].as_slice(), None)
    );
    bench.report(WorkloadReport::Stopped);
    run_for(&mut bench, 3_500, &[]);
    for (flushed_until, leaves) in [(0, false), (flush_requested_at(&bench).unwrap(), true)] {
        bench.engine.handle_flushed(Time(flushed_until), Time(bench.now));
        bench.process_actions();
        assert_eq!(
            last_action_time(&bench, |action| matches!(action, EngineAction::DisarmWatchdog)).is_some(),
            leaves
        );
    }
}

/// An operator confirms that b is off, but the witness (the tie-breaker on a third machine) answers that
/// other members may be alive. If the witness objects for long enough, the confirmation is discarded.
#[test]
pub(crate) fn ce68_confirming_a_host_off_has_no_effect_if_the_witness_keeps_objecting() {
    for (refused_for_ms, is_accepted) in [(15_000, true), (25_000, false)] {
        let b = incarnation(HOST_B, 1);
        let mut bench = Bench::new(3, &format!("{FENCE_DELAY}{WITNESS}"), &peers());
        run_for(&mut bench, 3_000, &peers());
        run_for(&mut bench, 3_000, &[]);
        bench.confirm_off(HOST_B).unwrap();
        for elapsed_ms in (0..40_000).step_by(100) {
            bench.advance(100);
            let verdict = if elapsed_ms < refused_for_ms {
                WitnessVerdict::ElectorateMayBeAlive
            } else {
                WitnessVerdict::Granted
            };
            for request in std::mem::take(&mut bench.witness_requests) {
                let answer = WitnessAnswer {
                    witness_start_id: [1; 8],
                    seq: request.seq,
                    requester: bench.me(),
                    request_seq: request.seq,
                    verdict,
                };
                bench.engine.handle_witness_answer(&answer, Time(bench.now));
            }
            bench.process_actions();
            for order in &std::mem::take(&mut bench.device_orders) {
                bench.answer_order(order, DeviceResponse::Reading(DeviceReading::On));
            }
        }
        assert_eq!(bench.is_dead(b), is_accepted);
    }
}

/// An operator marks a workload as *unmanaged* so that the agents neither restart nor move it.
#[test]
pub(crate) fn an_unmanaged_workload_is_left_alone_until_it_is_managed_again() {
    let mut bench = with_running_workload("");
    let unmanage = |duration| {
        move |reason, ordered_by| OrderRequest::SetUnmanaged {
            workload: WORKLOAD,
            duration,
            reason,
            ordered_by,
        }
    };
    assert!(try_order(&mut bench, unmanage(Some(Duration::secs(10)))));
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
        first_part_to_restart: 0,
        reason: "stopped".to_owned(),
        has_answered: true,
    }));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    assert!(!try_order(&mut bench, |reason, ordered_by| OrderRequest::Move {
        workload: WORKLOAD,
        target_host: None,
        reason,
        ordered_by
    }));
    assert!(!try_order(&mut bench, |reason, ordered_by| OrderRequest::SetDesiredState {
        workload: WORKLOAD,
        should_run: false,
        reason,
        ordered_by
    }));
    let host = bench.me().host;
    let duration = Some(Duration::secs(10));
    assert!(!try_order(&mut bench, |reason, ordered_by| OrderRequest::SetMaintenance {
        host,
        duration,
        reason,
        ordered_by
    }));
    assert!(is_alarm_active(&bench, AlarmCode::WorkloadUnmanaged));
    run_for(&mut bench, 11_000, &peers());
    assert!(
        is_alarm_active(&bench, AlarmCode::UnmanagedOverdue)
            && !is_alarm_active(&bench, AlarmCode::WorkloadUnmanaged)
    );
    assert!(
        bench.workload_actions.is_empty()
            && bench.last_heartbeat().is_running(WORKLOAD)
            && bench.last_heartbeat().admin_orders.unmanaged.len() == 1
    );
    assert!(try_order(&mut bench, unmanage(None)));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    run_for(&mut bench, 2_000, &peers());
    assert!(
        bench.workload_actions == [(WORKLOAD, WorkloadAction::Start)]
            && !is_alarm_active(&bench, AlarmCode::UnmanagedOverdue)
    );
}

#[test]
fn the_status_of_a_stopped_workload_lists_the_lost_host_that_ran_it() {
    let [b, c] = peers();
    for (lost, waits_for) in [(b, vec!["b"]), (c, vec![])] {
        let mut bench = Bench::new(3, FENCE_DELAY, &peers());
        let runs_on_b = |heartbeat: &mut Heartbeat| {
            if heartbeat.from == b {
                heartbeat.busy_workloads.insert(WORKLOAD);
            }
        };
        run_with_bmcs(&mut bench, 3_000, &[b, c], DeviceReading::On, runs_on_b);
        run_for(&mut bench, 3_000, &[if lost == b { c } else { b }]);
        assert!(try_order(&mut bench, |reason, ordered_by| OrderRequest::SetDesiredState {
            workload: WORKLOAD,
            should_run: false,
            reason,
            ordered_by
        }));
        assert_eq!(bench.engine.status(Time(bench.now)).workloads[0].awaits_fencing_of, waits_for);
    }
}
