//! Tests which host an operator's order is forwarded to.
//!
//! Some orders need a quorum, or have to be carried out by the coordinator (the member that fences). The
//! engine under test runs on host c. An expected host of `None` means that c handles the order itself.

use palisade_core::action::OrderRequest;
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_proto::{Duration, HostId, Time, WorkloadId};

use crate::common::{Bench, HOST_A, HOST_B, HOST_C, START_MS, admitted_state, incarnation, test_cluster};

#[test]
fn an_order_goes_to_the_host_that_can_carry_it_out() {
    let id = |host| HostId::new(host).unwrap();
    let reason_and_operator = || ("a new disk".to_owned(), "root".to_owned());
    let stop = || {
        let (reason, ordered_by) = reason_and_operator();
        OrderRequest::SetDesiredState { workload: WorkloadId(0), should_run: false, reason, ordered_by }
    };
    let unfence = |host| {
        let (reason, ordered_by) = reason_and_operator();
        OrderRequest::Unfence { host: id(host), reason, ordered_by }
    };
    let fence = |host| {
        let (reason, ordered_by) = reason_and_operator();
        OrderRequest::Fence { host: id(host), reason, ordered_by }
    };
    let maintenance = |duration| {
        let (reason, ordered_by) = reason_and_operator();
        OrderRequest::SetMaintenance { host: id(2), duration, reason, ordered_by }
    };

    // Host c is a member, and a is the coordinator.
    let members = [incarnation(HOST_A, 1), incarnation(HOST_B, 1)];
    let mut saved = admitted_state();
    let start = |saved: &PersistedState| {
        Bench::start_on_host(
            HOST_C,
            test_cluster(3, ""),
            StateFileContent::Found(Box::new(saved.clone())),
            START_MS,
        )
    };
    saved.electorate = members.into_iter().chain([start(&saved).me()]).collect();
    let mut bench = start(&saved);
    bench.run_with_peers(2_500, &members);
    let executing_host =
        |bench: &Bench, request| bench.engine.executing_host(&request, Time(bench.now)).map(HostId::number);
    for (request, host) in [
        (unfence(1), Some(0)),
        (stop(), None),
        // These orders stay on c, where the operator can follow their progress.
        (fence(2), None),
        (fence(0), None),
        (maintenance(Some(Duration::secs(60))), None),
    ] {
        assert_eq!(executing_host(&bench, request.clone()), host, "with a quorum: {request:?}");
    }

    // No host votes for c any more, as after a reboot. The others still have a quorum.
    for _ in 0..60 {
        bench.advance(50);
        for member in members {
            let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &members);
            heartbeat.quorate = true;
            bench.receive(heartbeat);
        }
    }
    for (request, host) in [
        (stop(), Some(0)),
        (unfence(2), Some(0)),
        (fence(0), Some(1)),
        (maintenance(Some(Duration::secs(60))), Some(0)),
        (maintenance(None), None),
    ] {
        assert_eq!(executing_host(&bench, request.clone()), host, "without a quorum: {request:?}");
    }

    // The others become unreachable, so c keeps the order, and can refuse it for lack of a quorum.
    bench.advance(3_000);
    assert_eq!(executing_host(&bench, stop()), None);
}
