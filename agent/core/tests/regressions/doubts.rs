//! Tests how the doubts of other hosts affect a host whose probe has failed.
//!
//! The engine under test runs on host a, and the test plays the other hosts.

use palisade_config::Cluster;
use palisade_core::action::WorkloadReport;
use palisade_proto::message::WorkloadDoubts;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Heartbeat, Time, WorkloadId};

use crate::common::{Bench, peers};
use crate::health::{config_with_probes, healthy_member, healthy_member_of};

const WORKLOAD: WorkloadId = WorkloadId(0);
/// This is longer than two samples of a probe take.
const LONG_MS: u64 = 15_000;

fn add_doubt(heartbeat: &mut Heartbeat) {
    heartbeat.doubts.all.insert(WORKLOAD);
}

fn add_silence(heartbeat: &mut Heartbeat) {
    add_doubt(heartbeat);
    heartbeat.doubts.silent_network.insert(WORKLOAD);
}

/// Returns a bench in which the network of the workload has long been silent on b when `probe` fails on a.
fn fail_after_silence(probe: &str) -> Bench {
    let mut bench = healthy_member("");
    bench.run_editing_b(LONG_MS, add_silence);
    bench.fail_probe(probe);
    bench.run_editing_b(3_000, add_silence);
    bench
}

#[test]
fn a_failed_probe_keeps_a_workload_until_its_network_works_on_another_host() {
    for probe in ["gate", "core"] {
        let mut bench = fail_after_silence(probe);
        assert!(bench.workload_actions.is_empty() && !bench.has_rebooted(), "{probe}");
        assert!(bench.has_alarm("Check their VLANs"), "{probe}");
        bench.run_editing_b(200, |_| {});
        assert!(!bench.workload_actions.is_empty(), "{probe}");
    }
}

/// If a loses its own network, b may notice the silence before the probe on a fails.
#[test]
fn a_silence_that_begins_with_the_failure_keeps_no_workload() {
    let mut bench = healthy_member("");
    bench.run_editing_b(400, add_silence);
    bench.fail_probe("gate");
    bench.run_editing_b(3_000, add_silence);
    assert!(!bench.workload_actions.is_empty());
}

#[test]
fn a_doubt_that_a_start_would_settle_keeps_no_workload() {
    let mut bench = healthy_member("");
    bench.run_editing_b(LONG_MS, add_doubt);
    bench.fail_probe("gate");
    bench.run_editing_b(3_000, add_doubt);
    assert!(!bench.workload_actions.is_empty());
}

#[test]
fn a_workload_is_placed_on_a_host_without_a_doubt() {
    let [b, c] = peers();
    let config = config_with_probes("").replace("hosts = [\"a\", \"b\"]", "hosts = [\"a\", \"b\", \"c\"]");
    let cases: [(fn(&mut Heartbeat), _); 3] = [(|_| {}, b), (add_doubt, c), (add_silence, c)];
    for (change, expected) in cases {
        let mut bench = healthy_member_of(Cluster::parse(&config, "test").unwrap().into(), |_| ());
        bench.run_editing_b(LONG_MS, change);
        bench.fail_probe("gate");
        bench.run_editing_b(3_000, change);
        bench.report(WorkloadReport::Stopped);
        bench.run_editing_b(500, change);
        let placement = bench.last_heartbeat().placements.first().copied();
        assert_eq!(placement.map(|placement| placement.target), Some(expected));
    }
}

#[test]
fn doubts_are_sent_only_if_all_peers_can_read_them() {
    let doubts = WorkloadDoubts { all: [WORKLOAD].into_iter().collect(), ..WorkloadDoubts::default() };
    let mut bench = healthy_member("");
    bench.engine.handle_doubts(doubts, Time(bench.now));
    bench.run_editing_b(500, |_| {});
    assert_eq!(bench.last_heartbeat().doubts, WorkloadDoubts::default());

    let members = peers();
    for _ in 0..10 {
        bench.advance(50);
        for member in members {
            let heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &members);
            bench.receive(Heartbeat { max_wire_version: HEARTBEAT_VERSION, ..heartbeat });
        }
    }
    assert_eq!(bench.last_heartbeat().doubts, doubts);
}
