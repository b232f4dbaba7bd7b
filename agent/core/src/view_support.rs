//! Counts the votes that this host has received, and computes how long they give it a quorum.
//!
//! The *view* is the group of members that this host can reach. Each heartbeat asks the other hosts to vote
//! for that view, and separate requests ask the *witness*, a tie-breaker on a third machine. A vote is also
//! called a *grant*.
//!
//! A vote is valid for one lease period, measured on this host's clock from the moment at which the request
//! was sent. The voter starts its own timer later, so the vote always expires here first. A vote stays valid
//! if the view grows, and becomes void after any other change of the view.
//!
//! The `Mutant` switches inject deliberate bugs, so that tests can show that the simulation detects them.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, QuorumThreshold, Seq, Time};

/// How many sent requests are remembered. This covers a whole lease at one request every 10 ms, with a margin.
const MAX_SENT_REQUESTS: usize = 256;

/// For how many lease periods after the witness's last vote has expired this host still counts as its recent
/// holder. See [`ViewSupport::is_incumbent`].
const INCUMBENCY_LEASES: u64 = 3;

/// The votes for this host's current view, and the requests that may still be answered with a vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ViewSupport {
    lease: Duration,
    /// The recent heartbeats, oldest first.
    #[serde(rename = "asks")]
    requests: VecDeque<SentRequest>,
    /// The expiry time of each host's latest vote.
    grants: BTreeMap<Incarnation, Time>,
    /// The recent requests to the witness, oldest first.
    #[serde(rename = "witness_asks")]
    witness_requests: VecDeque<SentRequest>,
    /// The expiry time of the witness's vote for the current view.
    #[serde(rename = "witness_until")]
    witness_vote_until: Option<Time>,
    /// The expiry time of the witness's latest vote for any view. See [`Self::is_incumbent`].
    #[serde(rename = "witness_last")]
    last_witness_vote_until: Option<Time>,
}

/// A request for a vote. The answer refers to it by its sequence number.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename = "SentAsk")]
struct SentRequest {
    seq: Seq,
    #[serde(rename = "sent")]
    sent_at: Time,
}

/// The result of counting the votes at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tally {
    /// The hosts whose votes are valid, ordered by id.
    pub(crate) votes: Vec<Incarnation>,
    /// Whether the witness's vote is valid.
    pub(crate) has_witness_vote: bool,
    /// The number of voting members.
    pub(crate) electorate_size: usize,
    /// The instant at which the quorum ends unless votes are renewed, or `None` if there is no quorum.
    pub(crate) quorum_until: Option<Time>,
}

impl ViewSupport {
    pub(crate) fn new(lease: Duration) -> Self {
        Self {
            lease,
            requests: VecDeque::new(),
            grants: BTreeMap::new(),
            witness_requests: VecDeque::new(),
            witness_vote_until: None,
            last_witness_vote_until: None,
        }
    }

    /// Records a heartbeat that asks for votes. The caller must read `sent_at` before it builds the
    /// heartbeat.
    pub(crate) fn note_request_sent(&mut self, seq: Seq, sent_at: Time) {
        Self::remember_request(&mut self.requests, seq, sent_at);
    }

    /// Records a request for the witness's vote.
    pub(crate) fn note_witness_request(&mut self, seq: Seq, sent_at: Time) {
        Self::remember_request(&mut self.witness_requests, seq, sent_at);
    }

    fn remember_request(requests: &mut VecDeque<SentRequest>, seq: Seq, sent_at: Time) {
        if requests.len() == MAX_SENT_REQUESTS {
            requests.pop_front();
        }
        requests.push_back(SentRequest { seq, sent_at });
    }

    /// Records a host's vote in answer to the heartbeat `seq`. The vote is ignored if that heartbeat is
    /// unknown, was sent for an earlier view that is now void, or is older than one lease.
    pub(crate) fn note_grant(&mut self, voter: Incarnation, seq: Seq, now: Time) {
        let Some(mut expires_at) = Self::vote_expiry(&self.requests, seq, self.lease) else { return };
        if now >= expires_at {
            return;
        }
        if mutant::is_active(Mutant::StartLeaseAtVoteReceipt) {
            expires_at = now.after(self.lease);
        }
        let latest_expiry = self.grants.entry(voter).or_insert(expires_at);
        *latest_expiry = (*latest_expiry).max(expires_at);
    }

    /// Whether this host sent the heartbeat `seq` less than one lease ago, and has not discarded its requests
    /// for votes since then.
    pub(crate) fn is_recent(&self, seq: Seq, now: Time) -> bool {
        Self::vote_expiry(&self.requests, seq, self.lease).is_some_and(|expires_at| now < expires_at)
    }

    /// Records the witness's vote in answer to the request `seq`.
    pub(crate) fn note_witness_grant(&mut self, seq: Seq) {
        let Some(expires_at) = Self::vote_expiry(&self.witness_requests, seq, self.lease) else { return };
        self.witness_vote_until = self.witness_vote_until.max(Some(expires_at));
        self.last_witness_vote_until = self.last_witness_vote_until.max(Some(expires_at));
    }

    fn vote_expiry(requests: &VecDeque<SentRequest>, seq: Seq, lease: Duration) -> Option<Time> {
        requests.iter().find(|request| request.seq == seq).map(|request| request.sent_at.after(lease))
    }

    /// Handles a change of the view. `has_grown` says whether the new view contains all hosts of the old one.
    ///
    /// If the view has grown, all votes and unanswered requests carry over. Otherwise they become void for
    /// good, even if the old view returns later, because the voters may have voted for another host in the
    /// meantime.
    pub(crate) fn note_view_change(&mut self, has_grown: bool) {
        if !has_grown && !mutant::is_active(Mutant::ReuseVotesWhenViewReverts) {
            self.discard_all();
        }
    }

    /// Discards all votes and unanswered requests.
    pub(crate) fn discard_all(&mut self) {
        self.requests.clear();
        self.grants.clear();
        self.witness_requests.clear();
        self.witness_vote_until = None;
    }

    /// Whether this host is the *incumbent*, which means that it holds the witness's vote or has held it
    /// recently. A witness that has just restarted answers the incumbent first. Otherwise the restart could
    /// move the quorum to the other side of a network partition.
    pub(crate) fn is_incumbent(&self, now: Time) -> bool {
        self.last_witness_vote_until
            .is_some_and(|until| now < until.after(self.lease.times(INCUMBENCY_LEASES)))
    }

    /// Returns the voter and expiry time of each stored vote. The voter `None` is the witness.
    pub(crate) fn held_grants(&self) -> impl Iterator<Item = (Option<Incarnation>, Time)> {
        let hosts = self.grants.iter().map(|(voter, until)| (Some(*voter), *until));
        hosts.chain(self.witness_vote_until.map(|until| (None, until)))
    }

    /// Counts the valid votes of the voting members in `electorate`, and compares them with `needed`.
    pub(crate) fn tally(
        &self,
        electorate: &BTreeSet<Incarnation>,
        needed: QuorumThreshold,
        now: Time,
    ) -> Tally {
        let (votes, mut expiries): (Vec<Incarnation>, Vec<Time>) = self
            .grants
            .iter()
            .filter(|(voter, until)| now < **until && electorate.contains(voter))
            .map(|(voter, until)| (*voter, *until))
            .unzip();
        expiries.sort_unstable_by(|a, b| b.cmp(a));
        let witness_vote_until = self.witness_vote_until.filter(|until| now < *until);

        // The expiry times are sorted latest first, so at least `count` votes remain valid until the time in
        // the `count`th entry.
        let has_votes_until = |count: usize| expiries.get(count.saturating_sub(1)).copied();
        let until_without_witness = has_votes_until(needed.without_witness);
        let until_with_witness = match (needed.with_witness.and_then(has_votes_until), witness_vote_until) {
            (Some(hosts_until), Some(witness_until)) => Some(hosts_until.min(witness_until)),
            _ => None,
        };
        Tally {
            votes,
            has_witness_vote: witness_vote_until.is_some(),
            electorate_size: electorate.len(),
            quorum_until: until_without_witness.max(until_with_witness),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_proto::HostId;

    fn host(id: u8) -> Incarnation {
        Incarnation::new(HostId::new(id).unwrap(), [id; 8])
    }

    fn support() -> ViewSupport {
        ViewSupport::new(Duration::ms(1000))
    }

    fn tally(support: &ViewSupport, electorate: &BTreeSet<Incarnation>, now: Time) -> Tally {
        support.tally(electorate, QuorumThreshold::for_hosts(electorate.len()), now)
    }

    #[test]
    fn quorum_needs_a_majority_or_half_of_the_votes_and_the_witness() {
        // The columns are: electorate size, votes from hosts, vote from the witness, expected quorum.
        let cases = [
            (1, 1, false, true),
            (2, 1, false, false),
            (2, 1, true, true),
            (2, 2, false, true),
            (3, 1, true, false),
            (3, 2, false, true),
            (4, 2, false, false),
            (4, 2, true, true),
            (4, 1, true, false),
            (5, 3, false, true),
        ];
        for (electorate_size, votes, has_witness_vote, expects_quorum) in cases {
            let electorate: BTreeSet<Incarnation> = (0..electorate_size).map(host).collect();
            let mut support = support();
            support.note_request_sent(7, Time(100));
            support.note_witness_request(8, Time(100));
            for voter in 0..votes {
                support.note_grant(host(voter), 7, Time(200));
            }
            if has_witness_vote {
                support.note_witness_grant(8);
            }
            assert_eq!(
                tally(&support, &electorate, Time(200)).quorum_until.is_some(),
                expects_quorum,
                "{votes} of {electorate_size}, witness {has_witness_vote}"
            );
        }
    }

    #[test]
    fn vote_expires_one_lease_after_the_request_was_sent() {
        let electorate: BTreeSet<Incarnation> = [host(0)].into();
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_grant(host(0), 7, Time(200));
        assert_eq!(tally(&support, &electorate, Time(1099)).quorum_until, Some(Time(1100)));
        assert_eq!(tally(&support, &electorate, Time(1100)).quorum_until, None);
    }

    #[test]
    fn vote_from_outside_the_electorate_is_ignored() {
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_grant(host(1), 7, Time(200));
        assert_eq!(tally(&support, &[host(0)].into(), Time(200)).quorum_until, None);
    }

    /// Covers counterexample 3 in `witness/proto/COUNTEREXAMPLES.md`: the view changes and changes back, and an old
    /// vote is counted although the voter has since voted for another host.
    #[test]
    fn ce03_votes_stay_void_when_an_earlier_view_returns() {
        let electorate: BTreeSet<Incarnation> = [host(0)].into();
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_grant(host(0), 7, Time(200));
        support.note_request_sent(8, Time(150));
        support.note_view_change(false);
        support.note_view_change(false);
        support.note_grant(host(0), 7, Time(200));
        support.note_grant(host(0), 8, Time(200));
        assert_eq!(tally(&support, &electorate, Time(200)).quorum_until, None);
    }

    #[test]
    fn requests_stay_valid_when_the_view_grows() {
        let electorate: BTreeSet<Incarnation> = [host(0)].into();
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_view_change(true);
        support.note_grant(host(0), 7, Time(200));
        assert_eq!(tally(&support, &electorate, Time(200)).quorum_until, Some(Time(1100)));
    }

    #[test]
    fn host_remains_incumbent_for_three_leases_after_the_witness_vote_expires() {
        let mut support = support();
        assert!(!support.is_incumbent(Time(0)));
        support.note_witness_request(1, Time(0));
        support.note_witness_grant(1);
        support.note_view_change(false);
        assert!(support.is_incumbent(Time(3999)) && !support.is_incumbent(Time(4000)));
    }
}
