//! Decides whether another host may have ordered this one off.
//!
//! A host that has lacked a quorum for a while, or whose agent has restarted, has a *gap*: other hosts may have had a quorum without it,
//! and their order may still be under way. If it powered them off now, all hosts could end up off (I5). So it only reads their devices
//! until such an order is ruled out.

use std::collections::BTreeSet;

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, Incarnation, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::persisted::SavedPowerOffs;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct QuorumGap {
    /// The earliest time at which another host may have sent an order.
    start: Time,
    /// The voters when the gap began.
    voters: BTreeSet<Incarnation>,
    /// The members that may have sent an order, and have not been heard since the gap ended. Never empty.
    unheard: BTreeSet<Incarnation>,
    /// When the quorum returned, and the number of this host's next message at that time.
    end: Option<(Time, Seq)>,
}

impl QuorumGap {
    pub(super) fn restore(saved: &SavedPowerOffs) -> Option<Self> {
        if saved.unheard_since_gap.is_empty() {
            return None;
        }
        let (start, voters) = saved.gap_start.clone().unwrap_or((Time(0), BTreeSet::new()));
        Some(Self { start, voters, unheard: saved.unheard_since_gap.clone(), end: saved.gap_end })
    }

    pub(super) fn to_saved(&self) -> SavedPowerOffs {
        SavedPowerOffs {
            unheard_since_gap: self.unheard.clone(),
            gap_start: Some((self.start, self.voters.clone())),
            gap_end: self.end,
            ..SavedPowerOffs::default()
        }
    }
}

impl Engine {
    /// Whether this host has been without a quorum for so long that other hosts may have had one.
    pub(in crate::engine) fn is_in_quorum_gap(&self) -> bool {
        // A majority waits for a lease when it drops a host that is still heard. No order for all of its hosts fits into that time.
        let view = self.quorum.view().len();
        let voters = self.electorate.voters().len();
        let is_partial_majority = view < voters && view * 2 > voters;
        let tolerated = self.timing().suspect_after.times(if is_partial_majority { 2 } else { 1 });
        self.is_admitted() && self.quorum.lost_since().is_some_and(|since| self.now >= since.after(tolerated))
    }

    /// Call this before a member leaves the electorate, because it may have sent an order before it died.
    pub(in crate::engine) fn note_quorum_gap(&mut self) {
        let noted = &mut self.fences.power.voters_at_quorum_loss;
        let Some(lost) = self.quorum.lost_since() else {
            *noted = None;
            return;
        };
        if noted.as_ref().is_none_or(|(at, _)| *at != lost) {
            *noted = Some((lost, self.electorate.voters().clone()));
        }
        if self.is_in_quorum_gap() {
            self.begin_quorum_gap(lost);
        }
    }

    /// From `start` on, other hosts may have had a quorum without this one.
    pub(in crate::engine) fn begin_quorum_gap(&mut self, start: Time) {
        let voters = self.electorate.voters();
        let has_left = |who: Incarnation| {
            self.heartbeat_of(who).is_some_and(|last| last.presence == MemberPresence::Left)
        };
        let unheard: BTreeSet<Incarnation> =
            voters.iter().copied().filter(|who| *who != self.me && !has_left(*who)).collect();
        if let Some(gap) = &mut self.fences.power.quorum_gap {
            gap.unheard.extend(unheard);
            gap.end = None;
        } else if !unheard.is_empty() {
            let voters = match &self.fences.power.voters_at_quorum_loss {
                Some((lost, earlier)) if *lost == start => earlier.clone(),
                Some(_) | None => voters.clone(),
            };
            self.fences.power.quorum_gap = Some(QuorumGap { start, voters, unheard, end: None });
        }
    }

    /// Whether every member stands in this host's view and has it in its own, and no order for this host can be under way.
    pub(in crate::engine) fn is_view_undisputed(&self) -> bool {
        let is_linked = |who: Incarnation| {
            self.quorum.view().contains(&who)
                && self.heartbeat_of(who).is_some_and(|peer| peer.view.contains(self.me))
        };
        self.is_quorate(self.now)
            && !self.may_lose_power(self.me)
            && self.electorate.living_voters().filter(|who| *who != self.me).all(is_linked)
    }

    /// Every member has received the restart that this host has `announced`, and sends no order for `restart_hold`.
    pub(in crate::engine) fn start_gap_after_restart_hold(&mut self, announced: Time) {
        let hold = self.timing().restart_hold;
        let drift = self.timing().clock_drift.add_margin(hold).0 - hold.0;
        if let Some(gap) = &mut self.fences.power.quorum_gap {
            gap.start = announced.after(Duration(hold.0.saturating_sub(drift)));
        }
    }

    /// A heartbeat that names another host can bring this host back into that host's view, which ends the hold there. An order then
    /// needs new votes, so only the votes from before this moment are known to be harmless.
    pub(in crate::engine) fn end_restart_hold(&mut self) {
        // The voters' reports must reach back a lease before the start of the gap.
        let latest_start = self.now.after(self.timing().voter_lease());
        if let Some(gap) = &mut self.fences.power.quorum_gap
            && !mutant::is_active(Mutant::RestartHoldOutlastsReturn)
        {
            gap.start = gap.start.min(latest_start);
        }
    }

    /// Whether the voters outside this host's view were enough for a quorum when the gap began.
    pub(in crate::engine) fn others_may_have_had_quorum(&self) -> bool {
        let Some(gap) = &self.fences.power.quorum_gap else { return false };
        let could_have_quorum = |voters: &BTreeSet<Incarnation>| {
            let needed = self.cluster.votes_needed(voters.iter().map(|who| who.host));
            voters.difference(self.quorum.view()).count() >= needed.min_votes(self.cluster.witness.is_some())
        };
        could_have_quorum(&gap.voters) || could_have_quorum(self.electorate.voters())
    }

    /// The quorum is back.
    pub(in crate::engine) fn note_quorum_gap_end(&mut self) {
        self.note_quorum_gap();
        if let Some(gap) = &mut self.fences.power.quorum_gap
            && gap.end.is_none()
        {
            gap.end = Some((self.now, self.next_seq));
            self.has_unsent_changes = true;
        }
    }

    /// A member that has left, or has heard this host after the gap, has reported all of its orders.
    pub(super) fn note_heartbeat_in_gap(&mut self, heartbeat: &Heartbeat) {
        let Some(gap) = &mut self.fences.power.quorum_gap else { return };
        let is_after_gap = gap.end.is_some_and(|(_, seq)| echoes_seq(heartbeat, self.me, seq));
        if is_after_gap || heartbeat.presence == MemberPresence::Left {
            gap.unheard.remove(&heartbeat.from);
        }
        if gap.unheard.is_empty() {
            self.fences.power.quorum_gap = None;
            self.has_unsent_changes = true;
        }
    }

    pub(super) fn run_quorum_gap(&mut self) {
        self.note_quorum_gap();
        let Some(end) = self.gap_expires_at() else { return };
        if self.now >= end || self.voters_rule_out_an_order() {
            self.fences.power.quorum_gap = None;
            self.has_unsent_changes = true;
        }
    }

    /// When an order from the last gap would have taken effect. `None` until the quorum is back.
    pub(in crate::engine::fences) fn gap_expires_at(&self) -> Option<Time> {
        let (ended, _) = self.fences.power.quorum_gap.as_ref()?.end?;
        Some(ended.after(self.power_timeout(self.me.host)))
    }

    /// Whether an order to power this member off may be under way.
    pub(super) fn may_lose_power(&self, who: Incarnation) -> bool {
        let doubts_itself = if who == self.me {
            self.fences.power.quorum_gap.is_some() && !mutant::is_active(Mutant::OffAfterGap)
        } else {
            self.heartbeat_of(who).is_some_and(|heartbeat| heartbeat.pending_power_offs.is_possible(who.host))
        };
        doubts_itself || self.pending_power_offs().is_possible(who.host)
    }

    /// I5: whether a host of the view is sure to keep its power, so that this host may power another one off.
    pub(in crate::engine) fn will_one_host_stay_on(&self) -> bool {
        self.quorum.view().iter().any(|who| !self.may_lose_power(*who))
    }

    /// Whether the voters report that no other hosts have had a quorum for as long as an order of theirs could be under way.
    fn voters_rule_out_an_order(&self) -> bool {
        let Some(gap) = &self.fences.power.quorum_gap else { return false };
        let Some((_, first_seq_after)) = gap.end else { return false };
        // A device may take `power_timeout` to answer, and as long to act.
        let oldest_order = self.power_timeout(self.me.host).times(2);
        let length = |heard: Time| heard.since(gap.start).min(oldest_order);
        self.voters_rule_out_other_quorum(&gap.voters, first_seq_after, length)
    }

    /// Whether enough voters for a quorum report that none of their votes has left this host out. Any other quorum needs one of them.
    ///
    /// Each report must answer the message `first_seq` or a later one, and reach back by `length` from the time at which it was heard.
    /// `voters` is the electorate at the beginning of that time.
    pub(in crate::engine) fn voters_rule_out_other_quorum(
        &self,
        voters: &BTreeSet<Incarnation>,
        first_seq: Seq,
        length: impl Fn(Time) -> Duration,
    ) -> bool {
        // Two quorums share a voter only if they are counted in the same way.
        let is_counted_alike =
            voters == self.electorate.voters() && self.quorum.site_change().former_site_layouts().is_empty();
        if (!is_counted_alike && !mutant::is_active(Mutant::VotersOfAnotherElectorate))
            || mutant::is_active(Mutant::VotersUnasked)
        {
            return false;
        }
        let timing = self.timing();
        // A vote from before that time counts for a lease.
        let reaches_back = |heard: Time, voted: Duration| {
            voted
                > timing
                    .clock_drift
                    .add_margin(Duration(length(heard).0.saturating_add(timing.voter_lease().0)))
                || mutant::is_active(Mutant::VotesUndated)
        };
        let peers = self.heard_peers().filter(|last| {
            let peer = &last.heartbeat;
            self.electorate.is_living_voter(peer.from)
                && peer.view.contains(self.me)
                && echoes_seq(peer, self.me, first_seq)
                && reaches_back(
                    last.received_at,
                    Duration(peer.pending_power_offs.no_exclusion_for_ms.into()),
                )
        });
        let has_witness = self
            .fences
            .witness_vote_report
            .is_some_and(|(ask, heard, voted)| ask >= first_seq && reaches_back(heard, voted));
        // This host itself votes only for views that contain it.
        peers.count() + 1 >= self.quorum_threshold().min_votes(has_witness)
    }

    /// Whether to ask the witness for its earlier votes, because only they can end the wait before a fence or a takeover.
    pub(in crate::engine) fn wants_witness_votes(&self) -> bool {
        let delays_fence = self.gap_expires_at().is_some()
            && self.quorum.has_witness_vote()
            && !self.will_one_host_stay_on();
        delays_fence || self.has_expired_standby()
    }

    /// For how long none of this host's votes has left out a host of its view. Zero while no host needs to know.
    pub(super) fn advertised_vote_history_ms(&self) -> u32 {
        let peers = self.quorum.view().iter().filter(|who| **who != self.me);
        match peers.map(|who| self.fences.vote_history.last_excluded_at(who.host)).max() {
            Some(left_out) if !self.will_one_host_stay_on() => {
                u32::try_from(self.now.since(left_out).0).unwrap_or(u32::MAX)
            }
            Some(_) | None => 0,
        }
    }
}
