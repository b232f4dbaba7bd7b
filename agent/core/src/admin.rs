//! Stores the settings that operators change at run time, and keeps them consistent across the cluster.
//!
//! An operator can drain a host (move all workloads off it), put a host into maintenance, leave a workload
//! *unmanaged* (neither checked nor moved), or *disarm* automatic fencing. Every heartbeat carries these
//! settings with a version number, and the higher version wins.
//!
//! Hosts share no clock, so heartbeats carry remaining durations instead of deadlines. Each host re-arms
//! fencing by itself when the duration has elapsed. The other settings last until an operator ends them, even
//! if their planned duration is over.

use std::collections::{BTreeMap, BTreeSet};

use palisade_proto::message::{AdminOrders, HostMaintenance, MAX_UNMANAGED, UnmanagedWorkload};
use palisade_proto::wire::{MAINTENANCE_VERSION, UNMANAGED_VERSION};
use palisade_proto::{Duration, HostId, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use crate::record::Event;
use palisade_config::Cluster;

/// The longest time for which one command can disarm fencing.
pub(crate) const MAX_DISARM_DURATION: Duration = Duration::secs(24 * 3600);
/// The longest time for which a host can be scheduled to be in maintenance, or a workload to be unmanaged.
pub(crate) const MAX_MAINTENANCE_DURATION: Duration = Duration::secs(31 * 24 * 3600);
/// Two hosts' values for the same remaining duration can differ by this much because of message delays.
const DELAY_TOLERANCE: Duration = Duration::secs(10);
/// The tolerance for clock drift, as a divisor: two hosts' values for the same remaining duration can also
/// differ by 1/64 of that duration.
const DRIFT_TOLERANCE_DIVISOR: u64 = 64;

/// This host's copy of the operators' settings. All times are on this host's boot clock.
///
/// The settings are restored from `/run` after the agent restarts, and from the journal (the audit log) after
/// a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredAdminState", into = "StoredAdminState")]
pub struct AdminState {
    /// Increases with each change.
    pub version: u64,
    /// The drained hosts, as a bitmask with one bit for each host id.
    pub drained_host_mask: u32,
    /// Whether automatic fencing is disarmed.
    pub disarm: DisarmState,
    /// The hosts in maintenance, each with the planned end of its maintenance.
    pub maintenance_until: BTreeMap<HostId, Time>,
    /// The unmanaged workloads, each with the time at which it is planned to be managed again.
    pub unmanaged_until: BTreeMap<WorkloadId, Time>,
}

/// Whether an operator has suspended automatic fencing, as far as this host knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DisarmState {
    /// Fencing is armed.
    #[default]
    Armed,
    /// Fencing is disarmed until this time.
    DisarmedUntil(Time),
    /// Fencing may be disarmed without this host knowing it, for example because this host has rebooted.
    /// Fencing counts as armed until a peer reports a remaining time.
    Unknown {
        /// The latest time at which a disarm from before this host's boot can end, if there was one.
        latest_end: Option<Time>,
    },
}

/// The host or workload to which a lasting order applies, together with the kind of that order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OrderSubject {
    /// Whether this host is drained.
    Drain(HostId),
    /// Whether this host is in maintenance.
    Maintenance(HostId),
    /// Whether this workload is unmanaged.
    Unmanage(WorkloadId),
    /// Whether this workload must stay stopped.
    Stop(WorkloadId),
}

/// The orders that this host has accepted, and that some other host has not adopted yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnconfirmedOrders {
    pub(crate) subjects: BTreeSet<OrderSubject>,
    /// How often the orders of other hosts have undone these.
    pub(crate) repeat_count: u8,
}

/// The form of [`AdminState`] in the state file and in recordings.
#[derive(Serialize, Deserialize)]
#[serde(rename = "AdminState")]
struct StoredAdminState {
    version: u64,
    drained: u32,
    disarmed_until: Option<Time>,
    disarm_unknown: bool,
    maintenance: BTreeMap<HostId, Time>,
    #[serde(default)]
    unmanaged: BTreeMap<WorkloadId, Time>,
}

impl From<StoredAdminState> for AdminState {
    fn from(stored: StoredAdminState) -> Self {
        let disarm = if stored.disarm_unknown {
            DisarmState::Unknown { latest_end: stored.disarmed_until }
        } else {
            stored.disarmed_until.map_or(DisarmState::Armed, DisarmState::DisarmedUntil)
        };
        Self {
            version: stored.version,
            drained_host_mask: stored.drained,
            disarm,
            maintenance_until: stored.maintenance,
            unmanaged_until: stored.unmanaged,
        }
    }
}

impl From<AdminState> for StoredAdminState {
    fn from(state: AdminState) -> Self {
        let (disarmed_until, disarm_unknown) = match state.disarm {
            DisarmState::Armed => (None, false),
            DisarmState::DisarmedUntil(end) => (Some(end), false),
            DisarmState::Unknown { latest_end } => (latest_end, true),
        };
        Self {
            version: state.version,
            drained: state.drained_host_mask,
            disarmed_until,
            disarm_unknown,
            maintenance: state.maintenance_until,
            unmanaged: state.unmanaged_until,
        }
    }
}

impl AdminState {
    /// Restores the settings after a reboot from the journal's last [`Event::AdminChange`]. Returns `None` for
    /// any other event.
    ///
    /// The time since the record was written is unknown, so fencing is not restored as disarmed. Only the
    /// latest possible end of the disarm is.
    #[must_use]
    pub fn from_record(event: &Event, cluster: &Cluster, now: Time) -> Option<Self> {
        let Event::AdminChange(change) = event else { return None };
        let remaining = Duration(change.disarmed_remaining_ms);
        let latest_end = if remaining.0 > 0 { Some(now.after(remaining)) } else { None };
        let disarm = DisarmState::Unknown { latest_end };
        let mut state = Self { version: change.version, disarm, ..Self::default() };
        for host in change.drained.iter().filter_map(|name| cluster.host_named(name)) {
            state.drained_host_mask |= host_bit(host.id);
        }
        for entry in &change.maintenance {
            if let Some(host) = cluster.host_named(&entry.host) {
                state.maintenance_until.insert(host.id, now.after(Duration(entry.remaining_ms)));
            }
        }
        for entry in &change.unmanaged {
            if let Some(workload) = cluster.workload_named(&entry.workload) {
                state.unmanaged_until.insert(workload.id, now.after(Duration(entry.remaining_ms)));
            }
        }
        Some(state)
    }

    /// Returns how much longer the workload is planned to stay unmanaged, or zero if that time has passed.
    /// Returns `None` if the workload is managed.
    pub(crate) fn unmanaged_time_left(&self, id: WorkloadId, now: Time) -> Option<Duration> {
        self.unmanaged_until.get(&id).map(|until| time_left(*until, now))
    }

    /// Returns how much longer the host's maintenance is planned to last, or zero if it is overdue. Returns
    /// `None` if the host is not in maintenance.
    pub(crate) fn maintenance_time_left(&self, host: HostId, now: Time) -> Option<Duration> {
        self.maintenance_until.get(&host).map(|until| time_left(*until, now))
    }

    /// Returns the time until which fencing is known to be disarmed.
    #[must_use]
    pub fn known_disarm_end(&self) -> Option<Time> {
        match self.disarm {
            DisarmState::DisarmedUntil(end) => Some(end),
            DisarmState::Armed | DisarmState::Unknown { .. } => None,
        }
    }

    /// Returns the latest time at which a disarm from before this host's boot can end, unless a peer has
    /// reported the real time.
    pub(crate) fn possible_disarm_end(&self) -> Option<Time> {
        match self.disarm {
            DisarmState::Unknown { latest_end } => latest_end,
            DisarmState::Armed | DisarmState::DisarmedUntil(_) => None,
        }
    }

    /// Returns how much longer fencing is disarmed, or zero if it is armed.
    pub(crate) fn disarm_time_left(&self, now: Time) -> Duration {
        self.known_disarm_end().map_or(Duration(0), |until| time_left(until, now))
    }

    /// Converts the settings to the form that heartbeats carry.
    pub(crate) fn to_admin_orders(&self, now: Time) -> AdminOrders {
        let maintenance = self
            .maintenance_until
            .iter()
            .map(|(host, until)| HostMaintenance { host: *host, remaining: time_left(*until, now) });
        let unmanaged = self.unmanaged_until.iter().map(|(workload, until)| UnmanagedWorkload {
            workload: *workload,
            remaining_secs: u32::try_from(time_left(*until, now).0.div_ceil(1000)).unwrap_or(u32::MAX),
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

    /// Merges the settings from a peer's heartbeat. Returns `true` if this host's settings have changed, apart
    /// from corrections to planned durations.
    pub(crate) fn merge(&mut self, peer: &AdminOrders, peer_wire_version: u8, now: Time) -> bool {
        let peer_disarm_time = peer.disarmed_for.min(MAX_DISARM_DURATION);
        let is_peer_disarmed = peer_disarm_time.0 > 0;
        let peer_disarm = if is_peer_disarmed {
            DisarmState::DisarmedUntil(now.after(peer_disarm_time))
        } else {
            // The peer may report "armed" only because it has rebooted and forgotten the remaining time.
            DisarmState::Unknown { latest_end: None }
        };
        // An older agent cannot send the hosts in maintenance or the unmanaged workloads, so the empty lists
        // in its heartbeat must not clear ours.
        let peer_maintenance = if peer_wire_version < MAINTENANCE_VERSION {
            self.maintenance_until.clone()
        } else {
            maintenance_deadlines(peer, now)
        };
        let peer_unmanaged = if peer_wire_version < UNMANAGED_VERSION {
            self.unmanaged_until.clone()
        } else {
            unmanaged_deadlines(peer, now)
        };

        if peer.version > self.version {
            self.version = peer.version;
            self.drained_host_mask = peer.drained_hosts_mask;
            self.disarm = peer_disarm;
            self.maintenance_until = peer_maintenance;
            self.unmanaged_until = peer_unmanaged;
            return true;
        }
        if peer.version < self.version || peer.version == 0 {
            return false;
        }

        // From here on, both hosts have the same version.
        if matches!(self.disarm, DisarmState::Unknown { .. }) && is_peer_disarmed {
            self.disarm = peer_disarm;
            return true;
        }

        let is_peer_disarmed_longer = is_clearly_longer(peer_disarm_time, self.disarm_time_left(now));
        let has_conflict = peer.drained_hosts_mask != self.drained_host_mask
            || is_peer_disarmed_longer
            || !self.maintenance_until.keys().eq(peer_maintenance.keys())
            || !self.unmanaged_until.keys().eq(peer_unmanaged.keys());
        if has_conflict {
            // Operators have made concurrent changes on two hosts. Keep the restrictions from both, under a
            // new version that supersedes them.
            self.version = self.version.saturating_add(1);
            self.drained_host_mask |= peer.drained_hosts_mask;
            if is_peer_disarmed_longer {
                self.disarm = peer_disarm;
            }
            add_missing_deadlines(&mut self.maintenance_until, peer_maintenance);
            add_missing_deadlines(&mut self.unmanaged_until, peer_unmanaged);
            while self.unmanaged_until.len() > MAX_UNMANAGED {
                self.unmanaged_until.pop_last();
            }
            return true;
        }

        adopt_earlier_deadlines(&mut self.maintenance_until, peer_maintenance, now);
        adopt_earlier_deadlines(&mut self.unmanaged_until, peer_unmanaged, now);
        false
    }

    /// Gives or ends the order about `subject` as in `previous`. Returns `true` if that was a change.
    pub(crate) fn restore(&mut self, subject: OrderSubject, previous: &Self) -> bool {
        match subject {
            OrderSubject::Drain(host) => {
                let difference = (self.drained_host_mask ^ previous.drained_host_mask) & host_bit(host);
                self.drained_host_mask ^= difference;
                difference != 0
            }
            OrderSubject::Maintenance(host) => {
                restore_deadline(&mut self.maintenance_until, host, &previous.maintenance_until)
            }
            OrderSubject::Unmanage(id) => {
                let has_room =
                    self.unmanaged_until.len() < MAX_UNMANAGED || self.unmanaged_until.contains_key(&id);
                has_room && restore_deadline(&mut self.unmanaged_until, id, &previous.unmanaged_until)
            }
            // The engine's workload table has these orders.
            OrderSubject::Stop(_) => false,
        }
    }
}

fn maintenance_deadlines(orders: &AdminOrders, now: Time) -> BTreeMap<HostId, Time> {
    let deadline = |entry: &HostMaintenance| now.after(entry.remaining.min(MAX_MAINTENANCE_DURATION));
    orders.maintenance.iter().map(|entry| (entry.host, deadline(entry))).collect()
}

fn unmanaged_deadlines(orders: &AdminOrders, now: Time) -> BTreeMap<WorkloadId, Time> {
    let deadline = |entry: &UnmanagedWorkload| {
        now.after(Duration::secs(entry.remaining_secs.into()).min(MAX_MAINTENANCE_DURATION))
    };
    orders.unmanaged.iter().map(|entry| (entry.workload, deadline(entry))).collect()
}

fn add_missing_deadlines<K: Ord>(local: &mut BTreeMap<K, Time>, peer: BTreeMap<K, Time>) {
    for (key, deadline) in peer {
        local.entry(key).or_insert(deadline);
    }
}

/// Adds or removes `key` so that it is present exactly if `previous` has it. Returns `true` for a change.
fn restore_deadline<K: Ord>(local: &mut BTreeMap<K, Time>, key: K, previous: &BTreeMap<K, Time>) -> bool {
    match previous.get(&key) {
        Some(deadline) => local.insert(key, *deadline).is_none(),
        None => local.remove(&key).is_some(),
    }
}

/// Replaces each local deadline for which the peer has a clearly earlier one.
///
/// This corrects the deadlines after a reboot. The host restores the remaining durations without knowing how
/// long it was off, so its deadlines are later than they should be.
fn adopt_earlier_deadlines<K: Ord>(local: &mut BTreeMap<K, Time>, peer: BTreeMap<K, Time>, now: Time) {
    for (key, peer_deadline) in peer {
        if let Some(deadline) = local.get_mut(&key)
            && is_clearly_longer(time_left(*deadline, now), time_left(peer_deadline, now))
        {
            *deadline = peer_deadline;
        }
    }
}

/// Returns the bit that represents `host` in a bitmask of hosts.
pub(crate) fn host_bit(host: HostId) -> u32 {
    1 << host.number()
}

fn time_left(until: Time, now: Time) -> Duration {
    if now < until { until.since(now) } else { Duration(0) }
}

/// Whether `duration` exceeds `other` by more than message delays and clock drift can explain.
fn is_clearly_longer(duration: Duration, other: Duration) -> bool {
    let drift_tolerance = duration.0 / DRIFT_TOLERANCE_DIVISOR;
    duration.0 > other.0.saturating_add(DELAY_TOLERANCE.0).saturating_add(drift_tolerance)
}
