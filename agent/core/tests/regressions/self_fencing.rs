//! Tests self-fencing: a host reboots itself because a health probe has failed, or because it cannot stop a
//! workload.
//!
//! The host first gives its peers time to report the same fault, and does not reboot if that would do more
//! harm than good. The probe `core` asks for a reboot when it fails, and the probe `gate` only for a move of
//! the workloads. A probe gets its *verdict*, such as healthy or failed, after several samples in a row with
//! the same result.
//!
//! The engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-8, or the test prefix `safe_8`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::health::ProbeVerdict;
use palisade_core::record::Event;
use palisade_proto::message::MemberPresence;
use palisade_proto::{Time, WorkloadId};

use crate::common::{HOST_B, HOST_C, START_MS, incarnation, parse_cluster};
use crate::health::{
    PEER_REPORT_WAIT_MS, cluster_with_probes, config_with_probes, healthy_member, healthy_member_of,
};

#[test]
fn a_host_fences_itself_after_the_peers_have_had_time_to_report() {
    let mut bench = healthy_member("");
    bench.fail_probe("core");
    bench.run_with_failures_on_b(PEER_REPORT_WAIT_MS - 50, &[]);
    assert!(!bench.has_rebooted());
    bench.run_with_failures_on_b(100, &[]);
    assert!(bench.has_rebooted());
    assert_eq!(bench.count_events(|event| matches!(event, Event::Reboots { .. })), 1);

    // In case the reboot does not happen, the agent kills its workloads and sends no more heartbeats.
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Kill)]);
    let sent_count = bench.sent_heartbeats.len();
    bench.run_with_failures_on_b(1_000, &[]);
    assert_eq!(bench.sent_heartbeats.len(), sent_count);
}

/// A peer may lack the probe, have no room to list it in its heartbeat, or run a release that is too old to
/// report it. In each case the probe may be failing there too (SAFE-8).
#[test]
fn safe_8_a_peer_that_cannot_report_a_probe_does_not_count_as_healthy() {
    for case in ["another configuration", "no room", "an older agent"] {
        let mut bench = healthy_member("");
        bench.fail_probe("core");
        bench.run_editing_b(5_000, |heartbeat| match case {
            "another configuration" => heartbeat.config_digest = [0; 8],
            "no room" => heartbeat.failed_probes = (1..=8).collect(),
            _ => heartbeat.max_wire_version = 2,
        });
        assert!(bench.workload_actions.is_empty() && !bench.has_rebooted(), "{case}");
        bench.run_with_failures_on_b(300, &[]);
        assert!(bench.has_rebooted(), "{case}");
    }
}

/// A probe that has no verdict yet is sampled more often than usual, so it can fail on this host before the
/// peers notice the same fault. The host therefore waits until its peers have had time to take the same
/// number of samples (SAFE-8).
#[test]
fn safe_8_an_early_verdict_waits_for_the_samples_of_the_peers() {
    let mut bench = healthy_member("");
    bench.report_probes(&[("core", ProbeVerdict::Unknown, ProbeVerdict::Failed)]);
    bench.run_with_failures_on_b(100, &[]);
    bench.fail_probe("core");
    bench.run_with_failures_on_b(3 * 500 + PEER_REPORT_WAIT_MS - 50, &[]);
    assert!(!bench.has_rebooted());
    bench.run_with_failures_on_b(100, &[]);
    assert!(bench.has_rebooted());
}

/// Self-fencing must not depend on the journal (the audit log), whether writing to it fails or hangs
/// (SAFE-5).
#[test]
fn safe_5_a_host_fences_itself_even_if_its_journal_is_unwritable() {
    let mut bench = healthy_member("");
    bench.disk_hangs = true;
    bench.engine.handle_journal_state(Some("no answer".to_owned()), Time(bench.now));
    bench.process_actions();
    bench.fail_probe("core");
    bench.run_with_failures_on_b(PEER_REPORT_WAIT_MS + 50, &[]);
    assert!(bench.has_rebooted());
}

/// A self-fence counts against the fence budget, the limit on fences within a period (SAFE-8). With three
/// hosts, the budget allows one fence.
#[test]
fn safe_8_a_host_fences_itself_only_within_the_budget() {
    let window = "[fencing]\nbudget_window = \"60s\"\n";
    let mut bench = healthy_member_of(cluster_with_probes(window), |saved| {
        saved.fence_times = vec![(incarnation(HOST_B, 9), Time(START_MS))]
    });
    bench.fail_probe("core");
    bench.run_with_failures_on_b(3_000, &[]);
    assert!(
        !bench.has_rebooted()
            && bench.has_alarm("a should reboot, but ")
            && bench.has_alarm("Check a: core has failed")
    );
    assert!(bench.has_alarm("the limit on automatic fences has been reached"));
    bench.run_with_failures_on_b(60_000, &[]);
    assert!(bench.has_rebooted(), "the budget is available again");
}

/// A reboot would stop a workload that no other host can run. So the host hands over the workloads that can
/// move, and keeps the rest.
#[test]
fn a_host_does_not_fence_itself_while_it_runs_a_workload_that_cannot_move() {
    let only_here = "[[workload]]\nid = 1\nname = \"w1\"\nhosts = [\"a\"]\n[workload.command]\n\
                     start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let cluster = parse_cluster(&format!("{}{only_here}", config_with_probes("")));
    let mut bench = healthy_member_of(cluster, |saved| saved.claims.push(WorkloadId(1)));
    bench.fail_probe("core");
    bench.run_with_failures_on_b(3_000, &[]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
    assert!(!bench.has_rebooted() && bench.has_alarm("workload w1 should leave a (core has failed"));
}

/// Without this host, b would have only half of the votes, and could not run any workload.
#[test]
fn a_host_that_the_others_need_for_their_quorum_does_not_fence_itself() {
    let mut bench = healthy_member("");
    let c = incarnation(HOST_C, 1);
    bench.run_editing_b(1_500, |_| ());

    // Host c leaves, so that a and b remain, with no tie-breaker.
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[incarnation(HOST_B, 1), c]);
    heartbeat.max_wire_version = 3;
    heartbeat.presence = MemberPresence::Left;
    bench.receive(heartbeat);
    bench.fail_probe("core");
    for _ in 0..60 {
        bench.advance(50);
        let b = incarnation(HOST_B, 1);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
        heartbeat.max_wire_version = 3;
        heartbeat.dead = [c].into_iter().collect();
        heartbeat.grants = [bench.peer_vote()].into_iter().collect();
        bench.receive(heartbeat);
    }
    assert!(bench.engine.is_quorate(Time(bench.now)) && !bench.has_rebooted());
    assert!(bench.has_alarm("a should reboot, but the other hosts would lose quorum"));
}

/// A process that survives a kill may write again, so the workload can safely start elsewhere only after a
/// reboot.
#[test]
fn a_host_that_cannot_stop_a_workload_for_a_move_fences_itself() {
    let mut bench = healthy_member("");
    bench.fail_probe("gate");
    bench.run_with_failures_on_b(PEER_REPORT_WAIT_MS + 50, &[]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
    bench.report(WorkloadReport::StopFailed("no end".to_owned()));
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));
    bench.run_with_failures_on_b(200, &[]);
    assert!(!bench.has_rebooted(), "the host does not reboot while the kill is in progress");
    bench.report(WorkloadReport::StopFailed("in the kernel".to_owned()));
    bench.run_with_failures_on_b(200, &[]);
    assert!(bench.has_rebooted());
}

/// A failed start may leave a process that survives a kill. The driver reports an unknown state while it
/// keeps trying.
#[test]
fn a_host_that_cannot_clean_up_after_a_failed_start_fences_itself() {
    let mut bench = healthy_member("");
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "part 2 has stopped".to_owned(),
    )));
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown("in the kernel".to_owned())));
    bench.fail_probe("gate");
    bench.run_with_failures_on_b(PEER_REPORT_WAIT_MS + 50, &[]);
    assert!(bench.has_rebooted());
}

/// Shadow mode is a dry run of fencing.
#[test]
fn in_shadow_mode_no_host_fences_itself() {
    let mut bench = healthy_member("[fencing]\nmode = \"shadow\"\n");
    bench.fail_probe("core");
    bench.run_with_failures_on_b(3_000, &[]);
    assert!(bench.workload_actions.is_empty() && !bench.has_rebooted());
    assert!(bench.has_alarm("Check a: core has failed: no answer"));
}
