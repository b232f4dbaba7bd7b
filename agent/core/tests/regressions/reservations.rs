//! Tests isolation by SCSI persistent reservations.
//!
//! Each host registers a key with the shared disk before it joins the cluster. Another member *isolates* a
//! lost host by removing that key, after which the disk rejects the host's writes. A host must never undo
//! this by registering again.
//!
//! The engine under test runs on host a, and the test plays the other hosts. An *incarnation* is one
//! membership of a host, which lasts until the host reboots or leaves.
//!
//! A tag such as SAFE-1, or the test prefix `safe_1`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::Event;
use palisade_core::status::ManualFenceState;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Time, WorkloadId};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster, peers,
};
use crate::isolation::{BMC, SAN, after_losing_c_in};
use crate::manual_fence::{fence_c, manual_fence_state};

/// Returns a cluster in which hosts a and c are cut off from `lun` by removing their SCSI reservation keys.
fn cluster_with_reservations() -> Arc<Cluster> {
    let agent = "kind = \"agent\"\nfences = \"c\"\nagent = \"fence_san\"\noptions = { plug = 3 }\nproof = \"storage_revoked\"\n";
    let mut text = config_text(3, "", &[0, 1, 2]).replace("hosts = [\"a\", \"b\"]", "hosts = [\"c\", \"a\"]").replacen(
        "[[workload]]",
        &format!(
            "[[storage]]\nname = \"lun\"\npath = \"/lun\"\nluns = [\"naa.6001405aaaaaaaaaaaaaaaaaaaaaaaa1\"]\n\
             [[device]]\nname = \"san-c\"\n{agent}storage = [\"lun\"]\nlevel = 2\n\
             [[device]]\nname = \"san-a\"\n{agent}storage = [\"lun\"]\nlevel = 2\n[[workload]]"
        ),
        1,
    );
    text = text.replace(agent, "kind = \"scsi\"\nfences = \"c\"\n");
    text = text.replacen(
        "name = \"san-a\"\nkind = \"scsi\"\nfences = \"c\"",
        "name = \"san-a\"\nkind = \"scsi\"\nfences = \"a\"",
        1,
    );
    parse_cluster(&text)
}

/// The device that registers and removes the key of host a.
const OWN_KEY: DeviceId = DeviceId(4);

/// Once it is admitted, the host does not repeat the registration, because that could undo its own isolation.
#[test]
fn a_host_registers_its_key_before_it_is_admitted() {
    let [b, c] = peers();
    let mut bench = Bench::start(cluster_with_reservations(), StateFileContent::Absent, START_MS);
    bench.process_actions();
    bench.run_with_peers(300, &[]);
    assert_eq!(
        bench.last_order(OWN_KEY),
        None,
        "a workload from an earlier incarnation may still be running and writing"
    );
    for id in 0..3 {
        let report = WorkloadReport::StateObserved(WorkloadRunState::Stopped);
        bench.engine.handle_workload_report(WorkloadId(id), report, Time(bench.now));
    }
    bench.run_with_peers(300, &[]);
    let order = bench.last_order(OWN_KEY).unwrap();
    assert_eq!(order.command, DeviceCommand::On);
    assert!(
        order.send_until.is_some_and(|until| until > order.deadline),
        "registering the host's own key needs no quorum"
    );
    assert_eq!(
        bench.engine.order_target(order.id),
        Some(bench.me()),
        "the order is for the current incarnation"
    );

    // Until the key is registered, the host reports itself as failed, and does not join.
    bench.run_with_peers(3_000, &[b, c]);
    assert!(!bench.engine.admitted());
    assert_eq!(bench.last_heartbeat().health, HealthClass::Failed);
    let order = bench.last_order(OWN_KEY).unwrap();
    bench.answer_order(&order, DeviceResponse::Acknowledged);
    let read = bench.last_order(OWN_KEY).unwrap();
    assert_eq!(read.command, DeviceCommand::Read);
    bench.answer_order(&read, DeviceResponse::Reading(DeviceReading::On));
    bench.run_with_peers(300, &[b, c]);
    assert_ne!(bench.last_heartbeat().health, HealthClass::Failed);
    let registrations_before = bench
        .device_orders
        .iter()
        .filter(|order| order.device == OWN_KEY && order.command == DeviceCommand::On)
        .count();
    bench.run_with_peers(2_000, &[b, c]);
    let registrations_after = bench
        .device_orders
        .iter()
        .filter(|order| order.device == OWN_KEY && order.command == DeviceCommand::On)
        .count();
    assert_eq!(registrations_before, registrations_after);

    // An agent that restarts on an admitted host does not register the key either.
    let mut saved = admitted_state();
    saved.electorate = vec![bench.me(), b, c];
    let mut restarted =
        Bench::start(cluster_with_reservations(), StateFileContent::Found(Box::new(saved)), START_MS);
    restarted.run_with_peers(2_000, &[b, c]);
    assert_eq!(restarted.last_order(OWN_KEY), None);
}

/// A host that is not admitted may still register its key, which would undo the removal.
#[test]
fn a_key_is_removed_only_from_a_host_that_has_announced_its_admission() {
    let b = incarnation(HOST_B, 1);
    let mut bench = after_losing_c_in(cluster_with_reservations());
    bench.run_with_dead_bmc(30_000, &[b]);
    let read_order = bench.last_order(SAN).unwrap();
    assert_eq!(read_order.command, DeviceCommand::Read);
    bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
    let order = bench.last_order(SAN).unwrap();
    assert_eq!(
        (order.command, bench.engine.order_target(order.id)),
        (DeviceCommand::Off, Some(incarnation(HOST_C, 1)))
    );
    bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
    assert!(bench.announces_isolated(incarnation(HOST_C, 1)));

    // This agent process has never received a heartbeat from c, so c may still be registering its key.
    let mut saved = admitted_state();
    saved.electorate = vec![bench.me(), b, incarnation(HOST_C, 1)];
    let mut restarted =
        Bench::start(cluster_with_reservations(), StateFileContent::Found(Box::new(saved)), START_MS);
    restarted.run_with_peers(2_000, &[b]);
    restarted.run_with_dead_bmc(30_000, &[b]);
    assert!(restarted.last_order(BMC).is_some(), "the host is fenced through its BMC instead");
    assert_eq!(restarted.last_order(SAN), None);
}

/// Returns a test bench in which host a is a member of a cluster with b and c that uses reservations.
fn member_with_reservations() -> Bench {
    let [b, c] = peers();
    let mut saved = admitted_state();
    let me =
        Bench::start(cluster_with_reservations(), StateFileContent::Found(Box::new(saved.clone())), START_MS)
            .me();
    saved.electorate = vec![me, b, c];
    let mut bench =
        Bench::start(cluster_with_reservations(), StateFileContent::Found(Box::new(saved)), START_MS);
    bench.run_with_peers(2_500, &[b, c]);
    bench
}

/// Tells the engine that the periodic test of the device `OWN_KEY` has failed. Returns how often the engine
/// has ordered the key of host a to be registered so far.
fn fail_own_device_test(bench: &mut Bench, failure: DeviceError) -> usize {
    bench.engine.handle_fence_path_test(OWN_KEY, Err(failure), Time(bench.now));
    bench.process_actions();
    bench
        .device_orders
        .iter()
        .filter(|order| order.device == OWN_KEY && order.command == DeviceCommand::On)
        .count()
}

fn not_reserved() -> DeviceError {
    DeviceError::NotReserved { detail: "the disk is not reserved".to_owned() }
}

/// The disk has lost its reservation, so the host raises an alarm and registers its key again. An
/// acknowledgement of the registration does not clear the alarm. Only a successful test of the device does.
#[test]
fn a_member_restores_a_lost_reservation() {
    let [b, c] = peers();
    let mut bench = member_with_reservations();
    assert_eq!(fail_own_device_test(&mut bench, DeviceError::NoAnswer { waited_ms: 1 }), 0);
    assert_eq!(fail_own_device_test(&mut bench, not_reserved()), 1);
    assert_eq!(bench.count_events(|event| matches!(event, Event::OrderIntended(_))), 1, "SAFE-5");
    assert_eq!(bench.engine.allowed_writers(), [bench.me(), b, c]);
    let order = bench.last_order(OWN_KEY).unwrap();
    bench.answer_order(&order, DeviceResponse::Acknowledged);
    assert!(bench.has_alarm("the disk is not reserved"));
    assert_eq!(fail_own_device_test(&mut bench, not_reserved()), 1, "the first order has not settled");
    bench.run_with_peers(60_000, &[b, c]);
    assert_eq!(fail_own_device_test(&mut bench, not_reserved()), 2);
}

#[test]
fn safe_1_a_host_without_a_quorum_does_not_register_again() {
    let mut bench = member_with_reservations();
    assert_eq!(fail_own_device_test(&mut bench, not_reserved()), 1);
    let order = bench.last_order(OWN_KEY).unwrap();
    assert!(order.send_until.is_some_and(|until| until.0 < bench.now + 5_000), "{order:?}");
    bench.advance(5_000);
    assert_eq!(bench.engine.order_valid_until(order.id), None);
    let mut bench = member_with_reservations();
    bench.advance(2_000);
    assert_eq!(fail_own_device_test(&mut bench, not_reserved()), 0);
}

#[test]
fn the_allowed_writers_include_a_joining_host_but_not_an_isolated_one() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let new_c = incarnation(HOST_C, 2);
    assert_eq!(
        Bench::start(cluster_with_reservations(), StateFileContent::Absent, START_MS)
            .engine
            .allowed_writers(),
        []
    );
    let mut bench = member_with_reservations();
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq() + 1, &[b, c]);
    heartbeat.isolated = [c].into_iter().collect();
    bench.receive(heartbeat);
    assert_eq!(bench.engine.allowed_writers(), [bench.me(), b]);
    bench.run_with_peers(50, &[b]);
    let mut heartbeat = bench.heartbeat_from(new_c, bench.peer_seq() + 1, &[]);
    heartbeat.presence = MemberPresence::Joining;
    bench.receive(heartbeat);
    assert_eq!(bench.engine.allowed_writers(), [bench.me(), b, new_c]);
}

#[test]
fn an_operators_fence_fails_only_when_the_isolation_has_failed_too() {
    let [b, c] = peers();
    for (isolates, result) in [(true, ManualFenceState::Isolated), (false, ManualFenceState::Failed)] {
        let mut bench = member_with_reservations();
        fence_c(&mut bench);
        bench.run_with_dead_bmc(1_000, &[b, c]);
        assert!(bench.has_alarm("c cannot be fenced"));
        assert_eq!(manual_fence_state(&bench), Some(ManualFenceState::Fencing));
        if isolates {
            if let Some(read_order) =
                bench.last_order(SAN).filter(|order| order.command == DeviceCommand::Read)
            {
                bench.answer_order(&read_order, DeviceResponse::Reading(DeviceReading::On));
            }
            bench.complete_san_order(DeviceCommand::Off, DeviceReading::Off);
            bench.run_with_dead_bmc(1_500, &[b]);
        } else {
            bench.run_with_dead_bmc(60_000, &[b, c]);
        }
        assert_eq!(manual_fence_state(&bench), Some(result));
    }
}
