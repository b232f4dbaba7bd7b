//! What the status says about an operator's `fence` and `unfence`, which the commands follow.

use palisade_core::action::OrderRequest;
use palisade_core::status::ManualFenceState;
use palisade_ladder::DeviceReading;
use palisade_proto::message::MemberPresence;
use palisade_proto::{Incarnation, Time};

use crate::common::{BEGIN, Bench, answer_readings, life};

fn order(bench: &mut Bench, request: fn(String, String) -> OrderRequest) {
    bench.engine.handle_request(request("it hangs".to_owned(), "root".to_owned()), Time(bench.now)).unwrap();
    bench.drain();
}

pub(crate) fn fence_c(bench: &mut Bench) {
    order(bench, |reason, by| OrderRequest::Fence { host: life(2, 1).host, reason, ordered_by: by });
}

/// Of host c.
pub(crate) fn state(bench: &Bench) -> Option<ManualFenceState> {
    bench.engine.status(Time(bench.now)).hosts[2].manual_fence.clone().map(|last| last.state)
}

/// An operator at a has just ordered the fence of the member c.
fn fencing() -> (Bench, Incarnation, Incarnation) {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    assert_eq!(state(&bench), None);
    fence_c(&mut bench);
    assert_eq!(state(&bench), Some(ManualFenceState::Fencing));
    (bench, b, c)
}

/// For 3 s, each order is acknowledged and each reading is this one.
fn bmc_reads(bench: &mut Bench, power: DeviceReading, members: &[Incarnation]) {
    for _ in 0..60 {
        for order in std::mem::take(&mut bench.orders) {
            let is_read = order.command == palisade_ladder::DeviceCommand::Read;
            let answer = if is_read {
                palisade_ladder::DeviceResponse::Reading(power)
            } else {
                palisade_ladder::DeviceResponse::Acknowledged
            };
            bench.answer(&order, answer);
        }
        bench.live(50, members);
    }
}

#[test]
fn a_fence_whose_bmc_is_silent_has_failed_until_the_bmc_reads_off() {
    let (mut bench, b, c) = fencing();
    bench.live(60_000, &[b, c]);
    assert_eq!(state(&bench), Some(ManualFenceState::Failed));
    while !bench.is_dead(c) {
        assert!(bench.now < BEGIN + 300_000);
        answer_readings(&mut bench, DeviceReading::Off);
        bench.live(50, &[b]);
    }
    assert_eq!(state(&bench), Some(ManualFenceState::Off));
    bmc_reads(&mut bench, DeviceReading::On, &[b]);
    assert_eq!(state(&bench), Some(ManualFenceState::Off), "also after the fence has ended");
}

#[test]
fn a_fence_that_ends_without_a_reading_does_not_say_off() {
    let (mut bench, b, c) = fencing();
    let mut word = bench.word(c, bench.now * 1000 + 1, &[]);
    word.presence = MemberPresence::Left;
    bench.hear(word);
    bench.live(100, &[b]);
    assert_eq!(state(&bench), Some(ManualFenceState::Superseded));

    let (mut bench, ..) = fencing();
    // The quorum is lost before the order is on the disk.
    bench.disk_hangs = true;
    bench.wait(3_000);
    assert_eq!(state(&bench), Some(ManualFenceState::GivenUp));
}

#[test]
fn an_unfence_says_on_only_after_a_reading() {
    for (power, result) in
        [(DeviceReading::On, ManualFenceState::On), (DeviceReading::Off, ManualFenceState::PowerOnFailed)]
    {
        let (b, c) = (life(1, 1), life(2, 1));
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        bmc_reads(&mut bench, DeviceReading::Off, &[b]);
        assert!(bench.is_dead(c) && state(&bench).is_none(), "no operator has ordered that fence");
        order(&mut bench, |reason, by| OrderRequest::Unfence {
            host: life(2, 1).host,
            reason,
            ordered_by: by,
        });
        assert_eq!(state(&bench), Some(ManualFenceState::PoweringOn));
        (0..40).for_each(|_| bmc_reads(&mut bench, power, &[b]));
        assert_eq!(state(&bench), Some(result));
    }
}

/// Such a host may hang in its shutdown.
#[test]
fn the_fence_of_a_host_that_has_left_has_a_result_of_its_own() {
    for (answers, result) in [(true, ManualFenceState::Off), (false, ManualFenceState::GivenUp)] {
        let (b, c) = (life(1, 1), life(2, 1));
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.live(2_500, &[b, c]);
        let mut word = bench.word(c, bench.now * 1000 + 1, &[]);
        word.presence = MemberPresence::Left;
        bench.hear(word);
        bench.live(2_000, &[b]);
        fence_c(&mut bench);
        assert_eq!(state(&bench), Some(ManualFenceState::Fencing));
        if answers {
            bmc_reads(&mut bench, DeviceReading::Off, &[b]);
        } else {
            bench.live(60_000, &[b]);
        }
        let fence = bench.engine.status(Time(bench.now)).hosts[2].manual_fence.clone().unwrap();
        assert_eq!((fence.state, fence.device_failures.contains("bmc-c")), (result, !answers));
    }
}
