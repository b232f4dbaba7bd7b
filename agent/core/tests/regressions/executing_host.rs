//! Orders that another host has to carry out.

use palisade_core::action::OrderRequest;
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_proto::{ColdStartId, Duration, HostId, Time, WorkloadId};

use crate::common::{BEGIN, Bench, cluster, life};

#[test]
fn an_order_goes_to_the_host_that_can_carry_it_out() {
    let id = |host| HostId::new(host).unwrap();
    let (reason, by) = ("a new disk".to_owned(), "root".to_owned());
    let given = || (reason.clone(), by.clone());
    let stop = || {
        let (reason, by) = given();
        OrderRequest::SetDesiredState { workload: WorkloadId(0), should_run: false, reason, ordered_by: by }
    };
    let unfence = |host| {
        let (reason, by) = given();
        OrderRequest::Unfence { host: id(host), reason, ordered_by: by }
    };
    let fence = |host| {
        let (reason, by) = given();
        OrderRequest::Fence { host: id(host), reason, ordered_by: by }
    };
    let maintain = |length| {
        let (reason, by) = given();
        OrderRequest::SetMaintenance { host: id(2), duration: length, reason, ordered_by: by }
    };

    // c is a member, and a coordinates.
    let members = [life(0, 1), life(1, 1)];
    let mut saved = PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    let start = |saved: &PersistedState| {
        Bench::start_on(2, cluster(3, ""), StateFileContent::Found(Box::new(saved.clone())), BEGIN)
    };
    saved.electorate = members.into_iter().chain([start(&saved).me()]).collect();
    let mut bench = start(&saved);
    bench.live(2_500, &members);
    let executing_host =
        |bench: &Bench, request| bench.engine.executing_host(&request, Time(bench.now)).map(HostId::number);
    for (request, host) in [
        (unfence(1), Some(0)),
        (stop(), None),
        // Here the operator sees what becomes of it, and there not.
        (fence(2), None),
        (fence(0), None),
        (maintain(Some(Duration::secs(60))), None),
    ] {
        assert_eq!(executing_host(&bench, request.clone()), host, "with a quorum: {request:?}");
    }

    // Nobody votes for c any more, as after a reboot. The others still have a quorum.
    for _ in 0..60 {
        bench.wait(50);
        for member in members {
            let mut word = bench.word(member, bench.now * 1000, &members);
            word.quorate = true;
            bench.hear(word);
        }
    }
    for (request, host) in [
        (stop(), Some(0)),
        (unfence(2), Some(0)),
        (fence(0), Some(1)),
        (maintain(Some(Duration::secs(60))), Some(0)),
        (maintain(None), None),
    ] {
        assert_eq!(executing_host(&bench, request.clone()), host, "without a quorum: {request:?}");
    }
    // They are not reachable either: this host says itself that it has no quorum.
    bench.wait(3_000);
    assert_eq!(executing_host(&bench, stop()), None);
}
