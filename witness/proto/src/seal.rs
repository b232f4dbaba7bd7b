//! Encrypts and authenticates messages, which is called *sealing* them.
//!
//! SAFE-7: a datagram opens only if a holder of the cluster's root key has sealed it, and nobody has changed
//! it. The caller still has to detect replays by the sequence number, and [`crate::wire`] decodes the
//! content.
//!
//! A datagram consists of an unencrypted header, the ChaCha20-Poly1305 ciphertext of the message, and the
//! tag. The header has these fields:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | wire version |
//! | 1 | kind: 1 heartbeat, 2 witness request, 3 witness answer, 4 leave notice |
//! | 1 | id of the root key |
//! | 1 | sender: a host id, or 255 for the witness |
//! | 8 | the sender's incarnation id, or the witness's start id |
//! | 8 | sequence number, little endian |
//!
//! The associated data is the header followed by the cluster's name. The key is derived from the root key by
//! HKDF-SHA256, with the salt `palisade seal v1`. The info consists of the key id, the kind, the sender, the
//! incarnation id and the cluster's name.
//!
//! The nonce is the sequence number followed by four zero bytes. A host gets a new *incarnation* id, and so
//! new keys, whenever it reboots or rejoins. Sequence numbers never repeat within an incarnation, so no nonce
//! is used twice with one key.

mod error;
mod exchange;
mod keys;
mod opener;
mod sealer;

pub use error::{KeyringError, OpenError, RootKeyError, SealError};
pub use exchange::{ExchangeHello, ExchangeKeys, HELLO_LEN, OneTimeKey, RANDOM_LEN, SEAL_OVERHEAD};
pub use keys::{Keyring, MAX_KEYS, RootKey, trim_secret};
pub use opener::{OpenedMessage, Opener};
pub use sealer::Sealer;

use crate::wire::{BASE_VERSION, HEADER_LEN};
use crate::{HostId, IncarnationId, Seq};

/// The maximum length of a cluster's name, in bytes.
pub const MAX_CLUSTER_NAME: usize = 32;

/// The kind of a sealed message. Each kind has its own key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// A heartbeat from one host to the others.
    Heartbeat,
    /// A request from a host to the witness.
    WitnessRequest,
    /// An answer from the witness to a host.
    WitnessAnswer,
    /// An empty message, sent to other hosts through the witness's broker, which says that the incarnation in
    /// the header has left the cluster.
    LeaveNotice,
}

impl MessageKind {
    const fn code(self) -> u8 {
        match self {
            Self::Heartbeat => 1,
            Self::WitnessRequest => 2,
            Self::WitnessAnswer => 3,
            Self::LeaveNotice => 4,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Heartbeat),
            2 => Some(Self::WitnessRequest),
            3 => Some(Self::WitnessAnswer),
            4 => Some(Self::LeaveNotice),
            _ => None,
        }
    }

    const fn is_sent_by(self, sender: MessageSender) -> bool {
        match (self, sender) {
            (Self::Heartbeat | Self::WitnessRequest | Self::LeaveNotice, MessageSender::Host(_))
            | (Self::WitnessAnswer, MessageSender::Witness) => true,
            (Self::Heartbeat | Self::WitnessRequest | Self::LeaveNotice, MessageSender::Witness)
            | (Self::WitnessAnswer, MessageSender::Host(_)) => false,
        }
    }
}

/// The sender of a sealed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageSender {
    /// A host of the cluster.
    Host(HostId),
    /// The witness.
    Witness,
}

impl MessageSender {
    const WITNESS_CODE: u8 = 0xFF;

    const fn code(self) -> u8 {
        match self {
            Self::Host(host) => host.number(),
            Self::Witness => Self::WITNESS_CODE,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        if code == Self::WITNESS_CODE {
            return Some(Self::Witness);
        }
        match HostId::new(code) {
            Some(host) => Some(Self::Host(host)),
            None => None,
        }
    }
}

/// The header fields from which a message's key is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MessageOrigin {
    kind: MessageKind,
    key_id: u8,
    sender: MessageSender,
    incarnation: IncarnationId,
}

impl MessageOrigin {
    fn header(&self, seq: Seq) -> [u8; HEADER_LEN] {
        let mut header = [0; HEADER_LEN];
        let fixed = [BASE_VERSION, self.kind.code(), self.key_id, self.sender.code()];
        let fields = fixed.into_iter().chain(self.incarnation.0).chain(seq.to_le_bytes());
        for (slot, byte) in header.iter_mut().zip(fields) {
            *slot = byte;
        }
        header
    }
}
