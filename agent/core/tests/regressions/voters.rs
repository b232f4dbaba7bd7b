//! After a time without a quorum, the voters say whether another host can have had one (PROTOCOL, counterexample 70).

use palisade_core::action::ExitKind;
use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::{Heartbeat, Time, WitnessAnswer, WitnessRequestKind, WitnessVerdict};

use crate::common::{Bench, WITNESS, life};
use crate::orders_under_way::live;

const FOR_LONG: u32 = 3_600_000;

/// No host is heard. The witness votes for this one, and says so much of its earlier votes. An older one says nothing of them.
fn with_witness(bench: &mut Bench, ms: u64, voted: Option<u32>) {
    for _ in 0..ms / 50 {
        live(bench, 50, &[], DeviceReading::On, |_| ());
        for ask in std::mem::take(&mut bench.asks) {
            let verdict = match ask.kind {
                WitnessRequestKind::VoteHistoryQuery => voted.map(WitnessVerdict::NotExcludedForMs),
                WitnessRequestKind::Beacon => Some(WitnessVerdict::BeaconNoted),
                _ => Some(WitnessVerdict::Granted),
            };
            let Some(verdict) = verdict else { continue };
            let answer = WitnessAnswer {
                witness_start_id: [1; 8],
                seq: ask.seq,
                requester: bench.me(),
                request_seq: ask.seq,
                verdict,
            };
            bench.engine.handle_witness_answer(&answer, Time(bench.now));
            bench.drain();
        }
    }
}

/// A pair whose other host is silent, and whose witness has not answered for a while.
fn after_a_gap(timing: &str) -> Bench {
    let b = life(1, 1);
    let mut bench = Bench::new(2, &format!("{timing}{WITNESS}"), &[b]);
    live(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    live(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
    bench.asks.clear();
    bench
}

#[test]
pub(crate) fn ce70_a_witness_that_has_voted_for_no_other_host_ends_the_wait() {
    for (voted, is_fenced) in [(Some(FOR_LONG), true), (Some(2_000), false), (None, false)] {
        let mut bench = after_a_gap("");
        with_witness(&mut bench, 3_000, voted);
        assert_eq!(bench.offs() == [1], is_fenced, "{voted:?}");
    }
}

#[test]
fn a_late_witness_is_not_taken_for_the_restart_of_a_switch() {
    let mut bench = after_a_gap("[timing]\nfence_delay = \"10s\"\n");
    with_witness(&mut bench, 11_000, Some(FOR_LONG));
    assert_eq!(bench.offs(), [1]);
}

#[test]
fn so_does_a_host_that_has_voted_for_no_other_one() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (voted_ms, is_fenced) in [(FOR_LONG, true), (2_000, false)] {
        let mut bench = Bench::new(3, "", &[b, c]);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        live(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
        live(&mut bench, 3_000, &[b], DeviceReading::On, |word| {
            (word.pending_power_offs.possibly_off_mask, word.pending_power_offs.no_exclusion_for_ms) =
                (0b10, voted_ms);
        });
        assert_eq!(bench.offs() == [2], is_fenced, "{voted_ms}");
    }
}

#[test]
fn a_host_tells_its_votes_only_while_all_of_its_view_are_in_doubt() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    assert_eq!(bench.last_heartbeat().pending_power_offs.no_exclusion_for_ms, 0);
    live(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
    live(&mut bench, 500, &[b], DeviceReading::On, |word| word.pending_power_offs.possibly_off_mask = 0b10);
    assert!(
        bench.last_heartbeat().pending_power_offs.no_exclusion_for_ms > 5_000,
        "{:?}",
        bench.last_heartbeat().pending_power_offs
    );
}

/// Hosts b and c had a quorum without the witness, and c has left since.
#[test]
pub(crate) fn ce70_the_voters_of_a_smaller_electorate_rule_nothing_out() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, WITNESS, &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    live(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
    let left = |word: &mut Heartbeat| word.presence = palisade_proto::message::MemberPresence::Left;
    live(&mut bench, 50, &[c], DeviceReading::On, left);
    with_witness(&mut bench, 10_000, Some(FOR_LONG));
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.offs().is_empty());
}

/// Restarts the agent of a pair, after which the other host is silent. Returns whether that host is fenced within 8 s. The witness has
/// voted for the other host alone until `voted_until_ms` after the restart.
fn is_fenced_after_restart(echoes_restart: bool, is_heard_afterwards: bool, voted_until_ms: u64) -> bool {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    live(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    let restart = bench.now;
    bench.engine.handle_restart(Time(restart));
    bench.drain();
    let speakers = if echoes_restart { vec![b] } else { Vec::new() };
    live(&mut bench, 250, &speakers, DeviceReading::On, |_| ());
    assert_eq!(bench.exits(), [ExitKind::AgentRestart]);

    let mut bench = Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now,
    );
    if is_heard_afterwards {
        live(&mut bench, 50, &[b], DeviceReading::On, |_| ());
    }
    while bench.now < restart + 8_000 {
        let voted_ms = bench.now.saturating_sub(restart + voted_until_ms);
        with_witness(&mut bench, 50, Some(u32::try_from(voted_ms).unwrap()));
    }
    bench.offs() == [1]
}

#[test]
pub(crate) fn ce79_a_member_that_has_heard_a_restart_sends_no_order_during_restart_hold() {
    assert!(is_fenced_after_restart(true, false, 100));
    assert!(is_fenced_after_restart(true, true, 100));
    assert!(is_fenced_after_restart(true, false, 3_000));
    assert!(!is_fenced_after_restart(true, false, 4_500), "this vote has outlasted `restart_hold`");
    assert!(!is_fenced_after_restart(false, false, 100), "the member may have missed the restart");
    assert!(
        !is_fenced_after_restart(true, true, 3_000),
        "the member may have found and lost the new process"
    );
}
