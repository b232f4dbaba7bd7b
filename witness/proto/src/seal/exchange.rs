//! Derives the keys for an *exchange*: one request and its answer between two hosts, on their own TCP
//! connection.
//!
//! The client sends an [`ExchangeHello`] with a random number, and the server replies with a random number of
//! its own. Both numbers go into the keys, and each key encrypts one message. A recorded exchange therefore
//! cannot be replayed, whether to the same host or to another one (SAFE-7). The byte layout is in
//! PROTOCOL.md, under "Requests between hosts".

use ring::aead::{Aad, LessSafeKey, MAX_TAG_LEN};

use super::keys::nonce;
use super::{Keyring, KeyringError, OpenError, SealError};
use crate::HostId;

/// The length of each host's random number.
pub const RANDOM_LEN: usize = 32;
/// The length of an encoded [`ExchangeHello`].
pub const HELLO_LEN: usize = 4 + RANDOM_LEN;
/// The number of bytes that sealing adds to a message.
pub const SEAL_OVERHEAD: usize = MAX_TAG_LEN;
const VERSION: u8 = 1;
const SALT: &[u8] = b"palisade exchange v1";

// Each message of an exchange has its own key, which is derived with one of these values.
const PURPOSE_GREETING: u8 = 0;
const PURPOSE_REQUEST: u8 = 1;
const PURPOSE_ANSWER: u8 = 2;

/// The first message of an exchange, which is not encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeHello {
    key_id: u8,
    /// The client, which sends the request.
    pub from: HostId,
    /// The server, which answers the request.
    pub to: HostId,
    random: [u8; RANDOM_LEN],
}

impl ExchangeHello {
    /// Begins an exchange under the first key of `keyring`. `random` must never have been used before.
    ///
    /// # Errors
    /// Returns [`KeyringError::NoKey`] if the keyring is empty.
    pub fn new(
        keyring: &Keyring,
        from: HostId,
        to: HostId,
        random: [u8; RANDOM_LEN],
    ) -> Result<Self, KeyringError> {
        let key_id = keyring.sealing_key_id().ok_or(KeyringError::NoKey)?;
        Ok(Self { key_id, from, to, random })
    }

    /// Encodes the message.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; HELLO_LEN] {
        let mut bytes = [0; HELLO_LEN];
        let fixed = [VERSION, self.key_id, self.from.number(), self.to.number()];
        for (slot, byte) in bytes.iter_mut().zip(fixed.into_iter().chain(self.random)) {
            *slot = byte;
        }
        bytes
    }

    /// Decodes a received message. The result is not authenticated.
    ///
    /// # Errors
    /// Fails if the version is not supported, or a host id is out of range.
    pub fn parse(bytes: &[u8; HELLO_LEN]) -> Result<Self, OpenError> {
        let [version, key_id, from, to, random @ ..] = *bytes;
        if version != VERSION {
            return Err(OpenError::WrongVersion(version));
        }
        let host = |id| HostId::new(id).ok_or(OpenError::UnknownSender(id));
        Ok(Self { key_id, from: host(from)?, to: host(to)?, random })
    }

    /// Derives the keys of this exchange.
    ///
    /// # Errors
    /// Returns [`OpenError::UnknownKey`] if `keyring` lacks the root key that the client has chosen.
    pub fn derive_keys(
        &self,
        keyring: &Keyring,
        server_random: &[u8; RANDOM_LEN],
    ) -> Result<ExchangeKeys, OpenError> {
        let hello = self.to_bytes();
        let key = |purpose: u8| {
            // Only the last part of the HKDF info, the cluster's name, varies in length, so the info is
            // unambiguous.
            let key = keyring.derive_key(self.key_id, SALT, [&[purpose], &hello, server_random]);
            key.and_then(|key| key.cipher()).map(OneTimeKey).ok_or(OpenError::UnknownKey(self.key_id))
        };
        Ok(ExchangeKeys {
            greeting: key(PURPOSE_GREETING)?,
            request: key(PURPOSE_REQUEST)?,
            answer: key(PURPOSE_ANSWER)?,
        })
    }
}

/// The keys of one exchange, in the order of their use.
#[derive(Debug)]
pub struct ExchangeKeys {
    /// The key for an empty message by which the server proves that it has the root key. The client sends its
    /// request only after that.
    pub greeting: OneTimeKey,
    /// The key for the request.
    pub request: OneTimeKey,
    /// The key for the answer.
    pub answer: OneTimeKey,
}

/// The key for a single message. Both methods consume the key, so the fixed nonce is never reused.
#[derive(Debug)]
pub struct OneTimeKey(LessSafeKey);

impl OneTimeKey {
    /// Encrypts `message` in place, and returns the tag to append to it.
    ///
    /// # Errors
    /// Returns [`SealError::CipherFailed`] if the encryption fails.
    pub fn seal(self, message: &mut [u8]) -> Result<[u8; SEAL_OVERHEAD], SealError> {
        let tag = self.0.seal_in_place_separate_tag(nonce(0), Aad::empty(), message);
        tag.ok().and_then(|tag| tag.as_ref().try_into().ok()).ok_or(SealError::CipherFailed)
    }

    /// Decrypts a message with an appended tag in place, and returns the plaintext.
    ///
    /// # Errors
    /// Returns [`OpenError::AuthenticationFailed`] if the message is not authentic.
    pub fn open(self, sealed: &mut [u8]) -> Result<&mut [u8], OpenError> {
        self.0.open_in_place(nonce(0), Aad::empty(), sealed).map_err(|_| OpenError::AuthenticationFailed)
    }
}
