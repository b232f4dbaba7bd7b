//! The lasting orders of operators: which hosts are drained or in maintenance, which workloads are unmanaged, and for how much longer
//! fencing is disarmed.
//!
//! Every host knows it by the heartbeats; the higher version wins. A disarmed cluster arms itself again when its time is over, on each
//! host by that host's own clock. The other orders last until an operator ends them.

use std::collections::BTreeMap;

use palisade_proto::message::{AdminOrders, HostMaintenance, MAX_UNMANAGED, UnmanagedWorkload};
use palisade_proto::wire::{MAINTENANCE_VERSION, UNMANAGED_VERSION};
use palisade_proto::{Duration, HostId, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::config::Cluster;
use crate::record::{self, Event};

/// The longest that fencing may be disarmed for at once.
pub(crate) const DISARM_MAX: Duration = Duration::secs(24 * 3600);
/// The longest that a maintenance may be said to last, or a workload to stay unmanaged.
pub(crate) const MAINTENANCE_MAX: Duration = Duration::secs(31 * 24 * 3600);
/// Two hosts that tell the same time differ by what a word takes, and by what their clocks do: this much, and a 64th of the time.
const SAME: Duration = Duration::secs(10);

/// The lasting orders of operators, as one host knows them. They outlive a life in `/run`, and a boot in the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminState {
    /// Rises with each change.
    pub version: u64,
    /// Hosts that are to run nothing: one bit for each host id.
    pub drained: u32,
    /// Until when fencing is disarmed, on this boot's clock.
    pub disarmed_until: Option<Time>,
    /// For how much longer fencing is disarmed is not known, and taken for not at all, until a peer tells.
    pub disarm_unknown: bool,
    /// Hosts in maintenance, and until when each was said to be, on this boot's clock.
    pub maintenance: BTreeMap<HostId, Time>,
    /// Unmanaged workloads, and until when each was said to be.
    #[serde(default)]
    pub unmanaged: BTreeMap<WorkloadId, Time>,
}

impl AdminState {
    /// The orders from the last [`Event::AdminChange`] in a journal after a boot, at `now`. It does not tell how much longer fencing is disarmed.
    #[must_use]
    pub fn recorded(event: &Event, cluster: &Cluster, now: Time) -> Option<Self> {
        let Event::AdminChange(record::AdminChange { version, drained, maintenance, unmanaged, .. }) = event
        else {
            return None;
        };
        let named = |name: &str| cluster.host_named(name).map(|host| host.id);
        Some(Self {
            version: *version,
            drained: drained.iter().filter_map(|name| named(name)).fold(0, |bits, host| bits | bit(host)),
            disarmed_until: None,
            disarm_unknown: true,
            maintenance: maintenance
                .iter()
                .filter_map(|one| Some((named(&one.host)?, now.after(Duration(one.left_ms)))))
                .collect(),
            unmanaged: unmanaged
                .iter()
                .filter_map(|one| {
                    Some((cluster.workload_named(&one.workload)?.id, now.after(Duration(one.left_ms))))
                })
                .collect(),
        })
    }

    /// For how much longer a workload was said to stay unmanaged; zero: its time is over.
    pub(crate) fn unmanaged_left(&self, id: WorkloadId, now: Time) -> Option<Duration> {
        self.unmanaged.get(&id).map(|until| left(*until, now))
    }

    /// For how much longer a maintenance was said to last; zero: it outlasts its time.
    pub(crate) fn maintenance_left(&self, host: HostId, now: Time) -> Option<Duration> {
        self.maintenance.get(&host).map(|until| left(*until, now))
    }

    pub(crate) fn disarmed_left(&self, now: Time) -> Duration {
        self.disarmed_until.filter(|until| now < *until).map_or(Duration(0), |until| until.since(now))
    }

    pub(crate) fn told(&self, now: Time) -> AdminOrders {
        let maintenance = self
            .maintenance
            .iter()
            .map(|(host, until)| HostMaintenance { host: *host, remaining: left(*until, now) });
        let unmanaged = self.unmanaged.iter().map(|(workload, until)| UnmanagedWorkload {
            workload: *workload,
            remaining_secs: u32::try_from(left(*until, now).0.div_ceil(1000)).unwrap_or(u32::MAX),
        });
        AdminOrders {
            version: self.version,
            drained_hosts_mask: self.drained,
            disarmed_for: self.disarmed_left(now),
            maintenance: maintenance.collect(),
            unmanaged: unmanaged.take(MAX_UNMANAGED).collect(),
            is_disarm_acknowledged: false,
        }
    }

    /// Takes in what a peer tells, who reads wire version `speaks`. Whether it is news.
    pub(crate) fn merge(&mut self, theirs: &AdminOrders, speaks: u8, now: Time) -> bool {
        let disarmed = theirs.disarmed_for.min(DISARM_MAX);
        let disarmed_until = (disarmed.0 > 0).then(|| now.after(disarmed));
        let maintenance: BTreeMap<HostId, Time> = if speaks < MAINTENANCE_VERSION {
            self.maintenance.clone()
        } else {
            let told = theirs.maintenance.iter();
            told.map(|one| (one.host, now.after(one.remaining.min(MAINTENANCE_MAX)))).collect()
        };
        let unmanaged: BTreeMap<WorkloadId, Time> = if speaks < UNMANAGED_VERSION {
            self.unmanaged.clone()
        } else {
            let until = |one: &UnmanagedWorkload| {
                now.after(Duration::secs(one.remaining_secs.into()).min(MAINTENANCE_MAX))
            };
            theirs.unmanaged.iter().map(|one| (one.workload, until(one))).collect()
        };
        if theirs.version > self.version {
            self.version = theirs.version;
            self.drained = theirs.drained_hosts_mask;
            self.disarmed_until = disarmed_until;
            // It may be a host's that has booted since, and does not know for how much longer.
            self.disarm_unknown = disarmed.0 == 0;
            (self.maintenance, self.unmanaged) = (maintenance, unmanaged);
            return true;
        }
        if theirs.version < self.version || theirs.version == 0 {
            return false;
        }
        if self.disarm_unknown && disarmed.0 > 0 {
            self.disarmed_until = disarmed_until;
            self.disarm_unknown = false;
            return true;
        }
        let longer = is_longer(disarmed, self.disarmed_left(now));
        let differs =
            !self.maintenance.keys().eq(maintenance.keys()) || !self.unmanaged.keys().eq(unmanaged.keys());
        if theirs.drained_hosts_mask != self.drained || longer || differs {
            // Two operators spoke at once, on two hosts: what keeps most from being done is done, and has a version of its own.
            self.version = self.version.saturating_add(1);
            self.drained |= theirs.drained_hosts_mask;
            self.disarmed_until = if longer { disarmed_until } else { self.disarmed_until };
            unite(&mut self.maintenance, maintenance);
            unite(&mut self.unmanaged, unmanaged);
            while self.unmanaged.len() > MAX_UNMANAGED {
                self.unmanaged.pop_last();
            }
            return true;
        }
        shorten(&mut self.maintenance, maintenance, now);
        shorten(&mut self.unmanaged, unmanaged, now);
        false
    }
}

fn unite<K: Ord>(ours: &mut BTreeMap<K, Time>, theirs: BTreeMap<K, Time>) {
    for (key, until) in theirs {
        ours.entry(key).or_insert(until);
    }
}

/// A host that was powered off meanwhile does not know how long that took.
fn shorten<K: Ord>(ours: &mut BTreeMap<K, Time>, theirs: BTreeMap<K, Time>, now: Time) {
    for (key, until) in theirs {
        if let Some(ours) = ours.get_mut(&key).filter(|ours| is_longer(left(**ours, now), left(until, now))) {
            *ours = until;
        }
    }
}

/// Its place in a set of hosts.
pub(crate) fn bit(host: HostId) -> u32 {
    1 << host.number()
}

fn left(until: Time, now: Time) -> Duration {
    if now < until { until.since(now) } else { Duration(0) }
}

fn is_longer(one: Duration, other: Duration) -> bool {
    one.0 > other.0.saturating_add(SAME.0).saturating_add(one.0 / 64)
}
