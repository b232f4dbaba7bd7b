//! A fuzz target for the handling of requests.
//!
//! The first input byte selects one of two modes. One passes raw bytes to the witness, which must never
//! answer them. The other sends a series of correctly sealed (encrypted and authenticated) requests with
//! arbitrary content, and checks the votes against an independent model of the voting rule.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz target panics if a property does not hold"
)]

use palisade_proto::fuzz::FuzzInput;
use palisade_proto::seal::{Keyring, MessageKind, MessageSender, Opener, RootKey, Sealer};
use palisade_proto::time::voter_lease;
use palisade_proto::wire::{self, MAX_MESSAGE};
use palisade_proto::{
    ClockDrift, Duration, HostId, IgnoreReason, Incarnation, IncarnationSet, Time, WitnessRequest,
    WitnessRequestKind, WitnessVerdict,
};

use super::*;
use crate::cluster::{FixedSizeCluster, ServedCluster};

/// Enough requests to fill the tables of a small cluster, and to let votes expire.
const MAX_REQUESTS: usize = 64;
/// The possible delays between two requests. Some exceed the lease, and the longest exceeds the time for
/// which the witness assumes that a silent cluster is still running.
const TIME_STEPS_MS: [u64; 8] = [0, 1, 100, 500, 1100, 16_000, 3, 40];
const LEASE: Duration = Duration::ms(1000);
const DRIFT: ClockDrift = ClockDrift { ppm: 10_000 };
const START_ID: IncarnationId = IncarnationId([9; 8]);
const STARTED_AT: Time = Time(50_000);

fn keyring() -> Keyring {
    Keyring::new("t", [(1, RootKey::new([3; 32])), (2, RootKey::new([4; 32]))]).unwrap()
}

fn config(name: &str, hosts: usize) -> ClusterConfig {
    ClusterConfig { name: name.into(), keyring: keyring(), lease: LEASE, drift: DRIFT, max_hosts: hosts }
}

/// Checks the witness's invariants for one input.
///
/// # Panics
/// Panics if the witness answers a forged or replayed request, addresses an answer wrongly, grants two
/// conflicting votes, or grants a vote during its silent period (the first lease period after it starts).
pub fn fuzz_witness_request(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        fuzz_raw_message(&mut bytes);
    } else {
        fuzz_sealed_requests(&mut bytes);
    }
}

fn fuzz_raw_message(bytes: &mut FuzzInput<'_>) {
    let clusters = vec![config("t", 4), config("u", 8), config("v", 32)];
    let clock = LeaseClock::start().unwrap();
    let clusters = ClusterPool::new(clusters, START_ID, clock.now()).unwrap();
    let reply_buffer = Box::new([0; MAX_DATAGRAM]);
    let mut witness = Witness {
        clusters,
        clock,
        start_id: START_ID,
        seq: 0,
        drop_counters: DropCounters::new(),
        reply_buffer,
    };
    let retained = bytes.read_u8() % 2 == 1;
    let topic = bytes.read_chunk();
    let payload = bytes.rest();
    let valid_topics = ["palisade/t/witness/ask/1", "palisade/u/witness/ask/7", "palisade/v/witness/ask/31"];
    let topic = match std::str::from_utf8(topic) {
        Ok("") => valid_topics[payload.len() % valid_topics.len()],
        Ok(topic) => topic,
        Err(_) => return,
    };
    if let Some((cluster, host)) = parse_request_topic(topic) {
        assert_eq!(
            format!("palisade/{cluster}/witness/ask/{host}"),
            topic,
            "two different topics were read as the same host"
        );
    }
    // Random bytes are never a correctly sealed request.
    assert!(witness.handle(topic, payload, retained).is_none(), "the witness answered a forged request");
}

/// A vote that the witness has granted.
struct Grant {
    holder: Incarnation,
    view: IncarnationSet,
    expires_at: Time,
}

fn fuzz_sealed_requests(bytes: &mut FuzzInput<'_>) {
    let mut cluster = FixedSizeCluster::<4, 6>::new(config("t", 4), START_ID, STARTED_AT).unwrap();
    let mut answer_opener: Opener<2> = Opener::new(keyring(), MessageKind::WitnessAnswer);
    let mut grants: Vec<Grant> = Vec::new();
    let (mut now, mut silent_until) = (STARTED_AT, STARTED_AT.after(voter_lease(LEASE, DRIFT)));
    for seq in 1..=MAX_REQUESTS as u64 {
        if bytes.is_empty() {
            return;
        }
        now = now.after(Duration::ms(TIME_STEPS_MS[bytes.read_below(TIME_STEPS_MS.len())]));
        match bytes.read_u8() % 32 {
            0 => {
                // Simulate a system suspend, after which the witness forgets its votes and waits for them to
                // expire.
                cluster.restart(now);
                silent_until = now.after(voter_lease(LEASE, DRIFT));
                continue;
            }
            1 => cluster.note_reconnect(now),
            _ => {}
        }
        let from = Incarnation::new(HostId::new(bytes.read_u8() % 6).unwrap(), [bytes.read_u8() % 4; 8]);
        let message = arbitrary_message(from, bytes);
        let request_seq = seq * 4 + u64::from(bytes.read_u8() % 8);
        let mut sealer =
            Sealer::new(&keyring(), MessageKind::WitnessRequest, MessageSender::Host(from.host), from.id)
                .unwrap();
        let mut datagram = [0; MAX_DATAGRAM];
        let Ok(len) = sealer.seal(request_seq, &message, &mut datagram) else { continue };
        let datagram = &mut datagram[..len];
        let corruption_choice = bytes.read_u8();
        let mut out = [0; MAX_DATAGRAM];
        // One request in 16 gets a flipped bit.
        if corruption_choice >= 0xf0 {
            datagram[usize::from(bytes.read_u16()) % len] ^= 1 << (corruption_choice & 7);
            let result = cluster.answer_request(from.host, datagram, now, seq, &mut out);
            assert!(
                matches!(result, Err(DropReason::UnsealFailed(_))),
                "the witness accepted a damaged request: {result:?}"
            );
            continue;
        }
        let other_host = HostId::new(from.host.number() + 1).unwrap();
        let wrong_topic_result = cluster.answer_request(other_host, datagram, now, seq, &mut out);
        assert_eq!(
            wrong_topic_result,
            Err(DropReason::SenderTopicMismatch),
            "the witness accepted a request on another host's topic"
        );
        let Ok(len) = cluster.answer_request(from.host, datagram, now, seq, &mut out) else { continue };
        let replay_result = cluster.answer_request(from.host, datagram, now, seq + 1, &mut [0; MAX_DATAGRAM]);
        let verdict = open_answer(&mut answer_opener, &out[..len], from, request_seq, seq);
        assert!(
            matches!(replay_result, Err(DropReason::Ignored(IgnoreReason::OldSeq)))
                || verdict == WitnessVerdict::CapacityExceeded,
            "SAFE-7: the witness answered a replayed request"
        );
        let request = wire::decode_request(from, request_seq, &message)
            .expect("the witness answered a request that cannot be decoded");
        if verdict == WitnessVerdict::Granted {
            check_grant(&mut grants, &request, now, silent_until);
        }
    }
}

/// Returns either a well-formed request or arbitrary bytes. The bits of the next input byte choose between
/// them, and choose the request's kind and defects.
fn arbitrary_message(from: Incarnation, bytes: &mut FuzzInput<'_>) -> Vec<u8> {
    let shape = bytes.read_u8();
    let is_raw = shape >= 0xc0;
    let includes_sender = shape & 0x10 == 0;
    let has_arbitrary_lease = shape & 0x2c == 0x2c;
    if is_raw {
        return bytes.read_chunk().to_vec();
    }
    let view_mask = bytes.read_u16();
    let member = |bit: u8| Incarnation::new(HostId::new(bit % 4).unwrap(), [bit / 4; 8]);
    let mut view: IncarnationSet = (0..16).filter(|bit| view_mask >> bit & 1 == 1).map(member).collect();
    if includes_sender {
        view.insert(from);
    }
    let kind = match shape & 3 {
        0 => WitnessRequestKind::QuorumVote { is_incumbent: false },
        1 => WitnessRequestKind::QuorumVote { is_incumbent: true },
        2 => WitnessRequestKind::ColdStartConsent,
        _ => WitnessRequestKind::Beacon,
    };
    let lease = if has_arbitrary_lease { Duration(bytes.read_u64()) } else { LEASE };
    let mut out = [0; MAX_MESSAGE];
    let request = WitnessRequest { from, seq: 0, kind, view, lease, drift: DRIFT };
    let len = wire::encode_request(&request, &mut out).unwrap();
    out[..len].to_vec()
}

/// Decrypts an answer, checks that it belongs to the given request, and returns its verdict.
fn open_answer(
    answer_opener: &mut Opener<2>,
    sealed: &[u8],
    requester: Incarnation,
    request_seq: Seq,
    seq: Seq,
) -> WitnessVerdict {
    let mut plaintext = [0; MAX_DATAGRAM];
    let opened =
        answer_opener.open(sealed, &mut plaintext).expect("the answer of the witness cannot be decrypted");
    assert_eq!((opened.sender, opened.incarnation, opened.seq), (MessageSender::Witness, START_ID, seq));
    let answer = wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).unwrap();
    assert_eq!((answer.requester, answer.request_seq), (requester, request_seq));
    answer.verdict
}

/// Checks a new vote against the unexpired ones, and records it. Two holders may have votes at the same time
/// only if each is in the other's view (the set of hosts that it can reach).
fn check_grant(grants: &mut Vec<Grant>, request: &WitnessRequest, now: Time, silent_until: Time) {
    assert!(now >= silent_until, "the witness granted a request during its silent period after a start");
    assert!(request.view.contains(request.from) && request.lease == LEASE && request.drift == DRIFT);
    grants.retain(|grant| now < grant.expires_at && grant.holder != request.from);
    for grant in grants.iter() {
        assert!(
            request.view.contains(grant.holder) && grant.view.contains(request.from),
            "the witness granted {} a vote for the members {:?}, while {} still has a vote for the members {:?}",
            request.from,
            request.view,
            grant.holder,
            grant.view
        );
    }
    let expires_at = now.after(voter_lease(LEASE, DRIFT));
    grants.push(Grant { holder: request.from, view: request.view.clone(), expires_at });
}
