//! Looks up the last heartbeat that this host has accepted from a peer, with different requirements for its
//! age.
//!
//! A heartbeat is *recent* if it has arrived within the timeout `suspect_after`, and its sender then counts
//! as *heard*. A recent heartbeat may still have been delayed in the network. A *fresh* heartbeat cannot have
//! been delayed for long, because it acknowledges (echoes) a recent message of this host.
//!
//! An *incarnation* is one membership of a host, which ends when the host reboots or leaves.

use palisade_proto::message::MemberPresence;
use palisade_proto::{Heartbeat, HostId, Incarnation};

use super::AcceptedHeartbeat;
use crate::engine::Engine;

impl Engine {
    /// Returns the last heartbeat from any incarnation of `host`, however old it is.
    pub(in crate::engine) fn last_accepted(&self, host: HostId) -> Option<&AcceptedHeartbeat> {
        self.peers.get(host)?.last_accepted.as_ref()
    }

    /// Returns the last heartbeat from exactly this incarnation, however old it is.
    pub(in crate::engine) fn heartbeat_of(&self, peer: Incarnation) -> Option<&Heartbeat> {
        let heartbeat = self.last_accepted(peer.host).map(|accepted| &*accepted.heartbeat);
        heartbeat.filter(|heartbeat| heartbeat.from == peer)
    }

    /// Returns the last heartbeat from exactly this incarnation, if it is recent.
    pub(in crate::engine) fn recent_heartbeat_of(&self, peer: Incarnation) -> Option<&Heartbeat> {
        let accepted = self.last_accepted(peer.host)?;
        let is_recent = self.now < accepted.received_at.after(self.timing().suspect_after);
        if accepted.heartbeat.from == peer && is_recent { Some(&accepted.heartbeat) } else { None }
    }

    /// Returns the last heartbeat from any incarnation of `host`, if it is recent.
    pub(in crate::engine) fn current_heartbeat(&self, host: HostId) -> Option<&Heartbeat> {
        self.recent_heartbeat_of(self.last_accepted(host)?.heartbeat.from)
    }

    /// Returns the last heartbeat from this incarnation, if it is fresh and its sender is a full member.
    pub(in crate::engine) fn fresh_heartbeat_of(&self, peer: Incarnation) -> Option<&Heartbeat> {
        let heartbeat = self.recent_heartbeat_of(peer)?;
        let echo = heartbeat.echo_of(self.me.host)?;
        let is_fresh = echo.sender == self.me && self.view_support.is_recent(echo.seq, self.now);
        if is_fresh && heartbeat.presence == MemberPresence::Admitted { Some(heartbeat) } else { None }
    }

    /// Returns the last heartbeat of each peer that is heard.
    pub(in crate::engine) fn heard_peers(&self) -> impl Iterator<Item = &AcceptedHeartbeat> {
        let now = self.now;
        let suspect_after = self.timing().suspect_after;
        self.peers
            .all()
            .filter_map(|peer| peer.last_accepted.as_ref())
            .filter(move |accepted| now < accepted.received_at.after(suspect_after))
    }
}
