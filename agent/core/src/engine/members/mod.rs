//! Cluster membership: what this host knows about its peers, and how it joins and leaves the cluster.
//!
//! Members are not hosts but *incarnations*. A host begins a new incarnation when it reboots, or when it
//! returns after leaving. So a proof that an incarnation is dead stays true forever, even if its host comes
//! back. The *electorate* is the set of incarnations that vote.
//!
//! Every message has a sequence number (*seq*), and each heartbeat *echoes* the last seq that its sender has
//! received from each peer. A heartbeat that echoes a recent seq of this host cannot be a delayed or replayed
//! one.
//!
//! This module holds the state, and its submodules hold the rules:
//!
//! - `packets` decides which heartbeats are accepted, and applies them. `last_heartbeats` looks them up
//!   afterwards.
//! - `admission` adds new incarnations to the electorate.
//! - `leave` ends an incarnation, or restarts the agent.
//! - `yielding` makes the hosts of the site without quorum leave when the link between two sites fails.
//! - `rivals` resolves a split brain.

mod admission;
mod last_heartbeats;
mod leave;
mod packets;
mod rivals;
mod yielding;

use std::collections::BTreeMap;
use std::collections::btree_map::Values;
use std::sync::Arc;

use palisade_proto::message::{HeartbeatEcho, MemberPresence, VoteGrant};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{ColdStartId, Duration, Heartbeat, HostId, Incarnation, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::action::{ExitKind, JournalTicket};
use palisade_config::Cluster;

/// What this host knows about another host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The sender and seq of the last heartbeat received, whether it was accepted or not. This host echoes
    /// them in its own heartbeats.
    #[serde(rename = "last_received_echo")]
    pub(crate) echo_to_send: Option<HeartbeatEcho>,
    pub(crate) last_accepted: Option<AcceptedHeartbeat>,
    /// The lowest seq of this host that an unknown incarnation of the peer must echo to be accepted.
    min_fresh_seq: Seq,
    /// When the peer announced a restart of its agent. The time is cleared once the peer is connected again.
    #[serde(rename = "away_since")]
    pub(crate) restart_announced_at: Option<Time>,
    /// Since when the peer has reported that it is admitted and that its watchdog is armed.
    pub(crate) armed_since: Option<Time>,
    /// The last vote that this host has given to the peer.
    pub(crate) last_grant: Option<VoteGrant>,
    /// Since when the peer's configuration has differed from that of this host.
    #[serde(default)]
    differs_since: Option<Time>,
    /// The arrival time and the highest supported wire version of the peer's last heartbeat, if that version
    /// is older than ours.
    #[serde(default)]
    older_version_seen: Option<(Time, u8)>,
    /// The incarnation of the peer for which a split brain has already been reported.
    #[serde(default)]
    rival_incarnation: Option<Incarnation>,
    /// The peer's *watchdog bound*, and the incarnation that has announced it. The bound is the maximum time
    /// from a loss of quorum until the peer's watchdog resets it.
    #[serde(default)]
    pub(crate) watchdog_bound: Option<(Incarnation, Duration)>,
}

/// The last heartbeat that this host has accepted from a peer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AcceptedHeartbeat {
    pub(crate) heartbeat: Arc<Heartbeat>,
    pub(crate) received_at: Time,
    /// Since when the sender has been heard without interruption.
    pub(crate) steady_since: Time,
}

/// Whether this host is a member, and of which cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Membership {
    presence: MemberPresence,
    /// The id of the *cold start*, the procedure that formed the cluster when none was running. Two hosts
    /// belong to the same cluster only if they agree on this id.
    cold_start_id: Option<ColdStartId>,
    /// The first seq that this host sent after it last adopted a `cold_start_id` or was admitted. A heartbeat
    /// that echoes this seq or a later one was built after that event.
    cold_start_seq: Seq,
}

impl Membership {
    pub(crate) fn new(presence: MemberPresence, cold_start_id: Option<ColdStartId>, first_seq: Seq) -> Self {
        Self { presence, cold_start_id, cold_start_seq: first_seq }
    }

    pub(crate) fn presence(&self) -> MemberPresence {
        self.presence
    }

    pub(crate) fn cold_start_id(&self) -> Option<ColdStartId> {
        self.cold_start_id
    }

    /// Notes that this host has formed a new cluster in the given cold start.
    pub(crate) fn note_founded(&mut self, cold_start_id: ColdStartId) {
        self.cold_start_id = Some(cold_start_id);
    }
}

/// What this host knows about all other configured hosts.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Peers {
    /// When the `join_timeout` of each voter began: when it was added to the electorate, or when this host
    /// was admitted.
    joining_since: BTreeMap<Incarnation, Time>,
    by_host: BTreeMap<HostId, Peer>,
}

impl Peers {
    /// Creates an entry for each configured host except `me`. The first heartbeat of a peer must echo at
    /// least `min_fresh_seq`.
    pub(crate) fn new(cluster: &Cluster, me: HostId, min_fresh_seq: Seq) -> Self {
        let mut peers = Self { joining_since: BTreeMap::new(), by_host: BTreeMap::new() };
        peers.reconfigure(cluster, me, min_fresh_seq);
        peers
    }

    pub(crate) fn get(&self, host: HostId) -> Option<&Peer> {
        self.by_host.get(&host)
    }

    pub(crate) fn all(&self) -> Values<'_, HostId, Peer> {
        self.by_host.values()
    }

    /// Returns the watchdog bounds of the peers whose watchdogs are known to be armed.
    pub(crate) fn watchdog_bounds(&self) -> impl Iterator<Item = (Incarnation, Duration)> {
        self.all().filter(|peer| peer.armed_since.is_some()).filter_map(|peer| peer.watchdog_bound)
    }

    /// Restores the watchdog bounds that the previous process has saved. A silent peer counts as reset only
    /// once its whole bound has passed after `now`.
    pub(crate) fn restore_watchdog_bounds(&mut self, bounds: &[(Incarnation, Duration)], now: Time) {
        if mutant::is_active(Mutant::ForgetWatchdogBoundsOnRestart) {
            return;
        }
        for &(incarnation, bound) in bounds {
            if let Some(peer) = self.by_host.get_mut(&incarnation.host) {
                peer.watchdog_bound = Some((incarnation, bound));
                peer.armed_since = Some(now);
            }
        }
    }

    /// Returns when the `join_timeout` of `voter` began, or `None` if the voter was restored from the state
    /// of an earlier process.
    pub(crate) fn join_timeout_start(&self, voter: Incarnation) -> Option<Time> {
        self.joining_since.get(&voter).copied()
    }

    /// Ends the protection from fencing that `host` has gained by announcing a restart of its agent.
    pub(crate) fn end_restart_hold(&mut self, host: HostId) {
        if let Some(peer) = self.by_host.get_mut(&host) {
            peer.restart_announced_at = None;
        }
    }

    /// Notes whether the configuration of `host` differs from that of this host, and returns since when it
    /// has differed.
    pub(crate) fn track_config_mismatch(&mut self, host: HostId, differs: bool, now: Time) -> Option<Time> {
        let peer = self.by_host.get_mut(&host)?;
        peer.differs_since = if differs { peer.differs_since.or(Some(now)) } else { None };
        peer.differs_since
    }

    /// Adds and removes entries to match the hosts of a new configuration.
    pub(crate) fn reconfigure(&mut self, new: &Cluster, me: HostId, min_fresh_seq: Seq) {
        for host in new.hosts.iter().map(|host| host.id).filter(|host| *host != me) {
            self.by_host.entry(host).or_insert_with(|| Peer { min_fresh_seq, ..Peer::default() });
        }
        self.by_host.retain(|host, _| new.host(*host).is_some());
    }
}

/// The hosts whose identity another machine is using, such as a clone, with the time of that machine's last
/// heartbeat.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DuplicateHosts {
    last_heard: BTreeMap<HostId, Time>,
}

/// An exit in progress: this host is leaving the cluster, or its agent is restarting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PendingExit {
    kind: ExitKind,
    reason: String,
    /// The number of heartbeats that have announced the exit so far.
    announcements_sent: u8,
    next_announcement_at: Time,
    /// Whether the process stays and keeps announcing `Left` for as long as the host must not rejoin, for
    /// example during maintenance.
    process_keeps_running: bool,
}

impl PendingExit {
    fn new(kind: ExitKind, reason: &str, now: Time) -> Self {
        Self {
            kind,
            reason: reason.to_owned(),
            announcements_sent: 0,
            next_announcement_at: now,
            process_keeps_running: false,
        }
    }
}

/// The progress of a leave or of a restart of the agent.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExitState {
    pending_exit: Option<PendingExit>,
    /// The journal record that a requested restart is waiting for, and the time at which the restart begins
    /// at the latest.
    pending_restart: Option<(JournalTicket, Time)>,
    /// Whether this host is leaving because another host has sent an order to power it off.
    #[serde(default)]
    is_for_power_off: bool,
    /// The time and the seq of the first announcement of a restart. Set only if the process has to wait for
    /// all members to echo that announcement.
    #[serde(default)]
    awaited_echo: Option<(Time, Seq)>,
}

impl ExitState {
    pub(crate) fn is_for_power_off(&self) -> bool {
        self.is_for_power_off
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.pending_exit.is_some()
    }

    pub(crate) fn is_restart_pending(&self) -> bool {
        self.pending_restart.is_some()
    }
}
