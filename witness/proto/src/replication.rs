//! The copies of a workload's data: which of them hold every write that the workload has acknowledged (PROTOCOL, "Copies").
//!
//! Decides: which of two sync sets was written later. Never: which host may start a workload.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use crate::{Duration, HostId, Incarnation, WorkloadId};

/// The most hosts that keep a copy of one workload's data.
pub const MAX_REPLICAS: usize = 8;
/// The most generations that a sync set names: the last ones.
pub const MAX_GENERATIONS: usize = 8;
/// The most workloads of a cluster whose data is copied.
pub const MAX_REPLICATED_WORKLOADS: usize = 128;
/// The most notices in one heartbeat. A host with more copies sends their notices in turns.
pub const MAX_NOTICES: usize = 8;

/// Names the lives whose copies of a workload's data hold every acknowledged write. The host that runs the workload, or that is about to,
/// writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncSet {
    /// The numbers of the last generations of the data, in rising order. A generation begins whenever the data is replaced, or a loss of
    /// writes is accepted. The upper half of a number counts the generations, and the lower half is random.
    #[serde(rename = "losses")]
    pub generations: Vec<u64, MAX_GENERATIONS>,
    /// Rises whenever a host takes over the workload.
    pub term: u64,
    /// Rises with each change within a term.
    pub version: u64,
    /// The life that wrote it. `None`: the copies have not been used yet.
    #[serde(rename = "by")]
    pub written_by: Option<Incarnation>,
    /// The lives with complete copies, in rising order. `written_by` is one of them.
    #[serde(rename = "complete")]
    pub complete_replicas: Vec<Incarnation, MAX_REPLICAS>,
    /// The hosts that may take over from this sync set with a loss that the configuration accepts (`max_loss`).
    #[serde(default)]
    pub successors: SuccessorSet,
}

/// A set of hosts: one bit for each id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuccessorSet(pub u32);

impl SuccessorSet {
    /// Whether this host is in the set.
    #[must_use]
    pub fn contains(self, host: HostId) -> bool {
        self.0 & 1 << host.index() != 0
    }

    /// The hosts in rising order.
    pub fn iter(self) -> impl Iterator<Item = HostId> {
        (0..).map_while(HostId::new).filter(move |host| self.contains(*host))
    }
}

impl FromIterator<HostId> for SuccessorSet {
    fn from_iter<T: IntoIterator<Item = HostId>>(hosts: T) -> Self {
        Self(hosts.into_iter().fold(0, |bits, host| bits | 1 << host.index()))
    }
}

impl SyncSet {
    /// Whether this sync set was written after `other`. A generation counts more than a term.
    #[must_use]
    pub fn is_newer(&self, other: &Self) -> bool {
        if self.generations == other.generations {
            (self.term, self.version, self.written_by) > (other.term, other.version, other.written_by)
        } else {
            self.descends_from(other)
        }
    }

    /// Whether this sync set belongs to the generation of `other`, or to one that descends from it. If neither descends from the other, two
    /// hosts have begun a generation independently. Then only an operator can choose.
    #[must_use]
    pub fn descends_from(&self, other: &Self) -> bool {
        let oldest = self.generations.first().filter(|_| self.generations.is_full());
        let is_known =
            |loss: &u64| self.generations.contains(loss) || oldest.is_some_and(|oldest| loss < oldest);
        other.generations.iter().all(is_known)
    }

    /// Whether this sync set belongs to a later generation that descends from that of `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.descends_from(other) && !other.descends_from(self)
    }

    /// The number of this sync set's generation. `None` for data that has not been replaced since release 0.5 or earlier set it up.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        self.generations.last().copied()
    }

    /// The sync set that a command stores beside the data on `host`, to declare this data the origin of all copies. The agent replaces it
    /// with the first sync set of a new generation.
    #[must_use]
    pub fn for_origin(host: HostId) -> Self {
        // No real life has this name.
        let complete = [Incarnation::new(host, [0; 8])].into_iter().collect();
        Self { term: 1, complete_replicas: complete, ..Self::default() }
    }

    /// The number of a generation that begins after all `known` ones.
    #[must_use]
    pub fn next_generation(known: impl IntoIterator<Item = u64>, random: u64) -> u64 {
        let last = known.into_iter().max().unwrap_or(0) >> 32;
        (last + 1) << 32 | random & u64::from(u32::MAX)
    }

    /// This sync set for a copy whose workload has run twice (PROTOCOL, "Split brain"). By its new loss, no other sync set replaces it.
    #[must_use]
    pub fn to_disputed(&self, random: u64) -> Self {
        let older = self.generations.iter().skip(usize::from(self.generations.is_full())).copied();
        let losses = older.chain([Self::next_generation(self.generations.iter().copied(), random)]).collect();
        Self { generations: losses, version: u64::MAX, ..self.clone() }
    }

    /// Whether no host may go on from this sync set before an operator has chosen a copy.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.version == u64::MAX
    }

    /// Whether it names any life of this host.
    #[must_use]
    pub fn contains_host(&self, host: HostId) -> bool {
        self.complete_replicas.iter().any(|who| who.host == host)
    }
}

/// The copy of a workload's data on a host's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// There is no copy, or the disk is another one than before.
    #[default]
    Absent,
    /// The copy is being made, so no program can start with it.
    Partial,
    /// A program can start with the copy, which may be old.
    Usable,
}

/// The report of a host about its copy of one workload's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNotice {
    /// The workload.
    pub workload: WorkloadId,
    /// The newest sync set that this life knows.
    #[serde(rename = "register")]
    pub sync_set: SyncSet,
    /// The copy on its disk.
    pub state: ReplicaState,
    /// The copy has every write that was acknowledged this long ago or earlier. `None`: this is not known.
    pub max_lag: Option<Duration>,
    /// The sender runs the workload under this sync set, which all other copies know and which is on the sender's disk.
    pub is_in_force: bool,
    /// The part of this copy in a live migration.
    #[serde(default)]
    pub migration: ReplicaMigration,
    /// The program that keeps the copy has not reported yet, so the sender's disk may have a sync set that this notice does not show.
    #[serde(default)]
    pub is_disk_unread: bool,
    /// The sender promises not to count its copy as complete after this time without a quorum (PROTOCOL, "A standby that stays silent").
    #[serde(default)]
    pub standby_timeout: Option<Duration>,
}

/// During a live migration, a guest's disk is open on both hosts (PROTOCOL, "Live migration with copies").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaMigration {
    /// The copy has no part in one.
    #[default]
    None,
    /// The sender is the primary, and asks the other host to open its copy.
    InvitesTarget,
    /// The sender is a standby, and has opened its copy.
    OpenOnTarget,
}

/// For how long a notice has been the same. By this, a receiver knows whether the last notice that it has got still holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoticeAge {
    /// The workload.
    pub workload: WorkloadId,
    /// Apart from `max_lag`, the notice was the same in each heartbeat from `seq - age` on.
    pub unchanged_heartbeats: u8,
}
