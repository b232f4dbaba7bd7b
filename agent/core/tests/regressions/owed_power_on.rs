//! Tests that a host that was powered off by a fence is powered on again, even if the fence never finishes.
//!
//! A host that orders a power-off must later power the target on again. Until then, the power-on is *owed*.
//! Owed power-ons are saved, and announced in heartbeats so that other members can take them over. A host
//! that a person has switched off is not powered on, because that person may be working on it.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A *reading* is a BMC's answer to
//! a query of the power state. A prefix such as `ce69` gives the number of a counterexample in
//! `witness/proto/PROTOCOL.md`.
//!
//! Tags such as SAFE-2 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::collections::BTreeSet;

use palisade_core::action::{EngineAction, OrderRequest, RequestRefusedError};
use palisade_core::owed_power_on;
use palisade_core::persisted::StateFileContent;
use palisade_core::record::Event;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::message::MemberPresence;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WitnessVerdict};

use crate::common::{Bench, HOST_B, HOST_C, HOST_D, WITNESS, incarnation, peers};
use crate::pending_power_offs::{after_ordering_c_off, run_with_bmcs};
use crate::without_quorum::run_with_witness;

pub(crate) fn order_fence(bench: &mut Bench, host: HostId) -> Result<String, RequestRefusedError> {
    let request = OrderRequest::Fence { host, reason: "hangs".to_owned(), ordered_by: "root".to_owned() };
    let answer = bench.engine.handle_request(request, Time(bench.now));
    bench.process_actions();
    answer
}

fn receive_leave(bench: &mut Bench, member: Incarnation, change: impl Fn(&mut Heartbeat)) {
    let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq() + 1, &[]);
    heartbeat.presence = MemberPresence::Left;
    heartbeat.max_wire_version = HEARTBEAT_VERSION;
    change(&mut heartbeat);
    bench.receive(heartbeat);
}

/// Returns the hosts to which this host would owe a power-on after a reboot, according to its journal (the
/// audit log).
fn owed_power_ons_in_journal(bench: &Bench) -> Vec<u8> {
    let mut owed = BTreeSet::new();
    for (_, action) in &bench.actions {
        if let EngineAction::Record { event, .. } = action {
            owed_power_on::apply_record(&mut owed, event, &bench.cluster);
        }
    }
    owed.into_iter().map(HostId::number).collect()
}

/// The BMC does not answer while it switches the power off. Host c is therefore proven dead by its own
/// announcement that it has left, and not by the fence.
#[test]
pub(crate) fn ce69_a_host_that_leaves_before_it_goes_off_is_powered_on() {
    let (mut bench, b, c) = after_ordering_c_off();
    receive_leave(&mut bench, c, |_| ());
    for order in std::mem::take(&mut bench.device_orders) {
        bench.engine.handle_device_answer(
            order.id,
            Err(DeviceError::NoAnswer { waited_ms: 3_000 }),
            Time(bench.now),
        );
    }
    assert!(bench.is_dead(c) && bench.hosts_ordered_on().is_empty());
    run_with_bmcs(&mut bench, 4_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
    run_with_bmcs(&mut bench, 35_000, &[b], DeviceReading::On, |_| ());
    assert_eq!(bench.engine.status(Time(bench.now)).host_named("c").unwrap().describe_state(), "rebooting");

    // A technician switches it off again.
    run_with_bmcs(&mut bench, 60_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.hosts_ordered_on(), owed_power_ons_in_journal(&bench)), (vec![2], vec![]));
}

/// The BMC reports `off` before the power-off is sent, but a heartbeat of the host arrives afterwards. A
/// recent heartbeat shows that the host was still on, so the fence has cut the power and must restore it. A
/// delayed heartbeat may predate the reading, so the host stays off.
#[test]
fn a_host_that_was_wrongly_reported_off_before_its_fence_is_powered_on() {
    let [b, c] = peers();
    for (is_current, presence, is_owed) in [
        (true, MemberPresence::Admitted, true),
        (false, MemberPresence::Admitted, false),
        (false, MemberPresence::Left, false),
    ] {
        let mut bench = Bench::new(3, "", &[b, c]);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        let delayed = bench.heartbeat_from(c, bench.peer_seq() + 1, &[b, c]);
        while bench.hosts_ordered_off().is_empty() {
            bench.run_with_peers(50, &[b]);
            if let Some(index) =
                bench.device_orders.iter().position(|order| order.command == DeviceCommand::Read)
            {
                let order = bench.device_orders.remove(index);
                bench.answer_order(&order, DeviceResponse::Reading(DeviceReading::Off));
            }
        }
        let mut from_b = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
        from_b.grants = [bench.peer_vote()].into_iter().collect();
        bench.receive(from_b);
        let heartbeat =
            if is_current { bench.heartbeat_from(c, bench.peer_seq() + 1, &[b, c]) } else { delayed };
        bench.receive(Heartbeat { presence, max_wire_version: HEARTBEAT_VERSION, ..heartbeat });
        run_with_bmcs(&mut bench, 120_000, &[b], DeviceReading::Off, |_| ());
        assert_eq!(!bench.hosts_ordered_on().is_empty(), is_owed, "current: {is_current}, {presence:?}");
    }
}

/// Returns a test bench in which host a has just powered c off and on again. Also returns the peers b and c.
fn powered_on_again() -> (Bench, Incarnation, Incarnation) {
    let (mut bench, b, c) = after_ordering_c_off();
    while bench.hosts_ordered_on().is_empty() {
        run_with_bmcs(&mut bench, 50, &[b], DeviceReading::Off, |_| ());
    }
    run_with_bmcs(&mut bench, 2_000, &[b], DeviceReading::On, |_| ());
    (bench, b, c)
}

/// A technician has pulled the host's power cords, and plugged them in again.
#[test]
fn a_host_that_is_found_off_long_after_its_fence_stays_off() {
    let (mut bench, b, _) = powered_on_again();
    run_with_bmcs(&mut bench, 70_000, &[b], DeviceReading::Unknown, |_| ());
    run_with_bmcs(&mut bench, 10_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
}

#[test]
fn a_host_that_is_confirmed_off_right_after_its_fence_stays_off() {
    let (mut bench, b, c) = powered_on_again();
    bench.confirm_off_with_statement(c.host.number(), Ok(None)).unwrap();
    run_with_bmcs(&mut bench, 70_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
}

#[test]
fn a_host_is_powered_on_again_if_the_power_off_takes_effect_twice() {
    let (mut bench, b, _) = powered_on_again();
    let end = bench.now + 35_000;
    while bench.hosts_ordered_on() == [HOST_C] && bench.now < end {
        run_with_bmcs(&mut bench, 50, &[b], DeviceReading::Off, |_| ());
    }
    run_with_bmcs(&mut bench, 2_000, &[b], DeviceReading::On, |_| ());

    // No order can take effect any more, so a person must have switched the host off.
    run_with_bmcs(&mut bench, 60_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on(), [HOST_C, HOST_C]);
}

#[test]
pub(crate) fn ce69_an_owed_power_on_survives_a_restart_of_the_agent_or_the_host() {
    let (mut bench, b, c) = after_ordering_c_off();
    receive_leave(&mut bench, c, |_| ());
    run_with_bmcs(&mut bench, 300, &[b], DeviceReading::On, |_| ());
    assert_eq!(owed_power_ons_in_journal(&bench), [2]);
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
    run_with_bmcs(&mut bench, 5_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
}

#[test]
pub(crate) fn ce69_the_other_members_take_over_the_owed_power_ons_of_a_dead_member() {
    let (mut bench, b, c) = after_ordering_c_off();
    assert_eq!(bench.last_heartbeat().pending_power_offs.power_on_owed_mask, 0b100);

    let d = incarnation(HOST_D, 1);
    bench = Bench::new(4, "", &[b, c, d]);
    run_with_bmcs(&mut bench, 2_500, &[b, c, d], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 3_000, &[b, d], DeviceReading::Off, |heartbeat| {
        heartbeat.dead = [c].into_iter().collect();
        heartbeat.pending_power_offs.power_on_owed_mask = if heartbeat.from == b { 0b100 } else { 0 };
    });
    assert!(bench.hosts_ordered_on().is_empty());
    receive_leave(&mut bench, b, |heartbeat| heartbeat.pending_power_offs.power_on_owed_mask = 0b100);
    run_with_bmcs(&mut bench, 3_000, &[d], DeviceReading::Off, |_| ());
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
}

/// Host b reports that c is dead. Host a still powers c on, unless b also reports that an operator has
/// confirmed c to be off, or b runs a release that is too old to report that.
#[test]
fn a_peer_cancels_an_owed_power_on_by_reporting_the_host_as_confirmed_off() {
    for (confirmed_off_mask, wire_version, expected_power_ons) in
        [(0, HEARTBEAT_VERSION, 1), (0b100, HEARTBEAT_VERSION, 0), (0, 12, 0)]
    {
        let (mut bench, b, c) = after_ordering_c_off();
        run_with_bmcs(&mut bench, 40_000, &[b], DeviceReading::Unknown, |heartbeat| {
            heartbeat.dead = [c].into_iter().collect();
            heartbeat.pending_power_offs.confirmed_off_mask = confirmed_off_mask;
            heartbeat.max_wire_version = wire_version;
        });
        assert_eq!(
            bench.hosts_ordered_on().len(),
            expected_power_ons,
            "{confirmed_off_mask} in version {wire_version}"
        );
    }
}

#[test]
fn no_power_on_is_owed_to_a_host_that_survives_its_power_off() {
    let (mut bench, b, c) = after_ordering_c_off();
    run_with_bmcs(&mut bench, 35_000, &[b, c], DeviceReading::On, |_| ());
    receive_leave(&mut bench, c, |_| ());
    run_with_bmcs(&mut bench, 35_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.hosts_ordered_on(), owed_power_ons_in_journal(&bench)), (vec![], vec![]));
}

/// The witness (the tie-breaker on a third machine) is down, so the quorum ends when b loses its power.
#[test]
pub(crate) fn ce71_verifying_a_power_off_needs_no_quorum() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    run_with_bmcs(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    order_fence(&mut bench, b.host).unwrap();
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 1_200, &[], DeviceReading::On, |_| ());
    assert!(!bench.engine.is_quorate(Time(bench.now)));
    run_with_bmcs(&mut bench, 2_000, &[], DeviceReading::Off, |_| ());
    assert!(
        bench.is_dead(b) && bench.engine.is_quorate(Time(bench.now)) && !bench.engine.has_fenced_itself()
    );
    assert_eq!((bench.hosts_ordered_off(), bench.hosts_ordered_on()), (vec![1], vec![1]));
}

/// Without a quorum, the engine keeps querying the power state, but does not repeat the power-off (SAFE-2).
#[test]
fn a_power_off_is_not_repeated_without_a_quorum() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    run_with_bmcs(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    order_fence(&mut bench, b.host).unwrap();
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 90_000, &[], DeviceReading::On, |_| ());
    assert_eq!(bench.hosts_ordered_off(), [HOST_B]);
}

/// The agent restarts before it has verified the power-off, and has no quorum afterwards. Only a power-off
/// needs a quorum, so the agent still powers b on (SAFE-2).
#[test]
fn a_host_is_powered_on_again_without_a_quorum() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    run_with_bmcs(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    order_fence(&mut bench, b.host).unwrap();
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
    run_with_witness(&mut bench, 35_000, WitnessVerdict::ConflictingView);
    assert_eq!((bench.hosts_ordered_off(), bench.hosts_ordered_on()), (vec![], vec![1]));
}

fn after_c_has_left() -> (Bench, Incarnation, Incarnation) {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    receive_leave(&mut bench, c, |_| ());
    run_with_bmcs(&mut bench, 3_000, &[b], DeviceReading::On, |_| ());
    (bench, b, c)
}

#[test]
fn an_operator_can_power_cycle_a_host_that_hangs_in_its_shutdown() {
    let (mut bench, b, c) = after_c_has_left();
    order_fence(&mut bench, c.host).unwrap();
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 1_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.hosts_ordered_off(), bench.hosts_ordered_on()), (vec![2], vec![2]));
    assert_eq!(
        bench.count_events(|event| matches!(event, Event::Dead(dead) if dead.proof_kind == "power_off")),
        1
    );
    assert!(
        bench.saved.fence_times.is_empty(),
        "an operator's power cycle does not count towards the budget"
    );
}

#[test]
fn the_failed_fence_of_a_host_that_has_left_is_not_retried_when_the_bmc_recovers() {
    let (mut bench, b, c) = after_c_has_left();
    order_fence(&mut bench, c.host).unwrap();
    for _ in 0..600 {
        for order in std::mem::take(&mut bench.device_orders) {
            let answer = match order.command {
                DeviceCommand::Read => Ok(DeviceResponse::Reading(DeviceReading::On)),
                _ => Err(DeviceError::Refused { code: "0xc0".to_owned() }),
            };
            bench.engine.handle_device_answer(order.id, answer, Time(bench.now));
        }
        bench.run_with_peers(50, &[b]);
    }
    assert_eq!(bench.count_events(|event| matches!(event, Event::FenceFailed(_))), 1);
    let order_count = bench.hosts_ordered_off().len();
    run_with_bmcs(&mut bench, 70_000, &[b], DeviceReading::On, |_| ());
    assert_eq!((bench.hosts_ordered_off().len(), bench.hosts_ordered_on()), (order_count, vec![]));
}

/// Host c is already off, but its BMC answers the first power query later than an ordinary fence would wait.
#[test]
fn the_fence_of_a_host_that_has_left_does_not_power_it_on_if_it_was_off() {
    let (mut bench, b, c) = after_c_has_left();
    order_fence(&mut bench, c.host).unwrap();
    bench.run_with_peers(1_000, &[b]);
    run_with_bmcs(&mut bench, 40_000, &[b], DeviceReading::Off, |_| ());
    assert_eq!((bench.hosts_ordered_on(), owed_power_ons_in_journal(&bench)), (vec![], vec![]));
    assert_eq!(
        bench.count_events(|event| matches!(event, Event::Dead(dead) if dead.proof_kind == "power_off")),
        1
    );
}

/// Host c has left, and its BMC no longer answers. An operator then confirms that c is off.
#[test]
fn confirming_a_dead_host_off_on_any_member_cancels_its_owed_power_on() {
    for is_here in [true, false] {
        let (mut bench, b, c) = after_ordering_c_off();
        receive_leave(&mut bench, c, |_| ());
        bench.run_with_peers(40_000, &[b]);
        if is_here {
            bench.confirm_off(HOST_C).unwrap();
        } else {
            run_with_bmcs(&mut bench, 50, &[b], DeviceReading::Unknown, |heartbeat| {
                heartbeat.pending_power_offs.confirmed_off_mask = 0b100
            });
        }
        let order_count = bench.hosts_ordered_on().len();
        bench.device_orders.clear();
        run_with_bmcs(&mut bench, 70_000, &[b], DeviceReading::Off, |_| ());
        assert_eq!(
            (bench.hosts_ordered_on().len(), owed_power_ons_in_journal(&bench)),
            (order_count, vec![])
        );
        assert_eq!(bench.confirm_off(HOST_C), Err(RequestRefusedError::NotInElectorate));
    }
}

#[test]
fn a_host_can_be_confirmed_off_each_time_a_peer_owes_it_a_power_on() {
    let (mut bench, b, _) = after_c_has_left();
    for _ in 0..2 {
        run_with_bmcs(&mut bench, 500, &[b], DeviceReading::Off, |heartbeat| {
            heartbeat.pending_power_offs.power_on_owed_mask = 0b100
        });
        assert_eq!(bench.last_heartbeat().pending_power_offs.confirmed_off_mask, 0);
        bench.confirm_off(HOST_C).unwrap();
        run_with_bmcs(&mut bench, 500, &[b], DeviceReading::Off, |_| ());
        assert_eq!(bench.last_heartbeat().pending_power_offs.confirmed_off_mask, 0b100);
    }
}

/// Host c and its BMC are silent, and another member has proven c dead by its watchdog.
#[test]
fn an_owed_power_on_is_abandoned_with_an_alarm_if_the_bmc_never_answers() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    bench.run_with_peers(5_000, &[b]);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[]);
    heartbeat.dead = [c].into_iter().collect();
    heartbeat.max_wire_version = HEARTBEAT_VERSION;
    bench.receive(heartbeat);
    bench.run_with_peers(100_000, &[b]);
    assert!(!bench.hosts_ordered_on().is_empty() && !bench.has_alarm("power it on"));
    bench.run_with_peers(960_000, &[b]);
    assert!(bench.has_alarm("c stays off") && owed_power_ons_in_journal(&bench).is_empty());
}

/// An operator may have told the other three hosts that b is off, in which case b must stay off. Host a is
/// cut off from them, and cannot know that (SAFE-2).
#[test]
fn a_host_that_is_cut_off_from_a_majority_powers_no_host_on() {
    let [b, c, d, e] = [1, 2, 3, 4].map(|host| incarnation(host, 1));
    let mut bench = Bench::new(5, "", &[b, c, d, e]);
    run_with_bmcs(&mut bench, 2_500, &[b, c, d, e], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 1_500, &[c, d, e], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 60_000, &[], DeviceReading::Unknown, |_| ());
    assert_eq!((bench.hosts_ordered_off(), bench.hosts_ordered_on()), (vec![1], vec![]));
}
