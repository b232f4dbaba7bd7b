//! Looks up the last heartbeat that this host has accepted from a peer, with different requirements for its age.

use palisade_proto::message::MemberPresence;
use palisade_proto::{Heartbeat, HostId, Incarnation};

use super::AcceptedHeartbeat;
use crate::engine::Engine;

impl Engine {
    pub(in crate::engine) fn last_accepted(&self, host: HostId) -> Option<&AcceptedHeartbeat> {
        self.peers.get(host)?.last_accepted.as_ref()
    }

    /// The last heartbeat accepted from exactly this incarnation.
    pub(in crate::engine) fn heartbeat_of(&self, who: Incarnation) -> Option<&Heartbeat> {
        let said = self.last_accepted(who.host).map(|accepted| &*accepted.heartbeat);
        said.filter(|heartbeat| heartbeat.from == who)
    }

    /// PROTOCOL, "Views": "h hears p if it accepted a heartbeat within `suspect`".
    pub(in crate::engine) fn recent_heartbeat_of(&self, who: Incarnation) -> Option<&Heartbeat> {
        let suspect = self.timing().suspect_after;
        let accepted = self.last_accepted(who.host)?;
        (accepted.heartbeat.from == who && self.now < accepted.received_at.after(suspect))
            .then_some(&*accepted.heartbeat)
    }

    /// The heartbeat of any incarnation of this host that has arrived within `suspect`.
    pub(in crate::engine) fn current_heartbeat(&self, host: HostId) -> Option<&Heartbeat> {
        self.recent_heartbeat_of(self.last_accepted(host)?.heartbeat.from)
    }

    /// The last heartbeat of a member, if it cannot have been delayed: it echoes a recent one of this host.
    pub(in crate::engine) fn fresh_heartbeat_of(&self, who: Incarnation) -> Option<&Heartbeat> {
        let said = self.recent_heartbeat_of(who).filter(|said| said.presence == MemberPresence::Admitted)?;
        let echo = said.echo_of(self.me.host).filter(|echo| echo.sender == self.me)?;
        self.view_support.is_recent(echo.seq, self.now).then_some(said)
    }

    /// Every peer that is heard.
    pub(in crate::engine) fn heard_peers(&self) -> impl Iterator<Item = &AcceptedHeartbeat> {
        let (now, suspect) = (self.now, self.timing().suspect_after);
        self.peers
            .all()
            .filter_map(|peer| peer.last_accepted.as_ref())
            .filter(move |accepted| now < accepted.received_at.after(suspect))
    }
}
