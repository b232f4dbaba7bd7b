//! The keys of an exchange: one request and its answer between two hosts, over a connection of their own.
//!
//! Both hosts contribute a random number, so each exchange has keys that no other one has, and each key encrypts one message. A recorded
//! exchange can therefore not be repeated, neither to the same host nor to another one (SAFE-7). The layout of the bytes is in PROTOCOL.md,
//! "Requests between hosts".

use ring::aead::{Aad, LessSafeKey, MAX_TAG_LEN};

use super::keys::nonce;
use super::{Keyring, KeyringError, OpenError, SealError};
use crate::HostId;

/// The length of each host's random number.
pub const RANDOM_LEN: usize = 32;
/// The length of an opening.
pub const HELLO_LEN: usize = 4 + RANDOM_LEN;
/// How much longer a message is once it is sealed.
pub const SEAL_OVERHEAD: usize = MAX_TAG_LEN;
/// The version of the exchange.
const VERSION: u8 = 1;
const SALT: &[u8] = b"palisade exchange v1";
/// The purpose is part of the key.
const GREETING: u8 = 0;
const REQUEST: u8 = 1;
const ANSWER: u8 = 2;

/// The first bytes of an exchange, which are not encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeHello {
    key_id: u8,
    /// The host that asks.
    pub from: HostId,
    /// The host that is asked.
    pub to: HostId,
    random: [u8; RANDOM_LEN],
}

impl ExchangeHello {
    /// An exchange under the first key of `keyring`. `random` must never have been used before.
    ///
    /// # Errors
    /// [`KeyringError::NoKey`].
    pub fn new(
        keyring: &Keyring,
        from: HostId,
        to: HostId,
        random: [u8; RANDOM_LEN],
    ) -> Result<Self, KeyringError> {
        let key_id = keyring.sealing_key_id().ok_or(KeyringError::NoKey)?;
        Ok(Self { key_id, from, to, random })
    }

    /// The bytes to send.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; HELLO_LEN] {
        let mut bytes = [0; HELLO_LEN];
        let fixed = [VERSION, self.key_id, self.from.number(), self.to.number()];
        for (to, from) in bytes.iter_mut().zip(fixed.into_iter().chain(self.random)) {
            *to = from;
        }
        bytes
    }

    /// Reads received bytes. Nothing in them is authentic yet.
    ///
    /// # Errors
    /// Another version, or the id of no host.
    pub fn parse(bytes: &[u8; HELLO_LEN]) -> Result<Self, OpenError> {
        let [version, key_id, from, to, random @ ..] = *bytes;
        if version != VERSION {
            return Err(OpenError::WrongVersion(version));
        }
        let host = |id| HostId::new(id).ok_or(OpenError::UnknownSender(id));
        Ok(Self { key_id, from: host(from)?, to: host(to)?, random })
    }

    /// The keys of this exchange. `reply` is the random number of the host that is asked.
    ///
    /// # Errors
    /// [`OpenError::UnknownKey`].
    pub fn derive_keys(
        &self,
        keyring: &Keyring,
        reply: &[u8; RANDOM_LEN],
    ) -> Result<ExchangeKeys, OpenError> {
        let opening = self.to_bytes();
        let key = |purpose: u8| {
            // Every field but the last, the cluster's name, has one length only, so no two exchanges share an info.
            let key = keyring.derive_key(self.key_id, SALT, [&[purpose], &opening, reply]);
            key.and_then(|key| key.cipher()).map(OneTimeKey).ok_or(OpenError::UnknownKey(self.key_id))
        };
        Ok(ExchangeKeys { greeting: key(GREETING)?, request: key(REQUEST)?, answer: key(ANSWER)? })
    }
}

/// The keys of one exchange, in the order of their use.
#[derive(Debug)]
pub struct ExchangeKeys {
    /// Seals an empty message, by which the host that is asked shows that it knows the root key. Only then is a request sent.
    pub greeting: OneTimeKey,
    /// Seals the request.
    pub request: OneTimeKey,
    /// Seals the answer.
    pub answer: OneTimeKey,
}

/// The key of one message. Using it consumes it, so no nonce is ever used twice.
#[derive(Debug)]
pub struct OneTimeKey(LessSafeKey);

impl OneTimeKey {
    /// Encrypts `message` in its place, and returns the tag that follows it.
    ///
    /// # Errors
    /// [`SealError::CipherFailed`].
    pub fn seal(self, message: &mut [u8]) -> Result<[u8; SEAL_OVERHEAD], SealError> {
        let tag = self.0.seal_in_place_separate_tag(nonce(0), Aad::empty(), message);
        tag.ok().and_then(|tag| tag.as_ref().try_into().ok()).ok_or(SealError::CipherFailed)
    }

    /// Decrypts a message with its tag in its place.
    ///
    /// # Errors
    /// [`OpenError::AuthenticationFailed`].
    pub fn open(self, sealed: &mut [u8]) -> Result<&mut [u8], OpenError> {
        self.0.open_in_place(nonce(0), Aad::empty(), sealed).map_err(|_| OpenError::AuthenticationFailed)
    }
}
