//! Tests workloads that pass their health check on their own host, but that other hosts cannot connect to.
//!
//! If a peer could reach the workload on its previous host just before a move, the new host is at fault, and
//! the workload goes back. In less clear cases the engine only raises an alarm. The engine under test runs on
//! host a, and the test plays the other hosts.

use palisade_core::action::{OrderRequest, PeerCheckResult, ServiceHealth, WorkloadAction, WorkloadReport};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{HostId, Time, WorkloadId};

use crate::common::{Bench, incarnation, peers};

const WORKLOAD: WorkloadId = WorkloadId(0);
const ALARM: &str = "workload w0 answers on a, but clients may not reach it";

fn host(id: u8) -> HostId {
    incarnation(id, 1).host
}

/// Returns a test bench in which host a runs a workload that passes its local health check. Host b may run
/// the workload too.
fn with_healthy_workload() -> Bench {
    let mut bench = Bench::new(3, "", &peers());
    run_for(&mut bench, 2_500, false);
    bench.report(WorkloadReport::Started);
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    bench.workload_actions.clear();
    bench
}

fn run_for(bench: &mut Bench, ms: u64, others_refuse: bool) {
    for _ in 0..ms / 250 {
        bench.advance(250);
        for member in peers() {
            let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &peers());
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            heartbeat.max_wire_version = HEARTBEAT_VERSION;
            if others_refuse {
                heartbeat.refused_workloads.insert(WORKLOAD);
            }
            bench.receive(heartbeat);
        }
    }
}

/// Advances the clock while hosts b and c report these results once a second.
fn run_with_results(bench: &mut Bench, seconds: u64, [b, c]: &[PeerCheckResult; 2], others_refuse: bool) {
    for _ in 0..seconds {
        run_for(bench, 1_000, others_refuse);
        bench.report(WorkloadReport::PeerChecks(vec![(host(1), b.clone()), (host(2), c.clone())]));
    }
}

/// Returns the result of a peer that cannot connect any more. `last_reached_on` is the host on which the peer
/// has reached the workload just before, if any.
fn lost(last_reached_on: Option<u8>) -> PeerCheckResult {
    PeerCheckResult::Lost {
        error: "10.0.0.50:80: no answer".to_owned(),
        last_reached_on: last_reached_on.map(host),
    }
}

fn never_reached() -> PeerCheckResult {
    PeerCheckResult::NeverReached("10.0.0.50:80: no route".to_owned())
}

#[test]
fn a_workload_moves_back_only_if_it_was_reachable_on_its_previous_host() {
    for (case, results, others_refuse, goes_back, has_alarm) in [
        ("another network", [never_reached(), never_reached()], false, false, false),
        ("closed here", [PeerCheckResult::Reached, lost(Some(0))], false, false, true),
        ("closed long ago", [lost(None), lost(None)], false, false, true),
        ("moved from b", [never_reached(), lost(Some(1))], false, true, false),
        ("only b can tell", [lost(Some(1)), never_reached()], false, true, false),
        ("b itself is at fault", [lost(Some(1)), PeerCheckResult::Reached], false, false, true),
        ("b cannot take it", [never_reached(), lost(Some(1))], true, false, true),
    ] {
        let mut bench = with_healthy_workload();
        run_with_results(&mut bench, 10, &results, others_refuse);
        assert!(bench.workload_actions.is_empty() && !bench.has_alarm(ALARM), "{case}");
        run_with_results(&mut bench, 1, &results, others_refuse);
        assert_eq!(
            bench.workload_actions == [(WORKLOAD, WorkloadAction::Stop)],
            goes_back,
            "{case}: {:?}",
            bench.workload_actions
        );
        assert_eq!(bench.has_alarm(ALARM), has_alarm, "{case}");
    }
}

#[test]
fn a_workload_goes_back_to_the_drained_host_that_it_came_from() {
    let mut bench = with_healthy_workload();
    let drain = OrderRequest::SetDrain {
        host: host(1),
        drain: true,
        reason: "a new disk".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(drain, Time(bench.now)).unwrap();
    run_with_results(&mut bench, 11, &[lost(Some(1)), never_reached()], true);
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Stop)]);
}

/// The workload cannot move back at first, so the engine raises an alarm. When the previous host becomes
/// available later, the workload must not be interrupted for a move. The alarm ends when the peer can connect
/// again.
#[test]
fn a_workload_does_not_move_back_if_its_previous_host_returns_later() {
    let mut bench = with_healthy_workload();
    run_with_results(&mut bench, 11, &[never_reached(), lost(Some(1))], true);
    run_with_results(&mut bench, 20, &[never_reached(), lost(Some(1))], false);
    bench.report(WorkloadReport::PeerChecks(Vec::new()));
    assert!(bench.workload_actions.is_empty() && bench.has_alarm(ALARM));
    run_with_results(&mut bench, 1, &[never_reached(), PeerCheckResult::Reached], false);
    assert!(!bench.has_alarm(ALARM));
}

#[test]
fn failed_peer_checks_are_ignored_while_the_local_check_fails_too() {
    let mut bench = with_healthy_workload();
    let results = [lost(Some(1)), lost(Some(1))];
    run_with_results(&mut bench, 5, &results, false);
    bench
        .report(WorkloadReport::ServiceHealthChanged(ServiceHealth::LastCheckFailed("no answer".to_owned())));
    run_with_results(&mut bench, 20, &results, false);
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    run_with_results(&mut bench, 5, &results, false);
    assert!(bench.workload_actions.is_empty() && !bench.has_alarm(ALARM));
}
