//! The hosts that have lost a split between two sites leave the cluster, and say so through the witness's broker (PROTOCOL, "Sites", rule 11).
//!
//! Never: a conclusion from silence (SAFE-11). The word of a life is a proof about this life alone.

use palisade_ladder::FenceProof;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, Time, WitnessVerdict};

use crate::action::EngineAction;
use crate::engine::Engine;

/// A host that no member hears says `left` so often, so far apart: long enough for TCP to repeat what the internet has lost.
pub(super) const LEFT_RELAY_SCHEDULE: (u8, Duration) = (12, Duration::ms(250));
/// A witness that can be reached has answered the losing site within so many times `suspect`.
const ASKED_WITHIN: u64 = 2;

impl Engine {
    /// An authentic word through the witness's broker: this life has left. It need not be fresh, because a life that has left never returns.
    pub fn handle_relayed_left(&mut self, who: Incarnation, now: Time) {
        self.begin_input(now);
        if !self.has_exited && self.is_admitted() && who.host != self.me.host {
            if mutant::is_active(Mutant::SiteLeftByHost) {
                self.mark_host_dead(who.host);
            }
            self.mark_dead(FenceProof::from_leave(who, self.now));
        }
        self.run_state_machines();
    }

    /// Ends this life once its workloads are killed for lack of a quorum, if the witness votes for other hosts. Without that answer no other
    /// host may go on, and this life may still get its quorum back.
    pub(in crate::engine) fn yield_to_other_site(&mut self) {
        if self.cluster.sites.is_empty() || !self.is_admitted() || self.exit_state.has_begun() {
            return;
        }
        let is_recent =
            self.witness.last_answer_at().is_some_and(|at| self.now < at.after(self.timing().lease));
        if !is_recent || self.witness.verdict() != Some(WitnessVerdict::ConflictingView) {
            return;
        }
        if mutant::is_active(Mutant::SiteLeftWhileRunning) {
            self.relay_left();
        }
        let why = "this host has no quorum, and the witness votes for other hosts";
        if self.quorum.has_killed_workloads() && self.busy_workloads().is_empty() {
            self.leave_and_rejoin(why);
        } else if let Some(end) = self.yields_at() {
            if self.now < end {
                return self.wake_at(end);
            }
            self.end_incarnation(why);
        }
    }

    /// With `fence_delay`, this host has as long to return as the other site waits for it.
    fn yields_at(&self) -> Option<Time> {
        let timing = self.timing();
        let lost = self.quorum.lost_since().filter(|_| timing.fence_delay.0 > 0 && !self.is_disarmed())?;
        let refused = self.witness.refused_since().filter(|refused| *refused >= lost)?;
        let follows_gap = refused >= lost.after(timing.suspect_after.times(ASKED_WITHIN));
        Some(match () {
            () if mutant::is_active(Mutant::SiteYieldsAtOnce) => refused,
            () if follows_gap => refused.after(timing.fence_delay_after_outage()),
            () => refused.after(timing.fence_delay),
        })
    }

    /// Whether the members can learn of this life's end only through the broker.
    pub(super) fn is_only_heard_via_broker(&self) -> bool {
        !self.cluster.sites.is_empty()
            && self.is_incarnation_ending()
            && !self.heard_peers().any(|last| last.heartbeat.quorate)
    }

    pub(super) fn relay_left(&mut self) {
        if !self.cluster.sites.is_empty() {
            let seq = self.allocate_seq();
            self.actions.push_back(EngineAction::PublishLeft(seq));
        }
    }
}
