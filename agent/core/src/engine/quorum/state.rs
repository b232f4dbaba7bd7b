//! Counts this host's votes, and reacts when it gains or loses its quorum.
//!
//! A host without a quorum may be cut off from a majority that wants to take its workloads over. Unless it is
//! configured to keep them, it therefore *fences itself*: it kills its workloads if the quorum has not
//! returned by the end of the grace period (the setting `grace`). In the first part of that period, the host
//! may still feed its hardware watchdog.
//!
//! An operator can *disarm* fencing for some time, for example during work on the network. The grace period
//! does not run then.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Time, mutant};

use super::CountedVotes;
use crate::engine::Engine;
use crate::record;
use crate::view_support::Tally;
use palisade_config::OnQuorumLoss;

impl Engine {
    /// Whether this host has given up its workloads, because the grace period has ended or because it has to
    /// join the cluster anew.
    #[must_use]
    pub fn has_fenced_itself(&self) -> bool {
        self.quorum.has_self_fenced || self.is_incarnation_ending()
    }

    /// Whether this host has left the cluster, or has not joined it yet. Its heartbeats then tell the peers
    /// that nothing runs on it.
    #[must_use]
    pub fn is_outside_cluster(&self) -> bool {
        matches!(self.membership.presence(), MemberPresence::Left | MemberPresence::Joining)
    }

    /// Counts the unexpired votes, and updates the quorum.
    pub(in crate::engine) fn refresh_quorum(&mut self) {
        let tally = self.view_support.tally(self.electorate.voters(), self.quorum_threshold(), self.now);
        let expiry = if self.is_admitted() { tally.quorum_until } else { None };
        let was_quorate = self.quorum.held_until.is_some();
        let is_quorate = expiry.is_some();
        if is_quorate && !was_quorate {
            self.note_quorum_gap_end();
            self.quorum.held_since.get_or_insert(self.now);
            self.quorum.lost_since = None;
            self.quorum.flush_requested_at = None;
            self.watchdog.feeds_until = None;
        } else if was_quorate && !is_quorate {
            self.end_quorum(self.now);
        }

        self.quorum.held_until = expiry;
        if let Some(expiry) = expiry {
            self.quorum.has_self_fenced = false;
            self.wake_at(expiry);
        }
        self.record_quorum_change(&tally);
        self.prove_deaths_by_watchdog();
    }

    /// Writes a journal record if the quorum was gained or lost, or if the votes of a member without a quorum
    /// have changed.
    fn record_quorum_change(&mut self, tally: &Tally) {
        let previous = &self.quorum.recorded_votes;
        let have_votes_changed =
            previous.has_witness_vote != tally.has_witness_vote || !previous.voters.iter().eq(&tally.votes);
        if have_votes_changed {
            self.quorum.recorded_votes = CountedVotes {
                voters: tally.votes.iter().copied().collect(),
                has_witness_vote: tally.has_witness_vote,
            };
        }

        let is_quorate = self.quorum.held_until.is_some();
        let has_quorum_changed = is_quorate != self.quorum.recorded_quorate;
        if has_quorum_changed || (!is_quorate && self.is_admitted() && have_votes_changed) {
            self.has_unsent_changes |= has_quorum_changed;
            self.quorum.recorded_quorate = is_quorate;
            self.record(record::Quorum {
                quorate: is_quorate,
                votes: self.named_incarnations(&tally.votes),
                has_witness_vote: tally.has_witness_vote,
                needed_votes_text: format!("{} of {} votes", tally.votes.len(), tally.electorate_size),
                electorate_size: Some(tally.electorate_size),
            });
        }
    }

    /// Notes that the quorum was lost at `lost_at`, which starts the grace period.
    pub(in crate::engine) fn end_quorum(&mut self, lost_at: Time) {
        // If the machine was suspended, the votes may have expired earlier. The peers calculate the time of
        // this host's watchdog reset from that expiry, so the deadline for feeding the watchdog must be based
        // on it too.
        let expired_at = self.quorum.held_until.take().map_or(lost_at, |expiry| expiry.min(lost_at));
        let allowance = self.watchdog.quorum_loss_allowance;
        self.watchdog.feeds_until = if allowance.0 > 0 { Some(expired_at.after(allowance)) } else { None };

        self.quorum.lost_since = Some(lost_at);
        if !mutant::is_active(Mutant::ContinueWatchdogWaitWithoutQuorum) {
            self.quorum.held_since = None;
        }
    }

    /// Kills all workloads when the grace period has passed without a quorum (SAFE-3).
    pub(in crate::engine) fn enforce_quorum_grace(&mut self) {
        self.update_disarm_end();
        let Some(lost_at) = self.quorum.lost_since else { return };
        if self.quorum.has_self_fenced || !self.is_admitted() {
            return;
        }
        let Some(grace_start) = self.grace_start(lost_at) else { return };
        let grace_end = self.feeding_deadline(grace_start).after(self.timing().grace_after_last_feed());
        if self.now < grace_end {
            self.wake_at(grace_end);
            return;
        }

        self.quorum.has_self_fenced = true;
        let had_workloads = self.kill_all_workloads();
        // If the quorum was lost before this process started, an earlier process may have killed workloads.
        self.quorum.may_have_pending_writes |= had_workloads || lost_at < self.started_at;
        self.quorum.flush_requested_at = None;
        if had_workloads {
            self.record(record::SelfFenced { reason: format!("no quorum for {}", self.now.since(lost_at)) });
        }
    }

    fn update_disarm_end(&mut self) {
        self.quorum.disarm_end = if self.has_acknowledged_disarm() {
            self.operator_state.admin_state().known_disarm_end()
        } else {
            // An operator may have armed fencing before the planned end.
            self.quorum.disarm_end.map(|end| end.min(self.now))
        };
    }

    /// Returns when the grace period begins after a loss of the quorum at `lost_at`, or `None` if the host
    /// keeps its workloads for now.
    fn grace_start(&self, lost_at: Time) -> Option<Time> {
        let is_set_to_keep = self.cluster.on_quorum_loss == OnQuorumLoss::Keep
            && !mutant::is_active(Mutant::IgnoreKeepOnQuorumLoss);
        if is_set_to_keep || mutant::is_active(Mutant::KeepWorkloadsAfterQuorumLoss) {
            return None;
        }

        // If fencing was disarmed while the quorum was lost, the grace period begins only when fencing is
        // armed again.
        let disarm_end = self.quorum.disarm_end.filter(|end| *end > lost_at && !self.watchdog.is_armed);
        match disarm_end {
            None => Some(lost_at),
            Some(_) if mutant::is_active(Mutant::KillWorkloadsWhileDisarmed) => Some(lost_at),
            Some(end) if self.now < end => None,
            Some(_) if mutant::is_active(Mutant::CountDisarmedTimeTowardsGrace) => Some(lost_at),
            // In this configuration, the workloads are killed only because the peers may assume a watchdog
            // reset. The watchdog was stopped while fencing was disarmed, and cannot be armed again without a
            // quorum. So no peer assumes a reset, and the workloads can keep running.
            Some(_) if self.cluster.stop_implied_by_watchdog => None,
            Some(end) => Some(end),
        }
    }

    /// Whether this host should clear the alarms that only the coordinator (the host that fences and places
    /// workloads) maintains.
    ///
    /// That is the case if another host is the coordinator, or if this host has had no quorum for some time.
    /// The quorum also lapses briefly whenever a member drops out, which must not clear the alarms.
    pub(in crate::engine) fn should_clear_coordinator_alarms(&self) -> bool {
        let is_quorum_loss_lasting = self
            .quorum
            .lost_since
            .is_some_and(|since| self.now >= since.after(self.timing().grace_after_last_feed()));
        !self.is_coordinator(self.now) && (is_quorum_loss_lasting || self.is_quorate(self.now))
    }
}
