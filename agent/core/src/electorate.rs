//! Tracks the voting members of the cluster, and which of them are dead or isolated.
//!
//! An *incarnation* is one membership of a host, which lasts until the host reboots or leaves the cluster.
//! The *electorate* is the set of incarnations whose votes count towards a quorum. A member is *isolated* if
//! fencing has cut it off from shared storage or the network. An isolated member may still be running, so it
//! keeps its vote.
//!
//! A member is removed from the electorate only after it has been proven dead. If silence were enough, both
//! sides of a network partition could shrink their electorates until each had a quorum.
//!
//! The `Mutant` switches inject deliberate bugs, so that tests can show that the simulation detects them.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::FenceProof;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time};

use crate::persisted::SavedDeath;

/// How many deaths are remembered for each host, not counting those of incarnations that are still voters.
const DEATHS_KEPT: usize = 4;

/// Identifies a version of the cluster configuration.
type ConfigDigest = [u8; 8];

/// The placeholder for a missing digest. Earlier releases did not save under which configuration a host was
/// isolated. This value matches no real configuration, so nothing is assumed about what such a host is
/// isolated from.
const UNKNOWN_CONFIG_DIGEST: ConfigDigest = [0; 8];

/// This host's knowledge of the voting, dead and isolated incarnations.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Electorate {
    #[serde(rename = "counted")]
    voters: BTreeSet<Incarnation>,
    /// The known deaths, in the order in which this host learned of them.
    dead: Vec<SavedDeath>,
    /// The isolated voters, each with the configuration under which it was isolated. That configuration
    /// determines which storage and networks the voter has lost.
    #[serde(rename = "cut")]
    isolated: BTreeMap<Incarnation, ConfigDigest>,
}

impl Electorate {
    /// Rebuilds the electorate from the state that the previous agent process saved.
    pub(crate) fn restore(
        voters: &[Incarnation],
        dead: &[SavedDeath],
        isolated: &[Incarnation],
        isolation_digests: &[(Incarnation, ConfigDigest)],
    ) -> Self {
        let digest_for = |incarnation: Incarnation| {
            let entry = isolation_digests.iter().find(|(saved, _)| *saved == incarnation);
            entry.map_or(UNKNOWN_CONFIG_DIGEST, |(_, digest)| *digest)
        };
        Self {
            voters: voters.iter().copied().collect(),
            dead: dead.to_vec(),
            isolated: isolated.iter().map(|&incarnation| (incarnation, digest_for(incarnation))).collect(),
        }
    }

    /// Returns all voters, including dead ones that have not been removed yet.
    pub(crate) fn voters(&self) -> &BTreeSet<Incarnation> {
        &self.voters
    }

    pub(crate) fn is_voter(&self, incarnation: Incarnation) -> bool {
        self.voters.contains(&incarnation)
    }

    /// Returns the voters that are not known to be dead.
    pub(crate) fn living_voters(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.voters.iter().copied().filter(|incarnation| !self.is_dead(*incarnation))
    }

    pub(crate) fn is_living_voter(&self, incarnation: Incarnation) -> bool {
        self.is_voter(incarnation) && !self.is_dead(incarnation)
    }

    /// Returns the incarnations of `host` that are voters.
    pub(crate) fn incarnations_of(&self, host: HostId) -> impl Iterator<Item = Incarnation> + '_ {
        self.voters.iter().copied().filter(move |incarnation| incarnation.host == host)
    }

    /// Returns the known deaths, in the order in which this host learned of them.
    pub(crate) fn deaths(&self) -> &[SavedDeath] {
        &self.dead
    }

    pub(crate) fn is_dead(&self, incarnation: Incarnation) -> bool {
        self.dead.iter().any(|death| {
            death.incarnation == incarnation
                || (mutant::is_active(Mutant::ApplyDeathToAllIncarnations)
                    && death.incarnation.host == incarnation.host)
        })
    }

    /// Whether another host may still be counting a vote from `voter`. A vote is valid for `voter_lease`, so
    /// it may still count for that long after the voter has died.
    pub(crate) fn may_vote_still_count(&self, voter: Incarnation, voter_lease: Duration, now: Time) -> bool {
        let death = self.dead.iter().find(|death| death.incarnation == voter);
        let has_died_recently = death.is_some_and(|death| {
            !mutant::is_active(Mutant::IgnoreRecentlyDeadVotersOnJoin)
                && now < death.learned_at.after(voter_lease)
        });
        !self.is_dead(voter) || has_died_recently
    }

    /// Records that an already known death was caused by fencing. Returns `true` if this is new information.
    pub(crate) fn mark_fenced(&mut self, victim: Incarnation) -> bool {
        let death = self.dead.iter_mut().find(|death| death.incarnation == victim && !death.was_fenced);
        let Some(death) = death else { return false };
        death.was_fenced = true;
        true
    }

    /// Returns the isolated voters.
    pub(crate) fn isolated(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.isolated.keys().copied()
    }

    /// Returns the isolated voters, each with the digest of the configuration under which it was isolated.
    pub(crate) fn isolated_with_digests(&self) -> Vec<(Incarnation, ConfigDigest)> {
        self.isolated.iter().map(|(incarnation, digest)| (*incarnation, *digest)).collect()
    }

    /// Whether `incarnation` is isolated, under any configuration. Isolation lasts until the incarnation
    /// ends.
    pub(crate) fn is_isolated(&self, incarnation: Incarnation) -> bool {
        self.isolated.contains_key(&incarnation)
    }

    /// Whether `incarnation` was isolated under the configuration with this digest. Only then does that
    /// configuration describe what the incarnation can no longer reach.
    pub(crate) fn is_isolated_under(&self, incarnation: Incarnation, digest: ConfigDigest) -> bool {
        self.isolated.get(&incarnation) == Some(&digest)
    }

    /// Marks the host that `proof` is about as isolated, unless `proof` shows that the host is dead. Returns
    /// `true` if this is new information.
    pub(crate) fn isolate(&mut self, proof: FenceProof, digest: ConfigDigest) -> bool {
        !proof.proves_death() && self.learn_isolation(proof.victim(), digest)
    }

    /// Marks a living voter as isolated, for example because a peer with the same configuration reports it.
    /// Returns `true` if this is new information.
    pub(crate) fn learn_isolation(&mut self, incarnation: Incarnation, digest: ConfigDigest) -> bool {
        self.is_living_voter(incarnation) && self.isolated.insert(incarnation, digest) != Some(digest)
    }

    /// Adds a voter. Returns `true` if it was not a voter before.
    pub(crate) fn add_voter(&mut self, incarnation: Incarnation) -> bool {
        self.voters.insert(incarnation)
    }

    /// Records the death of the incarnation that `proof` is about. Returns `true` if the death was not known
    /// before.
    ///
    /// The incarnation remains a voter until [`Self::remove_expired_dead`] removes it. Set `was_fenced` if
    /// fencing is known to have powered the host off, even if `proof` is based on other evidence.
    pub(crate) fn mark_dead(&mut self, proof: FenceProof, was_fenced: bool, now: Time) -> bool {
        let incarnation = proof.victim();
        if !proof.proves_death() || self.is_dead(incarnation) {
            return false;
        }
        self.dead.push(SavedDeath {
            incarnation,
            learned_at: now,
            was_fenced: was_fenced || proof.counts_against_budget(),
        });
        if mutant::is_active(Mutant::KeepOnlyLatestDeath) {
            self.forget_old_deaths();
        }
        true
    }

    /// Records a death that the member `reporter` has announced. A joining host adopts all deaths known to a
    /// member, including those of incarnations that are no longer voters.
    pub(crate) fn learn_death(
        &mut self,
        incarnation: Incarnation,
        was_fenced: bool,
        reporter: Incarnation,
        now: Time,
    ) {
        self.mark_dead(FenceProof::from_gossip(incarnation, reporter, was_fenced, now), was_fenced, now);
        self.forget_old_deaths();
    }

    /// Removes and returns the voters that have been known to be dead for at least `voter_lease`.
    ///
    /// Removing a voter earlier would be unsafe, because another host may still be counting a vote that the
    /// voter cast just before it died.
    pub(crate) fn remove_expired_dead(&mut self, voter_lease: Duration, now: Time) -> Vec<Incarnation> {
        let voter_lease =
            if mutant::is_active(Mutant::RemoveDeadVoterImmediately) { Duration(0) } else { voter_lease };
        let expired: Vec<Incarnation> = self
            .dead
            .iter()
            .filter(|death| {
                self.voters.contains(&death.incarnation) && now >= death.learned_at.after(voter_lease)
            })
            .map(|death| death.incarnation)
            .collect();
        for incarnation in &expired {
            self.voters.remove(incarnation);
            self.isolated.remove(incarnation);
        }
        if !expired.is_empty() {
            self.forget_old_deaths();
        }
        expired
    }

    /// Returns the time at which [`Self::remove_expired_dead`] can remove the next voter.
    pub(crate) fn next_removal_at(&self, voter_lease: Duration) -> Option<Time> {
        self.dead
            .iter()
            .filter(|death| self.voters.contains(&death.incarnation))
            .map(|death| death.learned_at.after(voter_lease))
            .min()
    }

    /// Bounds the list of deaths. The death of a voter is always kept, because the voter would otherwise
    /// count as alive again.
    fn forget_old_deaths(&mut self) {
        let limit = if mutant::is_active(Mutant::ForgetDeathsOfRemovedVoters) { 0 } else { DEATHS_KEPT };
        let mut retained = Vec::new();
        for (index, death) in self.dead.iter().enumerate() {
            let should_keep = if mutant::is_active(Mutant::KeepOnlyLatestDeath) {
                Some(death) == self.dead.last()
            } else {
                self.is_voter(death.incarnation)
                    || self.count_later_deaths(death.incarnation.host, index) < limit
            };
            if should_keep {
                retained.push(*death);
            }
        }
        self.dead = retained;
    }

    /// Counts the deaths of `host` after position `index`, except those of current voters.
    fn count_later_deaths(&self, host: HostId, index: usize) -> usize {
        let later_deaths = self.dead.iter().skip(index + 1);
        later_deaths
            .filter(|death| death.incarnation.host == host && !self.is_voter(death.incarnation))
            .count()
    }

    /// Removes a voter without a proof of death. This is unsafe, and exists only for the injected bug
    /// [`Mutant::RevokeAdmission`].
    pub(crate) fn remove_voter(&mut self, incarnation: Incarnation) {
        self.voters.remove(&incarnation);
    }

    /// Forgets all voters and isolations, so that this host can join a newly formed cluster. Recent deaths
    /// are kept.
    pub(crate) fn forget_voters_and_isolations(&mut self) {
        self.voters.clear();
        self.isolated.clear();
        self.forget_old_deaths();
    }

    /// Replaces the voters with the hosts that have just formed the cluster.
    pub(crate) fn set_founding_members(&mut self, members: BTreeSet<Incarnation>) {
        self.voters = members;
        self.isolated.clear();
        self.forget_old_deaths();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(host: u8, number: u8) -> Incarnation {
        Incarnation::new(HostId::new(host).unwrap(), [number; 8])
    }

    /// Covers counterexample 1 in `witness/proto/COUNTEREXAMPLES.md`: a dead voter is removed while another host
    /// still counts its vote.
    #[test]
    fn ce01_dead_voter_is_removed_only_after_its_votes_have_expired() {
        let mut electorate = Electorate::default();
        electorate.add_voter(incarnation(0, 1));
        electorate.add_voter(incarnation(1, 1));
        assert!(electorate.mark_dead(
            FenceProof::from_leave(incarnation(1, 1), Time(5000)),
            false,
            Time(5000)
        ));
        assert!(!electorate.is_living_voter(incarnation(1, 1)));
        assert!(electorate.remove_expired_dead(Duration::ms(1011), Time(6010)).is_empty());
        assert!(electorate.is_voter(incarnation(1, 1)));
        assert_eq!(electorate.remove_expired_dead(Duration::ms(1011), Time(6011)), [incarnation(1, 1)]);
        assert!(!electorate.is_voter(incarnation(1, 1)) && electorate.is_dead(incarnation(1, 1)));
    }

    /// Covers counterexample 17 in `witness/proto/COUNTEREXAMPLES.md`: a death is forgotten while the incarnation is
    /// still a voter.
    #[test]
    fn ce17_deaths_of_voters_are_kept_and_other_deaths_are_bounded() {
        let mut electorate = Electorate::default();
        for n in 1..=7 {
            electorate.add_voter(incarnation(1, n));
            electorate.mark_dead(
                FenceProof::from_leave(incarnation(1, n), Time(u64::from(n))),
                false,
                Time(u64::from(n)),
            );
        }
        electorate.remove_expired_dead(Duration::ms(10), Time(16));
        assert!(
            electorate.is_dead(incarnation(1, 7)),
            "a dead incarnation is remembered while it is still a voter"
        );
        assert_eq!(
            (1..=6).filter(|n| electorate.is_dead(incarnation(1, *n))).collect::<Vec<u8>>(),
            [3, 4, 5, 6]
        );
    }
}
