//! Whether this host has a quorum, and what it does when it loses it.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Time, mutant};

use crate::engine::Engine;
use crate::record;
use palisade_config::OnQuorumLoss;

impl Engine {
    /// Whether this host has given up its workloads, because it has had no quorum for `grace`, or because this life is over.
    #[must_use]
    pub fn has_fenced_itself(&self) -> bool {
        self.quorum.has_self_fenced || self.is_incarnation_ending()
    }

    /// Whether this life has left, or has not joined yet. Its heartbeats then tell the other hosts that nothing runs on this host.
    #[must_use]
    pub fn is_outside_cluster(&self) -> bool {
        matches!(self.membership.presence(), MemberPresence::Left | MemberPresence::Joining)
    }

    /// Recounts the quorum after any change.
    pub(in crate::engine) fn refresh_quorum(&mut self) {
        let tally = self.view_support.tally(self.electorate.voters(), self.quorum_threshold(), self.now);
        let until = if self.is_admitted() { tally.quorum_until } else { None };
        match (self.quorum.held_until.is_some(), until.is_some()) {
            (false, true) => {
                self.note_quorum_gap_end();
                self.quorum.held_since.get_or_insert(self.now);
                (self.quorum.lost_since, self.watchdog.feeds_until) = (None, None);
            }
            (true, false) => self.end_quorum(self.now),
            (true, true) | (false, false) => {}
        }
        self.quorum.held_until = until;
        if let Some(until) = until {
            self.quorum.has_self_fenced = false;
            self.wake_at(until);
        }
        let quorate = until.is_some();
        let other_votes = self.quorum.recorded_votes.1 != tally.has_witness_vote
            || !self.quorum.recorded_votes.0.iter().eq(&tally.votes);
        if other_votes {
            self.quorum.recorded_votes = (tally.votes.iter().copied().collect(), tally.has_witness_vote);
        }
        if quorate != self.quorum.recorded_quorate || (!quorate && self.is_admitted() && other_votes) {
            self.has_unsent_changes |= quorate != self.quorum.recorded_quorate;
            self.quorum.recorded_quorate = quorate;
            let votes = self.named_incarnations(&tally.votes);
            let needed = format!("{} of {} votes", tally.votes.len(), tally.electorate_size);
            let counted = Some(tally.electorate_size);
            self.record(record::Quorum {
                quorate,
                votes,
                has_witness_vote: tally.has_witness_vote,
                needed_votes_text: needed,
                electorate_size: counted,
            });
        }
        self.prove_deaths_by_watchdog();
    }

    /// The quorum ended at `at`.
    pub(in crate::engine) fn end_quorum(&mut self, at: Time) {
        // After a sleep, the quorum has ended before `at`.
        let ended = self.quorum.held_until.take().map_or(at, |until| until.min(at));
        let patience = Some(self.watchdog.quorum_loss_allowance).filter(|patience| patience.0 > 0);
        self.watchdog.feeds_until = patience.map(|patience| ended.after(patience));
        self.quorum.lost_since = Some(at);
        if !mutant::is_active(Mutant::WatchdogGapForgotten) {
            self.quorum.held_since = None;
        }
    }

    /// SAFE-3: a host that is not quorate kills its workloads within `grace`.
    pub(in crate::engine) fn enforce_quorum_grace(&mut self) {
        self.track_disarm();
        let Some(lost) = self.quorum.lost_since else { return };
        if self.quorum.has_self_fenced || !self.is_admitted() {
            return;
        }
        let Some(grace_start) = self.grace_start(lost) else { return };
        let end = self.feeding_deadline(grace_start).after(self.timing().grace_after_last_feed());
        if self.now < end {
            return self.wake_at(end);
        }
        self.quorum.has_self_fenced = true;
        let why = format!("no quorum for {}", self.now.since(lost));
        let had_workloads = self.kill_all_workloads();
        // An earlier process may have killed them.
        self.quorum.may_have_pending_writes |= had_workloads || lost < self.started_at;
        self.quorum.flush_requested_at = None;
        if had_workloads {
            self.record(record::SelfFenced { reason: why });
        }
    }

    fn track_disarm(&mut self) {
        self.quorum.disarm_end = if self.has_acknowledged_disarm() {
            self.operator_state.admin_state().disarmed_until
        } else {
            // `palisade arm` ends it early.
            self.quorum.disarm_end.map(|end| end.min(self.now))
        };
    }

    /// When `grace` begins for a host that has `lost` its quorum at that time. `None`: the host keeps its workloads.
    fn grace_start(&self, lost: Time) -> Option<Time> {
        let is_set_to_keep = self.cluster.on_quorum_loss == OnQuorumLoss::Keep
            && !mutant::is_active(Mutant::DelayedStillKills);
        if is_set_to_keep || mutant::is_active(Mutant::LoserRunsOn) {
            return None;
        }
        let disarm_end = self.quorum.disarm_end.filter(|end| *end > lost && !self.watchdog.is_armed);
        match disarm_end {
            None => Some(lost),
            Some(_) if mutant::is_active(Mutant::DisarmedKills) => Some(lost),
            Some(end) if self.now < end => None,
            Some(_) if mutant::is_active(Mutant::DisarmEndKills) => Some(lost),
            // The watchdog is armed again only with a quorum. Until then, no other host can count on it.
            Some(_) if self.cluster.stop_implied_by_watchdog => None,
            Some(end) => Some(end),
        }
    }

    /// Whether another host is the coordinator, or this host has lost its quorum for good: then this host ends the alarms that only a
    /// coordinator can judge. A change of the view costs the quorum for an instant, which ends no alarm.
    pub(in crate::engine) fn defers_coordinator_alarms(&self) -> bool {
        let lost = self
            .quorum
            .lost_since
            .is_some_and(|since| self.now >= since.after(self.timing().grace_after_last_feed()));
        !self.is_coordinator(self.now) && (lost || self.is_quorate(self.now))
    }
}
