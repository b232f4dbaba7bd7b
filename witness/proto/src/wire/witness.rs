//! The bytes of an ask to the witness and of its answer.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use super::{
    DecodeError, EncodeError, MessageField, WireIncarnation, decode, decode_exact, encode,
    encode_with_version, incarnation_to_wire, incarnations_from_wire,
};
use crate::message::MAX_INCARNATIONS;
use crate::{
    ClockDrift, Duration, HostId, Incarnation, IncarnationId, Seq, WitnessAnswer, WitnessRequest,
    WitnessRequestKind, WitnessVerdict,
};

/// The version of the answer to [`WitnessRequestKind::VoteHistoryQuery`], which has a time after its body.
const VOTED_VERSION: u8 = 2;

#[derive(Serialize, Deserialize)]
struct AskBody {
    kind: u8,
    view: Vec<WireIncarnation, MAX_INCARNATIONS>,
    lease_ms: u64,
    drift_ppm: u32,
}

#[derive(Serialize, Deserialize)]
struct AnswerBody {
    to: WireIncarnation,
    ask: u64,
    verdict: u8,
}

/// Writes `ask` without its `from` and `seq`, which its sealed header carries; how many bytes it took.
///
/// # Errors
/// [`EncodeError::TooLarge`].
pub fn encode_request(ask: &WitnessRequest, out: &mut [u8]) -> Result<usize, EncodeError> {
    let body = AskBody {
        kind: ask_kind_code(ask.kind),
        view: ask.view.iter().map(incarnation_to_wire).collect(),
        lease_ms: ask.lease.0,
        drift_ppm: ask.drift.ppm,
    };
    encode(&body, out)
}

/// Reads an ask; `from` and `seq` are those of the sealed header.
///
/// # Errors
/// What is wrong with it.
pub fn decode_request(from: Incarnation, seq: Seq, bytes: &[u8]) -> Result<WitnessRequest, DecodeError> {
    let body: AskBody = decode(bytes)?;
    Ok(WitnessRequest {
        from,
        seq,
        kind: ask_kind(body.kind)?,
        view: incarnations_from_wire(&body.view)?,
        lease: Duration(body.lease_ms),
        drift: ClockDrift { ppm: body.drift_ppm },
    })
}

/// Writes `answer` without its `start` and `seq`, which its sealed header carries; how many bytes it took.
///
/// # Errors
/// [`EncodeError::TooLarge`].
pub fn encode_answer(answer: &WitnessAnswer, out: &mut [u8]) -> Result<usize, EncodeError> {
    let body = AnswerBody {
        to: incarnation_to_wire(answer.requester),
        ask: answer.request_seq,
        verdict: verdict_code(answer.verdict),
    };
    match answer.verdict {
        WitnessVerdict::NotExcludedForMs(ms) => encode_with_version(VOTED_VERSION, &(body, ms), out),
        WitnessVerdict::Granted
        | WitnessVerdict::BeaconNoted
        | WitnessVerdict::SilentPeriod
        | WitnessVerdict::IncumbentsOnly
        | WitnessVerdict::ConflictingView
        | WitnessVerdict::ElectorateMayBeAlive
        | WitnessVerdict::TimingMismatch
        | WitnessVerdict::CapacityExceeded => encode(&body, out),
    }
}

/// Reads an answer; `start` (the life) and `seq` are those of the sealed header.
///
/// # Errors
/// What is wrong with it.
pub fn decode_answer(start: [u8; 8], seq: Seq, bytes: &[u8]) -> Result<WitnessAnswer, DecodeError> {
    let (body, voted): (AnswerBody, _) = match bytes.split_first() {
        Some((&VOTED_VERSION, rest)) => decode_exact(rest).map(|(body, ms)| (body, Some(ms)))?,
        Some(_) | None => (decode(bytes)?, None),
    };
    let (host, life) = body.to;
    let host = HostId::new(host).ok_or(DecodeError::NoSuchHost { id: host })?;
    let to = Incarnation { host, id: IncarnationId(life) };
    Ok(WitnessAnswer {
        witness_start_id: start,
        seq,
        requester: to,
        request_seq: body.ask,
        verdict: verdict(body.verdict, voted)?,
    })
}

fn ask_kind_code(kind: WitnessRequestKind) -> u8 {
    match kind {
        WitnessRequestKind::QuorumVote { is_incumbent: false } => 0,
        WitnessRequestKind::QuorumVote { is_incumbent: true } => 1,
        WitnessRequestKind::ColdStartConsent => 2,
        WitnessRequestKind::Beacon => 3,
        WitnessRequestKind::VoteHistoryQuery => 4,
    }
}

fn ask_kind(code: u8) -> Result<WitnessRequestKind, DecodeError> {
    match code {
        0 => Ok(WitnessRequestKind::QuorumVote { is_incumbent: false }),
        1 => Ok(WitnessRequestKind::QuorumVote { is_incumbent: true }),
        2 => Ok(WitnessRequestKind::ColdStartConsent),
        3 => Ok(WitnessRequestKind::Beacon),
        4 => Ok(WitnessRequestKind::VoteHistoryQuery),
        code => Err(DecodeError::UnknownCode { field: MessageField::RequestKind, code }),
    }
}

fn verdict_code(verdict: WitnessVerdict) -> u8 {
    match verdict {
        WitnessVerdict::Granted => 0,
        WitnessVerdict::BeaconNoted => 1,
        WitnessVerdict::SilentPeriod => 2,
        WitnessVerdict::IncumbentsOnly => 3,
        WitnessVerdict::ConflictingView => 4,
        WitnessVerdict::ElectorateMayBeAlive => 5,
        WitnessVerdict::TimingMismatch => 6,
        WitnessVerdict::CapacityExceeded => 7,
        WitnessVerdict::NotExcludedForMs(_) => 8,
    }
}

fn verdict(code: u8, voted: Option<u32>) -> Result<WitnessVerdict, DecodeError> {
    match (code, voted) {
        (0, None) => Ok(WitnessVerdict::Granted),
        (1, None) => Ok(WitnessVerdict::BeaconNoted),
        (2, None) => Ok(WitnessVerdict::SilentPeriod),
        (3, None) => Ok(WitnessVerdict::IncumbentsOnly),
        (4, None) => Ok(WitnessVerdict::ConflictingView),
        (5, None) => Ok(WitnessVerdict::ElectorateMayBeAlive),
        (6, None) => Ok(WitnessVerdict::TimingMismatch),
        (7, None) => Ok(WitnessVerdict::CapacityExceeded),
        (8, Some(ms)) => Ok(WitnessVerdict::NotExcludedForMs(ms)),
        _ => Err(DecodeError::UnknownCode { field: MessageField::Verdict, code }),
    }
}
