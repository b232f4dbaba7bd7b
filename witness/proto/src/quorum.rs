//! Calculates how many votes make a quorum.
//!
//! The thresholds are chosen so that any two quorums share a voter or the witness, the tie-breaker on a third
//! machine. A voter never supports two conflicting groups, so at most one side of a split has a quorum.

use crate::mutant::{self, Mutant};

/// The number of host votes that a quorum needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumThreshold {
    /// The votes needed without the witness's vote.
    pub without_witness: usize,
    /// The votes needed together with the witness's vote, or `None` if that vote does not help.
    pub with_witness: Option<usize>,
}

impl QuorumThreshold {
    /// Returns the threshold for a cluster without sites: more than half of the voters, or exactly half and
    /// the witness.
    #[must_use]
    pub fn for_hosts(voters: usize) -> Self {
        let without_witness =
            if mutant::is_active(Mutant::AcceptHalfAsQuorum) { voters.div_ceil(2) } else { voters / 2 + 1 };
        let can_tie = voters > 0 && voters.is_multiple_of(2);
        let with_witness = if can_tie { Some(voters / 2) } else { None };
        Self { without_witness, with_witness }
    }

    /// Returns the threshold for a cluster whose voters are at two sites: more votes than the larger site
    /// has, or as many as the smaller site has and the witness.
    ///
    /// `unknown` counts the voters that are no longer in the configuration. They could be at either site, so
    /// they are added to both sites.
    #[must_use]
    pub fn for_sites([first_site, second_site]: [usize; 2], unknown: usize) -> Self {
        let one_if_active = |mutant| usize::from(mutant::is_active(mutant));
        let larger_site = first_site.max(second_site) + unknown;
        let smaller_site = first_site.min(second_site) + unknown;
        let all_voters = (first_site + second_site + unknown)
            .saturating_sub(one_if_active(Mutant::LowerLastSiteQuorumByOne));

        let more_than_larger_site = larger_site + 1 - one_if_active(Mutant::AcceptLargerSiteAloneAsQuorum);
        let with_witness =
            smaller_site.saturating_sub(one_if_active(Mutant::LowerSiteQuorumWithWitnessByOne));
        Self {
            // If one site has no voters left, the votes of the whole other site are enough.
            without_witness: more_than_larger_site.min(all_voters).max(1),
            with_witness: Some(with_witness.max(1)),
        }
    }

    /// Returns the threshold that satisfies both `self` and `other`.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        let without_witness = self.without_witness.max(other.without_witness);
        let with_witness = self.min_votes(true).max(other.min_votes(true));
        let witness_helps = with_witness < without_witness;
        Self { without_witness, with_witness: if witness_helps { Some(with_witness) } else { None } }
    }

    /// Returns the smallest number of host votes that makes a quorum.
    #[must_use]
    pub fn min_votes(self, has_witness_vote: bool) -> usize {
        match self.with_witness {
            Some(votes) if has_witness_vote => votes,
            Some(_) | None => self.without_witness,
        }
    }

    /// Whether `votes` host votes make a quorum with the witness, but not without it.
    #[must_use]
    pub fn is_witness_decisive(self, votes: usize) -> bool {
        self.with_witness.is_some_and(|minimum| (minimum..self.without_witness).contains(&votes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hosts can disagree about the list of voters (the electorate). Only voters that are on both lists
    /// can contribute to their quorums. The two thresholds must therefore add up to more than the number of
    /// those voters.
    #[test]
    fn two_quorums_share_a_vote_even_if_their_electorates_differ() {
        let electorates = || (0..=6).flat_map(|north| (0..=6).map(move |south| [north, south]));
        for (first_electorate, second_electorate) in electorates().flat_map(|first_electorate| {
            electorates().map(move |second_electorate| (first_electorate, second_electorate))
        }) {
            let shared_voters =
                first_electorate[0].min(second_electorate[0]) + first_electorate[1].min(second_electorate[1]);
            let (first, second) = (
                QuorumThreshold::for_sites(first_electorate, 0),
                QuorumThreshold::for_sites(second_electorate, 0),
            );
            assert!(
                first.without_witness + second.min_votes(true) > shared_voters,
                "{first_electorate:?} and {second_electorate:?}"
            );
        }
    }

    #[test]
    fn each_site_has_a_quorum_with_the_witness() {
        for (sites, unknown, without_witness, with_witness) in [
            ([1, 1], 0, 2, 1),
            ([2, 1], 0, 3, 1),
            ([2, 2], 0, 3, 2),
            ([2, 3], 0, 4, 2),
            ([3, 0], 0, 3, 1),
            ([0, 1], 0, 1, 1),
            ([2, 1], 1, 4, 2),
        ] {
            assert_eq!(
                QuorumThreshold::for_sites(sites, unknown),
                QuorumThreshold { without_witness, with_witness: Some(with_witness) }
            );
        }
    }
}
