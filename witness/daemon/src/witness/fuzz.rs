//! Whatever is published on the topics of asks: raw, and as asks that are truly sealed but say anything.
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
    WitnessVerdict,
};

use super::*;
use crate::cluster::{FixedSizeCluster, ServedCluster};

/// Large enough for a lease and every life of a small cluster.
const ASKS_MAX: usize = 64;
const LEASE: Duration = Duration::ms(1000);
const DRIFT: ClockDrift = ClockDrift { ppm: 10_000 };
const START: IncarnationId = IncarnationId([9; 8]);
const BEGAN: Time = Time(50_000);

fn ring() -> Keyring {
    Keyring::new("t", [(1, RootKey::new([3; 32])), (2, RootKey::new([4; 32]))]).unwrap()
}

fn config(name: &str, hosts: usize) -> ClusterConfig {
    ClusterConfig { name: name.into(), keyring: ring(), lease: LEASE, drift: DRIFT, max_hosts: hosts }
}

/// A raw message is answered only if it is an authentic ask; an authentic ask of any content gets one answer at most, sealed
/// for it alone; no two grants that bind at once oppose each other, and none is given in the silent period.
///
/// # Panics
/// If not.
pub fn fuzz_witness_request(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    if bytes.read_u8().is_multiple_of(4) {
        raw(&mut bytes);
    } else {
        sealed(&mut bytes);
    }
}

fn raw(bytes: &mut FuzzInput<'_>) {
    let clusters = vec![config("t", 4), config("u", 8), config("v", 32)];
    let clock = LeaseClock::start().unwrap();
    let clusters = ClusterPool::new(clusters, START, clock.now()).unwrap();
    let out = Box::new([0; MAX_DATAGRAM]);
    let mut witness = Witness {
        clusters,
        clock,
        start_id: START,
        seq: 0,
        drop_counters: DropCounters::new(),
        reply_buffer: out,
    };
    let (retained, topic, payload) = (bytes.read_u8() % 2 == 1, bytes.read_chunk(), bytes.rest());
    let known = ["palisade/t/witness/ask/1", "palisade/u/witness/ask/7", "palisade/v/witness/ask/31"];
    let topic = match std::str::from_utf8(topic) {
        Ok("") => known[payload.len() % known.len()],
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
    // Nobody can seal by chance.
    assert!(witness.handle(topic, payload, retained).is_none(), "the witness answered a forged request");
}

/// A grant that binds.
struct Granted {
    to: Incarnation,
    view: IncarnationSet,
    until: Time,
}

fn sealed(bytes: &mut FuzzInput<'_>) {
    let mut cluster = FixedSizeCluster::<4, 6>::new(config("t", 4), START, BEGAN).unwrap();
    let mut answers: Opener<2> = Opener::new(ring(), MessageKind::WitnessAnswer);
    let mut grants: Vec<Granted> = Vec::new();
    let (mut now, mut silent_until) = (BEGAN, BEGAN.after(voter_lease(LEASE, DRIFT)));
    for seq in 1..=ASKS_MAX as u64 {
        if bytes.is_empty() {
            return;
        }
        now = now.after(Duration::ms([0, 1, 100, 500, 1100, 16_000, 3, 40][bytes.read_below(8)]));
        match bytes.read_u8() % 32 {
            0 => {
                // It slept: what it granted before is forgotten, and it is silent for as long as that could bind.
                cluster.start(now);
                silent_until = now.after(voter_lease(LEASE, DRIFT));
                continue;
            }
            1 => cluster.note_reconnect(now),
            _ => {}
        }
        let from = Incarnation::new(HostId::new(bytes.read_u8() % 6).unwrap(), [bytes.read_u8() % 4; 8]);
        let message = message(from, bytes);
        let ask_seq = seq * 4 + u64::from(bytes.read_u8() % 8);
        let mut sealer =
            Sealer::new(&ring(), MessageKind::WitnessRequest, MessageSender::Host(from.host), from.id)
                .unwrap();
        let mut datagram = [0; MAX_DATAGRAM];
        let Ok(len) = sealer.seal(ask_seq, &message, &mut datagram) else { continue };
        let datagram = &mut datagram[..len];
        let damage = bytes.read_u8();
        let mut out = [0; MAX_DATAGRAM];
        if damage >= 0xf0 {
            datagram[usize::from(bytes.read_u16()) % len] ^= 1 << (damage & 7);
            let dropped = cluster.answer_request(from.host, datagram, now, seq, &mut out);
            assert!(
                matches!(dropped, Err(DropReason::UnsealFailed(_))),
                "the witness accepted a damaged request: {dropped:?}"
            );
            continue;
        }
        let other = HostId::new(from.host.number() + 1).unwrap();
        let wrong = cluster.answer_request(other, datagram, now, seq, &mut out);
        assert_eq!(
            wrong,
            Err(DropReason::SenderTopicMismatch),
            "the witness accepted a request on another host's topic"
        );
        let Ok(len) = cluster.answer_request(from.host, datagram, now, seq, &mut out) else { continue };
        let again = cluster.answer_request(from.host, datagram, now, seq + 1, &mut [0; MAX_DATAGRAM]);
        let verdict = answered(&mut answers, &out[..len], from, ask_seq, seq);
        assert!(
            matches!(again, Err(DropReason::Ignored(IgnoreReason::OldSeq)))
                || verdict == WitnessVerdict::CapacityExceeded,
            "SAFE-7: the witness answered a replayed request"
        );
        let ask = wire::decode_request(from, ask_seq, &message)
            .expect("the witness answered a request that cannot be decoded");
        if verdict == WitnessVerdict::Granted {
            judge(&mut grants, &ask, now, silent_until);
        }
    }
}

/// An ask that makes sense, or any bytes.
fn message(from: Incarnation, bytes: &mut FuzzInput<'_>) -> Vec<u8> {
    let shape = bytes.read_u8();
    if shape >= 0xc0 {
        return bytes.read_chunk().to_vec();
    }
    let mask = bytes.read_u16();
    let member = |bit: u8| Incarnation::new(HostId::new(bit % 4).unwrap(), [bit / 4; 8]);
    let mut view: IncarnationSet = (0..16).filter(|bit| mask >> bit & 1 == 1).map(member).collect();
    if shape & 0x10 == 0 {
        view.insert(from);
    }
    let kind = match shape & 3 {
        0 => wire_kind(false),
        1 => wire_kind(true),
        2 => palisade_proto::WitnessRequestKind::ColdStartConsent,
        _ => palisade_proto::WitnessRequestKind::Beacon,
    };
    let lease = if shape & 0x2c == 0x2c { Duration(bytes.read_u64()) } else { LEASE };
    let mut out = [0; MAX_MESSAGE];
    let ask = WitnessRequest { from, seq: 0, kind, view, lease, drift: DRIFT };
    let len = wire::encode_request(&ask, &mut out).unwrap();
    out[..len].to_vec()
}

fn wire_kind(incumbent: bool) -> palisade_proto::WitnessRequestKind {
    palisade_proto::WitnessRequestKind::QuorumVote { is_incumbent: incumbent }
}

/// What the answer says, which must be to this ask and to nobody else.
fn answered(answers: &mut Opener<2>, sealed: &[u8], to: Incarnation, ask: Seq, seq: Seq) -> WitnessVerdict {
    let mut text = [0; MAX_DATAGRAM];
    let opened = answers.open(sealed, &mut text).expect("the answer of the witness cannot be decrypted");
    assert_eq!((opened.sender, opened.incarnation, opened.seq), (MessageSender::Witness, START, seq));
    let answer = wire::decode_answer(opened.incarnation.0, opened.seq, opened.message).unwrap();
    assert_eq!((answer.requester, answer.request_seq), (to, ask));
    answer.verdict
}

/// PROTOCOL, "Grant rule", told a second time: no two leases that bind at once leave each other's holder out.
fn judge(grants: &mut Vec<Granted>, ask: &WitnessRequest, now: Time, silent_until: Time) {
    assert!(now >= silent_until, "the witness granted a request during its silent period after a start");
    assert!(ask.view.contains(ask.from) && ask.lease == LEASE && ask.drift == DRIFT);
    grants.retain(|granted| now < granted.until && granted.to != ask.from);
    for granted in grants.iter() {
        assert!(
            ask.view.contains(granted.to) && granted.view.contains(ask.from),
            "the witness granted {} a vote for the members {:?}, while {} still has a vote for the members {:?}",
            ask.from,
            ask.view,
            granted.to,
            granted.view
        );
    }
    let until = now.after(voter_lease(LEASE, DRIFT));
    grants.push(Granted { to: ask.from, view: ask.view.clone(), until });
}
