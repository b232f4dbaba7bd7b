//! The entry points for encoding and decoding a heartbeat.
//!
//! This module handles version 15, which is a [`StorageLossNotice`] followed by a complete heartbeat of an
//! earlier version. [`super::heartbeat`] handles all other versions.

use super::heartbeat::{decode_up_to_version_14, encode_up_to_version_14};
use super::{DecodeError, EncodeError, STORAGE_LOSS_VERSION, decode_prefix, encode_with_version};
use crate::message::StorageLossNotice;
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
    if heartbeat.storage_loss == StorageLossNotice::default() {
        return encode_up_to_version_14(heartbeat, out);
    }
    let notice_len = encode_with_version(STORAGE_LOSS_VERSION, &heartbeat.storage_loss, out)?;
    let rest = out.get_mut(notice_len..).ok_or(EncodeError::TooLarge)?;
    Ok(notice_len + encode_up_to_version_14(heartbeat, rest)?)
}

/// Reads a heartbeat of any version. `from` and `seq` come from the sealed header.
///
/// # Errors
/// Fails if the bytes are malformed, or the heartbeat is inconsistent.
pub fn decode_heartbeat(from: Incarnation, seq: Seq, bytes: &[u8]) -> Result<Heartbeat, DecodeError> {
    let Some((&STORAGE_LOSS_VERSION, rest)) = bytes.split_first() else {
        return decode_up_to_version_14(from, seq, bytes);
    };
    let (storage_loss, rest) = decode_prefix(rest)?;
    if storage_loss == StorageLossNotice::default() {
        return Err(DecodeError::MissingStorageLoss);
    }
    let mut heartbeat = decode_up_to_version_14(from, seq, rest)?;
    heartbeat.storage_loss = storage_loss;
    Ok(heartbeat)
}
