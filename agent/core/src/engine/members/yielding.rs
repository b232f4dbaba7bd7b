//! Lets the workloads fail over when the link between two sites breaks (`witness/proto/PROTOCOL.md`, "Sites",
//! rule 11).
//!
//! The witness, a tie-breaker at a third location, gives the quorum to one site. That site needs proof that
//! the hosts of the other site have stopped their workloads, but may be unable to reach their fence devices.
//! So the losing hosts *yield*: they kill their workloads, leave the cluster, and announce that through the
//! witness's MQTT broker, which both sites can still reach.
//!
//! An announcement proves only that the *incarnation* (the single membership of a host) that sent it has
//! ended. The absence of messages on the broker proves nothing (SAFE-11).

use palisade_ladder::FenceProof;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Incarnation, Time, WitnessVerdict};

use crate::action::EngineAction;
use crate::engine::Engine;

/// The time within which a host that has lost its quorum expects an answer from a reachable witness, as a
/// multiple of `suspect_after`.
const WITNESS_ANSWER_TIME_FACTOR: u64 = 2;

impl Engine {
    /// Handles an authentic message from the broker that `sender` has left the cluster.
    ///
    /// A delayed or replayed message does no harm, because an incarnation that has left never returns.
    pub fn handle_relayed_left(&mut self, sender: Incarnation, now: Time) {
        self.begin_input(now);
        if !self.has_exited && self.is_admitted() && sender.host != self.me.host {
            if mutant::is_active(Mutant::ApplyRelayedLeaveToAllIncarnations) {
                self.mark_host_dead(sender.host);
            }
            self.mark_dead(FenceProof::from_leave(sender, self.now));
        }
        self.run_state_machines();
    }

    /// Leaves the cluster if this host has no quorum, and the witness votes for other hosts.
    ///
    /// Without that answer from the witness, the other site may have no quorum either. This host then stays,
    /// because it may still regain quorum.
    pub(in crate::engine) fn yield_to_other_site(&mut self) {
        if self.cluster.sites.is_empty() || !self.is_admitted() || self.exit_state.has_begun() {
            return;
        }
        let has_recent_answer =
            self.witness.last_answer_at().is_some_and(|time| self.now < time.after(self.timing().lease));
        if !has_recent_answer || self.witness.verdict() != Some(WitnessVerdict::ConflictingView) {
            return;
        }
        if mutant::is_active(Mutant::RelayLeaveBeforeWorkloadsEnd) {
            self.relay_left();
        }

        let reason = "this host has no quorum, and the witness votes for other hosts";
        if self.quorum.has_killed_workloads() && self.busy_workloads().is_empty() {
            self.leave_and_rejoin(reason);
        } else if let Some(deadline) = self.yield_deadline() {
            if self.now < deadline {
                self.wake_at(deadline);
            } else {
                self.end_incarnation(reason);
            }
        }
    }

    /// Returns the time at which this host kills its workloads in order to yield, or `None` if there is no
    /// such deadline.
    ///
    /// With `fence_delay`, the other site waits for a while in case the link recovers. This host keeps its
    /// workloads for the same amount of time.
    fn yield_deadline(&self) -> Option<Time> {
        let timing = self.timing();
        if timing.fence_delay.0 == 0 || self.is_disarmed() {
            return None;
        }
        let quorum_lost_at = self.quorum.lost_since()?;
        let refused_at = self.witness.refused_since().filter(|refused_at| *refused_at >= quorum_lost_at)?;
        if mutant::is_active(Mutant::YieldImmediatelyAfterSiteSplit) {
            return Some(refused_at);
        }

        // A late first answer indicates a wider network outage, after which the other site waits longer too.
        let answer_expected_by = quorum_lost_at.after(timing.suspect_after.times(WITNESS_ANSWER_TIME_FACTOR));
        let delay = if refused_at >= answer_expected_by {
            timing.fence_delay_after_outage()
        } else {
            timing.fence_delay
        };
        Some(refused_at.after(delay))
    }

    /// Whether this incarnation is ending while it hears no host with a quorum, so that only the broker can
    /// carry its announcement.
    pub(super) fn is_only_heard_via_broker(&self) -> bool {
        !self.cluster.sites.is_empty()
            && self.is_incarnation_ending()
            && !self.heard_peers().any(|last| last.heartbeat.quorate)
    }

    /// Announces through the broker that this host has left. Only clusters with sites do this.
    pub(super) fn relay_left(&mut self) {
        if !self.cluster.sites.is_empty() {
            let seq = self.allocate_seq();
            self.actions.push_back(EngineAction::PublishLeft(seq));
        }
    }
}
