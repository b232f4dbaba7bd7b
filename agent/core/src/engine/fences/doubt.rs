//! After a time without a quorum, another host may have ordered this one off (PROTOCOL, "Orders under way", rules 4 and 5).
//!
//! Decides: when that doubt begins and ends, and whether this host may power another one off meanwhile (I5).

use std::collections::BTreeSet;

use palisade_proto::message::Presence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, Incarnation, Time};

use crate::engine::Engine;
use crate::engine::workloads::echoes;

impl Engine {
    /// Whether this host has been without a quorum for so long that other hosts may have had one.
    pub(in crate::engine) fn is_in_gap(&self) -> bool {
        // A majority waits for a lease when it drops a host that is still heard. No order for all of it fits into that time.
        let (view, voters) = (self.quorum.view().len(), self.electorate.counted().len());
        let gap = self.timing().suspect.times(if view < voters && view * 2 > voters { 2 } else { 1 });
        self.is_admitted() && self.quorum.lost_since().is_some_and(|since| self.now >= since.after(gap))
    }

    /// The quorum is back. Until the other members have been heard, any of them may have ordered this host off.
    pub(in crate::engine) fn note_gap_end(&mut self) {
        self.note_gap();
        let known = &mut self.fences.offs;
        if !known.unheard.is_empty() && known.gap_end.is_none() {
            known.gap_end = Some((self.now, self.next_seq));
            self.dirty = true;
        }
    }

    /// A member that dies during the gap may have sent an order before.
    pub(in crate::engine) fn note_gap(&mut self) {
        if self.is_in_gap() && !self.replays_older_fences {
            self.begin_gap(self.quorum.lost_since().unwrap_or(self.now));
        }
    }

    /// From `since` on, other hosts may have had a quorum without this one.
    pub(in crate::engine) fn begin_gap(&mut self, since: Time) {
        if self.fences.offs.unheard.is_empty() {
            self.fences.offs.gap_start = Some((since, self.electorate.counted().clone()));
        }
        let others: BTreeSet<Incarnation> =
            self.electorate.counted().iter().copied().filter(|who| *who != self.me).collect();
        let has_left =
            |who: &Incarnation| self.heartbeat_of(*who).is_some_and(|said| said.presence == Presence::Left);
        let others: Vec<Incarnation> = others.into_iter().filter(|who| !has_left(who)).collect();
        self.fences.offs.unheard.extend(others);
        self.fences.offs.gap_end = None;
    }

    /// Whether an order to power this member off may be under way.
    pub(super) fn may_lose_power(&self, who: Incarnation) -> bool {
        let says_so = match who == self.me {
            true => !self.fences.offs.unheard.is_empty() && !mutant::on(Mutant::OffAfterGap),
            false => self.heartbeat_of(who).is_some_and(|said| said.offs.names(who.host)),
        };
        says_so || self.offs_under_way().names(who.host)
    }

    /// I5: whether a host of the view is sure to keep its power, so that this host may power another one off.
    pub(in crate::engine) fn one_stays_on(&self) -> bool {
        self.quorum.view().iter().any(|who| !self.may_lose_power(*who))
    }

    /// The doubt ends when each other member was heard, when the voters rule an order out, or when an order would have taken effect.
    pub(super) fn run_doubt(&mut self) {
        self.note_gap();
        let Some((ended, _)) = self.fences.offs.gap_end else { return };
        let is_over = self.now >= ended.after(self.power_timeout(self.me.host));
        if is_over || self.fences.offs.unheard.is_empty() || self.voters_rule_out_an_order() {
            let known = &mut self.fences.offs;
            known.unheard.clear();
            (known.gap_start, known.gap_end) = (None, None);
            self.dirty = true;
        }
    }

    /// Whether enough voters for a quorum have said that none of their votes has left this host out. Any other quorum needs one of them.
    fn voters_rule_out_an_order(&self) -> bool {
        let (Some((start, voters)), Some((_, seq))) = (&self.fences.offs.gap_start, self.fences.offs.gap_end)
        else {
            return false;
        };
        // Two quorums share a voter only if they are counted alike.
        let is_alike = voters == self.electorate.counted() && self.quorum.site_change().former().is_empty();
        if !is_alike && !mutant::on(Mutant::VotersOfAnotherElectorate) {
            return false;
        }
        // A device may take `power_timeout` to answer, and as long to act. A vote from before the gap counts for a lease.
        let (timing, longest) = (self.timing(), self.power_timeout(self.me.host).times(2));
        let covers = |heard: Time, voted: Duration| {
            let gap = heard.since(*start).min(longest);
            voted > timing.drift.stretch(Duration(gap.0.saturating_add(timing.voter_lease().0)))
                || mutant::on(Mutant::VotesUndated)
        };
        let hosts = self.heard().filter(|last| {
            let said = &last.heartbeat;
            self.electorate.is_living(said.from)
                && said.view.contains(self.me)
                && echoes(said, self.me, seq)
                && covers(last.at, Duration(said.offs.voted_ms.into()))
        });
        // This host votes only for views with itself.
        let (hosts, needed) = (hosts.count() + 1, self.needed());
        let witness =
            self.fences.witness_voted.is_some_and(|(ask, at, voted)| ask >= seq && covers(at, voted));
        hosts >= needed.least(witness) && !mutant::on(Mutant::VotersUnasked)
    }

    /// Whether the witness is to be asked for its votes: only they can end the wait before a fence.
    pub(in crate::engine) fn wants_witness_votes(&self) -> bool {
        self.fences.offs.gap_end.is_some() && self.quorum.has_witness() && !self.one_stays_on()
    }

    /// For the heartbeat.
    pub(super) fn told_votes_ms(&self) -> u32 {
        let others = || self.quorum.view().iter().filter(|who| **who != self.me);
        let left_out = others().map(|who| self.fences.votes.left_out_at(who.host)).max();
        let wanted = left_out.filter(|_| !self.one_stays_on());
        wanted.map_or(0, |at| u32::try_from(self.now.since(at).0).unwrap_or(u32::MAX))
    }
}
