//! A workload that answers on its own host, and to which other hosts cannot connect.

use palisade_core::action::{OrderRequest, PeerCheckResult, ServiceHealth, WorkloadAction, WorkloadReport};
use palisade_proto::message::VoteGrant;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{HostId, Time, WorkloadId};

use crate::common::{Bench, life};

const W: WorkloadId = WorkloadId(0);
const ALARM: &str = "workload w0 answers on a, but clients may not reach it";

fn host(id: u8) -> HostId {
    life(id, 1).host
}

/// Host a runs the workload, which answers there. Host b may run it too.
fn running() -> Bench {
    let mut bench = Bench::new(3, "", &[life(1, 1), life(2, 1)]);
    pass(&mut bench, 2_500, false);
    bench.report(WorkloadReport::Started);
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    bench.acts.clear();
    bench
}

fn pass(bench: &mut Bench, ms: u64, others_refuse: bool) {
    for _ in 0..ms / 250 {
        bench.wait(250);
        for member in [life(1, 1), life(2, 1)] {
            let mut heartbeat = bench.word(member, bench.now * 1000, &[life(1, 1), life(2, 1)]);
            heartbeat.grants =
                [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            heartbeat.max_wire_version = HEARTBEAT_VERSION;
            if others_refuse {
                heartbeat.refused_workloads.insert(W);
            }
            bench.hear(heartbeat);
        }
    }
}

/// Hosts b and c report these results each second.
fn repeat(bench: &mut Bench, seconds: u64, [b, c]: &[PeerCheckResult; 2], others_refuse: bool) {
    for _ in 0..seconds {
        pass(bench, 1_000, others_refuse);
        bench.report(WorkloadReport::PeerChecks(vec![(host(1), b.clone()), (host(2), c.clone())]));
    }
}

fn lost(just_before_on: Option<u8>) -> PeerCheckResult {
    PeerCheckResult::Lost {
        error: "10.0.0.50:80: no answer".to_owned(),
        last_reached_on: just_before_on.map(host),
    }
}

fn never() -> PeerCheckResult {
    PeerCheckResult::NeverReached("10.0.0.50:80: no route".to_owned())
}

#[test]
fn only_a_workload_that_the_same_peer_reached_on_the_previous_host_goes_back() {
    for (case, results, others_refuse, goes_back, has_alarm) in [
        ("another network", [never(), never()], false, false, false),
        ("closed here", [PeerCheckResult::Reached, lost(Some(0))], false, false, true),
        ("closed long ago", [lost(None), lost(None)], false, false, true),
        ("moved from b", [never(), lost(Some(1))], false, true, false),
        ("only b can tell", [lost(Some(1)), never()], false, true, false),
        ("b itself is at fault", [lost(Some(1)), PeerCheckResult::Reached], false, false, true),
        ("b cannot take it", [never(), lost(Some(1))], true, false, true),
    ] {
        let mut bench = running();
        repeat(&mut bench, 10, &results, others_refuse);
        assert!(bench.acts.is_empty() && !bench.has_alarm(ALARM), "{case}");
        repeat(&mut bench, 1, &results, others_refuse);
        assert_eq!(bench.acts == [(W, WorkloadAction::Stop)], goes_back, "{case}: {:?}", bench.acts);
        assert_eq!(bench.has_alarm(ALARM), has_alarm, "{case}");
    }
}

#[test]
fn a_workload_goes_back_to_the_drained_host_that_it_came_from() {
    let mut bench = running();
    let drain = OrderRequest::SetDrain {
        host: host(1),
        drain: true,
        reason: "a new disk".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(drain, Time(bench.now)).unwrap();
    repeat(&mut bench, 11, &[lost(Some(1)), never()], true);
    assert_eq!(bench.acts, [(W, WorkloadAction::Stop)]);
}

/// After a failover, the previous host may return at any time. That is no reason to interrupt the workload.
#[test]
fn an_alarm_never_turns_into_a_move_and_ends_when_the_peer_connects() {
    let mut bench = running();
    repeat(&mut bench, 11, &[never(), lost(Some(1))], true);
    repeat(&mut bench, 20, &[never(), lost(Some(1))], false);
    bench.report(WorkloadReport::PeerChecks(Vec::new()));
    assert!(bench.acts.is_empty() && bench.has_alarm(ALARM));
    repeat(&mut bench, 1, &[never(), PeerCheckResult::Reached], false);
    assert!(!bench.has_alarm(ALARM));
}

#[test]
fn failures_do_not_count_while_the_workload_fails_its_own_check() {
    let mut bench = running();
    let results = [lost(Some(1)), lost(Some(1))];
    repeat(&mut bench, 5, &results, false);
    bench
        .report(WorkloadReport::ServiceHealthChanged(ServiceHealth::LastCheckFailed("no answer".to_owned())));
    repeat(&mut bench, 20, &results, false);
    bench.report(WorkloadReport::ServiceHealthChanged(ServiceHealth::Healthy));
    repeat(&mut bench, 5, &results, false);
    assert!(bench.acts.is_empty() && !bench.has_alarm(ALARM));
}
