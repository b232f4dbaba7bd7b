//! The entry points for encoding and decoding a heartbeat.
//!
//! This module handles version 16, which is a [`WorkloadDoubts`] followed by a complete heartbeat of an
//! earlier version. [`super::storage_loss`] handles all other versions.

use super::storage_loss::{decode_up_to_version_15, encode_up_to_version_15};
use super::{DOUBTS_VERSION, DecodeError, EncodeError, decode_prefix, encode_with_version};
use crate::message::WorkloadDoubts;
use crate::{Heartbeat, Incarnation, Seq};

/// Writes `heartbeat` in the lowest version that has all its fields, and returns the number of bytes written.
///
/// `from` and `seq` are omitted, because the sealed header carries them. If the buffer is too small, the
/// fields that can wait for a later heartbeat are omitted too.
///
/// # Errors
/// Fails if the heartbeat does not fit, or is inconsistent. The content of `out` must not be sent in that
/// case.
pub fn encode_heartbeat(heartbeat: &Heartbeat, out: &mut [u8]) -> Result<usize, EncodeError> {
    let earlier_len = encode_up_to_version_15(heartbeat, out)?;
    if heartbeat.doubts == WorkloadDoubts::default() {
        return Ok(earlier_len);
    }

    // Doubts are only advice, so they never displace another field. They are written into the remaining
    // space, and then moved to the front.
    let rest = out.get_mut(earlier_len..).ok_or(EncodeError::TooLarge)?;
    let Ok(doubts_len) = encode_with_version(DOUBTS_VERSION, &heartbeat.doubts, rest) else {
        return Ok(earlier_len);
    };
    let message = out.get_mut(..earlier_len + doubts_len).ok_or(EncodeError::TooLarge)?;
    message.rotate_right(doubts_len);
    Ok(message.len())
}

/// Reads a heartbeat of any version. `from` and `seq` come from the sealed header.
///
/// # Errors
/// Fails if the bytes are malformed, or the heartbeat is inconsistent.
pub fn decode_heartbeat(from: Incarnation, seq: Seq, bytes: &[u8]) -> Result<Heartbeat, DecodeError> {
    let Some((&DOUBTS_VERSION, rest)) = bytes.split_first() else {
        return decode_up_to_version_15(from, seq, bytes);
    };
    let (doubts, rest) = decode_prefix(rest)?;
    if doubts == WorkloadDoubts::default() {
        return Err(DecodeError::Malformed);
    }
    let mut heartbeat = decode_up_to_version_15(from, seq, rest)?;
    heartbeat.doubts = doubts;
    Ok(heartbeat)
}
