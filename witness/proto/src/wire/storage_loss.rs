//! Version 15 of the heartbeat: a [`StorageLossNotice`], followed by a complete heartbeat of an earlier version.

use super::heartbeat::{decode_up_to_version_14, encode_up_to_version_14};
use super::{DecodeError, EncodeError, STORAGE_LOSS_VERSION, decode_prefix, encode_with_version};
use crate::message::StorageLossNotice;
use crate::{Heartbeat, Incarnation, Seq};

/// Writes `heartbeat` in the lowest version that has all its fields, and returns the number of bytes. Its `from` and `seq` are left out,
/// because the sealed header carries them. If the buffer is too small, the fields that can wait for a later heartbeat are left out too.
///
/// # Errors
/// The heartbeat does not fit, or contradicts itself. The content of `out` must not be sent then.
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
/// The bytes are not a heartbeat, or the heartbeat contradicts itself.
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
