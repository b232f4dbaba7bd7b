//! Chooses this host's *view*: the group of cluster members with which it tries to form a quorum.
//!
//! Two hosts are *linked* if each receives the other's heartbeats. All hosts in a view must be linked with
//! each other, so a view is a clique in the graph of links. The choice affects only availability, because the
//! voting rules are safe with any view.
//!
//! Sets of hosts are represented as bitmasks, in which bit `n` stands for the host with id `n`.

use std::cmp::Reverse;

use palisade_proto::{Incarnation, MAX_HOSTS};

/// A host that is eligible for the view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ViewCandidate {
    /// The host's current incarnation, which identifies it until it reboots or leaves the cluster.
    pub(crate) incarnation: Incarnation,
    /// A penalty for poor health. A healthy host has weight 0.
    pub(crate) health_weight: u32,
    /// The hosts with which this host is linked.
    pub(crate) link_mask: u32,
}

/// Returns the best clique that contains `me`, ordered by host id.
///
/// The largest clique wins. Ties are broken by the lowest total health weight, and then by the lowest host
/// ids. `candidates` must include `me`, and must have at most one entry for each host.
pub(crate) fn best_clique(me: Incarnation, candidates: &[ViewCandidate]) -> Vec<Incarnation> {
    let mut search = CliqueSearch { candidates_by_id: [None; MAX_HOSTS], best: None };
    for candidate in candidates {
        if let Some(slot) = search.candidates_by_id.get_mut(candidate.incarnation.host.index()) {
            // Ignore a link from a host to itself, which the search cannot handle.
            let link_mask = candidate.link_mask & !host_bit(candidate.incarnation);
            *slot = Some(ViewCandidate { link_mask, ..*candidate });
        }
    }

    let own_bit = host_bit(me);
    let all_candidates = candidates.iter().fold(0, |mask, candidate| mask | host_bit(candidate.incarnation));
    let neighbours = search.links_of(own_bit.trailing_zeros()) & all_candidates & !own_bit;
    search.extend(own_bit, neighbours, 0);

    let members = search.best.map_or(own_bit, |best| best.members);
    search.candidates_in(members).map(|member| member.incarnation).collect()
}

struct CliqueSearch {
    candidates_by_id: [Option<ViewCandidate>; MAX_HOSTS],
    best: Option<Clique>,
}

#[derive(Clone, Copy)]
struct Clique {
    members: u32,
    health_weight: u32,
}

impl Clique {
    /// Returns a key that is greater for a better clique. Reversing the bits gives the lowest host id the
    /// most significant position.
    fn rank(self) -> (u32, Reverse<u32>, u32) {
        (self.members.count_ones(), Reverse(self.health_weight), self.members.reverse_bits())
    }
}

impl CliqueSearch {
    fn candidate(&self, host_id: u32) -> Option<ViewCandidate> {
        self.candidates_by_id.get(host_id as usize).copied().flatten()
    }

    fn candidates_in(&self, hosts: u32) -> impl Iterator<Item = ViewCandidate> {
        set_bit_positions(hosts).filter_map(|host_id| self.candidate(host_id))
    }

    fn links_of(&self, host_id: u32) -> u32 {
        self.candidate(host_id).map_or(0, |candidate| candidate.link_mask)
    }

    /// Visits every maximal clique that consists of `members` and some of `candidates`, using the
    /// Bron-Kerbosch algorithm with pivoting. `excluded` holds the hosts that earlier branches have covered.
    ///
    /// With 32 hosts, the worst case is 3^(31/3) maximal cliques, but a real network has only two or three.
    fn extend(&mut self, members: u32, mut candidates: u32, mut excluded: u32) {
        if candidates == 0 {
            if excluded == 0 {
                self.keep_if_best(members);
            }
            return;
        }
        let pivot = set_bit_positions(candidates | excluded)
            .max_by_key(|host_id| (self.links_of(*host_id) & candidates).count_ones());
        let pivot_neighbours = pivot.map_or(0, |host_id| self.links_of(host_id));
        for host_id in set_bit_positions(candidates & !pivot_neighbours) {
            let bit = 1 << host_id;
            let links = self.links_of(host_id);
            self.extend(members | bit, candidates & links, excluded & links);
            candidates &= !bit;
            excluded |= bit;
        }
    }

    fn keep_if_best(&mut self, members: u32) {
        let health_weight = self.candidates_in(members).map(|member| member.health_weight).sum();
        let clique = Clique { members, health_weight };
        if self.best.is_none_or(|best| clique.rank() > best.rank()) {
            self.best = Some(clique);
        }
    }
}

fn host_bit(incarnation: Incarnation) -> u32 {
    1 << incarnation.host.number()
}

/// Returns the positions of the set bits in `mask`, in ascending order.
pub(crate) fn set_bit_positions(mut mask: u32) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        if mask == 0 {
            return None;
        }
        let lowest = mask.trailing_zeros();
        mask &= mask - 1;
        Some(lowest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_proto::HostId;
    use proptest::prelude::*;

    fn host(id: u8) -> Incarnation {
        Incarnation::new(HostId::new(id).unwrap(), [id; 8])
    }

    /// Returns the host ids in the view of `me`. `health_weights` has one entry for each host.
    fn view_of(me: u8, links: &[(u8, u8)], health_weights: &[u32]) -> Vec<u8> {
        let mut candidates = Vec::new();
        for (id, &health_weight) in (0..).zip(health_weights) {
            let mut link_mask = 0;
            for &(a, b) in links {
                if a == id {
                    link_mask |= 1 << b;
                } else if b == id {
                    link_mask |= 1 << a;
                }
            }
            candidates.push(ViewCandidate { incarnation: host(id), health_weight, link_mask });
        }
        best_clique(host(me), &candidates).into_iter().map(|member| member.host.number()).collect()
    }

    #[test]
    fn link_from_a_host_to_itself_is_ignored() {
        assert_eq!(view_of(0, &[(0, 1), (1, 1), (0, 0)], &[0, 0]), [0, 1]);
    }

    #[test]
    fn cliques_are_ranked_by_size_then_health_then_host_id() {
        assert_eq!(view_of(0, &[], &[0, 0]), [0], "a host without links is alone in its view");
        assert_eq!(
            view_of(0, &[(0, 1), (1, 2), (0, 2)], &[0, 0, 0]),
            [0, 1, 2],
            "fully connected hosts are all in the view"
        );
        assert_eq!(
            view_of(1, &[(0, 1), (1, 2)], &[0, 0, 0]),
            [0, 1],
            "in a chain, the end with the lower host id wins"
        );
        assert_eq!(view_of(1, &[(0, 1), (1, 2)], &[1, 0, 0]), [1, 2], "in a chain, the healthier end wins");
        assert_eq!(
            view_of(3, &[(0, 3), (1, 2), (1, 3), (2, 3)], &[0, 9, 9, 0]),
            [1, 2, 3],
            "size takes precedence over health"
        );
    }

    proptest! {
        #[test]
        fn search_agrees_with_brute_force(
            edges in proptest::collection::vec((0u8..6, 0u8..6), 0..20),
            health in proptest::collection::vec(0u32..3, 6),
        ) {
            let edges: Vec<(u8, u8)> = edges.into_iter().filter(|(a, b)| a != b).collect();
            let is_linked = |a: u8, b: u8| edges.contains(&(a, b)) || edges.contains(&(b, a));
            let found = view_of(0, &edges, &health);
            let score = |members: &[u8]| {
                let mask = members.iter().fold(0u32, |mask, id| mask | 1 << id);
                let health_weight: u32 = members.iter().map(|id| health[usize::from(*id)]).sum();
                (members.len(), u32::MAX - health_weight, mask.reverse_bits())
            };
            let best = (0u32..64)
                .filter(|mask| mask & 1 != 0)
                .map(|mask| set_bit_positions(mask).map(|id| u8::try_from(id).unwrap()).collect::<Vec<u8>>())
                .filter(|members| members.iter().all(|a| members.iter().all(|b| a == b || is_linked(*a, *b))))
                .max_by_key(|members| score(members))
                .unwrap();
            prop_assert_eq!(found, best);
        }
    }
}
