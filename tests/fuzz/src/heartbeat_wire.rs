//! Fuzzes the wire format of the messages between hosts and the witness, after decryption.

use palisade_proto::fuzz::{FuzzInput, assert_printable};
use palisade_proto::wire::{
    DecodeError, MAX_MESSAGE, decode_answer, decode_heartbeat, decode_request, encode_answer,
    encode_heartbeat, encode_request,
};
use palisade_proto::{HostId, Incarnation};

/// Decodes the bytes as a heartbeat, a witness request and a witness answer. Any message that decodes must
/// survive a round trip through the encoder without growing.
pub(crate) fn target(bytes: &[u8]) {
    let mut header = FuzzInput::new(bytes);
    let host = HostId::new(header.read_u8() % 32);
    let (from, seq) = (host.map(|host| Incarnation::new(host, header.read_array())), header.read_u64());
    let Some(from) = from else { return };
    let message = header.rest();
    let decode = |bytes: &[u8]| decode_heartbeat(from, seq, bytes);
    check_round_trip(message, decode, encode_heartbeat);
    check_round_trip(message, |bytes| decode_request(from, seq, bytes), encode_request);
    check_round_trip(message, |bytes| decode_answer(from.id.0, seq, bytes), encode_answer);
    if let Ok(heartbeat) = decode(message) {
        assert!(heartbeat.from == from && heartbeat.seq == seq, "the sealed header names sender and seq");
        assert!(
            heartbeat.fenced.iter().all(|incarnation| heartbeat.dead.contains(incarnation)),
            "fenced and not dead"
        );
        assert!(
            heartbeat
                .grants
                .iter()
                .all(|grant| heartbeat.echoes.iter().any(|echo| echo.sender == grant.grantee))
        );
    }
}

fn check_round_trip<T: PartialEq + std::fmt::Debug, E: std::fmt::Debug>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    encode: impl Fn(&T, &mut [u8]) -> Result<usize, E>,
) {
    let message = match decode(bytes) {
        Ok(message) => message,
        Err(error) => return assert_printable(&error),
    };
    let mut buffer = vec![0; bytes.len().min(MAX_MESSAGE)];
    let len = match encode(&message, &mut buffer) {
        Ok(len) => len,
        Err(_) if bytes.len() > MAX_MESSAGE => return,
        Err(error) => panic!("{message:?} came in {} bytes and does not fit them: {error:?}", bytes.len()),
    };
    let written = &buffer[..len];
    assert_eq!(decode(written).as_ref(), Ok(&message), "another meaning after a round");
    let mut reencoded = vec![0; len];
    assert!(
        encode(&message, &mut reencoded).is_ok_and(|reencoded_len| reencoded_len == len)
            && reencoded == written
    );
    // The decoder must reject a message that is one byte too short or too long.
    assert_eq!(decode(&written[..len - 1]), Err(DecodeError::Truncated));
    reencoded.push(0);
    assert_eq!(decode(&reencoded), Err(DecodeError::TrailingBytes { count: 1 }));
}
