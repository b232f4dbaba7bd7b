//! The view: the largest group of hosts that all hear each other, this host among them.

use std::collections::BTreeSet;

use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Heartbeat, Incarnation, MAX_HOSTS, Time};

use crate::engine::Engine;
use crate::record::{self, LostHost};
use crate::view::{ViewCandidate, best_clique, set_bit_positions};

impl Engine {
    /// PROTOCOL, "Views": the best clique of links among admitted p in E\D with h in E(p).
    pub(in crate::engine) fn refresh_view(&mut self) {
        let candidates = if self.is_admitted() { self.candidates() } else { Vec::new() };
        if candidates == self.quorum.view_candidates {
            return;
        }
        let view = match candidates.is_empty() {
            true => BTreeSet::new(),
            false => best_clique(self.me, &candidates).into_iter().collect(),
        };
        self.quorum.view_candidates = candidates;
        if view == self.quorum.view {
            return;
        }
        let grows = self.quorum.view.is_subset(&view);
        self.view_support.note_view_change(grows);
        if !grows && self.quorum.held_until.is_some() {
            // The quorum was counted for the previous view, so nothing may act on it until it is counted again.
            self.end_quorum(self.now);
        }
        let gone: Vec<Incarnation> = self.quorum.view.difference(&view).copied().collect();
        let lost = gone
            .iter()
            .map(|who| LostHost {
                incarnation: self.named_incarnation(*who),
                silent_ms: self
                    .last_accepted(who.host)
                    .filter(|last| last.heartbeat.from == *who)
                    .map_or(0, |last| self.now.since(last.received_at).0),
            })
            .collect();
        for who in &view {
            // "The coordinator does not fence x until restart_hold [...] or until x is back in V": then the hold is over.
            self.peers.end_restart_hold(who.host);
        }
        self.quorum.outside_since.retain(|who, _| !view.contains(who));
        for who in gone {
            self.quorum.outside_since.insert(who, self.now);
        }
        self.quorum.view = view;
        self.quorum.view_since = self.now;
        self.witness.next_request_at = self
            .witness
            .next_request_at
            .min(self.now.after(crate::engine::heartbeat::MIN_HEARTBEAT_INTERVAL));
        self.has_unsent_changes = true;
        self.reconsider_grants();
        if !self.quorum.view.is_empty() {
            let view = self.named_incarnations(&self.quorum.view);
            self.record(record::View { view, lost });
        }
    }

    /// Whether this host keeps a life out of its view for a cut under another configuration. No heartbeat tells of such a cut, so this host
    /// reports that it does not hear the life. Otherwise the other hosts could keep both in their view, and never vote for this host's.
    pub(in crate::engine) fn excludes_unannounced_isolation(&self, who: Incarnation) -> bool {
        self.is_admitted()
            && self.electorate.is_isolated(who)
            && !self.electorate.is_isolated_under(who, self.config_digest)
            && self.quorum.view_candidates.iter().all(|candidate| candidate.incarnation != who)
    }

    /// This host and everybody who may stand in a view with it.
    pub(super) fn candidates(&mut self) -> Vec<ViewCandidate> {
        let (me, suspect) = (self.me, self.timing().suspect_after);
        let mut next_silence = None::<Time>;
        let mut members: Vec<&Heartbeat> = Vec::with_capacity(self.peers.all().len());
        for accepted in self.heard_peers() {
            let (heartbeat, silence) = (&*accepted.heartbeat, accepted.received_at.after(suspect));
            next_silence = Some(next_silence.map_or(silence, |earlier| earlier.min(silence)));
            if heartbeat.presence == MemberPresence::Admitted
                && self.electorate.is_living_voter(heartbeat.from)
                && heartbeat.electorate.contains(me)
            {
                members.push(heartbeat);
            }
        }
        // A life that was cut off ends when it is told so. Until then it counts with no other host. The same holds for a life that was cut off
        // under another configuration, if the others have a quorum without it, or if this host runs one of its workloads.
        let cut = &self.electorate;
        let whole = |heartbeat: &&Heartbeat| !cut.is_isolated(heartbeat.from);
        let others_suffice = members.iter().filter(|heartbeat| whole(heartbeat)).count() + 1
            >= self.quorum_threshold().without_witness;
        let is_replaced = |heartbeat: &Heartbeat| {
            self.workloads_running_locally().iter().any(|id| heartbeat.is_running(id))
        };
        members.retain(|heartbeat| {
            !cut.is_isolated_under(heartbeat.from, self.config_digest)
                && (whole(heartbeat) || !(others_suffice || is_replaced(heartbeat)))
        });
        let health = members.iter().map(|heartbeat| (heartbeat.from, heartbeat.health));
        let links = links(me, &members);
        let candidates = health
            .chain([(me, self.own_health())])
            .map(|(who, health)| ViewCandidate {
                incarnation: who,
                health_weight: health_weight(health),
                link_mask: links.get(who.host.index()).copied().unwrap_or(0),
            })
            .collect();
        if let Some(at) = next_silence {
            self.wake_at(at);
        }
        candidates
    }
}

/// How much a health class weighs against a member.
pub(super) fn health_weight(class: HealthClass) -> u32 {
    match class {
        HealthClass::Healthy => 0,
        HealthClass::Degraded => 1,
        HealthClass::Failed => 2,
    }
}

/// With whom each host is linked, by its id: one bit a host. PROTOCOL, "Views": "link(a,b) iff a hears b and b says it hears a";
/// `me` hears all the others.
fn links(me: Incarnation, others: &[&Heartbeat]) -> [u32; MAX_HOSTS] {
    let bit = |who: Incarnation| 1u32 << who.host.number();
    let mut lives = [None; MAX_HOSTS];
    for who in others.iter().map(|heartbeat| heartbeat.from).chain([me]) {
        if let Some(life) = lives.get_mut(who.host.index()) {
            *life = Some(who);
        }
    }
    let is_known = |who: &Incarnation| lives.get(who.host.index()).is_some_and(|life| *life == Some(*who));
    let mut hears = [0; MAX_HOSTS];
    let mut note = |who: Incarnation, heard: u32| {
        if let Some(mask) = hears.get_mut(who.host.index()) {
            *mask = heard;
        }
    };
    note(me, others.iter().fold(0, |mask, heartbeat| mask | bit(heartbeat.from)));
    for heartbeat in others {
        note(
            heartbeat.from,
            heartbeat.recently_heard.iter().filter(is_known).fold(0, |mask, who| mask | bit(who)),
        );
    }
    let mut links = [0; MAX_HOSTS];
    for (index, link) in links.iter_mut().enumerate() {
        let mutual = |other: &u32| hears.get(*other as usize).is_some_and(|theirs| theirs >> index & 1 == 1);
        let heard = hears.get(index).copied().unwrap_or(0);
        *link = set_bit_positions(heard).filter(mutual).fold(0, |mask, other| mask | 1 << other);
    }
    links
}
