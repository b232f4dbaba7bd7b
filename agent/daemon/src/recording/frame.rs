//! The framing of a recording's files. Each frame consists of a length, a checksum and a body.
//!
//! The parser distinguishes a *torn* frame, which a crash has left incomplete at the end of a file, from a
//! *damaged* one, which was corrupted after it was written.

use ring::digest;

/// The maximum size of a body. The largest body is that of a file's first frame, which holds the
/// configuration and a snapshot of the agent's state for up to 32 hosts.
pub(super) const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;
const LENGTH_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;

/// Appends a frame to `out`: the length of `body` as a little-endian `u32`, the first four bytes of the
/// SHA-256 of length and body, and then `body`.
///
/// Returns `false` without appending anything if `body` is too long.
pub(super) fn append(out: &mut Vec<u8>, body: &[u8]) -> bool {
    if body.len() > MAX_BODY_BYTES {
        return false;
    }
    let Ok(length) = u32::try_from(body.len()) else { return false };
    let length = length.to_le_bytes();
    out.extend_from_slice(&length);
    out.extend_from_slice(&checksum(length, body));
    out.extend_from_slice(body);
    true
}

/// The result of [`parse`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParsedFrame<'a> {
    /// A valid frame: its body, and the length of the whole frame.
    Frame(&'a [u8], usize),
    /// The input is empty.
    EndOfData,
    /// An incomplete last frame, or space that was allocated but never written.
    Torn,
    /// A frame with an impossible length, or with a wrong checksum and more data after it.
    Damaged,
}

/// Parses the frame at the start of `bytes`, which must extend to the end of the file.
pub(super) fn parse(bytes: &[u8]) -> ParsedFrame<'_> {
    if bytes.is_empty() {
        return ParsedFrame::EndOfData;
    }
    // After a crash, a file can have its new length without its new data, which then reads as zeros.
    if bytes.iter().all(|byte| *byte == 0) {
        return ParsedFrame::Torn;
    }
    let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_BYTES>() else { return ParsedFrame::Torn };
    let size = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
    if size == 0 || size > MAX_BODY_BYTES {
        return ParsedFrame::Damaged;
    }
    let Some((stored_checksum, rest)) = rest.split_first_chunk::<CHECKSUM_BYTES>() else {
        return ParsedFrame::Torn;
    };
    let Some((body, following)) = rest.split_at_checked(size) else { return ParsedFrame::Torn };
    if checksum(*length, body) == *stored_checksum {
        return ParsedFrame::Frame(body, LENGTH_BYTES + CHECKSUM_BYTES + size);
    }
    // A power failure may have preserved the length of the last frame, but not all of its body.
    if following.is_empty() { ParsedFrame::Torn } else { ParsedFrame::Damaged }
}

fn checksum(length: [u8; LENGTH_BYTES], body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(&length);
    context.update(body);
    let hash = context.finish();
    hash.as_ref().first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_every_truncation_and_bit_flip_is_detected() {
        let mut frames = Vec::new();
        assert!(append(&mut frames, b"one") && append(&mut frames, b"other"));
        assert_eq!(parse(&frames), ParsedFrame::Frame(b"one", 11));
        assert_eq!(parse(&frames[11..]), ParsedFrame::Frame(b"other", 13));
        assert_eq!(parse(&frames[24..]), ParsedFrame::EndOfData);
        for length in 1..11 {
            assert_eq!(parse(&frames[..length]), ParsedFrame::Torn, "cut at {length}");
        }
        for bit in 0..11 * 8 {
            let mut corrupted = frames.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(parse(&corrupted), ParsedFrame::Torn | ParsedFrame::Damaged), "bit {bit}");
        }
    }

    #[test]
    fn zeros_are_not_a_frame_and_oversized_bodies_are_rejected() {
        assert_eq!(parse(&[0; 100]), ParsedFrame::Torn);
        let mut bytes = vec![0; 8];
        bytes.push(1);
        assert_eq!(parse(&bytes), ParsedFrame::Damaged);
        assert!(!append(&mut Vec::new(), &vec![0; MAX_BODY_BYTES + 1]));
    }
}
