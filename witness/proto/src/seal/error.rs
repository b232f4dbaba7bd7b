//! The errors of loading keys, and of sealing (encrypting) and opening (decrypting) datagrams.

use core::fmt;

use super::{MAX_CLUSTER_NAME, MAX_KEYS, MessageKind};
use crate::Seq;

/// The reason why the content of a key file is not a valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootKeyError {
    /// The key does not have 64 characters.
    WrongLength {
        /// The number of characters, not counting surrounding white space.
        got: usize,
    },
    /// A character is not a hexadecimal digit. The character is not reported, because it may be part of a
    /// secret.
    NotHexadecimal {
        /// The position of the character, counted from 1.
        position: usize,
    },
}

impl fmt::Display for RootKeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongLength { got } => {
                write!(f, "a key must have 64 hexadecimal digits, not {got} characters")
            }
            Self::NotHexadecimal { position } => {
                write!(f, "character {position} of the key is not a hexadecimal digit")
            }
        }
    }
}

impl core::error::Error for RootKeyError {}

/// The reason why a keyring could not be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyringError {
    /// The cluster's name is empty or too long.
    BadClusterName,
    /// There are more than [`MAX_KEYS`] keys.
    TooManyKeys,
    /// Two keys have the same id.
    DuplicateKeyId(u8),
    /// There is no key to seal with.
    NoKey,
}

impl fmt::Display for KeyringError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BadClusterName => write!(f, "a cluster's name must have 1 to {MAX_CLUSTER_NAME} bytes"),
            Self::TooManyKeys => write!(f, "a cluster can have at most {MAX_KEYS} keys"),
            Self::DuplicateKeyId(id) => write!(f, "two keys have the id {id}. Give each key its own id"),
            Self::NoKey => f.write_str("the list of keys is empty. Add a key"),
        }
    }
}

impl core::error::Error for KeyringError {}

/// The reason why a message could not be sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SealError {
    /// The sequence number is not higher than the previous one, so a nonce could be used twice.
    SeqNotRising {
        /// The sequence number of the rejected message.
        seq: Seq,
        /// The sequence number of the previous message.
        last: Seq,
    },
    /// The datagram does not fit into the buffer.
    TooLarge,
    /// The cryptography library reported an error.
    CipherFailed,
}

impl fmt::Display for SealError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SeqNotRising { seq, last } => {
                write!(
                    f,
                    "the sequence number {seq} is not higher than the previous one, {last}, so a nonce would be used twice"
                )
            }
            Self::TooLarge => f.write_str("the packet is too large for its buffer"),
            Self::CipherFailed => {
                f.write_str("the message could not be encrypted. This is a bug in Palisade")
            }
        }
    }
}

impl core::error::Error for SealError {}

/// The reason why a datagram could not be opened. [`OpenError::index`] lets callers count each reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// The datagram is shorter than a header and a tag.
    TooShort,
    /// The datagram is longer than the output buffer.
    TooLong,
    /// The header has an unsupported version.
    WrongVersion(u8),
    /// The header has an undefined message kind.
    UnknownKind(u8),
    /// The receiver does not accept this kind, such as a witness answer on the heartbeat port.
    UnexpectedKind(MessageKind),
    /// The sender id is out of range, or this sender never sends this kind of message.
    UnknownSender(u8),
    /// No root key has this id.
    UnknownKey(u8),
    /// The datagram was modified, or was sealed with another key or for another cluster.
    AuthenticationFailed,
}

impl OpenError {
    /// The number of variants, and so the length of an array of counters.
    pub const COUNT: usize = 8;
    /// A label for each variant, for metrics and logs, in the order of [`Self::index`].
    pub const REASONS: [&'static str; Self::COUNT] = [
        "too_short",
        "too_long",
        "wrong_version",
        "unknown_kind",
        "other_kind",
        "unknown_sender",
        "unknown_key",
        "forged",
    ];

    /// Returns the position of this error in an array of counters.
    #[must_use]
    pub const fn index(self) -> usize {
        match self {
            Self::TooShort => 0,
            Self::TooLong => 1,
            Self::WrongVersion(_) => 2,
            Self::UnknownKind(_) => 3,
            Self::UnexpectedKind(_) => 4,
            Self::UnknownSender(_) => 5,
            Self::UnknownKey(_) => 6,
            Self::AuthenticationFailed => 7,
        }
    }

    /// Returns the label for this error.
    #[must_use]
    pub fn reason(self) -> &'static str {
        Self::REASONS.get(self.index()).copied().unwrap_or("other")
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooShort => f.write_str("the packet is too short for a header and an authentication tag"),
            Self::TooLong => f.write_str("the packet is longer than the longest possible message"),
            Self::WrongVersion(got) => {
                write!(
                    f,
                    "the packet has protocol version {got}, but this program supports only version {}",
                    crate::wire::BASE_VERSION
                )
            }
            Self::UnknownKind(code) => write!(f, "the packet has the unknown kind {code}"),
            Self::UnexpectedKind(kind) => {
                write!(f, "the packet is of kind {kind:?}, which this receiver does not accept")
            }
            Self::UnknownSender(code) => write!(f, "the packet has the sender {code}, which is not valid"),
            Self::UnknownKey(id) => {
                write!(f, "the packet is encrypted with key {id}, which is not configured")
            }
            Self::AuthenticationFailed => {
                f.write_str("the packet was altered, or encrypted with another key or for another cluster")
            }
        }
    }
}

impl core::error::Error for OpenError {}
