//! Tests how an isolated host gets its access back.
//!
//! A lost host is *isolated* by a fence device that blocks its storage or its network. The members undo that
//! block once the isolated incarnation is dead, and admit the host again only after the device has confirmed
//! that the block is gone.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves.

use std::sync::Arc;

use palisade_core::action::DeviceOrder;
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::message::MemberPresence;
use palisade_proto::{Incarnation, Time};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster, peers,
    successful_fence_responses,
};
use crate::isolation::{BMC, SAN, after_losing_c};

/// Returns a test bench in which host a is the only member. The given host has a fence device that cuts its
/// network.
fn only_member(host: &str) -> Bench {
    let network_device = format!(
        "[[device]]\nname = \"net\"\nkind = \"agent\"\nfences = \"{host}\"\nagent = \"fence_net\"\n\
         options = {{ plug = 3 }}\nproof = \"network_cut\"\nlevel = 2\n[[workload]]"
    );
    let cluster = parse_cluster(&config_text(3, "", &[0]).replacen("[[workload]]", &network_device, 1));
    let mut saved = admitted_state();
    let me =
        Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me];
    Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS)
}

/// Advances the clock while these hosts ask to be admitted. `answer` is called for each new device order.
fn run_with_joining_hosts(
    bench: &mut Bench,
    ms: u64,
    hosts: &[Incarnation],
    mut answer: impl FnMut(&mut Bench, DeviceOrder),
) {
    let mut handled = bench.device_orders.len();
    for _ in 0..ms / 50 {
        bench.advance(50);
        for host in hosts {
            let mut heartbeat = bench.heartbeat_from(*host, bench.peer_seq() + 1, &[]);
            heartbeat.presence = MemberPresence::Joining;
            heartbeat.recently_heard = [bench.me()].into_iter().collect();
            bench.receive(heartbeat);
        }
        while let Some(order) = bench.device_orders.get(handled).copied() {
            handled += 1;
            answer(bench, order);
        }
    }
}

#[test]
fn an_unreachable_device_keeps_only_its_own_host_from_joining() {
    let b = incarnation(HOST_B, 2);
    let c = incarnation(HOST_C, 2);
    let mut bench = only_member("b");
    run_with_joining_hosts(&mut bench, 60_000, &[b, c], |bench, order| {
        let unreachable = Err(DeviceError::Unreachable { error: "no route".to_owned() });
        bench.engine.handle_device_answer(order.id, unreachable, Time(bench.now));
        bench.process_actions();
    });
    assert!(bench.engine.voters().contains(&c) && !bench.engine.voters().contains(&b));
}

/// An order to unblock a host could take effect late, and undo a later isolation. So the host is not admitted
/// while any such order has an unknown outcome, even one from an earlier attempt.
#[test]
fn a_host_is_not_admitted_until_an_unanswered_unblock_order_has_expired() {
    let c = incarnation(HOST_C, 2);
    let mut bench = only_member("c");
    let mut first_unblock_at = None;
    let mut order_count = 0;
    let mut became_voter_at = None;
    run_with_joining_hosts(&mut bench, 120_000, &[c], |bench, order| {
        order_count += 1;
        if order.command == DeviceCommand::On {
            first_unblock_at = first_unblock_at.or(Some(bench.now));
        }
        if order_count > 2 {
            let is_unblock_order = order.command == DeviceCommand::On;
            bench.answer_order(
                &order,
                if is_unblock_order {
                    DeviceResponse::Acknowledged
                } else {
                    DeviceResponse::Reading(DeviceReading::On)
                },
            );
        }
        if bench.engine.voters().contains(&c) {
            became_voter_at = became_voter_at.or(Some(bench.now));
        }
    });
    run_with_joining_hosts(&mut bench, 100, &[c], |_, _| {});
    assert!(bench.engine.voters().contains(&c));
    let first_unblock_at = first_unblock_at.unwrap();
    let became_voter_at = became_voter_at.unwrap_or(bench.now);

    // The order times out after 9 s, but may still take effect for three times as long after that.
    assert!(became_voter_at >= first_unblock_at + 36_000, "{} ms", became_voter_at - first_unblock_at);
}

/// The storage is unblocked once the isolated incarnation is dead, even if the quorum is lost at that moment.
#[test]
fn the_storage_of_a_dead_host_is_unblocked_despite_a_temporary_loss_of_quorum() {
    let [b, c] = peers();
    for lapse in [false, true] {
        let mut bench = after_losing_c("level = 2\nrace = true");
        bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
        for response in successful_fence_responses(DeviceReading::On) {
            let order = bench.last_order(BMC).unwrap();
            bench.answer_order(&order, response);
        }
        assert!(bench.is_dead(c));
        if lapse {
            bench.advance(1_500);
            assert!(!bench.engine.is_quorate(Time(bench.now)));
        }
        let first_new = bench.device_orders.len();
        bench.run_with_peers(60_000, &[b]);
        let is_unblock_order =
            |order: &DeviceOrder| order.device == SAN && order.command == DeviceCommand::On;
        assert!(bench.device_orders[first_new..].iter().any(is_unblock_order), "lapse {lapse}");
    }
}
