//! Tests what the engine does when a workload runs, but fails its health check.
//!
//! The workload is first restarted in place, and moves to another host if that does not help. If no other
//! host can take it, it stays, and is restarted at growing intervals. The engine under test runs on host a,
//! and the test plays the other hosts.
//!
//! A tag such as SAFE-3, or the test prefix `safe_3`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, ServiceHealth, WorkloadAction, WorkloadReport};
use palisade_core::record::{self, Event, WorkloadChangeReason, WorkloadState};
use palisade_proto::message::Placement;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, HOST_B, incarnation, peers};

const WORKLOAD: WorkloadId = WorkloadId(0);
const RESTART: (WorkloadId, WorkloadAction) = (WORKLOAD, WorkloadAction::Restart { first_part: 1 });

/// Returns a test bench in which host a runs a workload that passes its health check.
fn with_healthy_workload() -> Bench {
    let mut bench = Bench::new(3, "", &peers());
    run_for(&mut bench, 2_500);
    report_healthy_start(&mut bench);
    bench.workload_actions.clear();
    bench
}

fn report_healthy_start(bench: &mut Bench) {
    bench.report(WorkloadReport::Started);
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    run_for(bench, 500);
}

fn run_for(bench: &mut Bench, ms: u64) {
    bench.run_with_peers(ms, &peers());
}

/// Advances the clock while both peers refuse to take the workload.
fn run_with_refusing_peers(bench: &mut Bench, ms: u64) {
    run_with_refusing_peers_of_version(bench, ms, 1);
}

/// Works like [`run_with_refusing_peers`], with peers that support this wire version.
fn run_with_refusing_peers_of_version(bench: &mut Bench, ms: u64, version: u8) {
    for _ in 0..ms / 250 {
        bench.advance(250);
        for member in peers() {
            let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &peers());
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            heartbeat.refused_workloads.insert(WORKLOAD);
            heartbeat.max_wire_version = version;
            bench.receive(heartbeat);
        }
    }
}

/// Simulates a failed health check. `has_answered` says whether the workload has passed a check since its
/// start.
fn report_unresponsive(bench: &mut Bench, has_answered: bool) {
    let reason = "the http check failed: no answer".to_owned();
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
        first_part_to_restart: 1,
        reason,
        has_answered,
    }));
}

/// Reports that the workload fails its health check, after it has passed at least once.
fn report_hang(bench: &mut Bench) {
    report_unresponsive(bench, true);
}

/// Reports that the workload has not passed its health check once since its start.
fn report_never_answered(bench: &mut Bench) {
    report_unresponsive(bench, false);
}

fn is_placed_on_b(bench: &Bench) -> bool {
    let on_b = Placement { workload: WORKLOAD, target: incarnation(HOST_B, 1) };
    bench.last_heartbeat().refused_workloads.contains(WORKLOAD)
        && bench.last_heartbeat().placements.contains(&on_b)
}

#[test]
fn a_hanging_workload_restarts_in_place_twice_and_then_moves() {
    let mut bench = with_healthy_workload();
    for failure in 1..=2 {
        report_hang(&mut bench);
        assert_eq!(bench.workload_actions, vec![RESTART; failure]);
        let status = bench.engine.status(Time(bench.now)).workloads.remove(0);
        assert_eq!(
            status.last_failure,
            Some(format!("the http check failed: no answer (failure {failure})"))
        );
        report_healthy_start(&mut bench);
        assert!(bench.last_heartbeat().is_running(WORKLOAD));
    }
    report_hang(&mut bench);
    assert_eq!(bench.workload_actions[2..], [(WORKLOAD, WorkloadAction::Stop)]);
    bench.report(WorkloadReport::Stopped);
    run_for(&mut bench, 500);
    assert!(is_placed_on_b(&bench));
    let is_recovery = |event: &Event| {
        matches!(
            event,
            Event::Workload(record::Workload { reason: Some(WorkloadChangeReason::ChecksPass), .. })
        )
    };
    assert_eq!(
        bench.count_events(is_recovery),
        3,
        "each recovery is recorded, so that its duration is known"
    );
}

#[test]
fn a_workload_moves_after_one_failed_restart_in_place() {
    for start_fails in [false, true] {
        let mut bench = with_healthy_workload();
        report_hang(&mut bench);
        if start_fails {
            bench.report(WorkloadReport::StartFailed("exit status 1".to_owned()));
        } else {
            // The workload starts, but does not pass its check in time.
            bench.report(WorkloadReport::Started);
            report_never_answered(&mut bench);
            assert_eq!(bench.workload_actions[1..], [(WORKLOAD, WorkloadAction::Stop)]);
            bench.report(WorkloadReport::Stopped);
        }
        run_for(&mut bench, 500);
        assert!(is_placed_on_b(&bench), "{start_fails}");
    }
}

/// The workload has failed its check on every host. Moving it again would only cause another interruption, so
/// it is restarted in place.
#[test]
fn a_workload_that_is_unhealthy_on_every_host_is_retried_in_place() {
    let mut bench = with_healthy_workload();
    run_with_refusing_peers(&mut bench, 500);
    let alarm = "workload w0 runs on a, but does not answer, and no other host can take it over";
    report_never_answered(&mut bench);
    assert!(bench.workload_actions.is_empty() && bench.has_alarm(alarm));
    run_for(&mut bench, 500);
    assert!(
        bench.workload_actions.is_empty(),
        "the workload stays even if a host that has already tried it stops refusing it"
    );
    run_with_refusing_peers(&mut bench, 600_000);
    assert_eq!(bench.workload_actions, [RESTART]);
    bench.report(WorkloadReport::Started);
    report_never_answered(&mut bench);
    run_with_refusing_peers(&mut bench, 610_000);
    assert!(bench.workload_actions.len() == 1 && bench.has_alarm(alarm), "the delay doubles with each retry");
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    assert!(!bench.has_alarm(alarm));

    // A workload that has passed a check since its start is restarted at once, however often it hangs.
    for failure in 2..=5 {
        report_hang(&mut bench);
        assert_eq!(bench.workload_actions, vec![RESTART; failure]);
        bench.report(WorkloadReport::Started);
        bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
        run_with_refusing_peers(&mut bench, 500);
    }
}

/// An operator has drained the other hosts (ordered them to hand over their workloads). So the workload has
/// moved to host a, where it never passes its check. A drained host is a better choice than a host on which
/// the workload does not work.
#[test]
fn a_workload_that_never_passes_its_check_returns_to_a_drained_host() {
    let mut bench = with_healthy_workload();
    run_with_refusing_peers_of_version(&mut bench, 500, HEARTBEAT_VERSION);
    for host in [1, 2] {
        let host = incarnation(host, 1).host;
        let reason = "a new disk".to_owned();
        let ordered_by = "root".to_owned();
        let drain = OrderRequest::SetDrain { host, drain: true, reason, ordered_by };
        bench.engine.handle_request(drain, Time(bench.now)).unwrap();
    }
    run_with_refusing_peers_of_version(&mut bench, 500, HEARTBEAT_VERSION);
    report_never_answered(&mut bench);
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Stop)]);

    // The drained hosts cannot take the workload after all. So it starts here again, and is then left
    // running.
    bench.report(WorkloadReport::Stopped);
    run_with_refusing_peers_of_version(&mut bench, 11_000, HEARTBEAT_VERSION);
    bench.report(WorkloadReport::Started);
    report_never_answered(&mut bench);
    assert_eq!(bench.workload_actions[1..], [(WORKLOAD, WorkloadAction::Start)]);
}

/// Like any start, a restart waits until it has been recorded in the audit log on disk (SAFE-5), and needs a
/// quorum (SAFE-3).
#[test]
fn safe_3_and_5_a_restart_in_place_needs_a_quorum_and_an_audit_record() {
    let mut bench = with_healthy_workload();
    bench.disk_hangs = true;
    report_hang(&mut bench);
    assert_eq!(
        (bench.workload_actions.len(), bench.pending_records.len()),
        (0, 1),
        "the restart waits until its intent is on disk"
    );
    bench.release_disk();
    assert_eq!(bench.workload_actions, [RESTART]);

    // The quorum is lost while the record is written, or before. The restart waits until the quorum is back.
    for disk_hangs in [true, false] {
        let mut bench = with_healthy_workload();
        bench.disk_hangs = disk_hangs;
        if disk_hangs {
            report_hang(&mut bench);
        }
        bench.advance(1_300);
        assert!(!bench.engine.is_quorate(Time(bench.now)));
        if disk_hangs {
            bench.release_disk();
        } else {
            report_hang(&mut bench);
        }
        assert!(bench.workload_actions.is_empty(), "{:?}", bench.workload_actions);
        run_for(&mut bench, 500);
        assert_eq!(bench.workload_actions, [RESTART]);
    }
}

/// The check may have run before the stop began, so its result is out of date.
#[test]
fn a_failed_check_is_ignored_while_the_workload_stops() {
    let mut bench = with_healthy_workload();
    bench.engine.handle_leave("an upgrade", Time(bench.now));
    bench.process_actions();
    let action_count = bench.workload_actions.len();
    report_hang(&mut bench);
    run_for(&mut bench, 200);
    assert!(!bench.workload_actions[action_count..].contains(&RESTART));
    let is_failure = |event: &Event| {
        matches!(event, Event::Workload(record::Workload { state: WorkloadState::Failed, .. }))
    };
    assert_eq!(bench.count_events(is_failure), 0);
}
