//! Authenticates and decrypts received datagrams.
//!
//! Each incarnation (membership) of each sender has its own key. Deriving a key costs more than opening a
//! datagram, so the opener caches the most recently used ones. Only an authentic datagram changes the cache,
//! so forged traffic cannot evict the keys of real senders.

use heapless::Vec;
use ring::aead::Aad;

use super::keys::{AssociatedData, DerivedKey, nonce};
use super::{Keyring, MessageKind, MessageOrigin, MessageSender, OpenError};
use crate::wire::{BASE_VERSION, HEADER_LEN, TAG_LEN};
use crate::{IncarnationId, Seq};

/// A message that has been authenticated and decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenedMessage<'out> {
    /// The kind of the message, which is the one that the opener was created for.
    pub kind: MessageKind,
    /// The sender, which is allowed to send this kind of message.
    pub sender: MessageSender,
    /// The sender's incarnation id.
    pub incarnation: IncarnationId,
    /// The sender's sequence number.
    pub seq: Seq,
    /// The plaintext, to be decoded by [`crate::wire`].
    pub message: &'out [u8],
}

/// Opens the datagrams of one kind in one cluster, and caches up to `CACHED_KEYS` derived keys.
#[derive(Debug)]
pub struct Opener<const CACHED_KEYS: usize> {
    keyring: Keyring,
    kind: MessageKind,
    cache: Vec<CachedKey, CACHED_KEYS, u8>,
    opened_count: u32,
}

#[derive(Debug)]
struct CachedKey {
    origin: MessageOrigin,
    key: DerivedKey,
    /// The value of `opened_count` when this key was last used. When that counter wraps, the wrong key may be
    /// evicted, which only costs another derivation.
    last_used: u32,
}

impl<const CACHED_KEYS: usize> Opener<CACHED_KEYS> {
    /// Creates an opener that accepts messages of `kind` under any key in `keyring`.
    #[must_use]
    pub const fn new(keyring: Keyring, kind: MessageKind) -> Self {
        Self { keyring, kind, cache: Vec::new(), opened_count: 0 }
    }

    /// Authenticates `datagram`, and decrypts it into `out`.
    ///
    /// # Errors
    /// Fails if the datagram is malformed or not authentic. The opener is unchanged in that case (SAFE-7).
    pub fn open<'out>(
        &mut self,
        datagram: &[u8],
        out: &'out mut [u8],
    ) -> Result<OpenedMessage<'out>, OpenError> {
        let (header, sealed) = datagram.split_first_chunk::<HEADER_LEN>().ok_or(OpenError::TooShort)?;
        if sealed.len() < TAG_LEN {
            return Err(OpenError::TooShort);
        }
        let (origin, seq) = self.read_header(header)?;
        let buffer = out.get_mut(..sealed.len()).ok_or(OpenError::TooLong)?;
        buffer.copy_from_slice(sealed);

        let associated_data = Aad::from(self.keyring.cluster().associated_data(header));
        let message = if let Some(cached) = self.cache.iter_mut().find(|cached| cached.origin == origin) {
            let message = decrypt(&cached.key, seq, associated_data, buffer)?;
            self.opened_count = self.opened_count.wrapping_add(1);
            cached.last_used = self.opened_count;
            message
        } else {
            let key = self.keyring.derive_message_key(&origin).ok_or(OpenError::UnknownKey(origin.key_id))?;
            let message = decrypt(&key, seq, associated_data, buffer)?;
            // The datagram is authentic, so its key may be cached.
            self.opened_count = self.opened_count.wrapping_add(1);
            self.insert_key(origin, key);
            message
        };
        Ok(OpenedMessage {
            kind: origin.kind,
            sender: origin.sender,
            incarnation: origin.incarnation,
            seq,
            message,
        })
    }

    /// Returns the number of keys in the cache.
    #[must_use]
    pub fn cached_key_count(&self) -> usize {
        self.cache.len()
    }

    fn read_header(&self, header: &[u8; HEADER_LEN]) -> Result<(MessageOrigin, Seq), OpenError> {
        let [version, kind, key_id, sender, rest @ ..] = header;
        if *version != BASE_VERSION {
            return Err(OpenError::WrongVersion(*version));
        }
        let kind = MessageKind::from_code(*kind).ok_or(OpenError::UnknownKind(*kind))?;
        if kind != self.kind {
            return Err(OpenError::UnexpectedKind(kind));
        }
        let sender = match MessageSender::from_code(*sender) {
            Some(sender) if kind.is_sent_by(sender) => sender,
            Some(_) | None => return Err(OpenError::UnknownSender(*sender)),
        };
        let [id0, id1, id2, id3, id4, id5, id6, id7, seq @ ..] = *rest;
        let incarnation = IncarnationId([id0, id1, id2, id3, id4, id5, id6, id7]);
        Ok((MessageOrigin { kind, key_id: *key_id, sender, incarnation }, Seq::from_le_bytes(seq)))
    }

    /// Adds a key to the cache, and evicts the least recently used one if the cache is full.
    fn insert_key(&mut self, origin: MessageOrigin, key: DerivedKey) {
        let cached = CachedKey { origin, key, last_used: self.opened_count };
        if let Err(cached) = self.cache.push(cached)
            && let Some(oldest) = self.cache.iter_mut().min_by_key(|cached| cached.last_used)
        {
            *oldest = cached;
        }
    }
}

/// Decrypts `buffer`, which holds the ciphertext and the tag, in place.
fn decrypt<'out>(
    key: &DerivedKey,
    seq: Seq,
    associated_data: Aad<AssociatedData>,
    buffer: &'out mut [u8],
) -> Result<&'out mut [u8], OpenError> {
    let cipher = key.cipher().ok_or(OpenError::AuthenticationFailed)?;
    // SAFE-7: only an authentic message reaches the caller.
    cipher.open_in_place(nonce(seq), associated_data, buffer).map_err(|_| OpenError::AuthenticationFailed)
}
