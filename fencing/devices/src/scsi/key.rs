//! Derives the 64-bit reservation keys with which hosts register on a shared disk.
//!
//! A key identifies the cluster, the host and the *incarnation*, which is one run of the host until it
//! reboots or its agent stops.
//!
//! | Bytes | Content |
//! |---|---|
//! | 0-2 | The start of a SHA-256 hash of the cluster's name. |
//! | 3 | The host's id plus one, because a key of zero means "not registered" (SPC-4 section 5.13.7). |
//! | 4-7 | The start of a SHA-256 hash of the cluster and the incarnation, or zero in a provisional key. |
//!
//! Each incarnation has a different key, so a delayed fence command cannot isolate a host that has restarted
//! in the meantime.

use core::fmt;

use palisade_proto::{HostId, Incarnation};
use ring::digest::{Context, SHA256};

/// A reservation key, in the big-endian byte order of SCSI.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationKey(pub(crate) [u8; 8]);

impl ReservationKey {
    /// Returns the key with which `incarnation` registers.
    #[must_use]
    pub fn for_incarnation(cluster: &str, incarnation: Incarnation) -> Self {
        let mut hash = Context::new(&SHA256);
        hash.update(b"palisade life\0");
        hash.update(cluster.as_bytes());
        hash.update(&[0, incarnation.host.number()]);
        hash.update(&incarnation.id.0);
        HostReservationKeys::new(cluster, incarnation.host).key_with_suffix(truncated_digest(hash))
    }

    /// Returns the key in the little-endian byte order of NVMe.
    pub(super) fn to_le_bytes(self) -> [u8; 8] {
        let mut bytes = self.0;
        bytes.reverse();
        bytes
    }

    pub(super) fn from_le_bytes(mut bytes: [u8; 8]) -> Self {
        bytes.reverse();
        Self(bytes)
    }
}

impl fmt::Display for ReservationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("0x")?;
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ReservationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The set of all keys that one host can have, which share their first four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HostReservationKeys {
    prefix: [u8; 4],
}

impl HostReservationKeys {
    pub(crate) fn new(cluster: &str, host: HostId) -> Self {
        let mut hash = Context::new(&SHA256);
        hash.update(b"palisade cluster\0");
        hash.update(cluster.as_bytes());
        let mut prefix = truncated_digest(hash);
        prefix[3] = host.number().saturating_add(1);
        Self { prefix }
    }

    /// Returns the temporary key that the host uses while it registers again on a disk that has lost its
    /// keys. See `driver/renewal.rs`.
    pub(crate) fn provisional(self) -> ReservationKey {
        self.key_with_suffix([0; 4])
    }

    /// Returns whether `key` belongs to the host and is not its provisional key.
    pub(crate) fn is_incarnation_key(self, key: ReservationKey) -> bool {
        self.contains(key) && key != self.provisional()
    }

    pub(crate) fn contains(self, key: ReservationKey) -> bool {
        key.0.starts_with(&self.prefix)
    }

    fn key_with_suffix(self, suffix: [u8; 4]) -> ReservationKey {
        let mut key = [0; 8];
        key[..4].copy_from_slice(&self.prefix);
        key[4..].copy_from_slice(&suffix);
        ReservationKey(key)
    }
}

fn truncated_digest(hash: Context) -> [u8; 4] {
    hash.finish().as_ref().first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(host: u8, run: u8) -> Incarnation {
        Incarnation::new(HostId::new(host).unwrap(), [run; 8])
    }

    #[test]
    fn a_key_identifies_the_cluster_the_host_and_the_incarnation() {
        let key = ReservationKey::for_incarnation("edge-7", incarnation(2, 1));
        let host_keys = |cluster, host| HostReservationKeys::new(cluster, HostId::new(host).unwrap());
        assert!(host_keys("edge-7", 2).contains(key));
        assert!(!host_keys("edge-7", 3).contains(key) && !host_keys("edge-8", 2).contains(key));
        assert_ne!(
            key,
            ReservationKey::for_incarnation("edge-7", incarnation(2, 2)),
            "each incarnation must have its own key"
        );
        assert!(
            host_keys("edge-7", 2).contains(ReservationKey::for_incarnation("edge-7", incarnation(2, 2)))
        );
        assert_ne!(key.0, [0; 8]);
    }

    /// Keys stay registered during a rolling upgrade, so the expected value must never change.
    #[test]
    fn golden_a_key_is_the_same_in_every_version() {
        assert_eq!(
            ReservationKey::for_incarnation("edge-7", incarnation(2, 1)).to_string(),
            "0x47a81a03b81e29d3"
        );
    }
}
