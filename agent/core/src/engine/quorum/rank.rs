//! Ranks the two sides of a network partition, so that the side that is better able to run the workloads gets
//! the quorum.
//!
//! The witness, an external tie-breaker, votes for the side that asks first. So the side that ranks lower
//! delays its request (`witness/proto/PROTOCOL.md`, "Witness" and "Sites", rule 4). Safety does not depend on
//! the ranking: if the two sides disagree about it, both ask at once or both wait, and the witness still
//! supports only one of them.

use std::cmp::Reverse;

use palisade_proto::Incarnation;
use palisade_proto::mutant::{self, Mutant};

use super::view::health_weight;
use crate::engine::Engine;
use palisade_config::Workload;

/// The rank of a group of hosts. The fields are compared in order, and the group with the lower value asks
/// the witness first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupRank {
    undrained_hosts_at_preferred_site: Reverse<usize>,
    /// Always zero in a cluster without sites.
    undrained_hosts_at_any_site: Reverse<usize>,
    /// The sum of the hosts' health weights. A healthy host has weight zero, and an unhealthy one has more.
    health_weight: u32,
    workload_count: Reverse<usize>,
    lowest_host_id: u8,
}

impl Engine {
    /// Whether `group` should ask the witness before `others` do.
    pub(in crate::engine) fn ranks_above(&self, group: &[Incarnation], others: &[Incarnation]) -> bool {
        // Count the workloads that only one of the two sides can run. If any of them is replicated, the wrong
        // choice could lose data, so the side with more such workloads ranks higher.
        let exclusive_to_group = self.workloads_only_runnable_in(group, others);
        let exclusive_to_others = self.workloads_only_runnable_in(others, group);
        let is_data_at_stake =
            exclusive_to_group.iter().chain(&exclusive_to_others).any(|workload| workload.is_replicated());
        if is_data_at_stake
            && exclusive_to_group.len() != exclusive_to_others.len()
            && !mutant::is_active(Mutant::IgnoreReplicasInSiteRanking)
        {
            return exclusive_to_group.len() > exclusive_to_others.len();
        }

        self.group_rank(group) < self.group_rank(others)
    }

    /// Returns the workloads that should run, and that would stop or lose writes if `others` got the quorum
    /// instead of `group`.
    fn workloads_only_runnable_in(&self, group: &[Incarnation], others: &[Incarnation]) -> Vec<&Workload> {
        let can_run_in = |workload: &Workload, members: &[Incarnation]| {
            members.iter().any(|member| {
                workload.hosts.contains(&member.host)
                    && self.pinned_home_site(workload, member.host).is_none()
                    && (!workload.is_replicated() || self.reports_replica_in_sync(*member, workload.id))
            })
        };
        self.cluster
            .workloads
            .iter()
            .filter(|workload| !self.workloads.desired_state().stopped.contains(workload.id))
            .filter(|workload| can_run_in(workload, group) && !can_run_in(workload, others))
            .collect()
    }

    fn group_rank(&self, group: &[Incarnation]) -> GroupRank {
        let mut at_preferred_site = 0;
        let mut at_any_site = 0;
        let mut total_health_weight = 0;
        let mut workload_count = 0;
        let mut lowest_host_id = u8::MAX;
        for member in group {
            // Drained hosts do not count, so that a site that an operator has evacuated does not win the
            // workloads back.
            if let Some(site) = self.cluster.site_of(member.host)
                && !self.is_drained(member.host)
            {
                at_any_site += 1;
                if site.is_preferred && !mutant::is_active(Mutant::IgnorePreferredSite) {
                    at_preferred_site += 1;
                }
            }

            if *member == self.me {
                total_health_weight += health_weight(self.own_health());
                workload_count += self.busy_workloads().len();
            } else if let Some(heartbeat) = self.heartbeat_of(*member) {
                total_health_weight += health_weight(heartbeat.health);
                workload_count += heartbeat.busy_workloads.len();
            }
            lowest_host_id = lowest_host_id.min(member.host.number());
        }

        GroupRank {
            undrained_hosts_at_preferred_site: Reverse(at_preferred_site),
            undrained_hosts_at_any_site: Reverse(at_any_site),
            health_weight: total_health_weight,
            workload_count: Reverse(workload_count),
            lowest_host_id,
        }
    }
}
