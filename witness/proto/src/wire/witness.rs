//! Encodes and decodes requests to the witness, and the witness's answers.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use super::{
    DecodeError, EncodeError, MessageField, WireIncarnation, decode, decode_exact, encode,
    encode_with_version, incarnation_from_wire, incarnation_to_wire, incarnations_from_wire,
};
use crate::message::MAX_INCARNATIONS;
use crate::{
    ClockDrift, Duration, Incarnation, Seq, WitnessAnswer, WitnessRequest, WitnessRequestKind, WitnessVerdict,
};

/// The version of the answer to [`WitnessRequestKind::VoteHistoryQuery`], whose body is followed by a
/// duration.
const VOTE_HISTORY_VERSION: u8 = 2;

/// The wire form of a [`WitnessRequest`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "AskBody")]
struct RequestBody {
    kind: u8,
    view: Vec<WireIncarnation, MAX_INCARNATIONS>,
    lease_ms: u64,
    drift_ppm: u32,
}

/// The wire form of a [`WitnessAnswer`].
#[derive(Serialize, Deserialize)]
struct AnswerBody {
    #[serde(rename = "to")]
    requester: WireIncarnation,
    #[serde(rename = "ask")]
    request_seq: u64,
    verdict: u8,
}

/// Writes `request`, and returns the number of bytes written. `from` and `seq` are omitted, because the
/// sealed header carries them.
///
/// # Errors
/// Returns [`EncodeError::TooLarge`] if `out` is too small.
pub fn encode_request(request: &WitnessRequest, out: &mut [u8]) -> Result<usize, EncodeError> {
    let body = RequestBody {
        kind: encode_request_kind(request.kind),
        view: request.view.iter().map(incarnation_to_wire).collect(),
        lease_ms: request.lease.0,
        drift_ppm: request.drift.ppm,
    };
    encode(&body, out)
}

/// Reads a request. `from` and `seq` come from the sealed header.
///
/// # Errors
/// Fails if the bytes are not a valid request.
pub fn decode_request(from: Incarnation, seq: Seq, bytes: &[u8]) -> Result<WitnessRequest, DecodeError> {
    let body: RequestBody = decode(bytes)?;
    Ok(WitnessRequest {
        from,
        seq,
        kind: decode_request_kind(body.kind)?,
        view: incarnations_from_wire(&body.view)?,
        lease: Duration(body.lease_ms),
        drift: ClockDrift { ppm: body.drift_ppm },
    })
}

/// Writes `answer`, and returns the number of bytes written. `witness_start_id` and `seq` are omitted,
/// because the sealed header carries them.
///
/// # Errors
/// Returns [`EncodeError::TooLarge`] if `out` is too small.
pub fn encode_answer(answer: &WitnessAnswer, out: &mut [u8]) -> Result<usize, EncodeError> {
    let body = AnswerBody {
        requester: incarnation_to_wire(answer.requester),
        request_seq: answer.request_seq,
        verdict: encode_verdict(answer.verdict),
    };
    match answer.verdict {
        WitnessVerdict::NotExcludedForMs(ms) => encode_with_version(VOTE_HISTORY_VERSION, &(body, ms), out),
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

/// Reads an answer. `witness_start_id` and `seq` come from the sealed header.
///
/// # Errors
/// Fails if the bytes are not a valid answer.
pub fn decode_answer(
    witness_start_id: [u8; 8],
    seq: Seq,
    bytes: &[u8],
) -> Result<WitnessAnswer, DecodeError> {
    let (body, not_excluded_ms): (AnswerBody, _) = match bytes.split_first() {
        Some((&VOTE_HISTORY_VERSION, rest)) => decode_exact(rest).map(|(body, ms)| (body, Some(ms)))?,
        Some(_) | None => (decode(bytes)?, None),
    };
    Ok(WitnessAnswer {
        witness_start_id,
        seq,
        requester: incarnation_from_wire(body.requester)?,
        request_seq: body.request_seq,
        verdict: decode_verdict(body.verdict, not_excluded_ms)?,
    })
}

fn encode_request_kind(kind: WitnessRequestKind) -> u8 {
    match kind {
        WitnessRequestKind::QuorumVote { is_incumbent: false } => 0,
        WitnessRequestKind::QuorumVote { is_incumbent: true } => 1,
        WitnessRequestKind::ColdStartConsent => 2,
        WitnessRequestKind::Beacon => 3,
        WitnessRequestKind::VoteHistoryQuery => 4,
    }
}

fn decode_request_kind(code: u8) -> Result<WitnessRequestKind, DecodeError> {
    match code {
        0 => Ok(WitnessRequestKind::QuorumVote { is_incumbent: false }),
        1 => Ok(WitnessRequestKind::QuorumVote { is_incumbent: true }),
        2 => Ok(WitnessRequestKind::ColdStartConsent),
        3 => Ok(WitnessRequestKind::Beacon),
        4 => Ok(WitnessRequestKind::VoteHistoryQuery),
        code => Err(DecodeError::UnknownCode { field: MessageField::RequestKind, code }),
    }
}

fn encode_verdict(verdict: WitnessVerdict) -> u8 {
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

fn decode_verdict(code: u8, not_excluded_ms: Option<u32>) -> Result<WitnessVerdict, DecodeError> {
    match (code, not_excluded_ms) {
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
