//! The support that a host holds for its view: asks sent, grants counted, and until when they make a quorum.
//!
//! A grant counts from the *sending* of its ask for one lease, on the holder's clock; it counts for the view it was asked
//! for, and for a larger one, never for another.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, QuorumThreshold, Seq, Time};

/// Asks whose answer can still count: a lease's worth at one ask each 10 ms, with a margin for the fast profile.
const MAX_ASKS: usize = 256;

/// The support that a host has from others.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ViewSupport {
    lease: Duration,
    asks: VecDeque<SentAsk>,
    grants: BTreeMap<Incarnation, Time>,
    witness_asks: VecDeque<SentAsk>,
    witness_until: Option<Time>,
    /// When the last grant that the witness ever gave expires or expired; decides whether this host is its incumbent.
    witness_last: Option<Time>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct SentAsk {
    seq: Seq,
    sent: Time,
}

/// The votes that a host has for a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tally {
    /// The voters whose grants run, in their order.
    pub(crate) votes: Vec<Incarnation>,
    /// Whether the witness's does.
    pub(crate) has_witness_vote: bool,
    /// n: how many are counted.
    pub(crate) electorate_size: usize,
    /// The quorum holds strictly before this instant; `None`: there is none.
    pub(crate) quorum_until: Option<Time>,
}

impl ViewSupport {
    pub(crate) fn new(lease: Duration) -> Self {
        Self {
            lease,
            asks: VecDeque::new(),
            grants: BTreeMap::new(),
            witness_asks: VecDeque::new(),
            witness_until: None,
            witness_last: None,
        }
    }

    /// A heartbeat left as an ask; `sent` was read before it was built.
    pub(crate) fn note_request_sent(&mut self, seq: Seq, sent: Time) {
        Self::remember(&mut self.asks, seq, sent);
    }

    /// An ask left for the witness.
    pub(crate) fn note_witness_request(&mut self, seq: Seq, sent: Time) {
        Self::remember(&mut self.witness_asks, seq, sent);
    }

    fn remember(asks: &mut VecDeque<SentAsk>, seq: Seq, sent: Time) {
        if asks.len() == MAX_ASKS {
            asks.pop_front();
        }
        asks.push_back(SentAsk { seq, sent });
    }

    /// PROTOCOL, "Grant rule": "h counts a grant until (send time of that seq) + Ls on its own clock." An unknown or void seq
    /// counts for nothing, nor does a grant that comes when its time is over.
    pub(crate) fn note_grant(&mut self, voter: Incarnation, seq: Seq, now: Time) {
        let Some(mut expires) = Self::expiry(&self.asks, seq, self.lease).filter(|expires| now < *expires)
        else {
            return;
        };
        if mutant::is_active(Mutant::LeaseFromReceipt) {
            expires = now.after(self.lease);
        }
        let held = self.grants.entry(voter).or_insert(expires);
        *held = (*held).max(expires);
    }

    /// Whether this heartbeat of this host has left less than a lease ago.
    pub(crate) fn is_recent(&self, seq: Seq, now: Time) -> bool {
        Self::expiry(&self.asks, seq, self.lease).is_some_and(|expires| now < expires)
    }

    /// Counts a grant of the witness, by the same rule as that of a host.
    pub(crate) fn note_witness_grant(&mut self, seq: Seq) {
        let Some(expires) = Self::expiry(&self.witness_asks, seq, self.lease) else { return };
        self.witness_until = self.witness_until.max(Some(expires));
        self.witness_last = self.witness_last.max(Some(expires));
    }

    fn expiry(asks: &VecDeque<SentAsk>, seq: Seq, lease: Duration) -> Option<Time> {
        asks.iter().find(|ask| ask.seq == seq).map(|ask| ask.sent.after(lease))
    }

    /// PROTOCOL, "Grant rule": "When V changes to V': each grant held, and each ask still unanswered, whose view is a subset
    /// of V' is from now on one for V'; every other one is void for good, also if V returns later."
    /// Grants and unanswered requests are always for the present view, so `grows` (old view within the new) decides for all.
    pub(crate) fn note_view_change(&mut self, grows: bool) {
        if !grows && !mutant::is_active(Mutant::ViewsReturnWithGrants) {
            self.void_all();
        }
    }

    /// Voids all that is held and unanswered.
    pub(crate) fn void_all(&mut self) {
        self.asks.clear();
        self.grants.clear();
        self.witness_asks.clear();
        self.witness_until = None;
    }

    /// PROTOCOL, "Witness": incumbent is who holds a grant of the witness, or held one that expired less than 3*Ls ago.
    pub(crate) fn is_incumbent(&self, now: Time) -> bool {
        self.witness_last.is_some_and(|last| now < last.after(self.lease.times(3)))
    }

    /// The grants held, the witness's under `None`, each with the instant before which it counts.
    pub(crate) fn held_grants(&self) -> impl Iterator<Item = (Option<Incarnation>, Time)> {
        let hosts = self.grants.iter().map(|(voter, until)| (Some(*voter), *until));
        hosts.chain(self.witness_until.map(|until| (None, until)))
    }

    /// PROTOCOL, "Quorum": the votes that run, and whether they are enough.
    pub(crate) fn tally(
        &self,
        electorate: &BTreeSet<Incarnation>,
        needed: QuorumThreshold,
        now: Time,
    ) -> Tally {
        let running = self.grants.iter().filter(|(voter, until)| now < **until && electorate.contains(voter));
        let (votes, mut expiries): (Vec<Incarnation>, Vec<Time>) =
            running.map(|(voter, until)| (*voter, *until)).unzip();
        let counted = electorate.len();
        expiries.sort_unstable_by(|a, b| b.cmp(a));
        let witness_until = self.witness_until.filter(|until| now < *until);
        // The quorum lasts as long as the last-but-(k-1) of its k votes.
        let last_of = |votes: usize| expiries.get(votes.saturating_sub(1)).copied();
        let by_hosts = last_of(needed.without_witness);
        let with_witness = needed.with_witness.and_then(last_of).zip(witness_until);
        let by_witness = with_witness.map(|(hosts, witness)| hosts.min(witness));
        Tally {
            votes,
            has_witness_vote: witness_until.is_some(),
            electorate_size: counted,
            quorum_until: by_hosts.max(by_witness),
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
    fn a_quorum_is_more_than_half_or_half_with_the_witness() {
        // (counted, votes, witness, quorate)
        let table = [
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
        for (counted, votes, witness, quorate) in table {
            let electorate: BTreeSet<Incarnation> = (0..counted).map(host).collect();
            let mut support = support();
            support.note_request_sent(7, Time(100));
            support.note_witness_request(8, Time(100));
            (0..votes).for_each(|voter| support.note_grant(host(voter), 7, Time(200)));
            if witness {
                support.note_witness_grant(8);
            }
            assert_eq!(
                tally(&support, &electorate, Time(200)).quorum_until.is_some(),
                quorate,
                "{votes} of {counted}, witness {witness}"
            );
        }
    }

    #[test]
    fn a_grant_counts_from_the_sending_of_its_ask() {
        let electorate: BTreeSet<Incarnation> = [host(0)].into();
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_grant(host(0), 7, Time(200));
        assert_eq!(tally(&support, &electorate, Time(1099)).quorum_until, Some(Time(1100)));
        assert_eq!(tally(&support, &electorate, Time(1100)).quorum_until, None);
    }

    #[test]
    fn a_voter_outside_the_electorate_does_not_count() {
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_grant(host(1), 7, Time(200));
        assert_eq!(tally(&support, &[host(0)].into(), Time(200)).quorum_until, None);
    }

    /// Counterexample 3 of PROTOCOL: a view flapping A-B-A counts a replaced grant.
    #[test]
    fn ce03_a_view_that_returns_does_not_bring_back_its_grants() {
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
    fn a_growing_view_keeps_what_it_has() {
        let electorate: BTreeSet<Incarnation> = [host(0)].into();
        let mut support = support();
        support.note_request_sent(7, Time(100));
        support.note_view_change(true);
        support.note_grant(host(0), 7, Time(200));
        assert_eq!(tally(&support, &electorate, Time(200)).quorum_until, Some(Time(1100)));
    }

    #[test]
    fn an_incumbent_stays_one_for_three_leases() {
        let mut support = support();
        assert!(!support.is_incumbent(Time(0)));
        support.note_witness_request(1, Time(0));
        support.note_witness_grant(1);
        support.note_view_change(false);
        assert!(support.is_incumbent(Time(3999)) && !support.is_incumbent(Time(4000)));
    }
}
