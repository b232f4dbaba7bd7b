//! Tests the progress that the status shows for an operator's `palisade fence` and `palisade unfence`.
//!
//! Both commands poll the status until it shows a result. The status must therefore show `Off` or `On` only
//! after the BMC has reported that power state (a *reading*). The engine under test runs on host a, and the
//! test plays the other hosts.

use palisade_core::action::OrderRequest;
use palisade_core::status::ManualFenceState;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::MemberPresence;
use palisade_proto::{Incarnation, Time};

use crate::common::{Bench, HOST_C, START_MS, answer_all_orders, incarnation, peers};

fn submit(bench: &mut Bench, request: fn(String, String) -> OrderRequest) {
    bench.engine.handle_request(request("it hangs".to_owned(), "root".to_owned()), Time(bench.now)).unwrap();
    bench.process_actions();
}

pub(crate) fn fence_c(bench: &mut Bench) {
    submit(bench, |reason, ordered_by| OrderRequest::Fence {
        host: incarnation(HOST_C, 1).host,
        reason,
        ordered_by,
    });
}

/// Returns the state of the last manual fence or unfence of host c.
pub(crate) fn manual_fence_state(bench: &Bench) -> Option<ManualFenceState> {
    bench.engine.status(Time(bench.now)).hosts[2].manual_fence.clone().map(|last| last.state)
}

/// Returns a test bench in which an operator has just ordered host a to fence c. Also returns the peers b and
/// c.
fn after_fence_order() -> (Bench, Incarnation, Incarnation) {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    assert_eq!(manual_fence_state(&bench), None);
    fence_c(&mut bench);
    assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::Fencing));
    (bench, b, c)
}

/// Advances the clock by 3 s, while the BMCs acknowledge each order and report `power`.
fn run_with_reading(bench: &mut Bench, power: DeviceReading, members: &[Incarnation]) {
    for _ in 0..60 {
        for order in std::mem::take(&mut bench.device_orders) {
            let is_read = order.command == DeviceCommand::Read;
            let answer = if is_read { DeviceResponse::Reading(power) } else { DeviceResponse::Acknowledged };
            bench.answer_order(&order, answer);
        }
        bench.run_with_peers(50, members);
    }
}

#[test]
fn a_fence_is_shown_as_failed_until_an_unresponsive_bmc_reports_off() {
    let (mut bench, b, c) = after_fence_order();
    bench.run_with_peers(60_000, &[b, c]);
    assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::Failed));
    while !bench.is_dead(c) {
        assert!(bench.now < START_MS + 300_000);
        answer_all_orders(&mut bench, DeviceReading::Off);
        bench.run_with_peers(50, &[b]);
    }
    assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::Off));
    run_with_reading(&mut bench, DeviceReading::On, &[b]);
    assert_eq!(
        manual_fence_state(&bench),
        Some(ManualFenceState::Off),
        "the state is still reported after the fence has ended"
    );
}

#[test]
fn a_fence_that_ends_without_a_reading_is_not_shown_as_off() {
    let (mut bench, b, c) = after_fence_order();
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
    heartbeat.presence = MemberPresence::Left;
    bench.receive(heartbeat);
    bench.run_with_peers(100, &[b]);
    assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::Superseded));

    let (mut bench, ..) = after_fence_order();

    // The quorum is lost before the order has been written to the audit log.
    bench.disk_hangs = true;
    bench.advance(3_000);
    assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::GivenUp));
}

#[test]
fn an_unfence_is_shown_as_on_only_after_a_reading() {
    for (power, result) in
        [(DeviceReading::On, ManualFenceState::On), (DeviceReading::Off, ManualFenceState::PowerOnFailed)]
    {
        let [b, c] = peers();
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        run_with_reading(&mut bench, DeviceReading::Off, &[b]);
        assert!(
            bench.is_dead(c) && manual_fence_state(&bench).is_none(),
            "no operator has ordered that fence"
        );
        submit(&mut bench, |reason, ordered_by| OrderRequest::Unfence {
            host: incarnation(HOST_C, 1).host,
            reason,
            ordered_by,
        });
        assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::PoweringOn));
        for _ in 0..40 {
            run_with_reading(&mut bench, power, &[b]);
        }
        assert_eq!(manual_fence_state(&bench), Some(result));
    }
}

/// A host that has left the cluster may still hang in its shutdown, so an operator can fence it.
#[test]
fn the_fence_of_a_host_that_has_left_shows_its_result() {
    for (bmc_answers, result) in [(true, ManualFenceState::Off), (false, ManualFenceState::GivenUp)] {
        let [b, c] = peers();
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
        heartbeat.presence = MemberPresence::Left;
        bench.receive(heartbeat);
        bench.run_with_peers(2_000, &[b]);
        fence_c(&mut bench);
        assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::Fencing));
        if bmc_answers {
            run_with_reading(&mut bench, DeviceReading::Off, &[b]);
        } else {
            bench.run_with_peers(60_000, &[b]);
        }
        let fence = bench.engine.status(Time(bench.now)).hosts[2].manual_fence.clone().unwrap();
        assert_eq!((fence.state, fence.device_failures.contains("bmc-c")), (result, !bmc_answers));
    }
}
