//! The types by which hosts agree on which replicas of a workload's data are up to date.
//!
//! After a failure, only a *replica* (one host's copy of the data) that has every acknowledged write may
//! become the primary. The primary lists these replicas in a *sync set*, and every host reports the newest
//! sync set that it knows in its heartbeats. A new *generation* begins whenever the data is replaced, for
//! example by a restore, or a loss of writes is accepted.
//!
//! This module defines the reports, and the order of sync sets. The agent decides which host may take over.

use heapless::Vec;
use serde::{Deserialize, Serialize};

use crate::{Duration, HostId, Incarnation, WorkloadId};

/// The maximum number of replicas of one workload's data.
pub const MAX_REPLICAS: usize = 8;
/// The number of recent generations that a sync set remembers.
pub const MAX_GENERATIONS: usize = 8;
/// The maximum number of workloads with replicated data in a cluster.
pub const MAX_REPLICATED_WORKLOADS: usize = 128;
/// The maximum number of [`ReplicaNotice`]s in one heartbeat. A host with more replicas sends their notices
/// in turns.
pub const MAX_NOTICES: usize = 8;

/// The [`SyncSet::version`] that marks a sync set as disputed. No other version is higher.
const DISPUTED_VERSION: u64 = u64::MAX;
/// The id of the placeholder incarnation in [`SyncSet::for_origin`], which matches no running host.
const ORIGIN_INCARNATION_ID: [u8; 8] = [0; 8];

/// Lists the replicas that have every acknowledged write. Only the host that runs the workload, or is about
/// to, writes a sync set.
///
/// A replica is identified by its host's incarnation, which changes with each reboot, so that a rebooted host
/// does not count as up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncSet {
    /// The numbers of the most recent generations, in ascending order. The upper 32 bits of a number count
    /// the generations, and the lower 32 bits are random.
    #[serde(rename = "losses")]
    pub generations: Vec<u64, MAX_GENERATIONS>,
    /// A counter that increases whenever a host takes over the workload.
    pub term: u64,
    /// A counter that increases with each change within a term.
    pub version: u64,
    /// The incarnation that wrote this sync set, or `None` if the replicas have not been used yet.
    #[serde(rename = "by")]
    pub written_by: Option<Incarnation>,
    /// The incarnations whose replicas are up to date, in ascending order. The writer is one of them.
    #[serde(rename = "complete")]
    pub complete_replicas: Vec<Incarnation, MAX_REPLICAS>,
    /// The hosts that may take over even though they lack recent writes, provided that the loss is within the
    /// `max_loss` setting.
    #[serde(default)]
    pub successors: SuccessorSet,
}

/// A set of hosts, as a bitmask indexed by host id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuccessorSet(pub u32);

impl SuccessorSet {
    /// Whether `host` is in the set.
    #[must_use]
    pub fn contains(self, host: HostId) -> bool {
        self.0 & 1 << host.index() != 0
    }

    /// Returns the hosts in ascending order.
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
    /// Whether this sync set is newer than `other`. The generation decides first, then the term, then the
    /// version.
    #[must_use]
    pub fn is_newer(&self, other: &Self) -> bool {
        if self.generations == other.generations {
            (self.term, self.version, self.written_by) > (other.term, other.version, other.written_by)
        } else {
            self.descends_from(other)
        }
    }

    /// Whether this sync set belongs to the generation of `other`, or to one that descends from it.
    ///
    /// If neither descends from the other, two hosts have each begun a generation, and an operator has to
    /// choose between them.
    #[must_use]
    pub fn descends_from(&self, other: &Self) -> bool {
        other.generations.iter().all(|generation| self.has_in_history(*generation))
    }

    /// Whether `generation` is this generation or one of its ancestors. A full list may have dropped its
    /// oldest entries, so it is assumed to include every earlier generation.
    fn has_in_history(&self, generation: u64) -> bool {
        let predates_list = self.generations.first().is_some_and(|oldest| generation < *oldest);
        self.generations.contains(&generation) || (self.generations.is_full() && predates_list)
    }

    /// Whether this sync set belongs to a later generation that descends from that of `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.descends_from(other) && !other.descends_from(self)
    }

    /// Returns the number of the current generation, or `None` for data that was set up by release 0.5 or
    /// earlier and has not been replaced since.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        self.generations.last().copied()
    }

    /// Returns the sync set that a setup command stores on `host`, to mark its data as the origin of all
    /// replicas. The agent replaces it with the first sync set of a new generation.
    #[must_use]
    pub fn for_origin(host: HostId) -> Self {
        let complete_replicas = [Incarnation::new(host, ORIGIN_INCARNATION_ID)].into_iter().collect();
        Self { term: 1, complete_replicas, ..Self::default() }
    }

    /// Returns the number for a new generation that follows all `known` ones.
    #[must_use]
    pub fn next_generation(known: impl IntoIterator<Item = u64>, random: u64) -> u64 {
        let last_count = known.into_iter().max().unwrap_or(0) >> 32;
        ((last_count + 1) << 32) | (random & u64::from(u32::MAX))
    }

    /// Returns the sync set to store after the workload has run on two hosts at once.
    ///
    /// The result has a generation of its own, so no other sync set replaces it, and this replica's writes
    /// are kept.
    #[must_use]
    pub fn to_disputed(&self, random: u64) -> Self {
        let new_generation = Self::next_generation(self.generations.iter().copied(), random);
        let drop_count = usize::from(self.generations.is_full());
        let generations = self.generations.iter().skip(drop_count).copied().chain([new_generation]).collect();
        Self { generations, version: DISPUTED_VERSION, ..self.clone() }
    }

    /// Whether an operator has to choose a replica before any host may use this sync set.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.version == DISPUTED_VERSION
    }

    /// Whether any incarnation of `host` is listed as up to date.
    #[must_use]
    pub fn contains_host(&self, host: HostId) -> bool {
        self.complete_replicas.iter().any(|replica| replica.host == host)
    }
}

/// The state of the replica on a host's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// There is no replica, or the disk has been replaced.
    #[default]
    Absent,
    /// The replica is still being built, so the workload cannot start from it.
    Partial,
    /// The workload can start from the replica, although it may be out of date.
    Usable,
}

/// A host's report about its replica of one workload's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNotice {
    /// The workload that the data belongs to.
    pub workload: WorkloadId,
    /// The newest sync set that the sender knows.
    #[serde(rename = "register")]
    pub sync_set: SyncSet,
    /// The state of the sender's replica.
    pub state: ReplicaState,
    /// An upper bound on the replica's lag, if known. The replica has every write that was acknowledged at
    /// least this long ago.
    pub max_lag: Option<Duration>,
    /// Whether the sync set is in effect. That means that the sender runs the workload with it, all other
    /// hosts with a replica have confirmed it, and it is on the sender's disk.
    pub is_in_force: bool,
    /// The replica's role in a live migration.
    #[serde(default)]
    pub migration: ReplicaMigration,
    /// Whether the sender has not read the replica's state from its disk yet. If so, the sender's disk may
    /// hold a sync set that this notice does not show.
    #[serde(default)]
    pub is_disk_unread: bool,
    /// After this long without a quorum, the sender stops counting its replica as up to date. This promise
    /// lets the primary continue without a standby that has fallen silent.
    #[serde(default)]
    pub standby_timeout: Option<Duration>,
}

/// A replica's role in the live migration of a VM, during which the VM's disk is open on both hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaMigration {
    /// No migration is in progress.
    #[default]
    None,
    /// The sender is the primary, and asks the other host to open its replica for writing.
    InvitesTarget,
    /// The sender is a standby, and has opened its replica for writing.
    OpenOnTarget,
}

/// How long a notice has been unchanged. When notices are sent in turns, this lets a receiver check that the
/// last one it received is still current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoticeAge {
    /// The workload that the notice is about.
    pub workload: WorkloadId,
    /// The number of earlier heartbeats for which the notice has been the same, apart from `max_lag`.
    pub unchanged_heartbeats: u8,
}
