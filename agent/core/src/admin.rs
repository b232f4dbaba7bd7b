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

use crate::record::{self, Event};
use palisade_config::Cluster;

/// The longest that fencing may be disarmed for at once.
pub(crate) const MAX_DISARM_DURATION: Duration = Duration::secs(24 * 3600);
/// The longest that a maintenance may be said to last, or a workload to stay unmanaged.
pub(crate) const MAX_MAINTENANCE_DURATION: Duration = Duration::secs(31 * 24 * 3600);
/// Two hosts that tell the same time differ by what a word takes, and by what their clocks do: this much, and a 64th of the time.
const SAME: Duration = Duration::secs(10);

/// The lasting orders of operators, as one host knows them. They outlive a life in `/run`, and a boot in the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminState {
    /// Rises with each change.
    pub version: u64,
    /// Hosts that are to run nothing: one bit for each host id.
    #[serde(rename = "drained")]
    pub drained_host_mask: u32,
    /// Until when fencing is disarmed, on this boot's clock.
    pub disarmed_until: Option<Time>,
    /// For how much longer fencing is disarmed is not known, and taken for not at all, until a peer tells.
    #[serde(rename = "disarm_unknown")]
    pub is_disarm_time_unknown: bool,
    /// Hosts in maintenance, and until when each was said to be, on this boot's clock.
    #[serde(rename = "maintenance")]
    pub maintenance_until: BTreeMap<HostId, Time>,
    /// Unmanaged workloads, and until when each was said to be.
    #[serde(default)]
    #[serde(rename = "unmanaged")]
    pub unmanaged_until: BTreeMap<WorkloadId, Time>,
}

impl AdminState {
    /// The orders from the last [`Event::AdminChange`] in a journal after a boot, at `now`. It does not tell how much longer fencing is disarmed.
    #[must_use]
    pub fn from_record(event: &Event, cluster: &Cluster, now: Time) -> Option<Self> {
        let Event::AdminChange(record::AdminChange { version, drained, maintenance, unmanaged, .. }) = event
        else {
            return None;
        };
        let named = |name: &str| cluster.host_named(name).map(|host| host.id);
        Some(Self {
            version: *version,
            drained_host_mask: drained
                .iter()
                .filter_map(|name| named(name))
                .fold(0, |bits, host| bits | host_bit(host)),
            disarmed_until: None,
            is_disarm_time_unknown: true,
            maintenance_until: maintenance
                .iter()
                .filter_map(|one| Some((named(&one.host)?, now.after(Duration(one.remaining_ms)))))
                .collect(),
            unmanaged_until: unmanaged
                .iter()
                .filter_map(|one| {
                    Some((cluster.workload_named(&one.workload)?.id, now.after(Duration(one.remaining_ms))))
                })
                .collect(),
        })
    }

    /// For how much longer a workload was said to stay unmanaged; zero: its time is over.
    pub(crate) fn unmanaged_time_left(&self, id: WorkloadId, now: Time) -> Option<Duration> {
        self.unmanaged_until.get(&id).map(|until| left(*until, now))
    }

    /// For how much longer a maintenance was said to last; zero: it outlasts its time.
    pub(crate) fn maintenance_time_left(&self, host: HostId, now: Time) -> Option<Duration> {
        self.maintenance_until.get(&host).map(|until| left(*until, now))
    }

    pub(crate) fn disarm_time_left(&self, now: Time) -> Duration {
        self.disarmed_until.filter(|until| now < *until).map_or(Duration(0), |until| until.since(now))
    }

    pub(crate) fn to_admin_orders(&self, now: Time) -> AdminOrders {
        let maintenance = self
            .maintenance_until
            .iter()
            .map(|(host, until)| HostMaintenance { host: *host, remaining: left(*until, now) });
        let unmanaged = self.unmanaged_until.iter().map(|(workload, until)| UnmanagedWorkload {
            workload: *workload,
            remaining_secs: u32::try_from(left(*until, now).0.div_ceil(1000)).unwrap_or(u32::MAX),
        });
        AdminOrders {
            version: self.version,
            drained_hosts_mask: self.drained_host_mask,
            disarmed_for: self.disarm_time_left(now),
            maintenance: maintenance.collect(),
            unmanaged: unmanaged.take(MAX_UNMANAGED).collect(),
            is_disarm_acknowledged: false,
        }
    }

    /// Takes in what a peer tells, who reads wire version `speaks`. Whether it is news.
    pub(crate) fn merge(&mut self, theirs: &AdminOrders, speaks: u8, now: Time) -> bool {
        let disarmed = theirs.disarmed_for.min(MAX_DISARM_DURATION);
        let disarmed_until = (disarmed.0 > 0).then(|| now.after(disarmed));
        let maintenance: BTreeMap<HostId, Time> = if speaks < MAINTENANCE_VERSION {
            self.maintenance_until.clone()
        } else {
            let told = theirs.maintenance.iter();
            told.map(|one| (one.host, now.after(one.remaining.min(MAX_MAINTENANCE_DURATION)))).collect()
        };
        let unmanaged: BTreeMap<WorkloadId, Time> = if speaks < UNMANAGED_VERSION {
            self.unmanaged_until.clone()
        } else {
            let until = |one: &UnmanagedWorkload| {
                now.after(Duration::secs(one.remaining_secs.into()).min(MAX_MAINTENANCE_DURATION))
            };
            theirs.unmanaged.iter().map(|one| (one.workload, until(one))).collect()
        };
        if theirs.version > self.version {
            self.version = theirs.version;
            self.drained_host_mask = theirs.drained_hosts_mask;
            self.disarmed_until = disarmed_until;
            // It may be a host's that has booted since, and does not know for how much longer.
            self.is_disarm_time_unknown = disarmed.0 == 0;
            (self.maintenance_until, self.unmanaged_until) = (maintenance, unmanaged);
            return true;
        }
        if theirs.version < self.version || theirs.version == 0 {
            return false;
        }
        if self.is_disarm_time_unknown && disarmed.0 > 0 {
            self.disarmed_until = disarmed_until;
            self.is_disarm_time_unknown = false;
            return true;
        }
        let longer = is_longer(disarmed, self.disarm_time_left(now));
        let differs = !self.maintenance_until.keys().eq(maintenance.keys())
            || !self.unmanaged_until.keys().eq(unmanaged.keys());
        if theirs.drained_hosts_mask != self.drained_host_mask || longer || differs {
            // Two operators spoke at once, on two hosts: what keeps most from being done is done, and has a version of its own.
            self.version = self.version.saturating_add(1);
            self.drained_host_mask |= theirs.drained_hosts_mask;
            self.disarmed_until = if longer { disarmed_until } else { self.disarmed_until };
            unite(&mut self.maintenance_until, maintenance);
            unite(&mut self.unmanaged_until, unmanaged);
            while self.unmanaged_until.len() > MAX_UNMANAGED {
                self.unmanaged_until.pop_last();
            }
            return true;
        }
        shorten(&mut self.maintenance_until, maintenance, now);
        shorten(&mut self.unmanaged_until, unmanaged, now);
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
pub(crate) fn host_bit(host: HostId) -> u32 {
    1 << host.number()
}

fn left(until: Time, now: Time) -> Duration {
    if now < until { until.since(now) } else { Duration(0) }
}

fn is_longer(one: Duration, other: Duration) -> bool {
    one.0 > other.0.saturating_add(SAME.0).saturating_add(one.0 / 64)
}
