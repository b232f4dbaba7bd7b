//! Computes this host's *view*: the largest group of members that includes this host, and in which all hosts
//! hear each other.
//!
//! A host requests votes for its view, and the members outside a view that has a quorum are fenced. Each
//! heartbeat lists the hosts that its sender hears, so this host knows the graph of working links. The view
//! is the best clique in that graph (`witness/proto/PROTOCOL.md`, "Views").
//!
//! Members are identified by their *incarnation*, which changes when a host reboots or leaves. An *isolated*
//! member has been cut off from shared storage or from the network by a fence device, but may still be
//! running.

use std::collections::BTreeSet;

use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Heartbeat, Incarnation, MAX_HOSTS};

use crate::admin::host_bit;
use crate::engine::Engine;
use crate::engine::heartbeat::MIN_HEARTBEAT_INTERVAL;
use crate::record::{self, LostHost};
use crate::view::{ViewCandidate, best_clique, set_bit_positions};

impl Engine {
    /// Recomputes the view if any of its inputs has changed. A host that is not a full member has an empty
    /// view.
    pub(in crate::engine) fn refresh_view(&mut self) {
        let mut candidates = Vec::new();
        if self.is_admitted() {
            candidates = self.view_candidates();
            self.wake_when_next_peer_times_out();
        }
        if candidates == self.quorum.view_candidates {
            return;
        }

        let view = if candidates.is_empty() {
            BTreeSet::new()
        } else {
            best_clique(self.me, &candidates).into_iter().collect()
        };
        self.quorum.view_candidates = candidates;
        if view != self.quorum.view {
            self.change_view(view);
        }
    }

    fn wake_when_next_peer_times_out(&mut self) {
        if let Some(oldest) = self.heard_peers().map(|accepted| accepted.received_at).min() {
            self.wake_at(oldest.after(self.timing().suspect_after));
        }
    }

    fn change_view(&mut self, view: BTreeSet<Incarnation>) {
        // Votes for the previous view stay valid only if the new view contains all of its members.
        let has_only_grown = self.quorum.view.is_subset(&view);
        self.view_support.note_view_change(has_only_grown);
        if !has_only_grown && self.quorum.held_until.is_some() {
            self.end_quorum(self.now);
        }

        let lost_members: Vec<Incarnation> = self.quorum.view.difference(&view).copied().collect();
        for member in &view {
            self.peers.end_restart_hold(member.host);
        }
        self.quorum.outside_since.retain(|voter, _| !view.contains(voter));
        for member in &lost_members {
            self.quorum.outside_since.insert(*member, self.now);
        }
        self.quorum.view = view;
        self.quorum.view_since = self.now;

        // The new view needs votes, so the witness and the peers are asked early.
        self.witness.next_request_at =
            self.witness.next_request_at.min(self.now.after(MIN_HEARTBEAT_INTERVAL));
        self.has_unsent_changes = true;
        self.reconsider_vote_requests();

        if !self.quorum.view.is_empty() {
            let view = self.named_incarnations(&self.quorum.view);
            let lost = lost_members.into_iter().map(|member| self.lost_host_record(member)).collect();
            self.record(record::View { view, lost });
        }
    }

    fn lost_host_record(&self, member: Incarnation) -> LostHost {
        let last_accepted = self.last_accepted(member.host).filter(|last| last.heartbeat.from == member);
        LostHost {
            incarnation: self.named_incarnation(member),
            silent_ms: last_accepted.map_or(0, |last| self.now.since(last.received_at).0),
        }
    }

    /// Whether this host keeps `peer` out of its view because the peer was isolated before the last change of
    /// the configuration.
    ///
    /// Heartbeats do not announce such an isolation, so this host must report that it does not hear the peer.
    /// Otherwise the other hosts could keep both this host and the peer in their views, and would never vote
    /// for the view of this host.
    pub(in crate::engine) fn excludes_unannounced_isolation(&self, peer: Incarnation) -> bool {
        self.is_admitted()
            && self.electorate.is_isolated(peer)
            && !self.electorate.is_isolated_under(peer, self.config_digest)
            && self.quorum.view_candidates.iter().all(|candidate| candidate.incarnation != peer)
    }

    /// Returns this host and the peers that may be in its view, each with its health and its links.
    fn view_candidates(&self) -> Vec<ViewCandidate> {
        let peers = self.heartbeats_of_view_candidates();
        let link_masks = link_masks(self.me, &peers);
        peers
            .iter()
            .map(|heartbeat| (heartbeat.from, heartbeat.health))
            .chain([(self.me, self.own_health())])
            .map(|(incarnation, health)| ViewCandidate {
                incarnation,
                health_weight: health_weight(health),
                link_mask: link_masks.get(incarnation.host.index()).copied().unwrap_or(0),
            })
            .collect()
    }

    /// Returns the recent heartbeats of the living members that count this host as a voter, except for
    /// isolated members.
    fn heartbeats_of_view_candidates(&self) -> Vec<&Heartbeat> {
        let mut heartbeats: Vec<&Heartbeat> = Vec::with_capacity(self.peers.all().len());
        for accepted in self.heard_peers() {
            let heartbeat = &*accepted.heartbeat;
            if heartbeat.presence == MemberPresence::Admitted
                && self.electorate.is_living_voter(heartbeat.from)
                && heartbeat.electorate.contains(self.me)
            {
                heartbeats.push(heartbeat);
            }
        }

        // A member that was isolated under an earlier configuration may stay in the view as an exception: if
        // the quorum needs its vote, and this host has not taken over any of its workloads.
        let unisolated_peers =
            heartbeats.iter().filter(|heartbeat| !self.electorate.is_isolated(heartbeat.from)).count();
        let unisolated_hosts = unisolated_peers + 1;
        let needs_isolated_votes = unisolated_hosts < self.quorum_threshold().without_witness;
        let runs_same_workload = |heartbeat: &Heartbeat| {
            self.workloads_running_locally().iter().any(|id| heartbeat.is_running(id))
        };
        heartbeats.retain(|heartbeat| {
            if self.electorate.is_isolated_under(heartbeat.from, self.config_digest) {
                return false;
            }
            !self.electorate.is_isolated(heartbeat.from)
                || (needs_isolated_votes && !runs_same_workload(heartbeat))
        });
        heartbeats
    }
}

/// Returns the penalty for a host's health in the comparison of two groups of hosts. The group with the lower
/// sum is preferred.
pub(super) fn health_weight(class: HealthClass) -> u32 {
    match class {
        HealthClass::Healthy => 0,
        HealthClass::Degraded => 1,
        HealthClass::Failed => 2,
    }
}

/// Returns, for each host id, the bitmask of the hosts that it is linked with. Two hosts are linked if each
/// hears the other.
///
/// `peers` are the recent heartbeats of the other candidates, so `me` hears all of their senders.
fn link_masks(me: Incarnation, peers: &[&Heartbeat]) -> [u32; MAX_HOSTS] {
    let mut candidates = [None; MAX_HOSTS];
    for incarnation in peers.iter().map(|heartbeat| heartbeat.from).chain([me]) {
        if let Some(slot) = candidates.get_mut(incarnation.host.index()) {
            *slot = Some(incarnation);
        }
    }
    // A link counts only if the peer hears the same incarnation of the other host as this host does.
    let is_candidate =
        |incarnation: &Incarnation| candidates.get(incarnation.host.index()) == Some(&Some(*incarnation));

    let mut heard_masks = [0; MAX_HOSTS];
    if let Some(slot) = heard_masks.get_mut(me.host.index()) {
        *slot = mask_of_hosts(peers.iter().map(|heartbeat| heartbeat.from));
    }
    for heartbeat in peers {
        if let Some(slot) = heard_masks.get_mut(heartbeat.from.host.index()) {
            *slot = mask_of_hosts(heartbeat.recently_heard.iter().filter(is_candidate));
        }
    }

    let mut link_masks = [0; MAX_HOSTS];
    for (host, (link_mask, heard_mask)) in link_masks.iter_mut().zip(heard_masks).enumerate() {
        for other in set_bit_positions(heard_mask) {
            let other_hears_host =
                heard_masks.get(other as usize).is_some_and(|mask| mask & (1 << host) != 0);
            if other_hears_host {
                *link_mask |= 1 << other;
            }
        }
    }
    link_masks
}

fn mask_of_hosts(incarnations: impl Iterator<Item = Incarnation>) -> u32 {
    incarnations.fold(0, |mask, incarnation| mask | host_bit(incarnation.host))
}
