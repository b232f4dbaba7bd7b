//! Identifiers for hosts, their incarnations, and workloads.
//!
//! An *incarnation* is one membership of a host in the cluster. It lasts until the host reboots or leaves,
//! and survives a restart of the agent. Votes, and proofs that a host is off, refer to incarnations, so that
//! a delayed message about a host is never applied to that host after a reboot.

use core::fmt;

use serde::{Deserialize, Serialize};

/// The maximum number of hosts in a cluster. Host ids range from 0 to 31.
pub const MAX_HOSTS: usize = 32;
/// The maximum number of workloads in a cluster. Workload ids range from 0 to 255.
pub const MAX_WORKLOADS: usize = 256;

/// The permanent id that the configuration gives a host, from 0 to 31.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct HostId(u8);

impl HostId {
    /// Returns `None` if `id` is above 31.
    #[must_use]
    pub const fn new(id: u8) -> Option<Self> {
        if (id as usize) < MAX_HOSTS { Some(Self(id)) } else { None }
    }

    /// Returns the id as a number.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Returns the id as an index into an array of [`MAX_HOSTS`] elements.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// The error for a host id above 31.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostIdTooLarge(pub u8);

impl fmt::Display for HostIdTooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host id {} is not valid: the highest is 31", self.0)
    }
}

impl TryFrom<u8> for HostId {
    type Error = HostIdTooLarge;
    fn try_from(id: u8) -> Result<Self, HostIdTooLarge> {
        Self::new(id).ok_or(HostIdTooLarge(id))
    }
}

impl From<HostId> for u8 {
    fn from(id: HostId) -> u8 {
        id.0
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One membership of a host in the cluster.
///
/// The ordering exists only to make sets deterministic, and does not show which incarnation is older.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// The host that the incarnation belongs to.
    pub host: HostId,
    /// The id that distinguishes the incarnation from the host's other ones.
    #[serde(rename = "life")]
    pub id: IncarnationId,
}

/// An opaque 64-bit id: a digest of the host's boot id and the number of the incarnation within that boot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IncarnationId(pub [u8; 8]);

impl Incarnation {
    /// Creates the incarnation of `host` with the given id.
    #[must_use]
    pub const fn new(host: HostId, id: [u8; 8]) -> Self {
        Self { host, id: IncarnationId(id) }
    }
}

impl fmt::Display for IncarnationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for IncarnationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Prints the host id and the incarnation id in hexadecimal, for example `3/0123456789abcdef`.
impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.host, self.id)
    }
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The permanent id that the configuration gives a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkloadId(pub u8);

impl fmt::Display for WorkloadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A set of workloads, stored as a bitmap indexed by workload id.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadSet([u64; MAX_WORKLOADS / 64]);

impl WorkloadSet {
    /// The empty set.
    pub const EMPTY: Self = Self([0; MAX_WORKLOADS / 64]);

    /// Whether `id` is in the set.
    #[must_use]
    pub fn contains(&self, id: WorkloadId) -> bool {
        self.0.get(usize::from(id.0) / 64).is_some_and(|word| word & (1 << (id.0 % 64)) != 0)
    }

    /// Adds `id`, and returns whether it was newly added.
    pub fn insert(&mut self, id: WorkloadId) -> bool {
        let was_absent = !self.contains(id);
        if let Some(word) = self.0.get_mut(usize::from(id.0) / 64) {
            *word |= 1 << (id.0 % 64);
        }
        was_absent
    }

    /// Removes `id`, and returns whether it was in the set.
    pub fn remove(&mut self, id: WorkloadId) -> bool {
        let was_present = self.contains(id);
        if let Some(word) = self.0.get_mut(usize::from(id.0) / 64) {
            *word &= !(1 << (id.0 % 64));
        }
        was_present
    }

    /// Returns the ids in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = WorkloadId> + '_ {
        (0..=u8::MAX).map(WorkloadId).filter(|id| self.contains(*id))
    }

    /// Returns the number of workloads in the set.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0 == [0; MAX_WORKLOADS / 64]
    }

    /// Returns the bitmap as 32 bytes. Id 0 is the lowest bit of the first byte.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; MAX_WORKLOADS / 8] {
        let mut bytes = [0; MAX_WORKLOADS / 8];
        for (chunk, word) in bytes.as_chunks_mut().0.iter_mut().zip(self.0) {
            *chunk = word.to_le_bytes();
        }
        bytes
    }

    /// Reads the format of [`Self::to_bytes`]. Missing bytes count as zero, and extra bytes are ignored.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let mut set = Self::EMPTY;
        for (index, byte) in bytes.iter().take(MAX_WORKLOADS / 8).enumerate() {
            if let Some(word) = set.0.get_mut(index / 8) {
                *word |= u64::from(*byte) << (8 * (index % 8));
            }
        }
        set
    }
}

impl FromIterator<WorkloadId> for WorkloadSet {
    fn from_iter<I: IntoIterator<Item = WorkloadId>>(ids: I) -> Self {
        let mut set = Self::EMPTY;
        for id in ids {
            set.insert(id);
        }
        set
    }
}

impl fmt::Debug for WorkloadSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|id| id.0)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_id_above_31_is_refused() {
        assert_eq!(HostId::new(31).map(HostId::number), Some(31));
        assert_eq!(HostId::new(32), None);
    }

    #[test]
    fn a_workload_set_round_trips_through_bytes() {
        let set: WorkloadSet = [0, 1, 63, 64, 200, 255].map(WorkloadId).into_iter().collect();
        assert_eq!(WorkloadSet::from_bytes(&set.to_bytes()), set);
        assert_eq!(set.len(), 6);
        assert_eq!(WorkloadSet::from_bytes(&[3]).iter().count(), 2);
    }
}
