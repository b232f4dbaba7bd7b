//! The layout of a heartbeat of version 15, which is a [`StorageLossNotice`] followed by a complete heartbeat
//! of an earlier version. [`super::heartbeat`] handles the earlier versions.

use super::heartbeat::{decode_up_to_version_14, encode_up_to_version_14};
use super::{DecodeError, EncodeError, STORAGE_LOSS_VERSION, decode_prefix, encode_with_version};
use crate::message::StorageLossNotice;
use crate::{Heartbeat, Incarnation, Seq};

pub(super) fn encode_up_to_version_15(heartbeat: &Heartbeat, out: &mut [u8]) -> Result<usize, EncodeError> {
    if heartbeat.storage_loss == StorageLossNotice::default() {
        return encode_up_to_version_14(heartbeat, out);
    }
    let notice_len = encode_with_version(STORAGE_LOSS_VERSION, &heartbeat.storage_loss, out)?;
    let rest = out.get_mut(notice_len..).ok_or(EncodeError::TooLarge)?;
    Ok(notice_len + encode_up_to_version_14(heartbeat, rest)?)
}

pub(super) fn decode_up_to_version_15(
    from: Incarnation,
    seq: Seq,
    bytes: &[u8],
) -> Result<Heartbeat, DecodeError> {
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
