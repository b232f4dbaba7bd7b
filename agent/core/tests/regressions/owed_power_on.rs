//! A host that an order has switched off gets its power back (PROTOCOL, "Power" and counterexample 69).

use std::collections::BTreeSet;

use palisade_core::action::{EngineAction, OrderRequest, RequestRefusedError};
use palisade_core::owed_power_on;
use palisade_core::persisted::StateFileContent;
use palisade_core::record::Event;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::message::{MemberPresence, VoteGrant};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WitnessVerdict};

use crate::common::{Bench, WITNESS, life};
use crate::orders_under_way::{live, ordered_off};
use crate::without_quorum::live_with_witness;

pub(crate) fn fence(bench: &mut Bench, host: HostId) -> Result<String, RequestRefusedError> {
    let request = OrderRequest::Fence { host, reason: "hangs".to_owned(), ordered_by: "root".to_owned() };
    let answer = bench.engine.handle_request(request, Time(bench.now));
    bench.drain();
    answer
}

fn leaves(bench: &mut Bench, who: Incarnation, says: impl Fn(&mut Heartbeat)) {
    let mut word = bench.word(who, bench.now * 1000 + 1, &[]);
    (word.presence, word.max_wire_version) = (MemberPresence::Left, HEARTBEAT_VERSION);
    says(&mut word);
    bench.hear(word);
}

/// What a boot of this host would find in its journal.
fn owed_by_the_journal(bench: &Bench) -> Vec<u8> {
    let mut owed = BTreeSet::new();
    for (_, action) in &bench.done {
        if let EngineAction::Record { event, .. } = action {
            owed_power_on::apply_record(&mut owed, event, &bench.cluster);
        }
    }
    owed.into_iter().map(HostId::number).collect()
}

/// The BMC answers nothing while it switches, so the host's own word is the first proof.
#[test]
pub(crate) fn ce69_a_host_that_leaves_before_it_goes_off_is_powered_on() {
    let (mut bench, b, c) = ordered_off();
    leaves(&mut bench, c, |_| ());
    for order in std::mem::take(&mut bench.orders) {
        bench.engine.handle_device_answer(
            order.id,
            Err(DeviceError::NoAnswer { waited_ms: 3_000 }),
            Time(bench.now),
        );
    }
    assert!(bench.is_dead(c) && bench.ons().is_empty());
    live(&mut bench, 4_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons(), [2]);
    live(&mut bench, 35_000, &[b], DeviceReading::On, |_| ());
    assert_eq!(bench.engine.status(Time(bench.now)).host_named("c").unwrap().describe_state(), "rebooting");
    // A technician switches it off again.
    live(&mut bench, 60_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.ons(), owed_by_the_journal(&bench)), (vec![2], vec![]));
}

/// The BMC reads `off` before the order, and a heartbeat of the host arrives after it. Only a current one shows that the reading was wrong.
#[test]
fn a_host_that_answers_after_a_reading_of_off_is_powered_on() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (is_current, presence, is_owed) in [
        (true, MemberPresence::Admitted, true),
        (false, MemberPresence::Admitted, false),
        (false, MemberPresence::Left, false),
    ] {
        let mut bench = Bench::new(3, "", &[b, c]);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        let delayed = bench.word(c, bench.now * 1000 + 1, &[b, c]);
        while bench.offs().is_empty() {
            bench.live(50, &[b]);
            if let Some(at) = bench.orders.iter().position(|order| order.command == DeviceCommand::Read) {
                let order = bench.orders.remove(at);
                bench.answer(&order, DeviceResponse::Reading(DeviceReading::Off));
            }
        }
        let mut of_b = bench.word(b, bench.now * 1000 + 1, &[b, c]);
        of_b.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
        bench.hear(of_b);
        let word = if is_current { bench.word(c, bench.now * 1000 + 1, &[b, c]) } else { delayed };
        bench.hear(Heartbeat { presence, max_wire_version: HEARTBEAT_VERSION, ..word });
        live(&mut bench, 120_000, &[b], DeviceReading::Off, |_| ());
        assert_eq!(!bench.ons().is_empty(), is_owed, "current: {is_current}, {presence:?}");
    }
}

/// Host a of three, which has just powered c off and on again.
fn powered_on_again() -> (Bench, Incarnation, Incarnation) {
    let (mut bench, b, c) = ordered_off();
    while bench.ons().is_empty() {
        live(&mut bench, 50, &[b], DeviceReading::Off, |_| ());
    }
    live(&mut bench, 2_000, &[b], DeviceReading::On, |_| ());
    (bench, b, c)
}

/// A technician pulls its cords, and plugs them in again.
#[test]
fn a_host_that_is_found_off_long_after_the_order_stays_off() {
    let (mut bench, b, _) = powered_on_again();
    live(&mut bench, 70_000, &[b], DeviceReading::Unknown, |_| ());
    live(&mut bench, 10_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons(), [2]);
}

#[test]
fn a_host_that_is_confirmed_off_right_after_its_fence_stays_off() {
    let (mut bench, b, c) = powered_on_again();
    bench.confirm_with(c.host.number(), Ok(None)).unwrap();
    live(&mut bench, 70_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons(), [2]);
}

#[test]
fn an_order_that_takes_effect_again_after_the_power_is_back_is_undone_once() {
    let (mut bench, b, _) = powered_on_again();
    let end = bench.now + 35_000;
    while bench.ons() == [2] && bench.now < end {
        live(&mut bench, 50, &[b], DeviceReading::Off, |_| ());
    }
    live(&mut bench, 2_000, &[b], DeviceReading::On, |_| ());
    // No order can take effect any more, so a person has switched it off.
    live(&mut bench, 60_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons(), [2, 2]);
}

#[test]
pub(crate) fn ce69_the_power_is_still_owed_after_a_restart_of_the_agent_or_the_host() {
    let (mut bench, b, c) = ordered_off();
    leaves(&mut bench, c, |_| ());
    live(&mut bench, 300, &[b], DeviceReading::On, |_| ());
    assert_eq!(owed_by_the_journal(&bench), [2]);
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
    live(&mut bench, 5_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons(), [2]);
}

#[test]
pub(crate) fn ce69_the_other_members_take_over_what_a_dead_one_owed() {
    let (mut bench, b, c) = ordered_off();
    assert_eq!(bench.last_heartbeat().pending_power_offs.power_on_owed_mask, 0b100);

    let d = life(3, 1);
    bench = Bench::new(4, "", &[b, c, d]);
    live(&mut bench, 2_500, &[b, c, d], DeviceReading::On, |_| ());
    live(&mut bench, 3_000, &[b, d], DeviceReading::Off, |word| {
        word.dead = [c].into_iter().collect();
        word.pending_power_offs.power_on_owed_mask = if word.from == b { 0b100 } else { 0 };
    });
    assert!(bench.ons().is_empty());
    leaves(&mut bench, b, |word| word.pending_power_offs.power_on_owed_mask = 0b100);
    live(&mut bench, 3_000, &[d], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons(), [2]);
}

#[test]
fn only_an_operators_word_cancels_the_debt_of_another_member() {
    for (confirmed, speaks, ons) in [(0, HEARTBEAT_VERSION, 1), (0b100, HEARTBEAT_VERSION, 0), (0, 12, 0)] {
        let (mut bench, b, c) = ordered_off();
        live(&mut bench, 40_000, &[b], DeviceReading::Unknown, |word| {
            (word.dead, word.pending_power_offs.confirmed_off_mask, word.max_wire_version) =
                ([c].into_iter().collect(), confirmed, speaks);
        });
        assert_eq!(bench.ons().len(), ons, "{confirmed} in version {speaks}");
    }
}

#[test]
fn a_host_that_outlives_the_order_is_owed_nothing() {
    let (mut bench, b, c) = ordered_off();
    live(&mut bench, 35_000, &[b, c], DeviceReading::On, |_| ());
    leaves(&mut bench, c, |_| ());
    live(&mut bench, 35_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.ons(), owed_by_the_journal(&bench)), (vec![], vec![]));
}

/// The witness is down, so the quorum ends with the power of b.
#[test]
pub(crate) fn ce71_the_readings_after_an_order_need_no_quorum() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    live(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    fence(&mut bench, b.host).unwrap();
    live(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    live(&mut bench, 1_200, &[], DeviceReading::On, |_| ());
    assert!(!bench.engine.is_quorate(Time(bench.now)));
    live(&mut bench, 2_000, &[], DeviceReading::Off, |_| ());
    assert!(
        bench.is_dead(b) && bench.engine.is_quorate(Time(bench.now)) && !bench.engine.has_fenced_itself()
    );
    assert_eq!((bench.offs(), bench.ons()), (vec![1], vec![1]));
}

/// SAFE-2: only the readings go on.
#[test]
fn no_second_order_is_sent_without_a_quorum() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    live(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    fence(&mut bench, b.host).unwrap();
    live(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    live(&mut bench, 90_000, &[], DeviceReading::On, |_| ());
    assert_eq!(bench.offs(), [1]);
}

/// SAFE-2: the agent restarts before it has its proof, and has no quorum for another order.
#[test]
fn power_is_given_back_without_a_quorum() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    live(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    fence(&mut bench, b.host).unwrap();
    live(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
    live_with_witness(&mut bench, 35_000, WitnessVerdict::ConflictingView);
    assert_eq!((bench.offs(), bench.ons()), (vec![], vec![1]));
}

fn after_a_leave() -> (Bench, Incarnation, Incarnation) {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    leaves(&mut bench, c, |_| ());
    live(&mut bench, 3_000, &[b], DeviceReading::On, |_| ());
    (bench, b, c)
}

#[test]
fn an_operator_switches_a_host_off_and_on_that_hangs_in_its_shutdown() {
    let (mut bench, b, c) = after_a_leave();
    fence(&mut bench, c.host).unwrap();
    live(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    live(&mut bench, 1_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.offs(), bench.ons()), (vec![2], vec![2]));
    assert_eq!(
        bench.recorded(|event| matches!(event, Event::Dead(dead) if dead.proof_kind == "power_off")),
        1
    );
    assert!(bench.saved.fence_times.is_empty(), "it spends no budget");
}

#[test]
fn such_a_fence_does_not_strike_when_the_bmc_is_repaired() {
    let (mut bench, b, c) = after_a_leave();
    fence(&mut bench, c.host).unwrap();
    for _ in 0..600 {
        for order in std::mem::take(&mut bench.orders) {
            let answer = match order.command {
                DeviceCommand::Read => Ok(DeviceResponse::Reading(DeviceReading::On)),
                _ => Err(DeviceError::Refused { code: "0xc0".to_owned() }),
            };
            bench.engine.handle_device_answer(order.id, answer, Time(bench.now));
        }
        bench.live(50, &[b]);
    }
    assert_eq!(bench.recorded(|event| matches!(event, Event::FenceFailed(_))), 1);
    let sent = bench.offs().len();
    live(&mut bench, 70_000, &[b], DeviceReading::On, |_| ());
    assert_eq!((bench.offs().len(), bench.ons()), (sent, vec![]));
}

/// Its BMC is too slow for the look before an ordinary fence.
#[test]
fn such_a_fence_powers_on_no_host_that_was_off() {
    let (mut bench, b, c) = after_a_leave();
    fence(&mut bench, c.host).unwrap();
    bench.live(1_000, &[b]);
    live(&mut bench, 40_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.ons(), owed_by_the_journal(&bench)), (vec![], vec![]));
    assert_eq!(
        bench.recorded(|event| matches!(event, Event::Dead(dead) if dead.proof_kind == "power_off")),
        1
    );
}

/// The host has left, and its BMC answers nothing any more.
#[test]
fn a_confirmation_here_or_elsewhere_ends_the_debt_to_a_dead_host() {
    for is_here in [true, false] {
        let (mut bench, b, c) = ordered_off();
        leaves(&mut bench, c, |_| ());
        bench.live(40_000, &[b]);
        match is_here {
            true => drop(bench.confirm(2).unwrap()),
            false => live(&mut bench, 50, &[b], DeviceReading::Unknown, |word| {
                word.pending_power_offs.confirmed_off_mask = 0b100
            }),
        }
        let sent = bench.ons().len();
        bench.orders.clear();
        live(&mut bench, 70_000, &[b], DeviceReading::Off, |_| ());
        assert_eq!((bench.ons().len(), owed_by_the_journal(&bench)), (sent, vec![]));
        assert_eq!(bench.confirm(2), Err(RequestRefusedError::NotInElectorate));
    }
}

#[test]
fn each_new_debt_of_another_member_can_be_ended_by_a_confirmation() {
    let (mut bench, b, _) = after_a_leave();
    for _ in 0..2 {
        live(&mut bench, 500, &[b], DeviceReading::Off, |word| {
            word.pending_power_offs.power_on_owed_mask = 0b100
        });
        assert_eq!(bench.last_heartbeat().pending_power_offs.confirmed_off_mask, 0);
        bench.confirm(2).unwrap();
        live(&mut bench, 500, &[b], DeviceReading::Off, |_| ());
        assert_eq!(bench.last_heartbeat().pending_power_offs.confirmed_off_mask, 0b100);
    }
}

/// Host c and its BMC are silent, and another member has a proof by its watchdog.
#[test]
fn a_debt_for_an_order_that_may_never_have_arrived_ends_with_an_alarm() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    bench.live(5_000, &[b]);
    let mut word = bench.word(b, bench.now * 1000 + 1, &[]);
    (word.dead, word.max_wire_version) = ([c].into_iter().collect(), HEARTBEAT_VERSION);
    bench.hear(word);
    bench.live(100_000, &[b]);
    assert!(!bench.ons().is_empty() && !bench.has_alarm("power it on"));
    bench.live(960_000, &[b]);
    assert!(bench.has_alarm("c stays off") && owed_by_the_journal(&bench).is_empty());
}

/// SAFE-2: the other three may have confirmed that b is off.
#[test]
fn a_host_that_is_cut_off_from_a_majority_powers_no_host_on() {
    let [b, c, d, e] = [1, 2, 3, 4].map(|host| life(host, 1));
    let mut bench = Bench::new(5, "", &[b, c, d, e]);
    live(&mut bench, 2_500, &[b, c, d, e], DeviceReading::On, |_| ());
    live(&mut bench, 1_500, &[c, d, e], DeviceReading::On, |_| ());
    live(&mut bench, 60_000, &[], DeviceReading::Unknown, |_| ());
    assert_eq!((bench.offs(), bench.ons()), (vec![1], vec![]));
}
