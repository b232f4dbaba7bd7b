//! Sends requests to the witness, and handles its answers (`witness/proto/PROTOCOL.md`, "Witness").
//!
//! The witness is a tie-breaker outside the cluster. If the hosts split into two equal groups, it votes for
//! the group that asks first, and never for both. A host's group is its *view*: the members that it is
//! connected with. There are four kinds of requests:
//!
//! - `QuorumVote` asks for the witness's vote, normally only when that vote would decide the quorum.
//! - `Beacon` tells the witness regularly that a cluster with a quorum exists.
//! - `ColdStartConsent` asks whether hosts may form a new cluster. The witness agrees only if it has had no
//!   sign of a running one.
//! - `VoteHistoryQuery` asks how long ago the witness last voted for a view that excluded this host. The
//!   answer can show that no other host was in a position to power this host off.

use palisade_proto::message::{IncarnationSet, MemberPresence, WitnessVerdict};
use palisade_proto::mutant::Mutant;
use palisade_proto::{
    Duration, Incarnation, Seq, Time, WitnessAnswer, WitnessRequest, WitnessRequestKind, mutant,
};

use crate::action::EngineAction;
use crate::engine::Engine;
use crate::record;

/// The interval at which a host with a quorum sends beacons.
const BEACON_INTERVAL: Duration = Duration::secs(5);
/// The maximum number of unanswered requests that are remembered. An answer to an older request is ignored.
const MAX_PENDING_REQUESTS: usize = 256;

impl Engine {
    /// Handles an authentic answer from the witness.
    pub fn handle_witness_answer(&mut self, answer: &WitnessAnswer, now: Time) {
        self.begin_input(now);
        if answer.requester == self.me && !self.has_exited {
            self.apply_witness_answer(answer);
        }
        self.run_state_machines();
    }

    fn apply_witness_answer(&mut self, answer: &WitnessAnswer) {
        // An answer that matches no pending request may be a replayed one, and does not show that the witness
        // is reachable.
        let Some(requested_at) = self.witness.pending_requests.remove(&answer.request_seq) else { return };
        self.witness.last_answer_at = self.witness.last_answer_at.max(Some(requested_at));
        if let WitnessVerdict::NotExcludedForMs(ms) = answer.verdict {
            self.fences.note_witness_vote_history(answer.request_seq, self.now, Duration(ms.into()));
            return;
        }

        self.witness.is_rejecting =
            matches!(answer.verdict, WitnessVerdict::TimingMismatch | WitnessVerdict::CapacityExceeded);
        let unanswered_since = self.witness.unanswered_since.take();
        if unanswered_since.is_some_and(|since| self.now >= since.after(self.timing().suspect_after)) {
            self.note_witness_returned();
        }

        self.witness.refused_since = if answer.verdict == WitnessVerdict::ConflictingView {
            // An earlier refusal counts only if it belongs to the current loss of the quorum.
            let is_current =
                |refused_at: &Time| self.quorum.lost_since.is_some_and(|lost_at| *refused_at >= lost_at);
            self.witness.refused_since.filter(is_current).or(Some(self.now))
        } else {
            None
        };

        match answer.verdict {
            WitnessVerdict::Granted => {
                self.view_support.note_witness_grant(answer.request_seq);
                self.cold_start.note_witness_consent(answer.request_seq, self.now);
            }
            WitnessVerdict::BeaconNoted
            | WitnessVerdict::SilentPeriod
            | WitnessVerdict::IncumbentsOnly
            | WitnessVerdict::ConflictingView
            | WitnessVerdict::ElectorateMayBeAlive
            | WitnessVerdict::TimingMismatch
            | WitnessVerdict::CapacityExceeded
            | WitnessVerdict::NotExcludedForMs(_) => {}
        }

        if self.witness.verdict != Some(answer.verdict) && answer.verdict != WitnessVerdict::BeaconNoted {
            self.witness.verdict = Some(answer.verdict);
            self.record(record::Witness { verdict: describe_verdict(answer.verdict).to_owned() });
        }
    }

    /// Sends the requests that are due.
    pub(in crate::engine) fn ask_witness(&mut self) {
        if self.cluster.witness.is_none()
            || self.heartbeat_sender.last_sent_at().is_none()
            || self.is_incarnation_ending()
        {
            return;
        }
        if self.now >= self.witness.next_request_at {
            self.request_witness_vote_or_consent();
        } else {
            self.wake_at(self.witness.next_request_at);
        }
        if self.is_quorate(self.now) && self.now >= self.witness.next_beacon_at {
            self.witness.next_beacon_at = self.now.after(BEACON_INTERVAL);
            self.send_witness_request(WitnessRequestKind::Beacon, IncarnationSet::new());
        }
    }

    /// Requests the witness's vote or its consent if this host needs either, and schedules the renewal after
    /// one heartbeat interval.
    fn request_witness_vote_or_consent(&mut self) {
        if self.is_admitted() && self.should_request_witness_vote() {
            if self.needs_witness_vote_history() {
                self.send_witness_request(WitnessRequestKind::VoteHistoryQuery, IncarnationSet::new());
            }
            let view = self.quorum.view.iter().copied().collect();
            let kind =
                WitnessRequestKind::QuorumVote { is_incumbent: self.view_support.is_incumbent(self.now) };
            let seq = self.send_witness_request(kind, view);
            self.view_support.note_witness_request(seq, self.now);
        } else if let Some(present_hosts) = self.cold_start.next_consent_request().cloned() {
            let seq = self.send_witness_request(
                WitnessRequestKind::ColdStartConsent,
                present_hosts.into_iter().collect(),
            );
            let valid_until = self.now.after(self.timing().lease);
            self.cold_start.note_consent_request(seq, valid_until);
        } else {
            return;
        }
        self.witness.next_request_at = self.now.after(self.timing().heartbeat_interval);
        self.wake_at(self.witness.next_request_at);
    }

    /// Sends one request to the witness, and returns its sequence number.
    pub(in crate::engine) fn send_witness_request(
        &mut self,
        kind: WitnessRequestKind,
        view: IncarnationSet,
    ) -> Seq {
        let seq = self.allocate_seq();
        while self.witness.pending_requests.len() >= MAX_PENDING_REQUESTS {
            self.witness.pending_requests.pop_first();
        }
        self.witness.pending_requests.insert(seq, self.now);
        self.witness.unanswered_since.get_or_insert(self.now);

        self.actions.push_back(EngineAction::AskWitness(Box::new(WitnessRequest {
            from: self.me,
            seq,
            kind,
            view,
            lease: self.timing().lease,
            drift: self.timing().clock_drift,
        })));
        seq
    }

    /// Whether this host should request the witness's vote now. If it should do so a little later, a wake-up
    /// is scheduled.
    fn should_request_witness_vote(&mut self) -> bool {
        // A sole member has a quorum without the witness, but requests its vote anyway. If another host was
        // wrongly declared to be off and is still running, that host then cannot get the vote.
        if self.electorate.living_voters().all(|voter| voter == self.me)
            && !mutant::is_active(Mutant::SkipWitnessVoteAsSoleMember)
        {
            return true;
        }
        let available_votes = self.quorum.view.iter().filter(|member| self.is_able_to_vote(**member)).count();
        if !self.quorum_threshold().is_witness_decisive(available_votes) {
            return false;
        }

        // Hosts whose agents are restarting do not compete for the vote, so there is no reason to wait for
        // them.
        let absent_voters: Vec<Incarnation> =
            self.electorate.living_voters().filter(|voter| !self.quorum.view.contains(voter)).collect();
        let is_restarting = |voter: &Incarnation| {
            self.peers.get(voter.host).is_some_and(|peer| peer.restart_announced_at.is_some())
        };
        if absent_voters.iter().all(is_restarting) {
            return true;
        }
        if self.may_be_losing_a_site() {
            return false;
        }

        // The group that is less able to run the workloads waits, so that the other group gets the vote if it
        // is still alive.
        let view: Vec<Incarnation> = self.quorum.view.iter().copied().collect();
        if self.ranks_above(&view, &absent_voters) {
            return true;
        }
        let has_sites = !self.cluster.sites.is_empty();
        let request_at = self.quorum.view_since.after(self.timing().witness_request_delay(has_sites));
        if self.now < request_at {
            self.wake_at(request_at);
            return false;
        }
        true
    }

    /// Whether the view includes a host at the other site that has not been heard since the view last
    /// changed.
    ///
    /// The hosts of a lost site time out one by one, so such a view may be about to shrink again. The request
    /// waits until the view has settled (`PROTOCOL.md`, "Sites", rule 2).
    fn may_be_losing_a_site(&self) -> bool {
        let is_remote = |member: &Incarnation| self.cluster.are_at_different_sites(self.me.host, member.host);
        let is_unheard = |member: &Incarnation| {
            self.last_accepted(member.host).is_none_or(|last| last.received_at < self.quorum.view_since)
        };
        self.quorum.view.iter().any(|member| is_remote(member) && is_unheard(member))
            && !mutant::is_active(Mutant::SkipWitnessDelayForCrossSiteGroup)
    }

    /// Whether `member` is past its *silent period*, the time after the start of its agent in which it gives
    /// no votes.
    fn is_able_to_vote(&self, member: Incarnation) -> bool {
        if member == self.me {
            !self.voter.is_silent(self.now) || mutant::is_active(Mutant::ExpectVotesDuringSilentPeriod)
        } else {
            self.heartbeat_of(member).is_some_and(|heartbeat| {
                heartbeat.presence == MemberPresence::Admitted
                    && (!heartbeat.in_silent_period
                        || mutant::is_active(Mutant::ExpectVotesDuringSilentPeriod))
            })
        }
    }
}

fn describe_verdict(verdict: WitnessVerdict) -> &'static str {
    match verdict {
        WitnessVerdict::Granted => {
            "the witness votes for this host and for the hosts that this host can reach"
        }
        WitnessVerdict::BeaconNoted | WitnessVerdict::NotExcludedForMs(_) => {
            "the witness has recorded that this host is running"
        }
        WitnessVerdict::SilentPeriod => "the witness has just started, and cannot vote yet",
        WitnessVerdict::IncumbentsOnly => {
            "the witness has just started, and votes only for hosts that had its vote before"
        }
        WitnessVerdict::ConflictingView => "the witness votes for another part of the cluster",
        WitnessVerdict::ElectorateMayBeAlive => {
            "the witness does not let a new cluster form, because the previous one may still be running"
        }
        WitnessVerdict::TimingMismatch => "the witness does not use the same `lease` or `drift` as this host",
        WitnessVerdict::CapacityExceeded => "the witness has no room for another cluster",
    }
}
