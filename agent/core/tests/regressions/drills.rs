//! The engine's part in a drill.

use palisade_core::action::{OrderRequest, RequestRefusedError, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_core::status::DepartureKind;
use palisade_ladder::{DeviceReading, DeviceResponse};
use palisade_proto::{Duration, HostId, Time, WorkloadId};

use crate::budget::join;
use crate::common::{Bench, life};

fn order(bench: &mut Bench, request: OrderRequest) -> Result<String, RequestRefusedError> {
    let outcome = bench.engine.handle_request(request, Time(bench.now));
    bench.drain();
    outcome
}

fn exempt(host: u8, seconds: u64) -> OrderRequest {
    let (host, length) = (HostId::new(host).unwrap(), Duration::secs(seconds));
    OrderRequest::ExemptFromFenceBudget {
        host,
        duration: length,
        reason: "drill 1".to_owned(),
        ordered_by: "root".to_owned(),
    }
}

/// Host c falls silent in this life, and returns in the next one. Returns whether it was powered off.
fn is_fenced(bench: &mut Bench, number: u8) -> bool {
    let (b, before) = (life(1, 1), bench.offs().len());
    bench.live(1_300, &[b]);
    for response in [
        DeviceResponse::Reading(DeviceReading::On),
        DeviceResponse::Acknowledged,
        DeviceResponse::Reading(DeviceReading::Off),
    ] {
        let order = *bench.orders.last().unwrap();
        bench.answer(&order, response);
    }
    bench.live(1_500, &[b]);
    join(bench, b, life(2, number + 1), 12_000);
    bench.live(2_500, &[b, life(2, number + 1)]);
    bench.offs().len() > before
}

/// The budget of three hosts is one fence, and the second fence would lead to a quarantine.
#[test]
pub(crate) fn safe_8_a_drill_counts_neither_in_the_budget_nor_towards_a_quarantine() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 2\n", &[b, c]);
    bench.live(2_500, &[b, c]);
    for number in 1..=2 {
        order(&mut bench, exempt(2, 300)).unwrap();
        assert!(is_fenced(&mut bench, number), "drill {number}");
        assert_eq!(bench.saved.fence_times, []);
    }
    // The exemption is still there, but for the life before.
    assert!(is_fenced(&mut bench, 3));
    assert_eq!(bench.saved.fence_times.len(), 1);
    assert!(!bench.has_alarm("quarantined"));
    order(&mut bench, exempt(2, 300)).unwrap();
    assert!(is_fenced(&mut bench, 4), "a drill needs no budget");
    assert!(!is_fenced(&mut bench, 5), "a real loss does");
}

#[test]
fn safe_8_an_exemption_ends_by_itself_and_outlives_a_restart_until_then() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    assert!(matches!(order(&mut bench, exempt(2, 601)), Err(RequestRefusedError::DurationTooLong { .. })));
    order(&mut bench, exempt(2, 5)).unwrap();
    let mut bench = Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(bench.saved.clone().into()),
        bench.now + 100,
    );
    bench.live(2_500, &[b, c]);
    assert_eq!(bench.engine.status(Time(bench.now)).budget_exemption.unwrap().host, "c");
    bench.live(2_500, &[b, c]);
    assert!(is_fenced(&mut bench, 1));
    assert_eq!(bench.saved.fence_times.len(), 1);
}

#[test]
fn only_a_workload_that_runs_here_is_killed_and_a_prediction_changes_nothing() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    let kill = || OrderRequest::Kill {
        workload: WorkloadId(0),
        reason: "drill 1".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.live(2_500, &[b, c]);
    assert!(order(&mut bench, kill()).is_err(), "it is still starting");
    bench.report(WorkloadReport::Started);
    order(&mut bench, kill()).unwrap();
    assert_eq!(bench.acts.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));

    let (before, actions) = (bench.engine.status(Time(bench.now)), bench.done.len());
    assert!(bench.engine.forecast(&[b.host], DepartureKind::Crash, &[], Time(bench.now)).quorum.is_quorate());
    bench.drain();
    assert_eq!((bench.engine.status(Time(bench.now)), bench.done.len()), (before, actions));
}
