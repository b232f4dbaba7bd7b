//! Tests the rules by which the witness votes (see "Witness" in `PROTOCOL.md`).
//!
//! When a cluster splits, each host asks the witness to vote for its *view*, the members that it can reach.
//! A vote is a *lease*, which blocks conflicting views until it expires. Two views conflict unless each
//! contains the other's sender. A restarted witness first grants nothing (the *silent period*), and then for
//! one lease period serves only *incumbents*, the hosts that had its vote recently.
//!
//! An *incarnation* is one membership of a host, which ends when the host reboots or leaves. A *beacon* only
//! tells the witness that the cluster is running, so that it does not consent to a *cold start*, in which
//! hosts form a new cluster.

use std::collections::BTreeMap;

use crate::common::incarnation;
use palisade_proto::arbiter::{BEACON_TTL, SmallArbiter};
use palisade_proto::time::voter_lease;
use palisade_proto::{
    Arbiter, ClockDrift, Duration, IgnoreReason, Incarnation, IncarnationSet, Time, WitnessRequest,
    WitnessRequestKind, WitnessVerdict,
};
use proptest::prelude::*;

const LEASE: Duration = Duration::ms(1000);
const DRIFT: ClockDrift = ClockDrift { ppm: 10_000 };
/// How long the witness honors a vote: the lease plus a margin for clock drift.
const VOTER_LEASE: Duration = voter_lease(LEASE, DRIFT);
const VOTE: WitnessRequestKind = WitnessRequestKind::QuorumVote { is_incumbent: false };
const INCUMBENT_VOTE: WitnessRequestKind = WitnessRequestKind::QuorumVote { is_incumbent: true };

fn request(from: Incarnation, seq: u64, kind: WitnessRequestKind, view: &[Incarnation]) -> WitnessRequest {
    WitnessRequest { from, seq, kind, view: view.iter().copied().collect(), lease: LEASE, drift: DRIFT }
}

fn beacon(from: Incarnation, seq: u64) -> WitnessRequest {
    request(from, seq, WitnessRequestKind::Beacon, &[])
}

fn arbiter_started_at(start: Time) -> SmallArbiter {
    SmallArbiter::new(start, LEASE, DRIFT)
}

/// Returns an arbiter that started at time 0, and the time from which it serves every host.
fn ready_arbiter() -> (SmallArbiter, Time) {
    (arbiter_started_at(Time(0)), Time(0).after(VOTER_LEASE).after(VOTER_LEASE))
}

fn after_ms(time: Time, ms: u64) -> Time {
    time.after(Duration::ms(ms))
}

#[test]
fn only_one_half_of_a_split_cluster_holds_the_vote_at_a_time() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let (mut witness, now) = ready_arbiter();
    assert_eq!(witness.handle(&request(host_a, 1, VOTE, &[host_a]), now), Ok(WitnessVerdict::Granted));
    assert_eq!(
        witness.handle(&request(host_b, 1, VOTE, &[host_b]), now),
        Ok(WitnessVerdict::ConflictingView)
    );
    assert_eq!(
        witness.handle(&request(host_b, 2, VOTE, &[host_b]), after_ms(now, VOTER_LEASE.0 - 1)),
        Ok(WitnessVerdict::ConflictingView)
    );
    assert_eq!(
        witness.handle(&request(host_b, 3, VOTE, &[host_b]), now.after(VOTER_LEASE)),
        Ok(WitnessVerdict::Granted)
    );
}

#[test]
fn nothing_is_granted_in_the_silent_period() {
    let host_a = incarnation(0, 1);
    let mut witness = arbiter_started_at(Time(500));
    let silence_end = Time(500).after(VOTER_LEASE);
    for kind in [VOTE, INCUMBENT_VOTE] {
        let seq = u64::from(kind == INCUMBENT_VOTE) + 1;
        assert_eq!(
            witness.handle(&request(host_a, seq, kind, &[host_a]), Time(silence_end.0 - 1)),
            Ok(WitnessVerdict::SilentPeriod)
        );
    }
    assert_eq!(witness.handle(&beacon(host_a, 3), Time(silence_end.0 - 1)), Ok(WitnessVerdict::BeaconNoted));
    assert_eq!(
        witness.handle(&request(host_a, 4, INCUMBENT_VOTE, &[host_a]), silence_end),
        Ok(WitnessVerdict::Granted)
    );
}

/// See counterexample 2 in `COUNTEREXAMPLES.md`.
#[test]
fn counterexample_2_a_delayed_request_does_not_replace_a_newer_lease() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let (mut witness, now) = ready_arbiter();
    // Host A has lost contact with B. A request from before that arrives late.
    assert_eq!(witness.handle(&request(host_a, 7, VOTE, &[host_a]), now), Ok(WitnessVerdict::Granted));
    assert_eq!(
        witness.handle(&request(host_a, 6, VOTE, &[host_a, host_b]), after_ms(now, 1)),
        Err(IgnoreReason::OldSeq)
    );
    assert_eq!(
        witness.handle(&request(host_a, 7, VOTE, &[host_a, host_b]), after_ms(now, 1)),
        Err(IgnoreReason::OldSeq)
    );
    // Had the old request been accepted, B would get a vote while A relies on one for a view without B.
    assert_eq!(
        witness.handle(&request(host_b, 1, VOTE, &[host_a, host_b]), after_ms(now, 2)),
        Ok(WitnessVerdict::ConflictingView)
    );
}

/// The arbiter keeps the last sequence number of each incarnation in a fixed-size table. If it evicted the
/// entry of a lease holder, a delayed request could replace that lease.
#[test]
fn a_full_table_does_not_evict_an_incarnation_with_an_unexpired_lease() {
    let mut witness: Arbiter<4, 2> = Arbiter::new(Time(0), LEASE, DRIFT);
    let now = Time(0).after(VOTER_LEASE).after(VOTER_LEASE);
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let host_c = incarnation(2, 1);
    let view = [host_a, host_b, host_c];
    assert_eq!(witness.handle(&request(host_a, 7, VOTE, &view), now), Ok(WitnessVerdict::Granted));
    assert_eq!(
        witness.handle(&request(host_b, 1, VOTE, &view), after_ms(now, 1)),
        Ok(WitnessVerdict::Granted)
    );
    assert_eq!(
        witness.handle(&request(host_c, 1, VOTE, &view), after_ms(now, 2)),
        Ok(WitnessVerdict::CapacityExceeded)
    );
    assert_eq!(
        witness.handle(&request(host_a, 6, VOTE, &[host_a]), after_ms(now, 3)),
        Err(IgnoreReason::OldSeq)
    );
    assert_eq!(
        witness.handle(&request(host_c, 2, VOTE, &view), now.after(VOTER_LEASE)),
        Ok(WitnessVerdict::Granted),
        "the lease of host A has expired"
    );
    assert_eq!(
        witness.handle(&request(host_a, 8, VOTE, &view), now.after(VOTER_LEASE)),
        Ok(WitnessVerdict::CapacityExceeded),
        "the lease of host B has not expired yet"
    );
}

#[test]
fn a_full_table_evicts_the_least_recently_heard_incarnation() {
    let mut witness: Arbiter<4, 2> = Arbiter::new(Time(0), LEASE, DRIFT);
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let host_c = incarnation(2, 1);
    witness.handle(&beacon(host_a, 5), Time(10)).unwrap();
    witness.handle(&beacon(host_b, 5), Time(20)).unwrap();
    witness.handle(&beacon(host_a, 6), Time(30)).unwrap();
    assert_eq!(witness.handle(&beacon(host_c, 5), Time(40)), Ok(WitnessVerdict::BeaconNoted));
    assert_eq!(
        witness.handle(&beacon(host_a, 6), Time(50)),
        Err(IgnoreReason::OldSeq),
        "host A should still be tracked"
    );
    assert_eq!(
        witness.handle(&beacon(host_b, 5), Time(60)),
        Ok(WitnessVerdict::BeaconNoted),
        "host B should have been evicted"
    );
}

/// If a restart moved the vote to the other half of a split cluster, each half would fence the other. See
/// counterexample 13 in `COUNTEREXAMPLES.md`.
#[test]
fn counterexample_13_a_restarted_witness_serves_the_incumbent_first() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let (mut old_witness, now) = ready_arbiter();
    assert_eq!(old_witness.handle(&request(host_a, 1, VOTE, &[host_a]), now), Ok(WitnessVerdict::Granted));
    assert_eq!(
        old_witness.handle(&request(host_b, 1, VOTE, &[host_b]), now),
        Ok(WitnessVerdict::ConflictingView)
    );

    let restart = after_ms(now, 100);
    let mut witness = arbiter_started_at(restart);
    let silence_end = restart.after(VOTER_LEASE);
    let serves_all_at = silence_end.after(VOTER_LEASE);
    assert_eq!(
        witness.handle(&request(host_b, 2, VOTE, &[host_b]), after_ms(restart, 1)),
        Ok(WitnessVerdict::SilentPeriod)
    );
    // Host B asks first, but is refused because it did not have the vote before the restart.
    assert_eq!(
        witness.handle(&request(host_b, 3, VOTE, &[host_b]), silence_end),
        Ok(WitnessVerdict::IncumbentsOnly)
    );
    assert_eq!(
        witness.handle(&request(host_a, 2, INCUMBENT_VOTE, &[host_a]), after_ms(silence_end, 190)),
        Ok(WitnessVerdict::Granted)
    );
    assert_eq!(
        witness.handle(&request(host_b, 4, VOTE, &[host_b]), Time(serves_all_at.0 - 1)),
        Ok(WitnessVerdict::IncumbentsOnly)
    );
    assert_eq!(
        witness.handle(&request(host_a, 3, INCUMBENT_VOTE, &[host_a]), Time(serves_all_at.0 - 1)),
        Ok(WitnessVerdict::Granted)
    );
    assert_eq!(
        witness.handle(&request(host_b, 5, VOTE, &[host_b]), serves_all_at),
        Ok(WitnessVerdict::ConflictingView)
    );
}

#[test]
fn a_non_incumbent_is_served_one_lease_after_the_silent_period() {
    let host_b = incarnation(1, 1);
    let mut witness = arbiter_started_at(Time(0));
    let serves_all_at = Time(0).after(VOTER_LEASE).after(VOTER_LEASE);
    let just_before = Time(serves_all_at.0 - 1);
    assert_eq!(
        witness.handle(&request(host_b, 1, VOTE, &[host_b]), just_before),
        Ok(WitnessVerdict::IncumbentsOnly)
    );
    assert_eq!(
        witness.handle(&request(host_b, 2, VOTE, &[host_b]), serves_all_at),
        Ok(WitnessVerdict::Granted)
    );
}

/// Random simulation rarely notices if this rule is broken, so it has a test of its own.
#[test]
fn leases_are_keyed_by_incarnation() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let rebooted_a = incarnation(0, 2);
    let (mut witness, now) = ready_arbiter();
    assert_eq!(witness.handle(&request(host_a, 900, VOTE, &[host_a]), now), Ok(WitnessVerdict::Granted));
    // After a reboot, A's sequence numbers start again. The new incarnation does not inherit the lease,
    // because the old one may still be relying on it.
    assert_eq!(
        witness.handle(&request(rebooted_a, 1, VOTE, &[rebooted_a, host_b]), after_ms(now, 1)),
        Ok(WitnessVerdict::ConflictingView)
    );
    assert_eq!(
        witness.handle(&request(host_b, 1, VOTE, &[rebooted_a, host_b]), after_ms(now, 1)),
        Ok(WitnessVerdict::ConflictingView)
    );
    assert_eq!(
        witness.handle(&request(rebooted_a, 2, VOTE, &[rebooted_a, host_b]), now.after(VOTER_LEASE)),
        Ok(WitnessVerdict::Granted)
    );
    assert_eq!(
        witness.handle(&request(host_b, 2, VOTE, &[rebooted_a, host_b]), now.after(VOTER_LEASE)),
        Ok(WitnessVerdict::Granted)
    );
}

#[test]
fn a_request_with_a_different_lease_or_drift_is_refused() {
    let host_a = incarnation(0, 1);
    let (mut witness, now) = ready_arbiter();
    let other_lease = WitnessRequest { lease: Duration::ms(999), ..request(host_a, 1, VOTE, &[host_a]) };
    let other_drift =
        WitnessRequest { drift: ClockDrift { ppm: 1 }, ..request(host_a, 2, INCUMBENT_VOTE, &[host_a]) };
    let other_beacon = WitnessRequest { lease: Duration::ms(250), ..beacon(host_a, 3) };
    for mismatched in [other_lease, other_drift, other_beacon] {
        assert_eq!(witness.handle(&mismatched, now), Ok(WitnessVerdict::TimingMismatch));
    }
    assert!(witness.is_idle(now));
}

#[test]
fn a_request_whose_view_lacks_its_sender_is_ignored() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let (mut witness, now) = ready_arbiter();
    assert_eq!(witness.handle(&request(host_a, 1, VOTE, &[host_b]), now), Err(IgnoreReason::SenderNotInView));
    assert_eq!(
        witness.handle(&request(host_a, 1, WitnessRequestKind::ColdStartConsent, &[]), now),
        Err(IgnoreReason::SenderNotInView)
    );
    assert_eq!(
        witness.handle(&request(host_a, 1, VOTE, &[host_a]), now),
        Ok(WitnessVerdict::Granted),
        "the ignored requests must not use up the sequence number"
    );
}

#[test]
fn a_view_that_exceeds_the_capacity_is_refused() {
    let five_hosts: Vec<Incarnation> = (0..5).map(|host| incarnation(host, 1)).collect();
    let (mut witness, now) = ready_arbiter();
    assert_eq!(
        witness.handle(&request(five_hosts[0], 1, VOTE, &five_hosts), now),
        Ok(WitnessVerdict::CapacityExceeded)
    );
    assert!(witness.is_idle(now));
}

#[test]
fn a_cold_start_is_refused_until_the_beacon_ttl_has_passed() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let cold_start = |from, seq| request(from, seq, WitnessRequestKind::ColdStartConsent, &[from]);
    let mut witness = arbiter_started_at(Time(0));
    let earliest_consent = Time(0).after(BEACON_TTL);
    assert_eq!(
        witness.handle(&cold_start(host_a, 1), Time(earliest_consent.0 - 1)),
        Ok(WitnessVerdict::ElectorateMayBeAlive)
    );
    assert_eq!(
        witness.handle(&cold_start(host_a, 2), earliest_consent),
        Ok(WitnessVerdict::Granted),
        "a cold start request does not show that the cluster is running"
    );

    for (seq, sign_of_life) in [(10, beacon(host_b, 10)), (20, request(host_b, 20, VOTE, &[host_b]))] {
        let heard_at = earliest_consent.after(BEACON_TTL.times(seq));
        witness.handle(&sign_of_life, heard_at).unwrap();
        let beacon_expiry = heard_at.after(BEACON_TTL);
        assert_eq!(
            witness.handle(&cold_start(host_a, seq), Time(beacon_expiry.0 - 1)),
            Ok(WitnessVerdict::ElectorateMayBeAlive)
        );
        assert_eq!(witness.handle(&cold_start(host_a, seq + 1), beacon_expiry), Ok(WitnessVerdict::Granted));
    }
}

#[test]
fn the_wait_for_a_cold_start_begins_again_after_a_restart_or_reconnection() {
    let host_a = incarnation(0, 1);
    let cold_start = |seq| request(host_a, seq, WitnessRequestKind::ColdStartConsent, &[host_a]);
    let start = Time(70_000);
    let mut witness = arbiter_started_at(start);
    assert_eq!(
        witness.handle(&cold_start(1), Time(start.0 + BEACON_TTL.0 - 1)),
        Ok(WitnessVerdict::ElectorateMayBeAlive)
    );
    let reconnected_at = start.after(BEACON_TTL.times(9));
    witness.note_reconnect(reconnected_at);
    assert_eq!(
        witness.handle(&cold_start(2), Time(reconnected_at.0 + BEACON_TTL.0 - 1)),
        Ok(WitnessVerdict::ElectorateMayBeAlive)
    );
    assert_eq!(witness.handle(&cold_start(3), reconnected_at.after(BEACON_TTL)), Ok(WitnessVerdict::Granted));
}

#[test]
fn a_beacon_that_exceeds_the_capacity_still_blocks_a_cold_start() {
    let mut witness: Arbiter<4, 2> = Arbiter::new(Time(0), LEASE, DRIFT);
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let host_c = incarnation(2, 1);
    let now = Time(0).after(BEACON_TTL);
    for member in [host_a, host_b] {
        assert_eq!(
            witness.handle(&request(member, 1, WitnessRequestKind::ColdStartConsent, &[host_a, host_b]), now),
            Ok(WitnessVerdict::Granted)
        );
    }
    assert_eq!(witness.handle(&beacon(host_c, 1), now), Ok(WitnessVerdict::CapacityExceeded));
    assert_eq!(
        witness.handle(&request(host_a, 2, WitnessRequestKind::ColdStartConsent, &[host_a, host_b]), now),
        Ok(WitnessVerdict::ElectorateMayBeAlive)
    );
}

#[test]
fn a_beacon_with_a_different_lease_still_blocks_a_cold_start() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let mut witness = arbiter_started_at(Time(0));
    let now = Time(0).after(BEACON_TTL);
    witness.handle(&WitnessRequest { lease: Duration::ms(250), ..beacon(host_b, 1) }, now).unwrap();
    assert_eq!(
        witness.handle(&request(host_a, 1, WitnessRequestKind::ColdStartConsent, &[host_a]), now),
        Ok(WitnessVerdict::ElectorateMayBeAlive)
    );
}

#[test]
fn consent_to_a_cold_start_blocks_conflicting_cold_starts_and_votes() {
    let host_a = incarnation(0, 1);
    let host_b = incarnation(1, 1);
    let mut witness = arbiter_started_at(Time(0));
    let now = Time(0).after(BEACON_TTL);
    assert_eq!(
        witness.handle(&request(host_a, 1, WitnessRequestKind::ColdStartConsent, &[host_a]), now),
        Ok(WitnessVerdict::Granted)
    );
    assert_eq!(
        witness.handle(&request(host_b, 1, WitnessRequestKind::ColdStartConsent, &[host_b]), now),
        Ok(WitnessVerdict::ConflictingView)
    );
    assert_eq!(
        witness.handle(&request(host_b, 2, VOTE, &[host_b]), now),
        Ok(WitnessVerdict::ConflictingView)
    );
}

/// A vote that its holder may still rely on.
struct Grant {
    seq: u64,
    view: IncarnationSet,
    expires_at: Time,
}

/// Tracks the latest grant of each incarnation. Unlike the witness, it does not forget them on a restart.
#[derive(Default)]
struct GrantLedger {
    grants: BTreeMap<Incarnation, Grant>,
}

impl GrantLedger {
    /// Records that `request` was granted. Fails if that conflicts with an unexpired grant.
    fn record(&mut self, request: &WitnessRequest, now: Time) -> Result<(), String> {
        self.grants.retain(|_, grant| now < grant.expires_at);
        for (holder, Grant { seq, view, .. }) in &self.grants {
            let views_are_compatible = view.contains(request.from) && request.view.contains(*holder);
            if *holder != request.from && !views_are_compatible {
                return Err(format!(
                    "{now:?}: {request:?} was granted in conflict with {holder}, seq {seq}, {view:?}"
                ));
            }
        }

        let latest_seq = self.grants.get(&request.from).map_or(0, |grant| grant.seq);
        if request.seq > latest_seq {
            let grant =
                Grant { seq: request.seq, view: request.view.clone(), expires_at: now.after(VOTER_LEASE) };
            self.grants.insert(request.from, grant);
        }
        Ok(())
    }
}

/// One step of a random history.
#[derive(Clone, Debug)]
enum Event {
    /// An incarnation sends a new request.
    Request {
        sender_index: usize,
        /// Bit `n` is set if incarnation `n` is in the view. The sender is always in it.
        view_mask: u8,
        kind: WitnessRequestKind,
        /// The request arrives only if a later `Replay` picks it.
        is_delayed: bool,
    },
    /// An earlier request arrives late or for a second time.
    Replay {
        request_index: prop::sample::Index,
    },
    /// The witness restarts and loses its state.
    Restart,
    Wait {
        ms: u64,
    },
}

fn any_request_event() -> impl Strategy<Value = Event> {
    const DELAYED_BIT: u8 = 0x80;
    (0_usize..6, any::<u8>(), 0_u8..8, any::<bool>()).prop_map(
        |(sender_index, bits, kind_choice, is_incumbent)| {
            let kind = match kind_choice {
                0 => WitnessRequestKind::Beacon,
                1 => WitnessRequestKind::ColdStartConsent,
                _ => WitnessRequestKind::QuorumVote { is_incumbent },
            };
            Event::Request {
                sender_index,
                view_mask: bits & !DELAYED_BIT,
                kind,
                is_delayed: bits & DELAYED_BIT != 0,
            }
        },
    )
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        12 => any_request_event(),
        4 => any::<prop::sample::Index>().prop_map(|request_index| Event::Replay { request_index }),
        1 => Just(Event::Restart),
        6 => (0_u64..400).prop_map(|ms| Event::Wait { ms }),
        1 => (0_u64..20_000).prop_map(|ms| Event::Wait { ms }),
    ]
}

/// Plays `events` against a witness. Returns the number of grants, or a description of the first conflict.
fn run_history(events: &[Event]) -> Result<u64, String> {
    // There are three hosts with two incarnations each.
    let incarnations: Vec<Incarnation> = (0..6).map(|index| incarnation(index % 3, 1 + index / 3)).collect();
    let mut now = Time(10_000);
    let mut witness: Arbiter<3, 4> = Arbiter::new(now, LEASE, DRIFT);
    let mut ledger = GrantLedger::default();
    let mut sent_requests: Vec<WitnessRequest> = Vec::new();
    let mut grant_count = 0;

    for event in events {
        let delivered_request = match event {
            Event::Wait { ms } => {
                now = after_ms(now, *ms);
                continue;
            }
            Event::Restart => {
                witness = Arbiter::new(now, LEASE, DRIFT);
                continue;
            }
            Event::Replay { .. } if sent_requests.is_empty() => continue,
            Event::Replay { request_index } => request_index.get(&sent_requests).clone(),
            Event::Request { sender_index, view_mask, kind, is_delayed } => {
                let view: Vec<Incarnation> = (0..incarnations.len())
                    .filter(|index| index == sender_index || view_mask & (1 << index) != 0)
                    .map(|index| incarnations[index])
                    .collect();
                let new_request =
                    request(incarnations[*sender_index], sent_requests.len() as u64 + 1, *kind, &view);
                sent_requests.push(new_request.clone());
                if *is_delayed {
                    continue;
                }
                new_request
            }
        };
        if witness.handle(&delivered_request, now) == Ok(WitnessVerdict::Granted) {
            grant_count += 1;
            ledger.record(&delivered_request, now)?;
        }
    }
    Ok(grant_count)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// This is invariant I3 of `PROTOCOL.md`. It must hold across restarts of the witness.
    #[test]
    fn i3_unexpired_grants_never_conflict(events in prop::collection::vec(any_event(), 0..120)) {
        if let Err(violation) = run_history(&events) {
            return Err(TestCaseError::fail(violation));
        }
    }
}

/// Guards `i3_unexpired_grants_never_conflict`, which would hold trivially if nothing were ever granted.
#[test]
fn the_random_histories_contain_grants() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let histories = prop::collection::vec(any_event(), 120);
    let grant_count: u64 =
        (0..100).map(|_| run_history(&histories.new_tree(&mut runner).unwrap().current()).unwrap()).sum();
    assert!(grant_count > 300, "{grant_count} grants in 100 histories");
}
