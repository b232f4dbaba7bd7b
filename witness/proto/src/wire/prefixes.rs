//! The entry points for encoding and decoding a heartbeat.
//!
//! Versions 16 and 17 each put one field, a *prefix*, in front of a complete heartbeat of an earlier version.
//! [`super::storage_loss`] handles all other versions.

use serde::{Deserialize, Serialize};

use super::storage_loss::{decode_up_to_version_15, encode_up_to_version_15};
use super::{
    DOUBTS_VERSION, DecodeError, EncodeError, RESTORE_NOTES_VERSION, decode_prefix, encode_with_version,
};
use crate::{Heartbeat, Incarnation, Seq};

/// The longest prefix of version 17: the version byte, and a `u64` as a varint.
const MAX_RESTORE_NOTES_LEN: usize = 11;

/// Writes `heartbeat` in the lowest version that has all its fields, and returns the number of bytes written.
///
/// `from` and `seq` are omitted, because the sealed header carries them. If the buffer is too small, the
/// fields that can wait for a later heartbeat are omitted too.
///
/// # Errors
/// Fails if the heartbeat does not fit, or is inconsistent. The content of `out` must not be sent in that
/// case.
pub fn encode_heartbeat(heartbeat: &Heartbeat, out: &mut [u8]) -> Result<usize, EncodeError> {
    let version = heartbeat.restore_notes_version;
    // This prefix protects data, so it goes before the fields that can wait.
    let reserved_len = if version == 0 { 0 } else { MAX_RESTORE_NOTES_LEN };
    let (unreserved, _) = out.split_at_mut(out.len().saturating_sub(reserved_len));
    let len = encode_up_to_version_16(heartbeat, unreserved)
        .or_else(|_| encode_up_to_version_16(heartbeat, out))?;
    prepend(RESTORE_NOTES_VERSION, &version, out, len)
}

/// Reads a heartbeat of any version. `from` and `seq` come from the sealed header.
///
/// # Errors
/// Fails if the bytes are malformed, or the heartbeat is inconsistent.
pub fn decode_heartbeat(from: Incarnation, seq: Seq, bytes: &[u8]) -> Result<Heartbeat, DecodeError> {
    let (restore_notes_version, rest) = split_prefix(RESTORE_NOTES_VERSION, bytes)?;
    let (doubts, rest) = split_prefix(DOUBTS_VERSION, rest)?;
    let mut heartbeat = decode_up_to_version_15(from, seq, rest)?;
    heartbeat.doubts = doubts;
    heartbeat.restore_notes_version = restore_notes_version;
    Ok(heartbeat)
}

fn encode_up_to_version_16(heartbeat: &Heartbeat, out: &mut [u8]) -> Result<usize, EncodeError> {
    let len = encode_up_to_version_15(heartbeat, out)?;
    prepend(DOUBTS_VERSION, &heartbeat.doubts, out, len)
}

/// Puts `field` in front of the first `len` bytes of `out`, and returns the new length. A field is omitted if
/// it has its default value, or does not fit. It must never displace the fields that membership depends on.
fn prepend<T>(version: u8, field: &T, out: &mut [u8], len: usize) -> Result<usize, EncodeError>
where
    T: Serialize + Default + PartialEq,
{
    if *field == T::default() {
        return Ok(len);
    }
    let rest = out.get_mut(len..).ok_or(EncodeError::TooLarge)?;
    let Ok(prefix_len) = encode_with_version(version, field, rest) else { return Ok(len) };
    let message = out.get_mut(..len + prefix_len).ok_or(EncodeError::TooLarge)?;
    message.rotate_right(prefix_len);
    Ok(message.len())
}

/// Returns the field of `version` and the bytes after it. The field has its default value if `bytes` have
/// another version.
fn split_prefix<'a, T>(version: u8, bytes: &'a [u8]) -> Result<(T, &'a [u8]), DecodeError>
where
    T: Deserialize<'a> + Default + PartialEq,
{
    let Some(rest) = bytes.strip_prefix(&[version]) else { return Ok((T::default(), bytes)) };
    let (field, rest) = decode_prefix(rest)?;
    if field == T::default() { Err(DecodeError::Malformed) } else { Ok((field, rest)) }
}
