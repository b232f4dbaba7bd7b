//! Tests which hosts are powered on again after a fence or a power failure, and which stay off.
//!
//! A host that a fence has switched off gets its power back. A host that a person may have switched off stays
//! off, because that person may be working on it. The engine under test runs on host a, and the test plays
//! the other hosts. An *incarnation* is one membership of a host, which lasts until the host reboots or
//! leaves.

use std::sync::Arc;

use palisade_config::ProbeId;
use palisade_core::action::{OrderRequest, RequestRefusedError, WorkloadReport, WorkloadRunState};
use palisade_core::health::{ProbeVerdict, UnhealthyProbe};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{self, Event, WithheldReason};
use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{
    DeviceCommand, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::{Duration, Incarnation, Time};

use crate::budget::run_with_joining_host;
use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, HOST_D, HOST_E, START_MS, admitted_state, answer_all_orders, incarnation,
    peers, successful_fence_responses, test_cluster,
};
use crate::pending_power_offs::run_with_bmcs;

/// The target reboots while its power-off is pending, so the order may hit the new incarnation. The reboot
/// ends the fence. The host that sent the order must still power the target on, even if the new incarnation
/// has left the cluster.
#[test]
fn a_host_that_reboots_during_its_fence_is_powered_on_again() {
    for presence in [MemberPresence::Joining, MemberPresence::Left] {
        let b = incarnation(HOST_B, 1);
        let c = incarnation(HOST_C, 1);
        let rebooted = incarnation(HOST_C, 2);
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        let read_order = *bench.device_orders.last().unwrap();
        bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
        assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
        let mut heartbeat = bench.heartbeat_from(rebooted, 5, &[]);
        heartbeat.presence = presence;
        bench.receive(heartbeat);
        bench.run_with_peers(300, &[b]);
        assert!(bench.is_dead(c) && bench.engine.is_quorate(Time(bench.now)));
        // The power-off may still be queued in the BMC, and would undo an earlier power-on.
        let has_ordered_on =
            |bench: &Bench| bench.device_orders.iter().any(|order| order.command == DeviceCommand::On);
        assert!(!has_ordered_on(&bench));
        bench.run_with_peers(31_000, &[b]);
        assert!(has_ordered_on(&bench));
        // The engine queries the power state to verify the power-on, and repeats the power-on if the query is
        // not answered.
        let power_on = *bench.device_orders.iter().rfind(|order| order.command == DeviceCommand::On).unwrap();
        bench.answer_order(&power_on, DeviceResponse::Acknowledged);
        let read = *bench.device_orders.last().unwrap();
        assert_eq!(read.command, DeviceCommand::Read);
        bench.run_with_peers(130_000, &[b]);
        assert!(bench.device_orders.iter().filter(|order| order.command == DeviceCommand::On).count() > 1);
    }
}

/// An operator who confirms that a host is off may be working inside the machine.
#[test]
fn a_host_that_is_confirmed_off_is_not_powered_on() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    for response in [DeviceResponse::Reading(DeviceReading::On), DeviceResponse::Acknowledged] {
        let order = *bench.device_orders.last().unwrap();
        bench.answer_order(&order, response);
    }
    assert_eq!(bench.hosts_ordered_off(), [HOST_C]);
    bench.confirm_off(HOST_C).unwrap();
    bench.run_with_peers(1_000, &[b]);
    assert!(bench.is_dead(c) && bench.engine.is_quorate(Time(bench.now)));
    assert!(bench.device_orders.iter().all(|order| order.command != DeviceCommand::On));
}

/// The engine keeps trying until the power-on has succeeded.
#[test]
fn a_pending_power_on_survives_a_temporary_loss_of_quorum() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let rebooted = incarnation(HOST_C, 2);
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    let read_order = *bench.device_orders.last().unwrap();
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
    let mut heartbeat = bench.heartbeat_from(rebooted, 5, &[]);
    heartbeat.presence = MemberPresence::Joining;
    bench.receive(heartbeat);
    bench.run_with_peers(31_300, &[b]);
    let power_on_count =
        |bench: &Bench| bench.device_orders.iter().filter(|order| order.command == DeviceCommand::On).count();
    let before = power_on_count(&bench);
    assert!(before > 0);
    bench.advance(1_500);
    assert!(!bench.engine.is_quorate(Time(bench.now)));
    bench.run_with_peers(60_000, &[b]);
    assert!(power_on_count(&bench) > before);
}

/// A host that an operator has confirmed to be off stays off, even if the fence of an earlier incarnation has
/// left a power-on pending.
#[test]
fn confirming_a_host_off_cancels_its_pending_power_on() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let rebooted = incarnation(HOST_C, 2);
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    let read_order = *bench.device_orders.last().unwrap();
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));

    // The power-off is never answered, and c returns by itself. A power-on is still pending.
    run_with_joining_host(&mut bench, b, rebooted, 45_000);
    assert!(bench.engine.voters().contains(&rebooted));
    bench.run_with_peers(2_000, &[b]);
    let power_on_count =
        |bench: &Bench| bench.device_orders.iter().filter(|order| order.command == DeviceCommand::On).count();
    let before = power_on_count(&bench);
    bench.confirm_off(HOST_C).unwrap();
    bench.run_with_peers(60_000, &[b]);
    assert!(bench.is_dead(rebooted));
    assert_eq!(power_on_count(&bench), before);
}

#[test]
fn a_pending_power_on_survives_a_reload() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.run_with_peers(1_300, &[b]);
    for response in successful_fence_responses(DeviceReading::On) {
        let order = *bench.device_orders.last().unwrap();
        bench.answer_order(&order, response);
    }
    assert!(bench.is_dead(c));
    let first_new = bench.device_orders.len();
    let same_config = Arc::clone(&bench.cluster);
    bench.engine.handle_reload(same_config, Time(bench.now)).unwrap();
    bench.process_actions();
    bench.run_with_peers(30_000, &[b]);
    assert!(bench.device_orders[first_new..].iter().any(|order| order.command == DeviceCommand::On));
}

/// Answers the orders to the BMC of `host` so that its fence succeeds. The BMC first reports `first_reading`.
fn complete_fence(bench: &mut Bench, host: u8, first_reading: DeviceReading) {
    let last_order = |bench: &Bench| {
        *bench
            .device_orders
            .iter()
            .rfind(|order| order.host.number() == host)
            .expect("the host's device has received an order")
    };
    if first_reading == DeviceReading::Off {
        bench.answer_order(&last_order(bench), DeviceResponse::Reading(first_reading));
        bench.run_with_peers(MAX_FALSE_OFF_DURATION.0, &[incarnation(HOST_B, 1)]);
    }
    for response in successful_fence_responses(first_reading) {
        bench.answer_order(&last_order(bench), response);
    }
}

/// `after_off = "on"` only undoes what a fence has done. If a host is already off when its fence begins, a
/// person may have switched it off, and may be working on it.
#[test]
fn a_host_that_was_already_off_stays_off_until_it_is_unfenced() {
    let [b, c] = peers();
    for (after_off, first_reading, expected_powered_on, has_alarm) in [
        ("on", DeviceReading::On, vec![2], false),
        ("on", DeviceReading::Unknown, vec![2], false),
        ("on", DeviceReading::Off, vec![], true),
        ("off", DeviceReading::Off, vec![], false),
    ] {
        let mut bench = Bench::new(3, &format!("[fencing]\nafter_off = \"{after_off}\"\n"), &[b, c]);
        bench.run_with_peers(2_500, &[b, c]);
        bench.run_with_peers(1_300, &[b]);
        complete_fence(&mut bench, 2, first_reading);
        if first_reading == DeviceReading::Unknown {
            run_with_bmcs(&mut bench, 600, &[b], DeviceReading::Off, |_| ());
        }
        assert!(bench.is_dead(c) && bench.hosts_ordered_off() == [HOST_C]);
        bench.run_with_peers(60_000, &[b]);
        let mut powered_on = bench.hosts_ordered_on();
        powered_on.dedup();
        assert_eq!(powered_on, expected_powered_on, "{after_off} {first_reading:?}");
        let remedy = "`palisade unfence c`";
        assert_eq!(bench.has_alarm(remedy), has_alarm);
        let withheld = bench.count_events(|event| {
            matches!(event, Event::Withheld(record::Withheld {
                action, reason_text, reason: Some(WithheldReason::AlreadyOff), ..
            }) if action == "powering c on again" && reason_text.contains(remedy))
        });
        assert_eq!(withheld, usize::from(has_alarm));
        if !has_alarm {
            continue;
        }
        let request =
            OrderRequest::Unfence { host: c.host, reason: "fans".to_owned(), ordered_by: "root".to_owned() };
        assert!(bench.engine.handle_request(request, Time(bench.now)).is_ok());
        bench.process_actions();
        assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
        for response in [DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::On)] {
            let order = *bench.device_orders.last().unwrap();
            bench.answer_order(&order, response);
        }
        assert!(!bench.has_alarm(remedy));
    }
}

/// The *coordinator* is the member that fences lost hosts. If it is lost right after it has powered a host
/// off, the next coordinator finds that host already off, and must power it on. The lost coordinator itself
/// was not fenced, so it stays off.
#[test]
fn a_host_that_a_lost_coordinator_may_have_fenced_is_powered_on() {
    let a = incarnation(HOST_A, 1);
    let c = incarnation(HOST_C, 1);
    let d = incarnation(HOST_D, 1);
    let e = incarnation(HOST_E, 1);
    let cluster = test_cluster(5, "[fencing]\nbudget = 4\n");
    let mut saved = admitted_state();

    let start = |saved: &PersistedState| {
        let saved = StateFileContent::Found(Box::new(saved.clone()));
        let mut bench = Bench::start_on_host(HOST_B, cluster.clone(), saved, START_MS);
        bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        bench
    };
    saved.electorate = vec![a, start(&saved).me(), c, d, e];
    let mut bench = start(&saved);
    bench.run_with_peers(2_500, &[a, c, d, e]);

    // Host c is lost while a is the coordinator. Then a is lost too.
    bench.run_with_peers(1_500, &[a, d, e]);
    assert!(bench.device_orders.is_empty() && !bench.engine.view().contains(&c));
    bench.run_with_peers(1_500, &[d, e]);
    assert!(bench.engine.is_coordinator(Time(bench.now)));
    answer_all_orders(&mut bench, DeviceReading::Off);
    run_with_bmcs(&mut bench, 800, &[d, e], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(a) && bench.is_dead(c));
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
    assert!(bench.has_alarm("`palisade unfence a`"));
}

/// A host that was shut down by its UPS has left the cluster in the normal way. An operator can power it on,
/// unless it is in maintenance.
#[test]
fn an_operator_powers_on_a_host_that_has_left() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    receive_leave(&mut bench, c);
    let unfence = |bench: &mut Bench| {
        let request =
            OrderRequest::Unfence { host: c.host, reason: "power".to_owned(), ordered_by: "root".to_owned() };
        let outcome = bench.engine.handle_request(request, Time(bench.now));
        bench.process_actions();
        outcome
    };
    bench.run_with_peers(200, &[b]);
    assert_eq!(unfence(&mut bench), Err(RequestRefusedError::HostIsLeaving), "the host is still running");
    bench.run_with_peers(2_000, &[b]);
    assert!(bench.is_dead(c) && bench.hosts_ordered_on().is_empty());
    unfence(&mut bench).unwrap();
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
    let complete_power_on = |bench: &mut Bench| {
        for response in [DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::On)] {
            let order = *bench.device_orders.last().unwrap();
            bench.answer_order(&order, response);
        }
    };
    complete_power_on(&mut bench);

    // The host was still shutting down, so it goes off after the power-on, which is then repeated.
    bench.run_with_peers(60_000, &[b]);
    report_device_test(&mut bench, DeviceReading::On);
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
    report_device_test(&mut bench, DeviceReading::Off);
    assert_eq!(bench.hosts_ordered_on(), [HOST_C, HOST_C]);
    complete_power_on(&mut bench);

    // A person shuts the host down on purpose.
    receive_leave(&mut bench, incarnation(HOST_C, 2));
    bench.run_with_peers(2_000, &[b]);
    report_device_test(&mut bench, DeviceReading::Off);
    assert_eq!(bench.hosts_ordered_on(), [HOST_C, HOST_C]);
}

/// Passes the engine a heartbeat in which `member` announces that it has left.
fn receive_leave(bench: &mut Bench, member: Incarnation) {
    let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq() + 1, &[]);
    heartbeat.presence = MemberPresence::Left;
    bench.receive(heartbeat);
}

/// Tells the engine that the agent's periodic test of the BMC of c has found this power state.
fn report_device_test(bench: &mut Bench, reading: DeviceReading) {
    let verified_path =
        VerifiedFencePath { identity: DeviceIdentity("0a".to_owned()), may_fence: true, reading };
    bench.engine.handle_fence_path_test(DeviceId(2), Ok(verified_path), Time(bench.now));
    bench.process_actions();
}

/// The UPS probe shows whether a power failure has caused a shutdown, and when mains power is back.
#[test]
pub(crate) fn hosts_that_shut_down_on_battery_are_powered_on_if_configured() {
    let [b, c] = peers();
    for (setting, on_battery, expected_powered_on) in
        [("on", true, vec![2]), ("on", false, vec![]), ("off", true, vec![]), ("maintenance", true, vec![])]
    {
        let fencing = if setting == "off" { "off" } else { "on" };
        let extra_config = format!(
            "[fencing]\nafter_power_failure = \"{fencing}\"\n[[probe]]\nname = \"ups\"\nkind = \"upsc\"\nups = \"ups@nas\"\n"
        );
        let mut bench = Bench::new(3, &extra_config, &[b, c]);
        let report_ups = |bench: &mut Bench, problem: &str| {
            let probe = ProbeId::from_name("ups");
            let verdict = ProbeVerdict::Degraded;
            let unhealthy = UnhealthyProbe {
                probe,
                verdict,
                last_sample_verdict: verdict,
                has_sample: true,
                reason: problem.to_owned(),
            };
            let unhealthy_probes = if problem.is_empty() { vec![] } else { vec![unhealthy] };
            bench.engine.handle_unhealthy_probes(unhealthy_probes, Time(bench.now));
            bench.process_actions();
        };
        report_ups(&mut bench, "");
        bench.run_with_edited_peers(2_500, &[b, c], |_| ());
        report_ups(&mut bench, if on_battery { "the UPS runs on battery" } else { "the UPS is overloaded" });
        receive_leave(&mut bench, c);
        bench.run_with_edited_peers(10_000, &[b], |_| ());
        assert!(bench.is_dead(c) && bench.hosts_ordered_on().is_empty(), "{setting} {on_battery}");
        if setting == "maintenance" {
            let reason = "fans".to_owned();
            let ordered_by = "root".to_owned();
            let request = OrderRequest::SetMaintenance {
                host: c.host,
                duration: Some(Duration::secs(60)),
                reason,
                ordered_by,
            };
            bench.engine.handle_request(request, Time(bench.now)).unwrap();
        }
        report_ups(&mut bench, "");
        bench.run_with_edited_peers(1_000, &[b], |_| ());
        assert_eq!(bench.hosts_ordered_on(), expected_powered_on, "{setting} {on_battery}");
    }
}

/// A UPS has shut down all hosts, and one comes up first. No host remembers why the others are off.
#[test]
fn the_first_host_after_a_power_failure_powers_on_the_others_if_configured() {
    for (setting, expected_powered_on) in [("on", vec![1, 2]), ("off", vec![])] {
        let extra_config = format!("[fencing]\nafter_power_failure = \"{setting}\"\n");
        let mut bench = Bench::new(3, &extra_config, &[]);
        for _ in 0..200 {
            bench.advance(50);
            if !bench.engine.admitted() {
                answer_all_orders(&mut bench, DeviceReading::Off);
            }
        }
        assert!(bench.engine.is_quorate(Time(bench.now)));
        let mut powered_on = bench.hosts_ordered_on();
        powered_on.sort_unstable();
        powered_on.dedup();
        assert_eq!(powered_on, expected_powered_on, "{setting}");
        // An operator can power a host on with either setting.
        let request = OrderRequest::Unfence {
            host: incarnation(HOST_B, 1).host,
            reason: "power".to_owned(),
            ordered_by: "root".to_owned(),
        };
        assert!(bench.engine.handle_request(request, Time(bench.now)).is_ok());
        bench.process_actions();
        assert!(bench.hosts_ordered_on().contains(&1));
    }
}

/// The previous agent process on this host may have sent the power-off.
#[test]
fn a_host_that_the_previous_agent_process_may_have_fenced_is_powered_on() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    while bench.power_read_count(HOST_C) == 0 {
        assert!(bench.now < START_MS + 60_000);
        bench.run_with_peers(50, &[b]);
    }
    complete_fence(&mut bench, 2, DeviceReading::Off);
    assert!(bench.is_dead(c));
    assert_eq!(bench.hosts_ordered_on(), [HOST_C]);
}
