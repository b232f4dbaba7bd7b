//! Builds and parses the UDP datagrams of RMCP and RMCP+, the transport of IPMI over LAN (IPMI 2.0 sections
//! 13.1.3 and 13.6).
//!
//! There are three kinds of datagram. Login datagrams and datagrams outside any session are sent in plain
//! text. Datagrams within a session are *sealed*, which means encrypted and authenticated. This module does
//! no I/O.

use super::crypto::{BLOCK_LEN, SessionKeys};

/// The RMCP header: version 1.0, a reserved byte, no acknowledgement requested, and class IPMI.
const RMCP_HEADER: [u8; 4] = [0x06, 0x00, 0xff, 0x07];
/// The authentication type that introduces an IPMI 2.0 session header.
const FORMAT_RMCP_PLUS: u8 = 0x06;
/// The authentication type that introduces an unauthenticated IPMI 1.5 session header.
const FORMAT_NONE: u8 = 0x00;
// Flags in the payload type byte.
const ENCRYPTED: u8 = 0x80;
const AUTHENTICATED: u8 = 0x40;
/// The fixed value of the next-header byte (section 13.6, table 13-8).
const NEXT_HEADER: u8 = 0x07;
/// The combined length of the RMCP header and the RMCP+ session header.
const HEADER_LEN: usize = 16;
/// The size limit for a received datagram. Longer ones are discarded. The longest response that fencing needs
/// is 100 bytes long.
pub(super) const MAX_DATAGRAM_LEN: usize = 512;

/// The type of an RMCP+ payload (section 13.27.3, table 13-16).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PayloadType {
    Ipmi,
    OpenSessionRequest,
    OpenSessionResponse,
    Rakp1,
    Rakp2,
    Rakp3,
    Rakp4,
}

impl PayloadType {
    const fn code(self) -> u8 {
        match self {
            Self::Ipmi => 0x00,
            Self::OpenSessionRequest => 0x10,
            Self::OpenSessionResponse => 0x11,
            Self::Rakp1 => 0x12,
            Self::Rakp2 => 0x13,
            Self::Rakp3 => 0x14,
            Self::Rakp4 => 0x15,
        }
    }
}

/// The reason why a received datagram is discarded. The receiver keeps waiting for a valid one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiscardReason {
    /// The datagram belongs to another session, login step or request.
    Unrelated,
    /// The datagram is a duplicate or has arrived late: its sequence number is not above the last accepted
    /// one.
    Replayed,
    /// The datagram is malformed or fails authentication.
    Invalid(&'static str),
}

/// Builds a login datagram, which is unencrypted and has session id 0 and sequence number 0 (section 13.6).
pub(super) fn frame_login(payload: PayloadType, body: &[u8]) -> Vec<u8> {
    let mut datagram = encode_header(payload.code(), 0, 0, body.len());
    datagram.extend_from_slice(body);
    datagram
}

/// Returns the body of a login datagram, provided that it has the expected payload type.
pub(super) fn parse_login(expected: PayloadType, datagram: &[u8]) -> Result<&[u8], DiscardReason> {
    let (header, rest) = parse_header(datagram)?;
    // A datagram with a session id belongs to an earlier session, and not to this login.
    if header.payload_type != expected.code() || header.session_id != 0 {
        return Err(DiscardReason::Unrelated);
    }
    split_body_and_trailer(rest).map(|(body, _)| body)
}

/// Builds an encrypted and authenticated datagram. `iv` must be random, and must not be reused.
pub(super) fn seal(
    keys: &SessionKeys,
    session_id: u32,
    sequence: u32,
    iv: [u8; BLOCK_LEN],
    message: &[u8],
) -> Vec<u8> {
    let body = keys.encrypt(iv, message);
    let mut datagram =
        encode_header(PayloadType::Ipmi.code() | ENCRYPTED | AUTHENTICATED, session_id, sequence, body.len());
    datagram.extend_from_slice(&body);
    // The authentication tag covers everything after the RMCP header, including the two bytes for the pad
    // length and the next header. That range is padded to a multiple of four bytes.
    let covered_len = datagram.len() - RMCP_HEADER.len() + 2;
    let pad_len = (4 - covered_len % 4) % 4;
    datagram.extend([0xff; 3].iter().take(pad_len));
    datagram.push(u8::try_from(pad_len).unwrap_or(0));
    datagram.push(NEXT_HEADER);
    let tag = keys.tag(datagram.get(RMCP_HEADER.len()..).unwrap_or_default());
    datagram.extend_from_slice(tag.truncated(keys.tag_len()));
    datagram
}

/// Verifies and decrypts a datagram of the given session, and returns its sequence number and its message.
/// Nothing is decrypted before the authentication tag has been verified.
pub(super) fn unseal(
    keys: &SessionKeys,
    session_id: u32,
    datagram: &[u8],
) -> Result<(u32, Vec<u8>), DiscardReason> {
    let (header, rest) = parse_header(datagram)?;
    if header.session_id != session_id {
        return Err(DiscardReason::Unrelated);
    }
    // The negotiated cipher suite requires both encryption and authentication.
    if header.payload_type != PayloadType::Ipmi.code() | ENCRYPTED | AUTHENTICATED {
        return Err(DiscardReason::Invalid(
            "the payload of the BMC's packet is not encrypted, or not authenticated",
        ));
    }
    let (body, trailer) = split_body_and_trailer(rest)?;
    let covered_len = datagram
        .len()
        .checked_sub(keys.tag_len())
        .filter(|len| *len > RMCP_HEADER.len())
        .ok_or(DiscardReason::Invalid("the BMC's packet is too short for an authentication code"))?;
    let (covered, tag) = datagram.split_at(covered_len);
    let covered = covered.get(RMCP_HEADER.len()..).unwrap_or_default();
    if !keys.tag(covered).matches(keys.tag_len(), tag) {
        return Err(DiscardReason::Invalid("the authentication code (HMAC) of the BMC's packet is wrong"));
    }
    let trailer_len = trailer
        .len()
        .checked_sub(keys.tag_len())
        .ok_or(DiscardReason::Invalid("the session trailer of the BMC's packet is incomplete"))?;
    match trailer.get(..trailer_len) {
        Some([pad @ .., pad_len, NEXT_HEADER]) if usize::from(*pad_len) == pad.len() && pad.len() < 4 => {}
        Some(_) | None => {
            return Err(DiscardReason::Invalid("the integrity padding of the BMC's packet is not valid"));
        }
    }
    Ok((header.sequence, keys.decrypt(body)?))
}

/// Builds a datagram outside any session. The datagram has the IPMI 1.5 format, which every BMC understands
/// (section 13.6, table 13-8).
pub(super) fn frame_sessionless(message: &[u8]) -> Vec<u8> {
    let mut datagram = RMCP_HEADER.to_vec();
    datagram.push(FORMAT_NONE);
    datagram.extend_from_slice(&[0; 8]);
    datagram.push(u8::try_from(message.len()).unwrap_or(u8::MAX));
    datagram.extend_from_slice(message);
    datagram
}

/// Returns the message in a datagram outside any session, in the format of either IPMI 1.5 or 2.0. The
/// message is not authenticated.
pub(super) fn parse_sessionless(datagram: &[u8]) -> Result<&[u8], DiscardReason> {
    let rest = datagram
        .strip_prefix(&RMCP_HEADER)
        .ok_or(DiscardReason::Invalid("the BMC's packet is not an RMCP packet of class IPMI"))?;
    match rest {
        [FORMAT_NONE, 0, 0, 0, 0, 0, 0, 0, 0, len, message @ ..] => {
            message.get(..usize::from(*len)).ok_or(DiscardReason::Invalid("the BMC's message is incomplete"))
        }
        [FORMAT_RMCP_PLUS, ..] => parse_login(PayloadType::Ipmi, datagram),
        _ => Err(DiscardReason::Unrelated),
    }
}

fn encode_header(payload_type: u8, session_id: u32, sequence: u32, body_len: usize) -> Vec<u8> {
    let mut datagram = Vec::with_capacity(MAX_DATAGRAM_LEN);
    datagram.extend_from_slice(&RMCP_HEADER);
    datagram.extend_from_slice(&[FORMAT_RMCP_PLUS, payload_type]);
    datagram.extend_from_slice(&session_id.to_le_bytes());
    datagram.extend_from_slice(&sequence.to_le_bytes());
    datagram.extend_from_slice(&u16::try_from(body_len).unwrap_or(u16::MAX).to_le_bytes());
    datagram
}

/// The fields of an RMCP+ session header that precede the payload length.
struct SessionHeader {
    /// The payload type, including the flags [`ENCRYPTED`] and [`AUTHENTICATED`].
    payload_type: u8,
    session_id: u32,
    sequence: u32,
}

/// Returns the session header, and the remaining bytes, which begin with the payload length.
fn parse_header(datagram: &[u8]) -> Result<(SessionHeader, &[u8]), DiscardReason> {
    if datagram.len() > MAX_DATAGRAM_LEN {
        return Err(DiscardReason::Invalid("the BMC's packet is too long"));
    }
    let rest = datagram
        .strip_prefix(&RMCP_HEADER)
        .ok_or(DiscardReason::Invalid("the BMC's packet is not an RMCP packet of class IPMI"))?;
    match rest {
        [FORMAT_RMCP_PLUS, payload_type, i0, i1, i2, i3, s0, s1, s2, s3, rest @ ..] => {
            let session_id = u32::from_le_bytes([*i0, *i1, *i2, *i3]);
            let sequence = u32::from_le_bytes([*s0, *s1, *s2, *s3]);
            Ok((SessionHeader { payload_type: *payload_type, session_id, sequence }, rest))
        }
        [FORMAT_RMCP_PLUS, ..] => {
            Err(DiscardReason::Invalid("the session header of the BMC's packet is incomplete"))
        }
        _ => Err(DiscardReason::Unrelated),
    }
}

/// Reads the payload length, and splits the bytes after it into the payload and the session trailer.
fn split_body_and_trailer(rest: &[u8]) -> Result<(&[u8], &[u8]), DiscardReason> {
    let (len, rest) = rest
        .split_first_chunk()
        .ok_or(DiscardReason::Invalid("the session header of the BMC's packet is incomplete"))?;
    rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))
        .ok_or(DiscardReason::Invalid("the payload of the BMC's packet is incomplete"))
}

const _: () = assert!(HEADER_LEN == RMCP_HEADER.len() + 12);

#[cfg(test)]
mod tests {
    use palisade_config::CipherSuite;
    use proptest::prelude::*;

    use super::*;

    fn keys(suite: CipherSuite) -> SessionKeys {
        SessionKeys::derive(suite, &[0x5a; 20])
    }

    #[test]
    fn a_login_datagram_has_the_expected_bytes_and_parses_back() {
        let datagram = frame_login(PayloadType::OpenSessionRequest, &[0xab, 0xcd]);
        assert_eq!(hex::encode(&datagram), "0600ff07061000000000000000000200abcd");
        assert_eq!(parse_login(PayloadType::OpenSessionRequest, &datagram), Ok(&[0xab, 0xcd][..]));
        assert_eq!(parse_login(PayloadType::Rakp2, &datagram), Err(DiscardReason::Unrelated));
        assert!(matches!(parse_login(PayloadType::Rakp2, &datagram[..9]), Err(DiscardReason::Invalid(_))));
        assert!(matches!(
            parse_login(PayloadType::OpenSessionRequest, &datagram[..17]),
            Err(DiscardReason::Invalid(_))
        ));
    }

    #[test]
    fn sealed_datagrams_match_an_independent_implementation() {
        // The expected bytes come from `tests/peers/golden_rmcp.py`, which uses Python's `hmac` and OpenSSL.
        let message = [0x20, 0x00, 0xe0, 0x81, 0x04, 0x01, 0x7a];
        for (suite, golden) in [
            (CipherSuite::Suite3, include_str!("golden/sealed_suite_3.hex")),
            (CipherSuite::Suite17, include_str!("golden/sealed_suite_17.hex")),
        ] {
            let datagram = seal(&keys(suite), 0x0403_0201, 7, [0xaa; 16], &message);
            assert_eq!(hex::encode(&datagram), golden.trim(), "suite {suite:?}");
            assert_eq!(unseal(&keys(suite), 0x0403_0201, &datagram), Ok((7, message.to_vec())));
            assert_eq!(unseal(&keys(suite), 0x0403_0202, &datagram), Err(DiscardReason::Unrelated));
        }
    }

    #[test]
    fn any_flipped_bit_or_truncation_is_detected() {
        let datagram = seal(&keys(CipherSuite::Suite17), 1, 1, [1; 16], b"twenty bytes of text");
        for bit in 0..datagram.len() * 8 {
            let mut corrupted = datagram.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(unseal(&keys(CipherSuite::Suite17), 1, &corrupted).is_err(), "bit {bit}");
        }
        for len in 0..datagram.len() {
            assert!(unseal(&keys(CipherSuite::Suite17), 1, &datagram[..len]).is_err(), "length {len}");
        }
    }

    #[test]
    fn a_sessionless_datagram_has_the_expected_bytes_and_parses_back() {
        let datagram = frame_sessionless(&[1, 2, 3]);
        assert_eq!(hex::encode(&datagram), "0600ff0700000000000000000003010203");
        assert_eq!(parse_sessionless(&datagram), Ok(&[1, 2, 3][..]));
        assert_eq!(parse_sessionless(&frame_login(PayloadType::Ipmi, &[9])), Ok(&[9][..]));
        assert!(parse_sessionless(&datagram[..15]).is_err());
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(tail in proptest::collection::vec(any::<u8>(), 0..600), has_valid_prefix: bool) {
            let mut datagram = if has_valid_prefix { vec![6, 0, 0xff, 7, 6] } else { Vec::new() };
            datagram.extend(tail);
            let _ = parse_login(PayloadType::Rakp2, &datagram);
            let _ = parse_sessionless(&datagram);
            prop_assert!(unseal(&keys(CipherSuite::Suite3), 1, &datagram).is_err());
        }

        #[test]
        fn sealing_and_unsealing_round_trips(message in proptest::collection::vec(any::<u8>(), 0..100), session_id: u32, sequence: u32) {
            for suite in [CipherSuite::Suite3, CipherSuite::Suite17] {
                let datagram = seal(&keys(suite), session_id, sequence, [3; 16], &message);
                prop_assert_eq!(unseal(&keys(suite), session_id, &datagram), Ok((sequence, message.clone())));
            }
        }
    }
}
