//! The other hosts and this life among them: what each said last, whether this life is a member, and how it leaves.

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

/// The knowledge of this host about another one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The last packet received, accepted or not: goes back as the echo.
    pub(crate) last_received_echo: Option<HeartbeatEcho>,
    /// The last packet accepted.
    pub(crate) last_accepted: Option<AcceptedHeartbeat>,
    /// An incarnation not known must echo at least this seq of ours.
    min_fresh_seq: Seq,
    /// When this incarnation first said `AgentRestarting`; cleared once it is reachable again.
    pub(crate) away_since: Option<Time>,
    /// Since when this incarnation has said that it is admitted and that its watchdog is armed.
    pub(crate) armed_since: Option<Time>,
    /// The last ask of its that was granted.
    pub(crate) last_grant: Option<VoteGrant>,
    /// Since when it has had another configuration than this host.
    #[serde(default)]
    differs_since: Option<Time>,
    /// When a packet, accepted or not, has last said that its agent reads only an older version, and which.
    #[serde(default)]
    older_version_seen: Option<(Time, u8)>,
    /// The life of it that was reported as a member of another cluster.
    #[serde(default)]
    rival_incarnation: Option<Incarnation>,
    /// The limit of its watchdog that this host may rely on, with the life that has announced it.
    #[serde(default)]
    pub(crate) watchdog_bound: Option<(Incarnation, Duration)>,
}

/// The last packet accepted from a host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AcceptedHeartbeat {
    pub(crate) heartbeat: Arc<Heartbeat>,
    pub(crate) received_at: Time,
    /// Since when this incarnation has been heard without a gap.
    pub(crate) steady_since: Time,
}

/// Whether this life is a member, and of which electorate.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Membership {
    presence: MemberPresence,
    cold_start_id: Option<ColdStartId>,
    /// A heartbeat that echoes at least this seq was built after `lineage` became what it is, and after this life was admitted, if it is.
    cold_start_seq: Seq,
}

impl Membership {
    pub(crate) fn new(presence: MemberPresence, found: Option<ColdStartId>, first_seq: Seq) -> Self {
        Self { presence, cold_start_id: found, cold_start_seq: first_seq }
    }

    pub(crate) fn presence(&self) -> MemberPresence {
        self.presence
    }

    /// Which cold start the electorate stems from.
    pub(crate) fn cold_start_id(&self) -> Option<ColdStartId> {
        self.cold_start_id
    }

    /// This life has founded an electorate.
    pub(crate) fn note_founded(&mut self, founding: ColdStartId) {
        self.cold_start_id = Some(founding);
    }
}

/// The other hosts.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Peers {
    /// Incarnations that joined E un-admitted, and since when they have been in it.
    joining_since: BTreeMap<Incarnation, Time>,
    by_host: BTreeMap<HostId, Peer>,
}

impl Peers {
    /// All but `me`. They must echo at least `min_fresh_seq`.
    pub(crate) fn new(cluster: &Cluster, me: HostId, fresh_from: Seq) -> Self {
        let mut peers = Self { joining_since: BTreeMap::new(), by_host: BTreeMap::new() };
        peers.reconfigure(cluster, me, fresh_from);
        peers
    }

    pub(crate) fn get(&self, host: HostId) -> Option<&Peer> {
        self.by_host.get(&host)
    }

    pub(crate) fn all(&self) -> Values<'_, HostId, Peer> {
        self.by_host.values()
    }

    pub(crate) fn watchdog_bounds(&self) -> impl Iterator<Item = (Incarnation, Duration)> {
        self.all().filter_map(|peer| peer.watchdog_bound.filter(|_| peer.armed_since.is_some()))
    }

    /// Takes the limits that the previous process had heard. They count from `now`.
    pub(crate) fn restore_watchdog_bounds(&mut self, bounds: &[(Incarnation, Duration)], now: Time) {
        for (who, bound) in bounds.iter().filter(|_| !mutant::is_active(Mutant::WatchdogBoundUnwritten)) {
            if let Some(peer) = self.by_host.get_mut(&who.host) {
                (peer.watchdog_bound, peer.armed_since) = (Some((*who, *bound)), Some(now));
            }
        }
    }

    /// Since when this process has counted a member that joined.
    pub(crate) fn counted_since(&self, who: Incarnation) -> Option<Time> {
        self.joining_since.get(&who).copied()
    }

    /// "The coordinator does not fence x until restart_hold [...] or until x is back in V": then the hold is over.
    pub(crate) fn end_restart_hold(&mut self, host: HostId) {
        if let Some(peer) = self.by_host.get_mut(&host) {
            peer.away_since = None;
        }
    }

    /// Since when a host has had another configuration. `now` counts if it was the same until now.
    pub(crate) fn track_config_mismatch(&mut self, host: HostId, differs: bool, now: Time) -> Option<Time> {
        let peer = self.by_host.get_mut(&host)?;
        peer.differs_since = differs.then(|| peer.differs_since.unwrap_or(now));
        peer.differs_since
    }

    /// Takes the hosts of another configuration.
    pub(crate) fn reconfigure(&mut self, new: &Cluster, me: HostId, fresh_from: Seq) {
        for host in new.hosts.iter().map(|host| host.id).filter(|host| *host != me) {
            self.by_host.entry(host).or_insert_with(|| Peer { min_fresh_seq: fresh_from, ..Peer::default() });
        }
        self.by_host.retain(|host, _| new.host(*host).is_some());
    }
}

/// When another machine last spoke under a host's name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DuplicateHosts {
    last_heard: BTreeMap<HostId, Time>,
}

/// A life or a process on its way out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PendingExit {
    kind: ExitKind,
    reason: String,
    announcements_sent: u8,
    next_announcement_at: Time,
    /// For maintenance: the process stays, and says `left` for as long as that lasts.
    process_keeps_running: bool,
}

/// How this life or this process ends.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExitState {
    pending_exit: Option<PendingExit>,
    /// A restart that waits for its record to be durable, or for this time.
    pending_restart: Option<(JournalTicket, Time)>,
    /// It leaves because another host has ordered it off.
    #[serde(default)]
    is_for_power_off: bool,
    /// When a restart was announced, and the number of its first heartbeat, while this process waits for the members to echo that.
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
