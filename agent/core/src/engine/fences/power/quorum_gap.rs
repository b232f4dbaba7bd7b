//! Keeps two groups of hosts from powering each other off.
//!
//! A host that has lacked quorum for a while, or whose agent has restarted, has been through a *quorum gap*:
//! other hosts may have had quorum without it, and may have sent an order to power it off that has not taken
//! effect yet. If this host now fenced them, the whole cluster could end up without power. So an automatic
//! fence powers a host off only while some member of our *view*, the set of fully connected members, is sure
//! to stay on.
//!
//! A gap is *resolved*, and this host is again sure to stay on, when one of these things happens:
//!
//! - Every other member has been heard after the gap, so we know all of their orders.
//! - Enough voters report that they have not voted for any view without this host, so no other quorum has
//!   existed.
//! - `power_timeout` has passed, so any order would have taken effect.
//!
//! The full rules are in `witness/proto/PROTOCOL.md`, "Power".

use std::collections::BTreeSet;

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Heartbeat, Incarnation, Seq, Time};
use serde::{Deserialize, Serialize};

use crate::engine::Engine;
use crate::engine::workloads::echoes_seq;
use crate::persisted::SavedPowerOffs;

/// A quorum gap that is still going on, or whose power-off orders have not been ruled out yet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct QuorumGap {
    /// The earliest time at which another host may have sent an order.
    start: Time,
    /// The voters when the gap began.
    voters: BTreeSet<Incarnation>,
    /// The members that may have sent an order, and have not been heard since the gap ended. Never empty.
    unheard: BTreeSet<Incarnation>,
    /// When quorum returned, and the sequence number of this host's first message after that.
    end: Option<(Time, Seq)>,
}

impl QuorumGap {
    pub(super) fn restore(saved: &SavedPowerOffs) -> Option<Self> {
        if saved.unheard_since_gap.is_empty() {
            return None;
        }
        let (start, voters) = saved.gap_start.clone().unwrap_or_default();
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
    /// Whether this host has been without quorum for so long that other hosts may have had one.
    pub(in crate::engine) fn is_in_quorum_gap(&self) -> bool {
        // When a majority drops a host from its view, the majority briefly lacks quorum until the votes for
        // the old view have expired. Other hosts cannot power off the whole majority in so short a time, so a
        // majority gets a longer tolerance.
        let view_size = self.quorum.view().len();
        let voter_count = self.electorate.voters().len();
        let is_partial_majority = view_size < voter_count && view_size * 2 > voter_count;
        let tolerance = self.timing().suspect_after.times(if is_partial_majority { 2 } else { 1 });
        self.is_admitted()
            && self.quorum.lost_since().is_some_and(|lost_at| self.now >= lost_at.after(tolerance))
    }

    /// Begins a gap if quorum has been missing for long enough. This must also be called before a dead member
    /// is removed from the voters, because that member may have sent an order before it died.
    pub(in crate::engine) fn note_quorum_gap(&mut self) {
        let snapshot = &mut self.fences.power.voters_at_quorum_loss;
        let Some(lost_at) = self.quorum.lost_since() else {
            *snapshot = None;
            return;
        };
        if snapshot.as_ref().is_none_or(|(snapshot_time, _)| *snapshot_time != lost_at) {
            *snapshot = Some((lost_at, self.electorate.voters().clone()));
        }
        if self.is_in_quorum_gap() {
            self.begin_quorum_gap(lost_at);
        }
    }

    /// Notes that other hosts may have had quorum without this one since `start`. An unresolved earlier gap
    /// is extended.
    pub(in crate::engine) fn begin_quorum_gap(&mut self, start: Time) {
        let current_voters = self.electorate.voters();
        let has_left = |member: Incarnation| {
            self.heartbeat_of(member).is_some_and(|last| last.presence == MemberPresence::Left)
        };
        let unheard: BTreeSet<Incarnation> = current_voters
            .iter()
            .copied()
            .filter(|member| *member != self.me && !has_left(*member))
            .collect();

        if let Some(gap) = &mut self.fences.power.quorum_gap {
            gap.unheard.extend(unheard);
            gap.end = None;
        } else if !unheard.is_empty() {
            let voters = match &self.fences.power.voters_at_quorum_loss {
                Some((lost_at, voters_at_loss)) if *lost_at == start => voters_at_loss.clone(),
                Some(_) | None => current_voters.clone(),
            };
            self.fences.power.quorum_gap = Some(QuorumGap { start, voters, unheard, end: None });
        }
    }

    /// Whether this host has quorum, is sure to stay on, has all members in its view, and is in the view of
    /// each of them.
    pub(in crate::engine) fn is_view_undisputed(&self) -> bool {
        let is_mutually_connected = |member: Incarnation| {
            self.quorum.view().contains(&member)
                && self.heartbeat_of(member).is_some_and(|heartbeat| heartbeat.view.contains(self.me))
        };
        self.is_quorate(self.now)
            && !self.may_lose_power(self.me)
            && self.electorate.living_voters().filter(|member| *member != self.me).all(is_mutually_connected)
    }

    /// Postpones the start of the gap after a restart of this agent that every member has acknowledged. The
    /// members do not fence this host for `restart_hold` after `announced_at`, as measured by their own
    /// clocks.
    pub(in crate::engine) fn start_gap_after_restart_hold(&mut self, announced_at: Time) {
        let hold = self.timing().restart_hold;
        let max_drift_ms = self.timing().clock_drift.add_margin(hold).0 - hold.0;
        if let Some(gap) = &mut self.fences.power.quorum_gap {
            gap.start = announced_at.after(Duration(hold.0.saturating_sub(max_drift_ms)));
        }
    }

    /// Stops assuming that the peers will not fence this host during `restart_hold`.
    ///
    /// Call this before sending a heartbeat that reports a peer as heard. That heartbeat can bring this host
    /// back into the peer's view, and the peer then ends the hold early. The peer would need new votes to
    /// fence this host afterwards, so only the votes from now on matter.
    pub(in crate::engine) fn end_restart_hold(&mut self) {
        // Resolving a gap checks all votes since `gap.start` minus one lease (the time for which a vote is
        // valid). For that check to include every vote from now on, `gap.start` must be at most one lease in
        // the future.
        let latest_start = self.now.after(self.timing().voter_lease());
        if let Some(gap) = &mut self.fences.power.quorum_gap
            && !mutant::is_active(Mutant::TrustRestartHoldAfterReturn)
        {
            gap.start = gap.start.min(latest_start);
        }
    }

    /// Whether the voters outside our view are enough for a quorum, or were when the gap began.
    pub(in crate::engine) fn others_may_have_had_quorum(&self) -> bool {
        let Some(gap) = &self.fences.power.quorum_gap else { return false };
        let could_have_quorum = |voters: &BTreeSet<Incarnation>| {
            let threshold = self.cluster.votes_needed(voters.iter().map(|voter| voter.host));
            voters.difference(self.quorum.view()).count()
                >= threshold.min_votes(self.cluster.witness.is_some())
        };
        could_have_quorum(&gap.voters) || could_have_quorum(self.electorate.voters())
    }

    /// Notes that this host has regained quorum.
    pub(in crate::engine) fn note_quorum_gap_end(&mut self) {
        self.note_quorum_gap();
        if let Some(gap) = &mut self.fences.power.quorum_gap
            && gap.end.is_none()
        {
            gap.end = Some((self.now, self.next_seq));
            self.has_unsent_changes = true;
        }
    }

    /// Removes the sender from the unheard members if `heartbeat` is sure to list all of its orders. That is
    /// the case if the sender has left, or echoes (acknowledges) a message that we sent after the gap.
    pub(super) fn note_heartbeat_in_gap(&mut self, heartbeat: &Heartbeat) {
        let Some(gap) = &mut self.fences.power.quorum_gap else { return };
        let is_after_gap = gap.end.is_some_and(|(_, first_seq)| echoes_seq(heartbeat, self.me, first_seq));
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
        let Some(expires_at) = self.gap_expires_at() else { return };
        if self.now >= expires_at || self.voters_rule_out_pending_power_off() {
            self.fences.power.quorum_gap = None;
            self.has_unsent_changes = true;
        }
    }

    /// Returns the time by which an order from the last gap would have taken effect, or `None` until quorum
    /// is back.
    pub(in crate::engine::fences) fn gap_expires_at(&self) -> Option<Time> {
        let (ended_at, _) = self.fences.power.quorum_gap.as_ref()?.end?;
        Some(ended_at.after(self.power_timeout(self.me.host)))
    }

    /// Whether an order to power `member` off is pending, or cannot be ruled out after a gap of that member.
    pub(super) fn may_lose_power(&self, member: Incarnation) -> bool {
        let has_unresolved_gap = if member == self.me {
            self.fences.power.quorum_gap.is_some()
                && !mutant::is_active(Mutant::SkipPowerOffWaitAfterQuorumGap)
        } else {
            self.heartbeat_of(member)
                .is_some_and(|heartbeat| heartbeat.pending_power_offs.is_possible(member.host))
        };
        has_unresolved_gap || self.pending_power_offs().is_possible(member.host)
    }

    /// Whether some member of the view is sure to keep its power, so that this host may power another one
    /// off.
    pub(in crate::engine) fn is_any_member_sure_to_stay_on(&self) -> bool {
        self.quorum.view().iter().any(|member| !self.may_lose_power(*member))
    }

    /// Whether the voters' reports show that no order to power this host off can be pending, because no
    /// quorum without this host has existed recently.
    fn voters_rule_out_pending_power_off(&self) -> bool {
        let Some(gap) = &self.fences.power.quorum_gap else { return false };
        let Some((_, first_seq_after_gap)) = gap.end else { return false };
        // A device may take `power_timeout` to answer, and as long again to act.
        let max_order_age = self.power_timeout(self.me.host).times(2);
        let required_history = |received_at: Time| received_at.since(gap.start).min(max_order_age);
        self.voters_rule_out_other_quorum(&gap.voters, first_seq_after_gap, required_history)
    }

    /// Whether a quorum of voters reports that all of their recent votes included this host. Any other quorum
    /// would have needed a vote from one of them.
    ///
    /// A report counts only if it answers our message `first_seq` or a later one. `required_history` is given
    /// the time at which a report was received, and returns how far back from then the report has to reach.
    /// `voters` are the voters at the beginning of that period.
    pub(in crate::engine) fn voters_rule_out_other_quorum(
        &self,
        voters: &BTreeSet<Incarnation>,
        first_seq: Seq,
        required_history: impl Fn(Time) -> Duration,
    ) -> bool {
        // Two quorums are sure to share a voter only if the voters and their sites have not changed in
        // between.
        let is_electorate_unchanged =
            voters == self.electorate.voters() && self.quorum.site_change().former_site_layouts().is_empty();
        if (!is_electorate_unchanged && !mutant::is_active(Mutant::TrustVoterHistoryAfterElectorateChange))
            || mutant::is_active(Mutant::IgnoreVoterHistoryAfterQuorumGap)
        {
            return false;
        }

        // A vote stays valid for one lease, so a report also has to cover the lease before the period.
        let timing = self.timing();
        let reaches_far_enough = |received_at: Time, reported_history: Duration| {
            let required = Duration(required_history(received_at).0.saturating_add(timing.voter_lease().0));
            reported_history > timing.clock_drift.add_margin(required)
                || mutant::is_active(Mutant::AcceptTooShortVoterHistory)
        };
        let reporting_peers = self.heard_peers().filter(|last| {
            let heartbeat = &last.heartbeat;
            let reported_history = Duration(heartbeat.pending_power_offs.no_exclusion_for_ms.into());
            self.electorate.is_living_voter(heartbeat.from)
                && heartbeat.view.contains(self.me)
                && echoes_seq(heartbeat, self.me, first_seq)
                && reaches_far_enough(last.received_at, reported_history)
        });
        let has_witness_report =
            self.fences.witness_vote_report.is_some_and(|(request_seq, received_at, reported_history)| {
                request_seq >= first_seq && reaches_far_enough(received_at, reported_history)
            });

        // This host counts too, because it votes only for views that contain it.
        reporting_peers.count() + 1 >= self.quorum_threshold().min_votes(has_witness_report)
    }

    /// Whether to ask the witness about its past votes, because its report could allow a fence or the
    /// takeover of a workload to proceed.
    pub(in crate::engine) fn needs_witness_vote_history(&self) -> bool {
        let is_fence_held_back = self.gap_expires_at().is_some()
            && self.quorum.has_witness_vote()
            && !self.is_any_member_sure_to_stay_on();
        is_fence_held_back || self.has_expired_standby()
    }

    /// Returns the time since this host last voted for a view that excluded any of its current view's
    /// members. Peers use this to resolve their gaps. The result is zero while some member is sure to stay
    /// on, because no peer needs the report then.
    pub(super) fn advertised_vote_history_ms(&self) -> u32 {
        let peers = self.quorum.view().iter().filter(|member| **member != self.me);
        match peers.map(|peer| self.fences.vote_history.last_excluded_at(peer.host)).max() {
            Some(last_excluded_at) if !self.is_any_member_sure_to_stay_on() => {
                u32::try_from(self.now.since(last_excluded_at).0).unwrap_or(u32::MAX)
            }
            Some(_) | None => 0,
        }
    }
}
