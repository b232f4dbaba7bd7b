//! Opening what others sealed.

use heapless::Vec;
use ring::aead::Aad;

use super::keys::{DerivedKey, nonce};
use super::{Keyring, MessageKind, MessageOrigin, MessageSender, OpenError};
use crate::wire::{BASE_VERSION, HEADER_LEN, TAG_LEN};
use crate::{IncarnationId, Seq};

/// An authentic message: `sender`'s life `incarnation` said it, in this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenedMessage<'out> {
    /// Its kind: the one that the opener was made for.
    pub kind: MessageKind,
    /// Who said it: one that says such a kind.
    pub sender: MessageSender,
    /// Which of its lives.
    pub incarnation: IncarnationId,
    /// The sender's counter.
    pub seq: Seq,
    /// The bytes for [`crate::wire`].
    pub message: &'out [u8],
}

/// Opens the datagrams of one kind in one cluster and keeps the keys of the `LIVES` lives last heard.
#[derive(Debug)]
pub struct Opener<const LIVES: usize> {
    keyring: Keyring,
    kind: MessageKind,
    cache: Vec<Cached, LIVES, u8>,
    opened: u32,
}

#[derive(Debug)]
struct Cached {
    origin: MessageOrigin,
    key: DerivedKey,
    /// The opener's count of opened datagrams when this one was last used. It wraps: the cache then forgets
    /// the wrong life once, which costs one derivation.
    used: u32,
}

impl<const LIVES: usize> Opener<LIVES> {
    /// An opener with every key of `keyring`, for one kind.
    #[must_use]
    pub const fn new(keyring: Keyring, kind: MessageKind) -> Self {
        Self { keyring, kind, cache: Vec::new(), opened: 0 }
    }

    /// Opens `datagram`; the message is put into `out`.
    ///
    /// # Errors
    /// Why it was not opened. Nothing has changed then (SAFE-7): a forged packet evicts no cached key.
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
        let text = out.get_mut(..sealed.len()).ok_or(OpenError::TooLong)?;
        text.copy_from_slice(sealed);

        let additional = Aad::from(self.keyring.cluster().associated_data(header));
        let at = self.cache.iter().position(|cached| cached.origin == origin);
        let new = if at.is_some() { None } else { self.keyring.derive_message_key(&origin) };
        let key = at.and_then(|at| self.cache.get(at)).map(|cached| &cached.key).or(new.as_ref());
        let cipher = key
            .ok_or(OpenError::UnknownKey(origin.key_id))?
            .cipher()
            .ok_or(OpenError::AuthenticationFailed)?;
        // SAFE-7: a message acts only if authentic.
        let message = cipher
            .open_in_place(nonce(seq), additional, text)
            .map_err(|_| OpenError::AuthenticationFailed)?;

        // Only from here on is the life known to be real: only now may it take a place in the cache.
        self.opened = self.opened.wrapping_add(1);
        match (at, new) {
            (Some(at), _) => self.touch(at),
            (None, Some(key)) => self.remember(origin, key),
            (None, None) => {}
        }
        Ok(OpenedMessage {
            kind: origin.kind,
            sender: origin.sender,
            incarnation: origin.incarnation,
            seq,
            message,
        })
    }

    /// How many lives' keys are kept just now, at most `LIVES`.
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
        let unknown = OpenError::UnknownSender(*sender);
        let sender =
            MessageSender::from_code(*sender).filter(|sender| kind.is_sent_by(*sender)).ok_or(unknown)?;
        let [l0, l1, l2, l3, l4, l5, l6, l7, seq @ ..] = *rest;
        let life = IncarnationId([l0, l1, l2, l3, l4, l5, l6, l7]);
        Ok((MessageOrigin { kind, key_id: *key_id, sender, incarnation: life }, Seq::from_le_bytes(seq)))
    }

    fn touch(&mut self, at: usize) {
        if let Some(cached) = self.cache.get_mut(at) {
            cached.used = self.opened;
        }
    }

    /// Puts a key into the cache, in place of the one unused for longest if there is no room.
    fn remember(&mut self, origin: MessageOrigin, key: DerivedKey) {
        let cached = Cached { origin, key, used: self.opened };
        if let Err(cached) = self.cache.push(cached)
            && let Some(oldest) = self.cache.iter_mut().min_by_key(|cached| cached.used)
        {
            *oldest = cached;
        }
    }
}
