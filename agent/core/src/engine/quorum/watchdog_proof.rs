//! The watchdog of a lost host, which is a proof once it must have reset that host.

use palisade_ladder::FenceProof;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, Heartbeat, Incarnation, Time, mutant};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;

impl Engine {
    pub(super) fn prove_deaths_by_watchdog(&mut self) {
        let absent: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|who| *who != self.me && !self.quorum.view.contains(who))
            .collect();
        for who in absent {
            let Some((from, bound)) = self.watchdog_countdown_of(who) else { continue };
            match FenceProof::from_watchdog_expiry(who, self.now.since(from), bound, self.now) {
                Some(proof) => self.mark_dead(proof),
                None => self.wake_at(from.after(bound)),
            }
        }
    }

    /// "watchdog: h has been quorate **without any gap** with x not in V for x's bound, counted from the later of that and the
    /// first time h heard x say it is admitted." Since when this counts, and the bound; `None` where it proves nothing.
    pub(in crate::engine) fn watchdog_countdown_of(&self, who: Incarnation) -> Option<(Time, Duration)> {
        let since = self.quorum.held_since.filter(|_| self.is_quorate(self.now))?;
        let known = self.peers.get(who.host).and_then(|peer| peer.watchdog_bound);
        let said = known.filter(|(life, _)| *life == who).map(|(_, bound)| bound);
        let bound = said.or_else(|| self.unsaid_bound())?;
        // Silence it must be: a host that still speaks has a watchdog that did not fire.
        if self.recent_heartbeat_of(who).is_some() {
            return None;
        }
        let assumed = mutant::is_active(Mutant::WatchdogNeverArmed).then_some(since);
        let armed = self.peers.get(who.host).and_then(|peer| peer.armed_since).or(assumed)?;
        let outside = self.quorum.outside_since.get(&who).copied().unwrap_or(self.started_at);
        let spoke = self.last_accepted(who.host).map_or(armed, |last| last.received_at);
        let from = since.max(outside).max(armed).max(spoke);
        let bound = match &self.cluster.watchdog {
            Some(watchdog) if mutant::is_active(Mutant::WatchdogBoundOnce) => watchdog.timeout,
            Some(_) | None => bound,
        };
        Some((from, bound))
    }

    /// The limit that counts for the sender after this heartbeat. `None`: it has none. It is saved before the heartbeat is echoed.
    pub(in crate::engine) fn watchdog_bound_after(&self, said: &Heartbeat) -> Option<Duration> {
        let bound = Some(said.watchdog_bound).filter(|bound| bound.0 > 0)?;
        let first_seq = self.watchdog.first_seq;
        if first_seq == 0
            || echoes_seq(said, self.me, first_seq)
            || mutant::is_active(Mutant::WatchdogOldBoundCounts)
        {
            return Some(bound);
        }
        // The heartbeat may be a delayed one, and an earlier process of this host may have echoed another limit since.
        let known = self.peers.get(said.from.host)?.watchdog_bound.filter(|(life, _)| *life == said.from);
        known.map(|(_, known)| known.max(bound))
    }

    /// The bound for a host that has never reported a watchdog. Only a broken rule assumes one like ours.
    fn unsaid_bound(&self) -> Option<palisade_proto::Duration> {
        let ours =
            self.cluster.watchdog.as_ref().filter(|_| mutant::is_active(Mutant::WatchdogNeverArmed))?;
        Some(ours.reset_bound(self.timing().clock_drift))
    }
}
