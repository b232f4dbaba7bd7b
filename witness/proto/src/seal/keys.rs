//! A cluster's root keys, and the derivation of message keys from them.
//!
//! A root key is the shared secret in a key file. Messages are never encrypted with it directly, but with
//! keys derived from it by HKDF-SHA256. Keys are wiped from memory when dropped, and never appear in `Debug`
//! output.

use core::fmt;

use heapless::Vec;
use ring::aead::{CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf;
use zeroize::Zeroize;

use super::{KeyringError, MAX_CLUSTER_NAME, MessageOrigin, RootKeyError};
use crate::Seq;
use crate::wire::HEADER_LEN;

/// The maximum number of root keys in a keyring: the current one, the next and the previous one during a
/// rotation, and one spare.
pub const MAX_KEYS: usize = 4;
const KEY_LEN: usize = 32;
const SALT: &[u8] = b"palisade seal v1";

/// A shared secret of 32 bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct RootKey([u8; KEY_LEN]);

impl RootKey {
    /// Creates a key from its raw bytes.
    #[must_use]
    pub const fn new(bytes: [u8; KEY_LEN]) -> Self {
        Self(bytes)
    }

    /// Parses the content of a key file, which must be 64 hexadecimal digits after [`trim_secret`].
    ///
    /// # Errors
    /// Fails if the length or a digit is wrong. The error contains no part of the key.
    pub fn parse(text: &[u8]) -> Result<Self, RootKeyError> {
        let digits = trim_secret(text);
        if digits.len() != 2 * KEY_LEN {
            return Err(RootKeyError::WrongLength { got: digits.len() });
        }
        let mut key = Self([0; KEY_LEN]);
        for (position, digit) in digits.iter().enumerate() {
            let value = char::from(*digit)
                .to_digit(16)
                .and_then(|value| u8::try_from(value).ok())
                .ok_or(RootKeyError::NotHexadecimal { position: position + 1 })?;
            if let Some(byte) = key.0.get_mut(position / 2) {
                *byte = *byte << 4 | value;
            }
        }
        Ok(key)
    }
}

/// Removes what editors add around a secret: a byte-order mark, leading blank lines, and trailing white
/// space.
#[must_use]
pub fn trim_secret(file: &[u8]) -> &[u8] {
    const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
    let mut text = file.strip_prefix(UTF8_BYTE_ORDER_MARK).unwrap_or(file).trim_ascii_end();
    while let [b'\r' | b'\n', rest @ ..] = text {
        text = rest;
    }
    text
}

impl Drop for RootKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for RootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RootKey(not shown)")
    }
}

/// The name of a cluster. The name goes into every key and tag, so a message is valid in only one cluster.
#[derive(Clone, Debug)]
pub(super) struct ClusterName(Vec<u8, MAX_CLUSTER_NAME, u8>);

impl ClusterName {
    fn new(name: &str) -> Result<Self, KeyringError> {
        match Vec::from_slice(name.as_bytes()) {
            Ok(name) if !name.is_empty() => Ok(Self(name)),
            Ok(_) | Err(_) => Err(KeyringError::BadClusterName),
        }
    }

    /// Returns the associated data of a datagram: its header, followed by the cluster's name.
    pub(super) fn associated_data(&self, header: &[u8; HEADER_LEN]) -> AssociatedData {
        let mut bytes = Vec::new();
        // The capacity is enough for the header and the longest name.
        let fits = bytes.extend_from_slice(header).and_then(|()| bytes.extend_from_slice(&self.0));
        debug_assert!(fits.is_ok());
        bytes
    }
}

pub(super) type AssociatedData = Vec<u8, { HEADER_LEN + MAX_CLUSTER_NAME }>;

/// The root keys of one cluster, with their ids. The first key seals and any key opens, so keys can be
/// rotated one host at a time.
#[derive(Clone, Debug)]
pub struct Keyring {
    cluster: ClusterName,
    keys: Vec<(u8, RootKey), MAX_KEYS, u8>,
}

impl Keyring {
    /// Creates the keyring for the cluster named `cluster`.
    ///
    /// # Errors
    /// Fails if the name is empty or too long, if there are no keys or too many, or if two keys have the same
    /// id.
    pub fn new(cluster: &str, keys: impl IntoIterator<Item = (u8, RootKey)>) -> Result<Self, KeyringError> {
        let mut keyring = Self { cluster: ClusterName::new(cluster)?, keys: Vec::new() };
        for (id, key) in keys {
            if keyring.keys.iter().any(|(known, _)| *known == id) {
                return Err(KeyringError::DuplicateKeyId(id));
            }
            keyring.keys.push((id, key)).map_err(|_| KeyringError::TooManyKeys)?;
        }
        if keyring.keys.is_empty() { Err(KeyringError::NoKey) } else { Ok(keyring) }
    }

    pub(super) fn sealing_key_id(&self) -> Option<u8> {
        self.keys.first().map(|(id, _)| *id)
    }

    /// Derives the key for the datagrams of `origin`. Returns `None` if no root key has the origin's key id.
    pub(super) fn derive_message_key(&self, origin: &MessageOrigin) -> Option<DerivedKey> {
        // Only the last part of the HKDF info, the cluster's name, varies in length, so the info is
        // unambiguous.
        let fields = [origin.key_id, origin.kind.code(), origin.sender.code()];
        self.derive_key(origin.key_id, SALT, [&fields, &origin.incarnation.0, &[]])
    }

    /// Derives a key whose HKDF info is the parts of `info` followed by the cluster's name. `salt` identifies
    /// the protocol. Returns `None` if no root key has the id `key_id`.
    pub(super) fn derive_key(&self, key_id: u8, salt: &[u8], info: [&[u8]; 3]) -> Option<DerivedKey> {
        let (_, root_key) = self.keys.iter().find(|(id, _)| *id == key_id)?;
        let pseudorandom_key = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&root_key.0);
        let [first, second, third] = info;
        let mut key = DerivedKey([0; KEY_LEN]);
        pseudorandom_key
            .expand(&[first, second, third, &self.cluster.0], hkdf::HKDF_SHA256)
            .ok()?
            .fill(&mut key.0)
            .ok()?;
        Some(key)
    }

    pub(super) const fn cluster(&self) -> &ClusterName {
        &self.cluster
    }
}

/// A derived key, stored as raw bytes. The key type of `ring` is much larger, because it has room for AES
/// tables, and a witness holds thousands of keys.
pub(super) struct DerivedKey([u8; KEY_LEN]);

impl DerivedKey {
    pub(super) fn cipher(&self) -> Option<LessSafeKey> {
        UnboundKey::new(&CHACHA20_POLY1305, &self.0).ok().map(LessSafeKey::new)
    }
}

impl Drop for DerivedKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for DerivedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DerivedKey(not shown)")
    }
}

/// Returns `seq` in little-endian order, padded with zeros.
pub(super) fn nonce(seq: Seq) -> Nonce {
    let mut nonce = [0; 12];
    for (slot, byte) in nonce.iter_mut().zip(seq.to_le_bytes()) {
        *slot = byte;
    }
    Nonce::assume_unique_for_key(nonce)
}
