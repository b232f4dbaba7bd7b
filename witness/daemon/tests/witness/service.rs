//! Tests the witness process from the outside, mostly through a real MQTT broker.
//!
//! When a cluster splits, the witness votes for one half. A vote is a *lease*, which blocks the other half
//! until it expires. After a start, the witness first grants nothing (the *silent period*), and then for one
//! lease period serves only *incumbents*, the hosts that had its vote recently. A *beacon* is a request that
//! only shows that the cluster is running, so these tests also use it as a harmless probe.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use palisade_proto::seal::{MessageKind, MessageSender, Sealer};
use palisade_proto::wire::MAX_DATAGRAM;
use palisade_proto::{WitnessRequestKind, WitnessVerdict};

use crate::support::host::{INCUMBENT_VOTE, TestHost, VOTE, incarnation, keyring};
use crate::support::{
    Process, TempDir, WAIT_LIMIT, free_port, start_broker, start_witness, witness_command,
    write_cluster_file, write_config,
};

/// The lease is short to keep the silent periods short, but a loaded machine can still renew it in time.
const LEASE_MS: u64 = 400;
const LEASE: &str = "400ms";

#[test]
#[ignore = "needs mosquitto"]
fn only_one_half_of_a_split_cluster_gets_the_vote() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a", "edge-b"], LEASE));
    witness.wait_for_line("listening");
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    let mut host_b = TestHost::new(port, "edge-a", 1, LEASE_MS);
    let mut other_cluster_host = TestHost::new(port, "edge-b", 0, LEASE_MS);

    host_a.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);
    assert_eq!(host_b.request(VOTE, &[incarnation(1)]), WitnessVerdict::ConflictingView);
    assert_eq!(host_b.request(WitnessRequestKind::Beacon, &[]), WitnessVerdict::BeaconNoted);
    assert_eq!(
        host_b.request(WitnessRequestKind::ColdStartConsent, &[incarnation(1)]),
        WitnessVerdict::ElectorateMayBeAlive
    );
    assert_eq!(
        other_cluster_host.request(VOTE, &[incarnation(0)]),
        WitnessVerdict::Granted,
        "clusters are independent"
    );
    // Host A does not renew its lease, so the lease expires.
    let earlier_verdicts = host_b.request_until(VOTE, &[incarnation(1)], WitnessVerdict::Granted);
    assert!(
        earlier_verdicts.iter().all(|verdict| *verdict == WitnessVerdict::ConflictingView),
        "{earlier_verdicts:?}"
    );

    let mut host_with_longer_lease = TestHost::new(port, "edge-a", 2, 1000);
    assert_eq!(host_with_longer_lease.request(VOTE, &[incarnation(2)]), WitnessVerdict::TimingMismatch);
}

#[test]
#[ignore = "needs mosquitto"]
fn the_witness_subscribes_again_after_the_broker_restarts() {
    let directory = TempDir::new();
    let port = free_port();
    let first_broker = start_broker(&directory, port);
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for_line("listening");
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    host_a.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);

    drop(first_broker);
    witness.wait_for_line("WARN: broker");
    let _second_broker = start_broker(&directory, port);
    witness.wait_for_line("listening");
    let mut host_b = TestHost::new(port, "edge-a", 1, LEASE_MS);
    let earlier_verdicts = host_b.request_until(VOTE, &[incarnation(1)], WitnessVerdict::Granted);
    assert!(
        !earlier_verdicts.contains(&WitnessVerdict::SilentPeriod),
        "a reconnection must not start a silent period: {earlier_verdicts:?}"
    );
}

/// Hosts may form a new cluster (a cold start) only if the witness has not heard from the previous cluster
/// for 15 s. Time without a broker does not count, because the witness may have missed beacons.
#[test]
#[ignore = "needs mosquitto"]
fn the_witness_refuses_a_cold_start_right_after_it_reconnects() {
    let directory = TempDir::new();
    let port = free_port();
    let first_broker = start_broker(&directory, port);
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for_line("listening");
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    assert_eq!(
        host_a.request_until(
            WitnessRequestKind::ColdStartConsent,
            &[incarnation(0)],
            WitnessVerdict::Granted
        ),
        [WitnessVerdict::ElectorateMayBeAlive]
    );

    drop(first_broker);
    witness.wait_for_line("WARN: broker");
    let _second_broker = start_broker(&directory, port);
    witness.wait_for_line("listening");
    let mut host_b = TestHost::new(port, "edge-a", 1, LEASE_MS);
    assert_eq!(
        host_b.request(WitnessRequestKind::ColdStartConsent, &[incarnation(1)]),
        WitnessVerdict::ElectorateMayBeAlive
    );
}

#[test]
#[ignore = "needs mosquitto"]
fn the_witness_can_start_before_the_broker() {
    let directory = TempDir::new();
    let port = free_port();
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for_line("WARN: broker");
    let _broker = start_broker(&directory, port);
    witness.wait_for_line("listening");
    assert_eq!(
        TestHost::new(port, "edge-a", 0, LEASE_MS).request(WitnessRequestKind::Beacon, &[]),
        WitnessVerdict::BeaconNoted
    );
}

#[test]
#[ignore = "needs mosquitto"]
fn a_reload_adds_a_cluster_without_disturbing_the_others() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let config_path = write_config(&directory, port, &[], LEASE);
    write_cluster_file(&directory, "edge-a", LEASE, 2);
    let mut witness = start_witness(&config_path);
    witness.wait_for_line("listening");
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    host_a.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);

    write_cluster_file(&directory, "edge-b", LEASE, 2);
    witness.signal(Signal::SIGHUP);
    witness.wait_for_line("reloaded: the witness serves 2 clusters");
    witness.wait_for_line("listening");
    let mut host_b = TestHost::new(port, "edge-a", 1, LEASE_MS);
    let verdict = host_b.request(VOTE, &[incarnation(1)]);
    assert!(
        matches!(verdict, WitnessVerdict::ConflictingView | WitnessVerdict::Granted),
        "the reload reset the state of an unchanged cluster: {verdict:?}"
    );
    let mut new_cluster_host = TestHost::new(port, "edge-b", 0, LEASE_MS);
    let earlier_verdicts = new_cluster_host.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);
    assert_eq!(
        earlier_verdicts,
        [WitnessVerdict::SilentPeriod, WitnessVerdict::IncumbentsOnly],
        "a new cluster goes through the same phases as after a restart"
    );

    // If one file is invalid, the whole reload is rejected, including the valid new file.
    directory.write("clusters.d/edge-a.toml", "");
    write_cluster_file(&directory, "edge-c", LEASE, 2);
    witness.signal(Signal::SIGHUP);
    witness.wait_for_line("edge-a.toml: line 1, column 1: `name` is missing");
    witness.wait_for_line("still using the previous configuration");
    assert_eq!(new_cluster_host.request(VOTE, &[incarnation(0)]), WitnessVerdict::Granted);
    assert_eq!(host_a.request(WitnessRequestKind::Beacon, &[]), WitnessVerdict::BeaconNoted);
}

#[test]
#[ignore = "needs mosquitto"]
fn an_invalid_cluster_file_is_skipped_at_startup() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let config_path = write_config(&directory, port, &[], LEASE);
    write_cluster_file(&directory, "edge-a", LEASE, 2);
    directory.write("clusters.d/edge-b.toml", "");
    let mut check = witness_command(&config_path);
    check.arg("--check");
    assert_eq!(Process::start(check).wait_for_exit().0.code(), Some(2));
    let mut running_witness = start_witness(&config_path);
    running_witness.wait_for_line("ERROR: ");
    running_witness.wait_for_line("listening");
    assert_eq!(
        TestHost::new(port, "edge-a", 0, LEASE_MS).request(WitnessRequestKind::Beacon, &[]),
        WitnessVerdict::BeaconNoted
    );
    drop(running_witness);

    // The witness refuses to start if no valid cluster is left.
    directory.write("clusters.d/edge-a.toml", "");
    assert_eq!(start_witness(&config_path).wait_for_exit().0.code(), Some(2));
}

/// If a restart moved the vote to the other half of a split cluster, each half would fence the other. See
/// counterexample 13 in `witness/proto/COUNTEREXAMPLES.md`.
#[test]
#[ignore = "needs mosquitto"]
fn a_restarted_witness_is_silent_and_then_serves_incumbents_only() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let config_path = write_config(&directory, port, &["edge-a"], "2s");
    let mut old_witness = start_witness(&config_path);
    old_witness.wait_for_line("listening");
    let mut host_a = TestHost::new(port, "edge-a", 0, 2000);
    let mut host_b = TestHost::new(port, "edge-a", 1, 2000);
    host_a.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);
    assert_eq!(host_b.request(VOTE, &[incarnation(1)]), WitnessVerdict::ConflictingView);

    old_witness.signal(Signal::SIGKILL);
    drop(old_witness);
    let mut new_witness = start_witness(&config_path);
    new_witness.wait_for_line("listening");
    assert_eq!(host_b.request(VOTE, &[incarnation(1)]), WitnessVerdict::SilentPeriod);
    assert_eq!(
        host_a.request_until(INCUMBENT_VOTE, &[incarnation(0)], WitnessVerdict::Granted),
        [WitnessVerdict::SilentPeriod]
    );

    // Host B never gets the vote as long as host A keeps renewing its lease.
    let deadline = Instant::now() + Duration::from_secs(3);
    let mut verdicts = Vec::new();
    while Instant::now() < deadline {
        verdicts.push(host_b.request(VOTE, &[incarnation(1)]));
        assert_eq!(host_a.request(INCUMBENT_VOTE, &[incarnation(0)]), WitnessVerdict::Granted);
    }
    verdicts.dedup();
    assert_eq!(verdicts, [WitnessVerdict::IncumbentsOnly, WitnessVerdict::ConflictingView]);
}

/// SAFE-7: a replayed, delayed or forged message changes nothing and is counted.
#[test]
#[ignore = "needs mosquitto"]
fn safe_7_forged_and_replayed_messages_are_dropped_and_counted() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a", "edge-b"], LEASE));
    witness.wait_for_line("listening");
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    let topic = host_a.request_topic();
    host_a.request_until(VOTE, &[incarnation(0)], WitnessVerdict::Granted);

    let replay = host_a.seal_request(WitnessRequestKind::Beacon, &[]);
    host_a.publish(&topic, false, replay.clone());
    assert_eq!(host_a.next_answer().verdict, WitnessVerdict::BeaconNoted);
    host_a.publish(&topic, false, replay.clone());

    let mut corrupted_request = host_a.seal_request(WitnessRequestKind::Beacon, &[]);
    *corrupted_request.last_mut().unwrap() ^= 1;
    host_a.publish(&topic, false, corrupted_request);

    let wrong_keyring = keyring("edge-a", [7; 32]);
    let mut sealer = Sealer::new(
        &wrong_keyring,
        MessageKind::WitnessRequest,
        MessageSender::Host(incarnation(0).host),
        incarnation(0).id,
    )
    .unwrap();
    let mut out = [0; MAX_DATAGRAM];
    let len = sealer.seal(1 << 40, b"\x01", &mut out).unwrap();
    let request_with_wrong_key = out[..len].to_vec();
    host_a.publish(&topic, false, request_with_wrong_key);

    // A valid request is published on the topics of another cluster and of another host.
    let misrouted_request = host_a.seal_request(WitnessRequestKind::Beacon, &[]);
    host_a.publish("palisade/edge-b/witness/ask/0", false, misrouted_request.clone());
    host_a.publish("palisade/edge-a/witness/ask/1", false, misrouted_request);
    host_a.publish("palisade/edge-a/witness/ask/77", false, replay.clone());
    host_a.publish("palisade/edge-z/witness/ask/0", false, replay);

    // These payloads are not valid datagrams.
    host_a.publish(&topic, false, Vec::new());
    host_a.publish(&topic, false, vec![0xff; 300]);
    host_a.publish(&topic, false, vec![1; 10_000]);

    let mut unknown_key = host_a.seal_request(WitnessRequestKind::Beacon, &[]);
    let key_id_offset = 2;
    unknown_key[key_id_offset] = 9;
    host_a.publish(&topic, false, unknown_key);
    let view_without_sender = host_a.seal_request(VOTE, &[incarnation(1)]);
    host_a.publish(&topic, false, view_without_sender);

    // The broker preserves the order of messages. If the witness had answered an invalid message, that answer
    // would arrive first, and `request` would panic.
    assert_eq!(host_a.request(VOTE, &[incarnation(0)]), WitnessVerdict::Granted);

    witness.signal(Signal::SIGTERM);
    let (status, lines) = witness.wait_for_exit();
    assert!(status.success(), "{status}");
    // The counters may be spread over several log lines.
    let log = lines.join("\n");
    for expected in [
        "old_seq=1",
        "forged=3",
        "other_sender=1",
        "unknown_topic=1",
        "too_short=1",
        "not_in_own_view=1",
        "wrong_version=1",
        "other_kind=1",
        "unknown_key=1",
    ] {
        assert!(log.contains(expected), "{expected}: {log}");
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn a_retained_request_is_ignored() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    let topic = host_a.request_topic();
    let retained_request = host_a.seal_request(WitnessRequestKind::Beacon, &[]);
    host_a.publish_and_wait(&topic, true, retained_request);
    let mut host_b = TestHost::new(port, "edge-a", 1, LEASE_MS);
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for_line("listening");
    assert_eq!(host_b.request(WitnessRequestKind::Beacon, &[]), WitnessVerdict::BeaconNoted);
    assert_eq!(
        host_a.request(WitnessRequestKind::Beacon, &[]),
        WitnessVerdict::BeaconNoted,
        "the retained request must not have been answered"
    );
    witness.signal(Signal::SIGTERM);
    let (_, lines) = witness.wait_for_exit();
    assert!(lines.join("\n").contains(" retained=1"), "{lines:#?}");
}

#[test]
#[ignore = "needs mosquitto"]
fn an_oversized_message_is_dropped_and_its_topic_is_logged() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let mut host_a = TestHost::new(port, "edge-a", 0, LEASE_MS);
    let topic = host_a.request_topic();
    // The message is retained, so the broker sends it as soon as the witness subscribes.
    host_a.publish_and_wait(&topic, true, vec![7; 1_000_000]);
    let mut witness = start_witness(&write_config(&directory, port, &["edge-a"], LEASE));
    witness.wait_for_line("listening");
    let mut host_b = TestHost::new(port, "edge-a", 1, LEASE_MS);
    assert_eq!(host_b.request(WitnessRequestKind::Beacon, &[]), WitnessVerdict::BeaconNoted);
    host_a.publish_and_wait(&topic, false, vec![7; 20_000]);
    assert_eq!(host_b.request(WitnessRequestKind::Beacon, &[]), WitnessVerdict::BeaconNoted);
    witness.signal(Signal::SIGTERM);
    let (_, lines) = witness.wait_for_exit();
    let lines = lines.join("\n");
    assert!(lines.contains(" too_large=") && lines.contains(&format!("{topic:?} was ignored")), "{lines}");
    assert!(!lines.contains("WARN: broker"), "the connection ended: {lines}");
}

#[test]
fn systemd_is_notified_of_readiness_liveness_and_shutdown() {
    let directory = TempDir::new();
    let port = free_port();
    let config_path = write_config(&directory, port, &["edge-a"], LEASE);
    let socket = UnixDatagram::bind(directory.path("notify")).unwrap();
    socket.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
    let mut command = witness_command(&config_path);
    command.env("NOTIFY_SOCKET", directory.path("notify")).env("WATCHDOG_USEC", "200000");
    let process = Process::start(command);
    let next_notification = || {
        let mut bytes = [0; 256];
        let len = socket.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..len].to_vec()).unwrap()
    };
    // No broker is running. The watchdog must still be fed, because a restart would not help.
    assert_eq!(next_notification().trim(), "READY=1");
    assert_eq!(next_notification().trim(), "WATCHDOG=1");
    assert_eq!(next_notification().trim(), "WATCHDOG=1");
    process.signal(Signal::SIGTERM);
    while next_notification().trim() != "STOPPING=1" {}
    assert!(process.wait_for_exit().0.success());
}

#[test]
fn a_configuration_error_is_reported_with_its_line_and_column() {
    let directory = TempDir::new();
    let config_path = directory.write("witness.toml", "broker = \"mqtt://127.0.0.1\"\nclusters = 3\n");
    let (status, lines) = start_witness(&config_path).wait_for_exit();
    assert_eq!(status.code(), Some(2));
    let expected =
        format!("ERROR: {}: line 2, column 1: `clusters` is not a valid setting", config_path.display());
    assert!(lines[0].starts_with(&expected), "{lines:?}");
}
