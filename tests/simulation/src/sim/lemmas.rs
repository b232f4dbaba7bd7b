//! Checks the lemmas about single votes on which the proof of the protocol rests
//! (`witness/proto/PROTOCOL.md`).
//!
//! Invariant I1 forbids two conflicting quorums. A bug rarely gets that far in a random history, but it
//! misplaces a single vote much more often, so these checks find bugs sooner.
//!
//! A member's *electorate* is the set of hosts whose votes it counts, and its *view* is the subset that it is
//! currently in contact with. Each vote is backed by a *lease*: the voter's promise not to support a
//! conflicting view for a while.

use std::collections::BTreeSet;

use palisade_core::Engine;
use palisade_proto::{Incarnation, Time};

use super::HOST_NAMES;
use super::world::{SimWorld, format_incarnation, format_incarnations};

/// The votes, view and electorate of a member after its last input.
#[derive(Default)]
pub(super) struct CountedVotes {
    votes: Vec<Vote>,
    view: BTreeSet<Incarnation>,
    /// The electorate.
    voters: BTreeSet<Incarnation>,
}

/// A vote that a host counts.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Vote {
    /// The voter, or `None` for the witness.
    voter: Option<Incarnation>,
    /// The expiry time, on the clock of the host that counts the vote.
    until: Time,
}

impl SimWorld {
    /// Checks the votes that `host` counts, after each of its inputs.
    pub(super) fn check_votes(&mut self, host: usize) {
        let mut previous = std::mem::take(&mut self.truth.counted_votes[host]);
        let Some(engine) = self.admitted_engine(host) else { return };
        let now = self.machines[host].clock.time(self.now);
        let votes: Vec<Vote> = engine
            .votes()
            .filter(|(_, until)| now < *until)
            .map(|(voter, until)| Vote { voter, until })
            .collect();
        let same_view = *engine.view() == previous.view;
        let new_votes: Vec<Vote> =
            votes.iter().filter(|vote| !same_view || !previous.votes.contains(vote)).copied().collect();
        let same_voters = *engine.voters() == previous.voters;
        let failure = self.is_drift_within_bound().then(|| {
            self.find_vote_counted_twice(host, engine, &votes)
                .or_else(|| self.find_new_vote_outside_electorate(host, engine, &new_votes))
                .or_else(|| if same_voters { None } else { self.find_voter_removed_too_early(host, engine) })
                .or_else(|| self.find_unsafe_growth(host, engine, &previous.voters))
                .or_else(|| new_votes.iter().find_map(|vote| self.find_missing_lease(host, engine, *vote)))
        });
        if !same_view {
            previous.view = engine.view().clone();
        }
        if !same_voters {
            previous.voters = engine.voters().clone();
        }
        self.truth.all_past_voters.extend(&previous.voters);
        self.truth.counted_votes[host] = CountedVotes { votes, ..previous };
        if let Some(failure) = failure.flatten() {
            self.fail(failure);
        }
    }

    /// Checks the "Grant rule" of the protocol: no vote may count for two conflicting views at once.
    fn find_vote_counted_twice(&self, host: usize, own_engine: &Engine, votes: &[Vote]) -> Option<String> {
        for other in (0..self.machines.len()).filter(|other| *other != host) {
            let Some(other_engine) = self.admitted_engine(other) else { continue };
            if other_engine.view().contains(&own_engine.me())
                && own_engine.view().contains(&other_engine.me())
            {
                continue;
            }
            let voters_of_other: Vec<_> = self.unexpired_votes(other).map(|vote| vote.voter).collect();
            if let Some(vote) = votes.iter().find(|vote| voters_of_other.contains(&vote.voter)) {
                return Some(format!(
                    "Vote: {} counts the vote of {} for {}, and so does {} for {}",
                    HOST_NAMES[host],
                    format_voter(vote.voter),
                    format_incarnations(own_engine.view().iter().copied()),
                    HOST_NAMES[other],
                    format_incarnations(other_engine.view().iter().copied())
                ));
            }
        }
        None
    }

    /// Checks lemma S2 for newly counted votes: each voter must be in the electorate of every member.
    fn find_new_vote_outside_electorate(
        &self,
        host: usize,
        own_engine: &Engine,
        new_votes: &[Vote],
    ) -> Option<String> {
        for other in (0..self.machines.len()).filter(|other| *other != host) {
            let Some(other_engine) = self
                .admitted_engine(other)
                .filter(|other_engine| other_engine.cold_start_id() == own_engine.cold_start_id())
            else {
                continue;
            };
            let uncounted = new_votes
                .iter()
                .filter_map(|vote| vote.voter)
                .find(|voter| !other_engine.voters().contains(voter));
            if let Some(voter) = uncounted {
                return Some(describe_s2_violation(host, voter, other_engine));
            }
        }
        None
    }

    /// Checks lemma S2 for a changed electorate: it must contain every voter whose vote another member still
    /// counts.
    fn find_voter_removed_too_early(&self, host: usize, own_engine: &Engine) -> Option<String> {
        for counting_host in (0..self.machines.len()).filter(|other| *other != host) {
            if self
                .admitted_engine(counting_host)
                .is_none_or(|other_engine| other_engine.cold_start_id() != own_engine.cold_start_id())
            {
                continue;
            }
            let votes = self.unexpired_votes(counting_host).filter_map(|vote| vote.voter);
            if let Some(voter) = votes.into_iter().find(|voter| !own_engine.voters().contains(voter)) {
                return Some(describe_s2_violation(counting_host, voter, own_engine));
            }
        }
        None
    }

    /// Checks rule 1 of "Growing" in the protocol: the first host to add a new voter must have all existing
    /// voters in its view. Otherwise the larger electorate could turn a majority into a minority.
    fn find_unsafe_growth(
        &self,
        host: usize,
        own_engine: &Engine,
        previous_voters: &BTreeSet<Incarnation>,
    ) -> Option<String> {
        let newcomer = own_engine
            .voters()
            .difference(&self.truth.all_past_voters)
            .find(|incarnation| **incarnation != own_engine.me())?;
        let absent = previous_voters.iter().find(|incarnation| {
            own_engine.voters().contains(incarnation) && !own_engine.view().contains(incarnation)
        })?;
        Some(format!(
            "Growth: {} counts {} though {} is not in its view",
            HOST_NAMES[host],
            format_incarnation(*newcomer),
            format_incarnation(*absent)
        ))
    }

    /// Checks that `vote` is backed by a lease that lasts at least as long, and whose view is contained in
    /// the view of `host`.
    fn find_missing_lease(&self, host: usize, own_engine: &Engine, vote: Vote) -> Option<String> {
        let until = self.machines[host].clock.true_time_at(vote.until);
        let lease = match vote.voter {
            None => self.truth.witness_lease_of(own_engine.me()),
            Some(voter) => {
                let machine = &self.machines[voter.host.index()];
                let voter_engine = self
                    .admitted_engine(voter.host.index())
                    .filter(|voter_engine| voter_engine.me() == voter)?;
                // In these states the voter has forgotten its leases, but it grants no conflicting vote
                // either.
                if voter_engine.is_in_silent_period(machine.clock.time(self.now))
                    || voter_engine.is_leaving()
                    || voter_engine.dead_incarnations().any(|incarnation| incarnation == own_engine.me())
                {
                    return None;
                }
                let lease = voter_engine.granted_leases().find(|(holder, ..)| *holder == own_engine.me());
                lease.map(|(_, view, until)| (view, machine.clock.true_time_at(until)))
            }
        };
        let problem = match lease {
            None => "has no lease for it".to_owned(),
            Some((_, lease_end)) if lease_end < until => "is bound for a shorter time".to_owned(),
            Some((view, _)) if view.iter().any(|incarnation| !own_engine.view().contains(incarnation)) => {
                format!("is bound to {}", format_incarnations(view.iter().copied()))
            }
            Some(_) => return None,
        };
        Some(format!(
            "Lease: {} counts the vote of {} for {}, which {problem}",
            HOST_NAMES[host],
            format_voter(vote.voter),
            format_incarnations(own_engine.view().iter().copied())
        ))
    }

    fn unexpired_votes(&self, host: usize) -> impl Iterator<Item = &Vote> {
        let now = self.machines[host].clock.time(self.now);
        self.truth.counted_votes[host].votes.iter().filter(move |vote| now < vote.until)
    }

    fn admitted_engine(&self, host: usize) -> Option<&Engine> {
        self.machines[host].process.as_ref().map(|process| &process.engine).filter(|engine| engine.admitted())
    }
}

fn describe_s2_violation(counting_host: usize, voter: Incarnation, other_engine: &Engine) -> String {
    format!(
        "S2: {} counts the vote of {}, whom {} no longer counts",
        HOST_NAMES[counting_host],
        format_incarnation(voter),
        format_incarnation(other_engine.me())
    )
}

fn format_voter(voter: Option<Incarnation>) -> String {
    voter.map_or_else(|| "the witness".to_owned(), format_incarnation)
}
