//! Tests what happens to the workloads while hosts form a new cluster. `cold_start.rs` tests the procedure
//! itself.
//!
//! The engine under test runs on host a, and the test plays the other hosts.
//!
//! A test prefix such as `safe_9` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::message::Placement;
use palisade_proto::wire::{HEARTBEAT_VERSION, POWER_DEBT_VERSION};
use palisade_proto::{Time, WorkloadId};

use crate::cold_start::run_cold_start;
use crate::common::{
    Bench, HOST_B, START_MS, WITNESS, cluster_with_workloads, config_text, incarnation, parse_cluster,
};

/// Returns a test bench for a booting host that cannot read the state of workload 0, and cannot kill it.
/// Workload 1 is stopped.
fn booting_with_unreadable_workload() -> Bench {
    let cluster = cluster_with_workloads(2, "", &[0, 1]);
    let mut bench = Bench::start_unpolled(cluster, StateFileContent::Absent, START_MS);
    let stopped = WorkloadReport::StateObserved(WorkloadRunState::Stopped);
    bench.engine.handle_workload_report(WorkloadId(1), stopped, Time(bench.now));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown("no answer".to_owned())));
    bench.report(WorkloadReport::StopFailed("no answer".to_owned()));
    bench
}

#[test]
fn safe_1_a_host_forms_a_cluster_but_stays_busy_with_a_workload_that_it_cannot_kill() {
    let mut bench = booting_with_unreadable_workload();
    bench.advance(11_000);
    assert_eq!(bench.last_heartbeat().busy_workloads, [WorkloadId(0)].into_iter().collect());
    run_cold_start(&mut bench, 5_000, &[incarnation(HOST_B, 1)], Some(DeviceReading::On));
    assert!(bench.engine.admitted());
    assert!(bench.last_heartbeat().busy_workloads.contains(WorkloadId(0)));
    assert!(!bench.last_heartbeat().is_running(WorkloadId(0)));
}

#[test]
fn safe_9_a_host_that_cannot_kill_a_workload_stays_silent_while_it_hears_a_member() {
    let mut bench = booting_with_unreadable_workload();
    let mut quorate_heartbeat = bench.heartbeat_from(incarnation(HOST_B, 1), 1, &[]);
    quorate_heartbeat.quorate = true;
    quorate_heartbeat.echoes.clear();
    for seq in 1..=30 {
        bench.advance(1_000);
        let mut heartbeat = quorate_heartbeat.clone();
        heartbeat.seq = seq;
        bench.receive(heartbeat);
    }
    assert!(bench.sent_heartbeats.is_empty());
}

#[test]
fn safe_9_a_host_that_cannot_kill_a_workload_falls_silent_when_its_link_to_a_member_comes_up() {
    // An agent of 0.5 ignores the busy workloads of a joining host, so its quorum does not matter.
    for (is_quorate, wire_version) in [(true, HEARTBEAT_VERSION), (false, POWER_DEBT_VERSION)] {
        let mut bench = booting_with_unreadable_workload();
        bench.advance(11_000);
        assert!(!bench.sent_heartbeats.is_empty());

        let mut member_heartbeat = bench.heartbeat_from(incarnation(HOST_B, 1), 1, &[]);
        member_heartbeat.quorate = is_quorate;
        member_heartbeat.max_wire_version = wire_version;
        bench.sent_heartbeats.clear();
        for seq in 1..=30 {
            member_heartbeat.seq = seq;
            bench.receive(member_heartbeat.clone());
            bench.advance(1_000);
        }
        assert!(bench.sent_heartbeats.is_empty(), "version {wire_version}");
    }
}

/// Advances the clock while b is still joining, and the witness grants every request.
fn run_with_witness(bench: &mut Bench, ms: u64) {
    for _ in 0..ms / 100 {
        run_cold_start(bench, 100, &[incarnation(HOST_B, 1)], Some(DeviceReading::On));
        for request in std::mem::take(&mut bench.witness_requests) {
            bench.grant_witness_request(&request);
        }
    }
}

/// Returns a test bench in which the witness's vote has just given host a its first quorum. Workload 0 prefers
/// host b, which has not been admitted yet.
fn quorate_before_preferred_host() -> Bench {
    let config = config_text(2, WITNESS, &[0]).replace(r#"hosts = ["a", "b"]"#, r#"hosts = ["b", "a"]"#);
    let mut bench = Bench::start(parse_cluster(&config), StateFileContent::Absent, START_MS);
    while !bench.engine.is_quorate(Time(bench.now)) {
        assert!(bench.now < START_MS + 30_000, "no cluster was formed");
        run_with_witness(&mut bench, 100);
    }
    run_with_witness(&mut bench, 200);
    bench
}

#[test]
fn a_new_cluster_places_a_workload_on_its_preferred_host_although_that_joins_after_the_quorum() {
    let mut bench = quorate_before_preferred_host();
    let host_b = incarnation(HOST_B, 1);
    bench.run_with_peers(500, &[host_b]);

    let heartbeat = bench.last_heartbeat();
    assert_eq!(heartbeat.placements[..], [Placement { workload: WorkloadId(0), target: host_b }]);
    assert!(heartbeat.busy_workloads.is_empty());
}

#[test]
fn a_new_cluster_waits_only_briefly_for_a_host_that_is_still_joining() {
    let mut bench = quorate_before_preferred_host();
    assert!(bench.last_heartbeat().busy_workloads.is_empty());

    run_with_witness(&mut bench, 1_500);
    assert!(bench.last_heartbeat().busy_workloads.contains(WorkloadId(0)));
}
