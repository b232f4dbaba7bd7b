//! The witness: when this host asks for its vote, and what an answer says.

use palisade_proto::message::{IncarnationSet, MemberPresence, WitnessVerdict};
use palisade_proto::mutant::Mutant;
use palisade_proto::{
    Duration, Incarnation, Seq, Time, WitnessAnswer, WitnessRequest, WitnessRequestKind, mutant,
};

use crate::action::EngineAction;
use crate::engine::Engine;
use crate::record;

/// PROTOCOL, "Witness": "Every quorate host sends a beacon each 5 s."
const BEACON_INTERVAL: Duration = Duration::secs(5);
/// Asks to the witness whose answer is still looked for.
const MAX_PENDING_ASKS: usize = 256;

impl Engine {
    /// An authentic answer of the witness arrived.
    pub fn handle_witness_answer(&mut self, answer: &WitnessAnswer, now: Time) {
        self.begin_input(now);
        if answer.requester == self.me && !self.has_exited {
            self.take_answer(answer);
        }
        self.run_state_machines();
    }

    fn take_answer(&mut self, answer: &WitnessAnswer) {
        // Only an answer to an ask of this process says that the witness is there now.
        let Some(asked) = self.witness.pending_requests.remove(&answer.request_seq) else { return };
        self.witness.last_answer_at = self.witness.last_answer_at.max(Some(asked));
        if let WitnessVerdict::NotExcludedForMs(ms) = answer.verdict {
            return self.fences.note_witness_votes(answer.request_seq, self.now, Duration(ms.into()));
        }
        self.witness.is_rejecting =
            matches!(answer.verdict, WitnessVerdict::TimingMismatch | WitnessVerdict::CapacityExceeded);
        let awaited = self.witness.unanswered_since.take();
        if awaited.is_some_and(|since| self.now >= since.after(self.timing().suspect_after)) {
            self.note_witness_returned();
        }
        let refused = self
            .witness
            .refused_since
            .filter(|since| self.quorum.lost_since.is_some_and(|lost| *since >= lost));
        self.witness.refused_since =
            (answer.verdict == WitnessVerdict::ConflictingView).then(|| refused.unwrap_or(self.now));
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
            let verdict = verdict_in_words(answer.verdict).to_owned();
            self.record(record::Witness { verdict });
        }
    }

    pub(in crate::engine) fn ask_witness(&mut self) {
        if self.cluster.witness.is_none()
            || self.heartbeat_sender.last_sent_at().is_none()
            || self.is_incarnation_ending()
        {
            return;
        }
        if self.now >= self.witness.next_request_at {
            self.ask_for_support();
        } else {
            self.wake_at(self.witness.next_request_at);
        }
        if self.is_quorate(self.now) && self.now >= self.witness.next_beacon_at {
            self.witness.next_beacon_at = self.now.after(BEACON_INTERVAL);
            self.ask(WitnessRequestKind::Beacon, IncarnationSet::new());
        }
    }

    /// As often as a heartbeat goes, but at once when the view has changed or the hesitation is over.
    fn ask_for_support(&mut self) {
        if self.is_admitted() && self.may_ask_witness() {
            if self.wants_witness_votes() {
                self.ask(WitnessRequestKind::VoteHistoryQuery, IncarnationSet::new());
            }
            let view = self.quorum.view.iter().copied().collect();
            let kind =
                WitnessRequestKind::QuorumVote { is_incumbent: self.view_support.is_incumbent(self.now) };
            let seq = self.ask(kind, view);
            self.view_support.note_witness_request(seq, self.now);
        } else if let Some(present) = self.cold_start.next_consent_request().cloned() {
            let seq = self.ask(WitnessRequestKind::ColdStartConsent, present.into_iter().collect());
            let until = self.now.after(self.timing().lease);
            self.cold_start.note_consent_request(seq, until);
        } else {
            return;
        }
        self.witness.next_request_at = self.now.after(self.timing().heartbeat_interval);
        self.wake_at(self.witness.next_request_at);
    }

    pub(in crate::engine) fn ask(&mut self, kind: WitnessRequestKind, view: IncarnationSet) -> Seq {
        let seq = self.allocate_seq();
        while self.witness.pending_requests.len() >= MAX_PENDING_ASKS {
            self.witness.pending_requests.pop_first();
        }
        self.witness.pending_requests.insert(seq, self.now);
        self.witness.unanswered_since.get_or_insert(self.now);
        let (lease, drift) = (self.timing().lease, self.timing().clock_drift);
        self.actions.push_back(EngineAction::AskWitness(Box::new(WitnessRequest {
            from: self.me,
            seq,
            kind,
            view,
            lease,
            drift,
        })));
        seq
    }

    /// PROTOCOL, "Witness": the group that ranks lower waits before it first asks for a view, unless all others have announced a restart.
    fn may_ask_witness(&mut self) -> bool {
        // The only member needs no vote. It holds the witness's vote so that a host which was wrongly confirmed off cannot get it.
        if self.electorate.living_voters().all(|who| who == self.me)
            && !mutant::is_active(Mutant::SurvivorLeavesVote)
        {
            return true;
        }
        let can_vote = self.quorum.view.iter().filter(|who| self.can_vote(**who)).count();
        if !self.quorum_threshold().is_witness_decisive(can_vote) {
            return false;
        }
        let others: Vec<Incarnation> =
            self.electorate.living_voters().filter(|who| !self.quorum.view.contains(who)).collect();
        let away = |who: &Incarnation| self.peers.get(who.host).is_some_and(|peer| peer.away_since.is_some());
        if others.iter().all(away) {
            return true;
        }
        if self.may_be_losing_a_site() {
            return false;
        }
        if self.ranks_above(&self.quorum.view.iter().copied().collect::<Vec<_>>(), &others) {
            return true;
        }
        let from =
            self.quorum.view_since.after(self.timing().witness_request_delay(!self.cluster.sites.is_empty()));
        if self.now < from {
            self.wake_at(from);
            return false;
        }
        true
    }

    /// PROTOCOL, "Sites", rule 2: the hosts of a lost site fall silent one by one. So a view with hosts of the other site may be about to
    /// change again, until each of them has been heard in this view.
    fn may_be_losing_a_site(&self) -> bool {
        let mut far =
            self.quorum.view.iter().filter(|who| self.cluster.are_at_different_sites(self.me.host, who.host));
        far.any(|who| {
            self.last_accepted(who.host).is_none_or(|last| last.received_at < self.quorum.view_since)
        }) && !mutant::is_active(Mutant::SiteSpanAsksAtOnce)
    }

    fn can_vote(&self, who: Incarnation) -> bool {
        if who == self.me {
            !self.voter.is_silent(self.now) || mutant::is_active(Mutant::SilentCountAsVoters)
        } else {
            self.heartbeat_of(who).is_some_and(|heartbeat| {
                heartbeat.presence == MemberPresence::Admitted
                    && (!heartbeat.in_silent_period || mutant::is_active(Mutant::SilentCountAsVoters))
            })
        }
    }
}

/// The verdict of the witness in words.
pub(super) fn verdict_in_words(verdict: WitnessVerdict) -> &'static str {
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
