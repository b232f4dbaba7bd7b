//! Tests how hosts share their MAC addresses, which an agent uses to identify the host that answers for a
//! virtual IP.
//!
//! Each host announces its MAC addresses, and its *conflicting addresses*: the virtual IPs that are
//! configured on the host although it does not run their workloads. The engine under test runs on host a, and
//! the test plays the other hosts.
//!
//! Tags such as SAFE-1 refer to the safety rules in `agent/ARCHITECTURE.md`.

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_proto::message::{MemberPresence, NeighbourInfo};
use palisade_proto::wire::{FENCE_AGES_VERSION, HEARTBEAT_VERSION};
use palisade_proto::{Time, WorkloadId, WorkloadSet};

use crate::common::{Bench, HOST_B, incarnation};

fn neighbour_info(last_byte: u8, held_addresses: &[u8]) -> NeighbourInfo {
    let mac = [2, 0, 0, 0, 0, last_byte].into_iter().collect();
    NeighbourInfo {
        macs: [mac].into_iter().collect(),
        conflicting_addresses: held_addresses.iter().copied().map(WorkloadId).collect(),
    }
}

fn known_neighbours(bench: &Bench) -> Vec<(String, NeighbourInfo)> {
    bench.engine.neighbours().map(|(name, info, _)| (name.to_owned(), info)).collect()
}

/// A network switch may answer address queries with the MAC address of a host long after that host has died.
/// The agent must still recognise the address then, even if it has restarted in the meantime.
#[test]
pub(crate) fn the_mac_addresses_of_a_dead_host_are_remembered() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, "", &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.advance(50);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
    heartbeat.neighbour_info = neighbour_info(2, &[0]);
    bench.receive(heartbeat);

    // Most heartbeats omit the addresses. The addresses that were announced last then stay valid.
    bench.run_with_peers(500, &[b]);
    assert_eq!(known_neighbours(&bench), [("b".to_owned(), neighbour_info(2, &[0]))]);

    let restarted = |bench: &Bench| {
        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        Bench::start(bench.cluster.clone(), saved, bench.now)
    };
    let mut bench = restarted(&bench);
    bench.advance(3_000);
    assert_eq!(known_neighbours(&bench), [], "SAFE-1: a silent host may still answer for the address itself");
    bench.confirm_off(HOST_B).unwrap();
    assert!(bench.is_dead(b));
    assert_eq!(
        known_neighbours(&bench),
        [("b".to_owned(), neighbour_info(2, &[]))],
        "a host that is off has no address"
    );
    bench.saved.has_left = true;
    assert_eq!(
        known_neighbours(&restarted(&bench)).len(),
        1,
        "the MAC addresses are still known when this host rejoins"
    );
}

/// The agent on b has exited, but the host is still running and may still answer for the address.
#[test]
fn a_host_that_has_left_keeps_its_conflicting_addresses() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, "", &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.advance(50);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
    heartbeat.neighbour_info = neighbour_info(2, &[0]);
    heartbeat.presence = MemberPresence::Left;
    bench.receive(heartbeat);
    assert!(bench.is_dead(b));
    assert_eq!(known_neighbours(&bench), [("b".to_owned(), neighbour_info(2, &[0]))]);

    // The host has rebooted and is not a member yet, but its addresses still count (SAFE-1).
    bench.advance(50);
    let mut heartbeat = bench.heartbeat_from(incarnation(HOST_B, 2), bench.peer_seq(), &[b]);
    heartbeat.neighbour_info = neighbour_info(2, &[0]);
    heartbeat.presence = MemberPresence::Joining;
    bench.receive(heartbeat);
    assert_eq!(known_neighbours(&bench), [("b".to_owned(), neighbour_info(2, &[0]))]);
}

#[test]
fn mac_addresses_are_announced_periodically_and_not_to_older_agents() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, "", &[b]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));

    // A change of the addresses is announced at once, because another host may be about to take one of them.
    for (held_addresses, at_once) in [(&[][..], false), (&[0], true), (&[], true)] {
        while bench.last_seq() % 8 != 1 {
            bench.advance(50);
        }
        bench.engine.handle_own_neighbour_info(neighbour_info(1, held_addresses), Time(bench.now));
        bench.process_actions();
        bench.advance(10);
        assert_eq!(
            bench.last_heartbeat().neighbour_info == neighbour_info(1, held_addresses),
            at_once,
            "{held_addresses:?}"
        );
    }
    bench.advance(500);
    let count_announcements = |bench: &mut Bench, wire_version: u8| {
        let first_new = bench.sent_heartbeats.len();
        for _ in 0..60 {
            bench.advance(50);
            let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
            heartbeat.max_wire_version = wire_version;
            bench.receive(heartbeat);
        }
        let heartbeats = &bench.sent_heartbeats[first_new..];
        assert!(
            heartbeats
                .iter()
                .all(|heartbeat| heartbeat.neighbour_info.conflicting_addresses == WorkloadSet::EMPTY)
        );
        (
            heartbeats.iter().filter(|heartbeat| heartbeat.neighbour_info == neighbour_info(1, &[])).count(),
            heartbeats.len(),
        )
    };
    let (announced, total) = count_announcements(&mut bench, HEARTBEAT_VERSION);
    assert!(announced > 0 && announced <= total / 4, "{announced} of {total}");
    assert_eq!(count_announcements(&mut bench, FENCE_AGES_VERSION).0, 0);
}
