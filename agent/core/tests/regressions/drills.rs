//! Tests the orders that a drill needs. A *drill* is a fault that an operator causes on purpose, to measure
//! the recovery.
//!
//! Automatic fences are limited by a budget, and a host that is fenced too often is quarantined. The fence in
//! a drill is exempt from both limits. The engine under test runs on host a, and the test plays the other
//! hosts. An *incarnation* is one membership of a host, which lasts until the host reboots or leaves.
//!
//! A test prefix such as `safe_8` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, RequestRefusedError, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_core::status::DepartureKind;
use palisade_ladder::{DeviceReading, DeviceResponse};
use palisade_proto::{Duration, HostId, Time, WorkloadId};

use crate::budget::run_with_joining_host;
use crate::common::{Bench, HOST_B, HOST_C, incarnation, peers};

fn submit(bench: &mut Bench, request: OrderRequest) -> Result<String, RequestRefusedError> {
    let outcome = bench.engine.handle_request(request, Time(bench.now));
    bench.process_actions();
    outcome
}

fn budget_exemption_order(host: u8, seconds: u64) -> OrderRequest {
    let host = HostId::new(host).unwrap();
    let duration = Duration::secs(seconds);
    OrderRequest::ExemptFromFenceBudget {
        host,
        duration,
        reason: "drill 1".to_owned(),
        ordered_by: "root".to_owned(),
    }
}

/// Simulates the loss of incarnation `number` of host c, after which c rejoins as its next incarnation.
/// Returns whether c was powered off.
fn is_fenced_after_loss(bench: &mut Bench, number: u8) -> bool {
    let b = incarnation(HOST_B, 1);
    let before = bench.hosts_ordered_off().len();
    bench.run_with_peers(1_300, &[b]);
    for response in [
        DeviceResponse::Reading(DeviceReading::On),
        DeviceResponse::Acknowledged,
        DeviceResponse::Reading(DeviceReading::Off),
    ] {
        let order = *bench.device_orders.last().unwrap();
        bench.answer_order(&order, response);
    }
    bench.run_with_peers(1_500, &[b]);
    run_with_joining_host(bench, b, incarnation(HOST_C, number + 1), 12_000);
    bench.run_with_peers(2_500, &[b, incarnation(HOST_C, number + 1)]);
    bench.hosts_ordered_off().len() > before
}

/// With three hosts, the budget allows one fence. A second fence that counted would also put c in quarantine.
#[test]
pub(crate) fn safe_8_a_drill_counts_towards_neither_the_budget_nor_a_quarantine() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 2\n", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    for number in 1..=2 {
        submit(&mut bench, budget_exemption_order(HOST_C, 300)).unwrap();
        assert!(is_fenced_after_loss(&mut bench, number), "drill {number}");
        assert_eq!(bench.saved.fence_times, []);
    }

    // The last exemption from the budget has not expired, but it applies only to the previous incarnation of
    // c. So this fence counts.
    assert!(is_fenced_after_loss(&mut bench, 3));
    assert_eq!(bench.saved.fence_times.len(), 1);
    assert!(!bench.has_alarm("quarantined"));
    submit(&mut bench, budget_exemption_order(HOST_C, 300)).unwrap();
    assert!(is_fenced_after_loss(&mut bench, 4), "a drill needs no budget");
    assert!(!is_fenced_after_loss(&mut bench, 5), "a real loss needs budget");
}

#[test]
fn safe_8_a_budget_exemption_survives_an_agent_restart_and_then_expires() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    assert!(matches!(
        submit(&mut bench, budget_exemption_order(HOST_C, 601)),
        Err(RequestRefusedError::DurationTooLong { .. })
    ));
    submit(&mut bench, budget_exemption_order(HOST_C, 5)).unwrap();
    let mut bench = Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(bench.saved.clone().into()),
        bench.now + 100,
    );
    bench.run_with_peers(2_500, &[b, c]);
    assert_eq!(bench.engine.status(Time(bench.now)).budget_exemption.unwrap().host, "c");
    bench.run_with_peers(2_500, &[b, c]);
    assert!(is_fenced_after_loss(&mut bench, 1));
    assert_eq!(bench.saved.fence_times.len(), 1);
}

/// Before a drill, the engine is asked for a forecast of what the fault would cause. This test also checks
/// that the forecast has no side effects.
#[test]
fn a_drill_can_kill_only_a_running_workload() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    let kill = || OrderRequest::Kill {
        workload: WorkloadId(0),
        reason: "drill 1".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.run_with_peers(2_500, &[b, c]);
    assert!(submit(&mut bench, kill()).is_err(), "the workload is still starting");
    bench.report(WorkloadReport::Started);
    submit(&mut bench, kill()).unwrap();
    assert_eq!(bench.workload_actions.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));

    let before = bench.engine.status(Time(bench.now));
    let actions = bench.actions.len();
    assert!(bench.engine.forecast(&[b.host], DepartureKind::Crash, &[], Time(bench.now)).quorum.is_quorate());
    bench.process_actions();
    assert_eq!((bench.engine.status(Time(bench.now)), bench.actions.len()), (before, actions));
}
