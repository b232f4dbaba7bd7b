//! How many votes are a quorum (PROTOCOL, "Quorum" and "Sites").

use crate::mutant::{self, Mutant};

/// How many votes of hosts are a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumThreshold {
    /// Without the witness.
    pub without_witness: usize,
    /// Together with the vote of the witness. `None`: its vote does not help.
    pub with_witness: Option<usize>,
}

impl QuorumThreshold {
    /// Without sites: more than half of the voters, or exactly half and the witness.
    #[must_use]
    pub fn for_hosts(voters: usize) -> Self {
        let alone = if mutant::is_active(Mutant::HalfIsQuorum) { voters.div_ceil(2) } else { voters / 2 + 1 };
        Self {
            without_witness: alone,
            with_witness: (voters > 0 && voters.is_multiple_of(2)).then_some(voters / 2),
        }
    }

    /// With two sites: more votes than the larger site has, or as many as the smaller site has and the witness. `unknown` voters are no
    /// longer in the configuration, and count for whichever site asks for more votes.
    #[must_use]
    pub fn for_sites([one, other]: [usize; 2], unknown: usize) -> Self {
        let less = |mutant| usize::from(mutant::is_active(mutant));
        let (larger, smaller) = (one.max(other) + unknown, one.min(other) + unknown);
        let all = (one + other + unknown).saturating_sub(less(Mutant::SiteAllButOne));
        let alone = (larger + 1 - less(Mutant::SiteLargerAlone)).min(all).max(1);
        Self {
            without_witness: alone,
            with_witness: Some(smaller.saturating_sub(less(Mutant::SiteSmallerButOne)).max(1)),
        }
    }

    /// The votes that are a quorum in both ways of counting.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        let (alone, with_witness) = (
            self.without_witness.max(other.without_witness),
            self.min_votes(true).max(other.min_votes(true)),
        );
        Self { without_witness: alone, with_witness: Some(with_witness).filter(|votes| *votes < alone) }
    }

    /// The fewest votes that are enough.
    #[must_use]
    pub fn min_votes(self, witness_answers: bool) -> usize {
        self.with_witness.filter(|_| witness_answers).unwrap_or(self.without_witness)
    }

    /// Whether so many votes are a quorum with the witness, and only with it.
    #[must_use]
    pub fn is_witness_decisive(self, votes: usize) -> bool {
        self.with_witness.is_some_and(|least| (least..self.without_witness).contains(&votes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// S2: each of two electorates contains the voters of both quorums, so these voters are among those that both electorates have.
    #[test]
    fn two_quorums_share_a_vote_also_if_their_electorates_differ() {
        let electorates = || (0..=6).flat_map(|north| (0..=6).map(move |south| [north, south]));
        for (one, other) in electorates().flat_map(|one| electorates().map(move |other| (one, other))) {
            let shared = one[0].min(other[0]) + one[1].min(other[1]);
            let (first, second) = (QuorumThreshold::for_sites(one, 0), QuorumThreshold::for_sites(other, 0));
            assert!(first.without_witness + second.min_votes(true) > shared, "{one:?} and {other:?}");
        }
    }

    #[test]
    fn each_site_has_a_quorum_with_the_witness() {
        for (sites, unknown, alone, with_witness) in [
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
                QuorumThreshold { without_witness: alone, with_witness: Some(with_witness) }
            );
        }
    }
}
