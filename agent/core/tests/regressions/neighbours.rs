//! By which MAC addresses the hosts answer in the networks of workloads' addresses.

use palisade_core::action::{WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_proto::message::{MemberPresence, NeighbourInfo};
use palisade_proto::wire::{FENCE_AGES_VERSION, HEARTBEAT_VERSION};
use palisade_proto::{Time, WorkloadId, WorkloadSet};

use crate::common::{Bench, life};

fn neighbour(last: u8, holds: &[u8]) -> NeighbourInfo {
    let mac = [2, 0, 0, 0, 0, last].into_iter().collect();
    NeighbourInfo {
        macs: [mac].into_iter().collect(),
        conflicting_addresses: holds.iter().copied().map(WorkloadId).collect(),
    }
}

fn known(bench: &Bench) -> Vec<(String, NeighbourInfo)> {
    bench.engine.neighbours().map(|(name, said, _)| (name.to_owned(), said)).collect()
}

/// A switch may answer for it long after it has died, and long after this agent was restarted.
#[test]
pub(crate) fn the_mac_addresses_of_a_dead_host_are_remembered() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, "", &[b]);
    bench.live(2_500, &[b]);
    bench.wait(50);
    let mut word = bench.word(b, bench.now * 1000, &[b]);
    word.neighbour_info = neighbour(2, &[0]);
    bench.hear(word);
    // What is not told every time still holds.
    bench.live(500, &[b]);
    assert_eq!(known(&bench), [("b".to_owned(), neighbour(2, &[0]))]);

    let restarted = |bench: &Bench| {
        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        Bench::start(bench.cluster.clone(), saved, bench.now)
    };
    let mut bench = restarted(&bench);
    bench.wait(3_000);
    assert_eq!(known(&bench), [], "SAFE-1: it is silent, and may answer for the address itself");
    bench.confirm(1).unwrap();
    assert!(bench.is_dead(b));
    assert_eq!(known(&bench), [("b".to_owned(), neighbour(2, &[]))], "a host that is off has no address");
    bench.saved.has_left = true;
    assert_eq!(known(&restarted(&bench)).len(), 1, "this host joins anew");
}

/// Its agent no longer runs, but the host does.
#[test]
fn a_host_that_has_left_keeps_the_addresses_that_are_its_own() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, "", &[b]);
    bench.live(2_500, &[b]);
    bench.wait(50);
    let mut word = bench.word(b, bench.now * 1000, &[b]);
    (word.neighbour_info, word.presence) = (neighbour(2, &[0]), MemberPresence::Left);
    bench.hear(word);
    assert!(bench.is_dead(b));
    assert_eq!(known(&bench), [("b".to_owned(), neighbour(2, &[0]))]);
    // SAFE-1: it has booted and is not a member yet, so no host counts it.
    bench.wait(50);
    let mut word = bench.word(life(1, 2), bench.now * 1000, &[b]);
    (word.neighbour_info, word.presence) = (neighbour(2, &[0]), MemberPresence::Joining);
    bench.hear(word);
    assert_eq!(known(&bench), [("b".to_owned(), neighbour(2, &[0]))]);
}

#[test]
fn mac_addresses_are_told_now_and_then_and_to_no_older_agent() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, "", &[b]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    // Another host may be about to take the address that somebody has added here.
    for (holds, at_once) in [(&[][..], false), (&[0], true), (&[], true)] {
        while bench.last_seq() % 8 != 1 {
            bench.wait(50);
        }
        bench.engine.handle_own_neighbour_info(neighbour(1, holds), Time(bench.now));
        bench.drain();
        bench.wait(10);
        assert_eq!(bench.last_heartbeat().neighbour_info == neighbour(1, holds), at_once, "{holds:?}");
    }
    bench.wait(500);
    let told = |bench: &mut Bench, speaks: u8| {
        let from = bench.sent.len();
        for _ in 0..60 {
            bench.wait(50);
            let mut word = bench.word(b, bench.now * 1000, &[b]);
            word.max_wire_version = speaks;
            bench.hear(word);
        }
        let said = &bench.sent[from..];
        assert!(said.iter().all(|said| said.neighbour_info.conflicting_addresses == WorkloadSet::EMPTY));
        (said.iter().filter(|said| said.neighbour_info == neighbour(1, &[])).count(), said.len())
    };
    let (times, of) = told(&mut bench, HEARTBEAT_VERSION);
    assert!(times > 0 && times <= of / 4, "{times} of {of}");
    assert_eq!(told(&mut bench, FENCE_AGES_VERSION).0, 0);
}
