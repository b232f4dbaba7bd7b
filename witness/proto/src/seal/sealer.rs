//! Encrypts and authenticates outgoing datagrams.
//!
//! The nonce is the message's sequence number, so the sealer refuses a number that does not increase.

use ring::aead::Aad;

use super::keys::{ClusterName, DerivedKey, nonce};
use super::{Keyring, KeyringError, MessageKind, MessageOrigin, MessageSender, SealError};
use crate::wire::{HEADER_LEN, TAG_LEN};
use crate::{IncarnationId, Seq};

/// Seals (encrypts and authenticates) one sender's messages of one kind. The sender needs a new sealer
/// whenever its incarnation id changes, that is, after each reboot or rejoin.
#[derive(Debug)]
pub struct Sealer {
    cluster: ClusterName,
    origin: MessageOrigin,
    key: DerivedKey,
    last_seq: Option<Seq>,
}

impl Sealer {
    /// Creates a sealer that uses the first key of `keyring`.
    ///
    /// # Errors
    /// Returns [`KeyringError::NoKey`] if the keyring is empty.
    pub fn new(
        keyring: &Keyring,
        kind: MessageKind,
        sender: MessageSender,
        incarnation: IncarnationId,
    ) -> Result<Self, KeyringError> {
        let key_id = keyring.sealing_key_id().ok_or(KeyringError::NoKey)?;
        let origin = MessageOrigin { kind, key_id, sender, incarnation };
        let key = keyring.derive_message_key(&origin).ok_or(KeyringError::NoKey)?;
        Ok(Self { cluster: keyring.cluster().clone(), origin, key, last_seq: None })
    }

    /// Writes a datagram that contains `message` to `out`, and returns its length.
    ///
    /// The datagram may be sent to any number of peers on any number of links. Each new message needs a
    /// higher `seq`.
    ///
    /// # Errors
    /// Returns [`SealError::SeqNotRising`] if `seq` is not higher than the previous one, and
    /// [`SealError::TooLarge`] if `out` is too small.
    pub fn seal(&mut self, seq: Seq, message: &[u8], out: &mut [u8]) -> Result<usize, SealError> {
        if let Some(last) = self.last_seq
            && seq <= last
        {
            return Err(SealError::SeqNotRising { seq, last });
        }
        let len = HEADER_LEN + message.len() + TAG_LEN;
        let out = out.get_mut(..len).ok_or(SealError::TooLarge)?;
        let (header_out, rest) = out.split_at_mut(HEADER_LEN);
        let (payload, tag_out) = rest.split_at_mut(message.len());
        let header = self.origin.header(seq);
        header_out.copy_from_slice(&header);
        payload.copy_from_slice(message);
        let associated_data = Aad::from(self.cluster.associated_data(&header));
        self.last_seq = Some(seq);
        let cipher = self.key.cipher().ok_or(SealError::CipherFailed)?;
        let tag = cipher
            .seal_in_place_separate_tag(nonce(seq), associated_data, payload)
            .map_err(|_| SealError::CipherFailed)?;
        tag_out.copy_from_slice(tag.as_ref());
        Ok(len)
    }
}
