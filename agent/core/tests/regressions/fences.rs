//! Tests which hosts are fenced and when, and what happens to a power-off order that waits for the disk.
//!
//! The *coordinator* fences the members that drop out of its *view*, the set of members that can all reach
//! each other. A fence first reads the power state, and then writes its intent to the audit log on disk
//! before it sends the order. The engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-2, or the test prefix `safe_2`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{OrderRequest, RequestRefusedError, VerifiedStatement};
use palisade_core::record::{self, Event, WithheldReason};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::Time;
use palisade_proto::message::{IncarnationSet, MemberPresence};

use crate::common::{Bench, HOST_B, HOST_C, HOST_D, HOST_E, WITNESS, incarnation, peers};

/// The driver of a fence device may resend an order, and each transmission needs a quorum (SAFE-2). So the
/// deadline of a pending order is extended only as long as this host keeps its quorum.
#[test]
fn safe_2_a_pending_power_off_is_valid_only_as_long_as_the_quorum() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    let read_order = *bench.device_orders.last().expect("the fence begins with a power reading");
    assert_eq!(
        (read_order.command, read_order.send_until),
        (DeviceCommand::Read, None),
        "a power reading needs no quorum"
    );
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
    let power_off = *bench.device_orders.last().unwrap();
    assert_eq!(power_off.command, DeviceCommand::Off);
    assert!(power_off.send_until.is_some() && power_off.send_until == bench.engine.quorum_until());
    bench.run_with_peers(500, &[b]);
    assert!(
        bench.engine.order_valid_until(power_off.id) > power_off.send_until,
        "the order's validity is extended together with the quorum"
    );
    bench.advance(1_500);
    assert_eq!(bench.engine.order_valid_until(power_off.id), None);
    bench.run_with_peers(1_500, &[b]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert_eq!(
        bench.engine.order_valid_until(power_off.id),
        None,
        "a later quorum does not make the old order valid again"
    );
}

/// The record of a power-off's intent reaches the disk only after that order has expired. The engine must not
/// send the expired order, and must keep waiting for the answer to its newer query.
#[test]
fn a_power_off_that_expires_while_it_waits_for_the_disk_is_not_sent() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.disk_hangs = true;
    bench.run_with_peers(1_300, &[b]);
    let read_order = *bench.device_orders.last().expect("the fence begins with a power reading");
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
    assert_eq!(bench.pending_records.len(), 1, "the power-off order waits until its intent is on disk");
    let read_count = bench.power_read_count(HOST_C);
    while bench.power_read_count(HOST_C) == read_count {
        assert!(bench.pending_records.len() == 1 && bench.now < read_order.deadline.0 + 40_000);
        bench.run_with_peers(50, &[b]);
    }

    // The deadline of the power-off has passed, and a new reading is pending.
    bench.release_disk();
    bench.run_with_peers(1_000, &[b]);
    assert_eq!(
        (bench.power_read_count(HOST_C), bench.hosts_ordered_off()),
        (read_count + 1, vec![]),
        "no second request is sent while one is pending"
    );
    let read_order = *bench.device_orders.last().unwrap();
    assert_eq!(read_order.command, DeviceCommand::Read);
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
    assert_eq!(bench.hosts_ordered_off(), [HOST_C], "the answer to the pending request is accepted");
}

/// Agents that restart together, as in an upgrade, miss each other's announcement of the restart. A new agent
/// process therefore assumes that a member that has never been in its view is restarting, and waits for
/// `restart_hold` before it fences that member.
#[test]
pub(crate) fn a_member_that_may_be_restarting_is_not_fenced() {
    let [b, c] = peers();
    let restart_hold = |bench: &Bench| bench.cluster.timing.restart_hold.0;

    // No heartbeat arrives from c.
    let mut bench = Bench::new(3, "", &[b, c]);
    let started_at = bench.now;
    bench.run_with_peers(restart_hold(&bench) - 200, &[b]);
    assert!(bench.engine.is_coordinator(Time(bench.now)) && bench.power_read_count(HOST_C) == 0);
    bench.run_with_peers(started_at + restart_hold(&bench) + 300 - bench.now, &[b]);
    assert!(bench.power_read_count(HOST_C) > 0);

    // Host c is back, but has not heard the other members yet.
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b]);
    assert!(bench.engine.is_coordinator(Time(bench.now)));
    let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[c]);
    heartbeat.recently_heard = IncarnationSet::new();
    bench.receive(heartbeat);
    bench.run_with_peers(500, &[b]);
    assert_eq!(bench.power_read_count(HOST_C), 0);

    // A member that has been in the view gets the extra time only if it announces its restart.
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    assert!(bench.power_read_count(HOST_C) > 0);
}

/// If the configuration lists operators, a confirmation that a host is off counts only if one of them has
/// signed it (SAFE-7). The confirmation is recorded whether or not it counts.
#[test]
fn confirming_a_host_off_needs_a_signature_if_operators_are_configured() {
    const ANNA: &str = "[[operator]]\nname = \"anna\"\nkey = \"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT\"\n";
    let [b, c] = peers();
    let statement_by = |signer: Option<&str>| VerifiedStatement {
        text: "word by word".to_owned(),
        evidence: "the cords are out".to_owned(),
        signer: signer.map(str::to_owned),
    };
    for (operators, statement, counts) in [
        ("", Ok(None), true),
        ("", Ok(Some(statement_by(None))), true),
        (ANNA, Ok(None), false),
        (ANNA, Ok(Some(statement_by(None))), false),
        (ANNA, Ok(Some(statement_by(Some("anna")))), true),
        ("", Err("too old".to_owned()), false),
    ] {
        let mut bench = Bench::new(3, operators, &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        let has_statement = matches!(statement, Ok(Some(_)));
        let outcome = bench.confirm_off_with_statement(2, statement);
        assert_eq!((outcome.is_ok(), bench.is_dead(c)), (counts, counts), "{outcome:?}");
        let recorded = bench.count_events(|event| {
            matches!(event, Event::Operator(record::Operator { order_description: description, statement, .. })
                if statement.is_some() == has_statement && description.contains("checked: the cords are out") == has_statement)
        });
        assert_eq!(recorded, 1);
    }
}

/// Shadow mode is a dry run, in which no order reaches a fence device.
#[test]
fn in_shadow_mode_a_fence_is_recorded_but_not_sent() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "[fencing]\nmode = \"shadow\"\n", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(5_000, &[b]);
    assert!(bench.device_orders.is_empty() && !bench.is_dead(c));
    let is_withheld_power_off = |event: &Event| {
        matches!(event, Event::Withheld(record::Withheld {
            action, reason: Some(WithheldReason::ShadowMode), subject, ..
        })
        if action == "sending `off` to bmc-c (level 1)" && subject.host.as_deref() == Some("c"))
    };
    assert_eq!(bench.count_events(is_withheld_power_off), 1);
    assert!(bench.has_alarm("shadow mode"));
    let request =
        OrderRequest::Fence { host: c.host, reason: "test".to_owned(), ordered_by: "root".to_owned() };
    assert_eq!(bench.engine.handle_request(request, Time(bench.now)), Err(RequestRefusedError::ShadowMode));
}

fn fence_decision_count(bench: &Bench) -> usize {
    bench.count_events(|event| matches!(event, Event::FenceDecided(_)))
}

/// A network partition heals, and the witness (the tie-breaker on a third machine) answers before the two
/// hosts can reach each other in both directions.
#[test]
fn a_peer_is_not_fenced_right_after_its_heartbeats_resume() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.advance(30_000);
    assert!(
        bench.hosts_ordered_off().is_empty() && fence_decision_count(&bench) == 0,
        "a host without a quorum does not fence"
    );
    let hear_b_and_witness = |bench: &mut Bench| {
        // Host b has not heard a yet.
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
        heartbeat.recently_heard = IncarnationSet::new();
        heartbeat.view = [b].into_iter().collect();
        bench.receive(heartbeat);
        for request in std::mem::take(&mut bench.witness_requests) {
            bench.grant_witness_request(&request);
        }
    };
    for _ in 0..18 {
        hear_b_and_witness(&mut bench);
        bench.advance(50);
    }
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert_eq!(fence_decision_count(&bench), 0);

    // If b still does not hear a after a while, it is fenced.
    for _ in 0..20 {
        hear_b_and_witness(&mut bench);
        bench.advance(50);
    }
    assert!(fence_decision_count(&bench) > 0);
}

/// This host was cut off completely, and the witness is the first to answer when the network returns. The
/// host then waits a little longer for a heartbeat from its peer. A peer that is lost while the witness is
/// reachable gets no extra time.
#[test]
fn a_host_that_was_cut_off_does_not_fence_its_peer_at_once() {
    let b = incarnation(HOST_B, 1);
    for cut_off in [true, false] {
        let mut bench = Bench::new(2, WITNESS, &[b]);
        bench.run_with_peers(2_500, &[b]);
        let mut lost_for = 0;
        while fence_decision_count(&bench) == 0 && lost_for < 30_000 {
            bench.advance(50);
            lost_for += 50;
            for request in std::mem::take(&mut bench.witness_requests) {
                if !cut_off || lost_for > 20_000 {
                    bench.grant_witness_request(&request);
                }
            }
        }
        let suspect_after_ms = bench.cluster.timing.suspect_after.0;
        if cut_off {
            assert!((20_000 + suspect_after_ms..21_000 + suspect_after_ms).contains(&lost_for), "{lost_for}");
        } else {
            assert!(lost_for < 2 * suspect_after_ms, "{lost_for}");
        }
    }
}

/// Occasional heartbeats from a host that receives nothing must not delay its fence.
#[test]
fn a_host_that_receives_nothing_is_fenced_despite_occasional_heartbeats() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let mut pending = Vec::new();
    let mut handled = bench.device_orders.len();
    let mut is_off = false;
    for round in 0..2_000u32 {
        bench.run_with_peers(50, &[b]);
        if round.is_multiple_of(22) && !is_off {
            let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[]);
            heartbeat.recently_heard = IncarnationSet::new();
            heartbeat.view = [c].into_iter().collect();
            bench.receive(heartbeat);
        }
        while let Some(order) = bench.device_orders.get(handled).copied() {
            pending.push((bench.now + 150, order));
            handled += 1;
        }
        let now = bench.now;
        let due: Vec<_> =
            pending.iter().filter(|(due_at, _)| *due_at <= now).map(|(_, order)| *order).collect();
        pending.retain(|(due_at, _)| *due_at > now);
        for order in due {
            is_off |= order.command == DeviceCommand::Off;
            let reading =
                DeviceResponse::Reading(if is_off { DeviceReading::Off } else { DeviceReading::On });
            bench.answer_order(
                &order,
                if order.command == DeviceCommand::Off { DeviceResponse::Acknowledged } else { reading },
            );
        }
    }
    assert!(bench.is_dead(c));
}

/// The agent on b has just restarted and has not received a heartbeat from e yet, so only one of b and e can
/// be in the view. Host e must not be fenced for that, unless the situation lasts. The simulation found this
/// with agents that restart together on a slow network.
#[test]
fn a_host_is_not_fenced_while_a_restarted_peer_awaits_its_first_heartbeat() {
    let members =
        [incarnation(HOST_B, 1), incarnation(HOST_C, 1), incarnation(HOST_D, 1), incarnation(HOST_E, 1)];
    let [b, _, _, e] = members;
    for (new_for_ms, fenced) in [(800, false), (60_000, true)] {
        let mut bench = Bench::new(5, "", &members);
        bench.run_with_peers(2_500, &members);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[]);
        heartbeat.presence = MemberPresence::AgentRestarting;
        heartbeat.view = IncarnationSet::new();
        bench.receive(heartbeat);
        bench.run_with_peers(300, &members[1..]);
        assert!(!bench.engine.view().contains(&b));
        for elapsed_ms in (0..3_000).step_by(50) {
            bench.advance(50);
            for member in members {
                let has_b_just_restarted = elapsed_ms < new_for_ms;
                let seq = bench.peer_seq() + 2;
                let mut heartbeat = bench.heartbeat_from(member, seq, &members);
                heartbeat.grants = [bench.peer_vote()].into_iter().collect();
                heartbeat.in_silent_period = has_b_just_restarted && member == b;
                if has_b_just_restarted && (member == b || member == e) {
                    let unheard = if member == b { e } else { b };
                    heartbeat.recently_heard =
                        heartbeat.recently_heard.iter().filter(|heard| *heard != unheard).collect();
                }
                bench.receive(heartbeat);
            }
            if elapsed_ms == 100 {
                assert!(bench.engine.view().contains(&b) && !bench.engine.view().contains(&e));
            }
        }
        assert_eq!(bench.power_read_count(HOST_E) > 0, fenced, "new for {new_for_ms} ms");
        assert_eq!(bench.engine.view().contains(&e), !fenced);
    }
}
