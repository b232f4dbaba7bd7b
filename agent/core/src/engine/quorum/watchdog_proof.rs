//! Proves a silent peer dead once its hardware watchdog must have reset it (`witness/proto/PROTOCOL.md`, "The
//! watchdog").
//!
//! A host stops feeding its watchdog when it loses its quorum, and announces in its heartbeats the maximum
//! time from then until the reset: its *watchdog bound*. While this host has a quorum, no peer outside its
//! *view* (the group of hosts that it is connected with) can have one. So a peer that has been outside the
//! view for its whole bound, while this host had a quorum all the time, has been reset.

use palisade_ladder::FenceProof;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Heartbeat, Incarnation, Time, mutant};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;

impl Engine {
    pub(super) fn prove_deaths_by_watchdog(&mut self) {
        let absent_peers: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|voter| *voter != self.me && !self.quorum.view.contains(voter))
            .collect();
        for peer in absent_peers {
            let Some((start, bound)) = self.watchdog_countdown_of(peer) else { continue };
            match FenceProof::from_watchdog_expiry(peer, self.now.since(start), bound, self.now) {
                Some(proof) => self.mark_dead(proof),
                None => self.wake_at(start.after(bound)),
            }
        }
    }

    /// Returns the start and the length of the wait after which `absent` is proven dead, or `None` if its
    /// watchdog proves nothing.
    pub(in crate::engine) fn watchdog_countdown_of(&self, absent: Incarnation) -> Option<(Time, Duration)> {
        // A peer that is still sending heartbeats has evidently not been reset.
        if !self.is_quorate(self.now) || self.recent_heartbeat_of(absent).is_some() {
            return None;
        }
        let quorate_since = self.quorum.held_since?;
        let mut bound = self.known_watchdog_bound(absent);
        let mut armed_since = self.peers.get(absent.host).and_then(|peer| peer.armed_since);
        if mutant::is_active(Mutant::AssumeWatchdogIsArmed) {
            let own_bound =
                self.cluster.watchdog.as_ref().map(|config| config.reset_bound(self.timing().clock_drift));
            bound = bound.or(own_bound);
            armed_since = armed_since.or(Some(quorate_since));
        }
        let bound = bound?;
        let armed_since = armed_since?;

        // The wait starts once this host has a quorum, and the peer is outside the view, is silent, and has
        // an armed watchdog.
        let outside_since = self.quorum.outside_since(absent).unwrap_or(self.started_at);
        let silent_since = self.last_accepted(absent.host).map_or(armed_since, |last| last.received_at);
        let start = quorate_since.max(outside_since).max(armed_since).max(silent_since);
        match &self.cluster.watchdog {
            Some(config) if mutant::is_active(Mutant::UseSingleTimeoutAsWatchdogBound) => {
                Some((start, config.timeout))
            }
            Some(_) | None => Some((start, bound)),
        }
    }

    /// Returns the watchdog bound that this host may assume for the sender of `heartbeat` from now on, or
    /// `None` if it must not rely on the sender's watchdog.
    ///
    /// The result is saved before this host acknowledges (echoes) the heartbeat. Once the sender has that
    /// acknowledgement, it may delay its reset up to the new bound.
    pub(in crate::engine) fn reliable_watchdog_bound(&self, heartbeat: &Heartbeat) -> Option<Duration> {
        let announced_bound = heartbeat.watchdog_bound;
        if announced_bound.0 == 0 {
            return None;
        }

        // Trust the announced bound only if the heartbeat echoes a message from this process. The check is
        // skipped if `first_seq` is zero, which happens only when a snapshot from an older release is
        // replayed.
        let first_seq = self.watchdog.first_seq;
        let was_sent_after_process_start = first_seq == 0 || echoes_seq(heartbeat, self.me, first_seq);
        if was_sent_after_process_start || mutant::is_active(Mutant::AcceptOutdatedWatchdogBound) {
            return Some(announced_bound);
        }

        // The heartbeat may be a delayed one, and an earlier process of this host may have acknowledged a
        // longer bound since. So never shorten the known bound.
        self.known_watchdog_bound(heartbeat.from).map(|known_bound| known_bound.max(announced_bound))
    }

    fn known_watchdog_bound(&self, incarnation: Incarnation) -> Option<Duration> {
        let (announced_by, bound) = self.peers.get(incarnation.host)?.watchdog_bound?;
        if announced_by == incarnation { Some(bound) } else { None }
    }
}
