//! Tests how soon a host may fence again after a time without a quorum.
//!
//! During such a *gap*, another host may have had a quorum, and ordered a BMC to power this host off. So this
//! host normally waits until that order would have taken effect. The wait ends early if the voters, including
//! the witness (the tie-breaker on a third machine), report that they have not voted for a group without this
//! host.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A prefix such as `ce70` gives
//! the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.

use palisade_core::action::ExitKind;
use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::message::MemberPresence;
use palisade_proto::{Heartbeat, Time, WitnessAnswer, WitnessRequestKind, WitnessVerdict};

use crate::common::{Bench, HOST_B, HOST_C, WITNESS, incarnation, peers};
use crate::pending_power_offs::run_with_bmcs;

const ONE_HOUR_MS: u32 = 3_600_000;

/// Advances the clock while all peers are silent, and the witness votes for this host. The witness reports
/// for how long it has not voted for a group without this host. `None` stands for an older witness, which
/// cannot report that.
fn run_with_witness_only(bench: &mut Bench, ms: u64, not_excluded_for_ms: Option<u32>) {
    for _ in 0..ms / 50 {
        run_with_bmcs(bench, 50, &[], DeviceReading::On, |_| ());
        for request in std::mem::take(&mut bench.witness_requests) {
            let verdict = match request.kind {
                WitnessRequestKind::VoteHistoryQuery => {
                    not_excluded_for_ms.map(WitnessVerdict::NotExcludedForMs)
                }
                WitnessRequestKind::Beacon => Some(WitnessVerdict::BeaconNoted),
                _ => Some(WitnessVerdict::Granted),
            };
            let Some(verdict) = verdict else { continue };
            let answer = WitnessAnswer {
                witness_start_id: [1; 8],
                seq: request.seq,
                requester: bench.me(),
                request_seq: request.seq,
                verdict,
            };
            bench.engine.handle_witness_answer(&answer, Time(bench.now));
            bench.process_actions();
        }
    }
}

/// Returns a test bench for host a in a cluster of two hosts. Host a has lost its quorum, because both its
/// peer and the witness have been silent for a while.
fn after_quorum_gap(timing: &str) -> Bench {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, &format!("{timing}{WITNESS}"), &[b]);
    run_with_bmcs(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
    bench.witness_requests.clear();
    bench
}

#[test]
pub(crate) fn ce70_a_host_fences_at_once_if_the_witness_has_not_voted_to_exclude_it() {
    for (not_excluded_for_ms, is_fenced) in [(Some(ONE_HOUR_MS), true), (Some(2_000), false), (None, false)] {
        let mut bench = after_quorum_gap("");
        run_with_witness_only(&mut bench, 3_000, not_excluded_for_ms);
        assert_eq!(bench.hosts_ordered_off() == [HOST_B], is_fenced, "{not_excluded_for_ms:?}");
    }
}

/// A long gap suggests that a network switch is restarting, and normally extends `fence_delay`. The extension
/// must not apply if the witness merely answered late.
#[test]
fn a_late_witness_is_not_mistaken_for_the_restart_of_a_switch() {
    let mut bench = after_quorum_gap("[timing]\nfence_delay = \"10s\"\n");
    run_with_witness_only(&mut bench, 11_000, Some(ONE_HOUR_MS));
    assert_eq!(bench.hosts_ordered_off(), [HOST_B]);
}

#[test]
fn a_host_fences_at_once_if_its_peer_has_not_voted_to_exclude_it() {
    let [b, c] = peers();
    for (not_excluded_ms, is_fenced) in [(ONE_HOUR_MS, true), (2_000, false)] {
        let mut bench = Bench::new(3, "", &[b, c]);
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 3_000, &[b], DeviceReading::On, |heartbeat| {
            heartbeat.pending_power_offs.possibly_off_mask = 0b10;
            heartbeat.pending_power_offs.no_exclusion_for_ms = not_excluded_ms;
        });
        assert_eq!(bench.hosts_ordered_off() == [HOST_C], is_fenced, "{not_excluded_ms}");
    }
}

/// The vote history says for how long a host has not voted for a group that excludes a member. A host
/// announces it only if all hosts that it can reach have been without a quorum.
#[test]
fn the_vote_history_is_announced_only_after_all_reachable_hosts_lost_their_quorum() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    assert_eq!(bench.last_heartbeat().pending_power_offs.no_exclusion_for_ms, 0);
    run_with_bmcs(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 500, &[b], DeviceReading::On, |heartbeat| {
        heartbeat.pending_power_offs.possibly_off_mask = 0b10
    });
    assert!(
        bench.last_heartbeat().pending_power_offs.no_exclusion_for_ms > 5_000,
        "{:?}",
        bench.last_heartbeat().pending_power_offs
    );
}

/// During the gap, b and c may have had a quorum without the witness. Host c has left since, so the reports
/// of the remaining voters do not rule out a power-off, and the wait continues.
#[test]
pub(crate) fn ce70_a_host_delays_its_fence_if_a_voter_has_left_since_the_quorum_gap() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WITNESS, &[b, c]);
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    run_with_bmcs(&mut bench, 2_500, &[], DeviceReading::On, |_| ());
    let announce_leave = |heartbeat: &mut Heartbeat| heartbeat.presence = MemberPresence::Left;
    run_with_bmcs(&mut bench, 50, &[c], DeviceReading::On, announce_leave);
    run_with_witness_only(&mut bench, 10_000, Some(ONE_HOUR_MS));
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.hosts_ordered_off().is_empty());
}

/// Restarts the agent on host a in a cluster of two hosts, after which b is silent. Returns whether b is
/// fenced within 8 s. `acknowledges_restart` says whether b acknowledges the announcement of the restart, and
/// `is_heard_afterwards` whether the new agent process receives one last heartbeat from b. The witness has
/// voted for b alone until `voted_until_ms` after the restart.
fn is_fenced_after_restart(
    acknowledges_restart: bool,
    is_heard_afterwards: bool,
    voted_until_ms: u64,
) -> bool {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    run_with_bmcs(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    let restart = bench.now;
    bench.engine.handle_restart(Time(restart));
    bench.process_actions();
    let senders = if acknowledges_restart { vec![b] } else { Vec::new() };
    run_with_bmcs(&mut bench, 250, &senders, DeviceReading::On, |_| ());
    assert_eq!(bench.exits(), [ExitKind::AgentRestart]);

    let mut bench = Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now,
    );
    if is_heard_afterwards {
        run_with_bmcs(&mut bench, 50, &[b], DeviceReading::On, |_| ());
    }
    while bench.now < restart + 8_000 {
        let not_excluded_ms = bench.now.saturating_sub(restart + voted_until_ms);
        run_with_witness_only(&mut bench, 50, Some(u32::try_from(not_excluded_ms).unwrap()));
    }
    bench.hosts_ordered_off() == [HOST_B]
}

/// A peer that has acknowledged the restart of this agent sends no power-off for `restart_hold`. So if the
/// peer's quorum has ended within that time, this host may fence without waiting.
#[test]
pub(crate) fn ce79_a_restarted_agent_fences_at_once_if_its_peer_acknowledged_the_restart() {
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
