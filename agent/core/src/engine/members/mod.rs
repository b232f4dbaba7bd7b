//! The other hosts and this life among them: what each said last, whether this life is a member, and how it leaves.

mod growth;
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

use crate::action::{ExitKind, Ticket};
use crate::config::Cluster;

/// The knowledge of this host about another one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The last packet received, accepted or not: goes back as the echo.
    pub(crate) last_seen: Option<HeartbeatEcho>,
    /// The last packet accepted.
    pub(crate) accepted: Option<Accepted>,
    /// An incarnation not known must echo at least this seq of ours.
    fresh_from: Seq,
    /// When this incarnation first said `away`; cleared once it is reachable again.
    pub(crate) away_since: Option<Time>,
    /// Since when this incarnation has said that it is admitted and that its watchdog is armed.
    pub(crate) armed_since: Option<Time>,
    /// The last ask of its that was granted.
    pub(crate) granted: Option<VoteGrant>,
    /// Since when it has had another configuration than this host.
    #[serde(default)]
    differs_since: Option<Time>,
    /// When a packet, accepted or not, has last said that its agent reads only an older version, and which.
    #[serde(default)]
    older: Option<(Time, u8)>,
    /// The life of it that was reported as a member of another cluster.
    #[serde(default)]
    rival: Option<Incarnation>,
    /// The limit of its watchdog that this host may rely on, with the life that has announced it.
    #[serde(default)]
    pub(crate) watchdog_bound: Option<(Incarnation, Duration)>,
}

/// The last packet accepted from a host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Accepted {
    pub(crate) heartbeat: Arc<Heartbeat>,
    pub(crate) at: Time,
    /// Since when this incarnation has been heard without a gap.
    pub(crate) steady_since: Time,
}

/// Whether this life is a member, and of which electorate.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Membership {
    presence: MemberPresence,
    found: Option<ColdStartId>,
    /// A heartbeat that echoes at least this seq was built after `found` became what it is, and after this life was admitted, if it is.
    found_from: Seq,
}

impl Membership {
    pub(crate) fn new(presence: MemberPresence, found: Option<ColdStartId>, first_seq: Seq) -> Self {
        Self { presence, found, found_from: first_seq }
    }

    pub(crate) fn presence(&self) -> MemberPresence {
        self.presence
    }

    /// Which cold start the electorate stems from.
    pub(crate) fn found(&self) -> Option<ColdStartId> {
        self.found
    }

    /// This life has founded an electorate.
    pub(crate) fn found_by(&mut self, founding: ColdStartId) {
        self.found = Some(founding);
    }
}

/// The other hosts.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Peers {
    /// Incarnations that joined E un-admitted, and since when they have been in it.
    joining: BTreeMap<Incarnation, Time>,
    known: BTreeMap<HostId, Peer>,
}

impl Peers {
    /// All but `me`. They must echo at least `fresh_from`.
    pub(crate) fn new(cluster: &Cluster, me: HostId, fresh_from: Seq) -> Self {
        let mut peers = Self { joining: BTreeMap::new(), known: BTreeMap::new() };
        peers.reconfigure(cluster, me, fresh_from);
        peers
    }

    pub(crate) fn get(&self, host: HostId) -> Option<&Peer> {
        self.known.get(&host)
    }

    pub(crate) fn all(&self) -> Values<'_, HostId, Peer> {
        self.known.values()
    }

    pub(crate) fn watchdog_bounds(&self) -> impl Iterator<Item = (Incarnation, Duration)> {
        self.all().filter_map(|peer| peer.watchdog_bound.filter(|_| peer.armed_since.is_some()))
    }

    /// Takes the limits that the previous process had heard. They count from `now`.
    pub(crate) fn remember_watchdogs(&mut self, bounds: &[(Incarnation, Duration)], now: Time) {
        for (who, bound) in bounds.iter().filter(|_| !mutant::is_active(Mutant::WatchdogBoundUnwritten)) {
            if let Some(peer) = self.known.get_mut(&who.host) {
                (peer.watchdog_bound, peer.armed_since) = (Some((*who, *bound)), Some(now));
            }
        }
    }

    /// Since when this process has counted a member that joined.
    pub(crate) fn counted_since(&self, who: Incarnation) -> Option<Time> {
        self.joining.get(&who).copied()
    }

    /// "The coordinator does not fence x until restart_hold [...] or until x is back in V": then the hold is over.
    pub(crate) fn is_back(&mut self, host: HostId) {
        if let Some(peer) = self.known.get_mut(&host) {
            peer.away_since = None;
        }
    }

    /// Since when a host has had another configuration. `now` counts if it was the same until now.
    pub(crate) fn differs(&mut self, host: HostId, differs: bool, now: Time) -> Option<Time> {
        let peer = self.known.get_mut(&host)?;
        peer.differs_since = differs.then(|| peer.differs_since.unwrap_or(now));
        peer.differs_since
    }

    /// Takes the hosts of another configuration.
    pub(crate) fn reconfigure(&mut self, new: &Cluster, me: HostId, fresh_from: Seq) {
        for host in new.hosts.iter().map(|host| host.id).filter(|host| *host != me) {
            self.known.entry(host).or_insert_with(|| Peer { fresh_from, ..Peer::default() });
        }
        self.known.retain(|host, _| new.host(*host).is_some());
    }
}

/// When another machine last spoke under a host's name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Clones {
    heard: BTreeMap<HostId, Time>,
}

/// A life or a process on its way out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Leaving {
    how: ExitKind,
    why: String,
    said: u8,
    next: Time,
    /// For maintenance: the process stays, and says `left` for as long as that lasts.
    stays: bool,
}

/// How this life or this process ends.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Departure {
    leaving: Option<Leaving>,
    /// A restart that waits for its record to be durable, or for this time.
    restarts: Option<(Ticket, Time)>,
    /// It leaves because another host has ordered it off.
    #[serde(default)]
    is_for_power_off: bool,
    /// When a restart was announced, and the number of its first heartbeat, while this process waits for the members to echo that.
    #[serde(default)]
    awaited_echo: Option<(Time, Seq)>,
}

impl Departure {
    pub(crate) fn is_for_power_off(&self) -> bool {
        self.is_for_power_off
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.leaving.is_some()
    }

    pub(crate) fn is_to_restart(&self) -> bool {
        self.restarts.is_some()
    }
}
