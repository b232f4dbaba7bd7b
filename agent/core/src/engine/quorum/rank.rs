//! Which of two groups asks the witness first (PROTOCOL, "Witness" and "Sites", rule 4).
//!
//! Never: a vote. If the groups disagree, both ask at once or both wait, and the witness still supports only one of them.

use std::cmp::Reverse;

use palisade_proto::Incarnation;
use palisade_proto::mutant::{self, Mutant};

use super::view::health_weight;
use crate::engine::Engine;
use palisade_config::Workload;

impl Engine {
    /// Whether `group` asks before `others`.
    pub(in crate::engine) fn ranks_above(&self, group: &[Incarnation], others: &[Incarnation]) -> bool {
        let (ours, theirs) = (self.only_runs_in(group, others), self.only_runs_in(others, group));
        let has_only_copy = ours.iter().chain(&theirs).any(|workload| workload.is_replicated());
        if has_only_copy && ours.len() != theirs.len() && !mutant::is_active(Mutant::SiteDataIgnored) {
            return ours.len() > theirs.len();
        }
        self.rank_of(group) < self.rank_of(others)
    }

    /// The wanted workloads that would stop or lose writes if `others` went on instead of `group`.
    fn only_runs_in(&self, group: &[Incarnation], others: &[Incarnation]) -> Vec<&Workload> {
        let runs_in = |workload: &Workload, group: &[Incarnation]| {
            group.iter().any(|who| {
                workload.hosts.contains(&who.host)
                    && self.pinned_home_site(workload, who.host).is_none()
                    && (!workload.is_replicated() || self.reports_replica_in_sync(*who, workload.id))
            })
        };
        let wanted = self
            .cluster
            .workloads
            .iter()
            .filter(|one| !self.workloads.desired_state().stopped.contains(one.id));
        wanted.filter(|workload| runs_in(workload, group) && !runs_in(workload, others)).collect()
    }

    /// The lowest value asks first.
    fn rank_of(&self, group: &[Incarnation]) -> impl Ord {
        let (mut health, mut running, mut lowest) = (0, 0, u8::MAX);
        let (mut preferred, mut working) = (0, 0);
        for who in group {
            // A site that an operator has ordered away must not take the workloads back.
            if let Some(site) = self.cluster.site_of(who.host).filter(|_| !self.is_drained(who.host)) {
                preferred += usize::from(site.is_preferred && !mutant::is_active(Mutant::SiteNotPreferred));
                working += 1;
            }
            lowest = lowest.min(who.host.number());
            if *who == self.me {
                health += health_weight(self.own_health());
                running += self.busy_workloads().len();
            } else if let Some(heartbeat) = self.heartbeat_of(*who) {
                health += health_weight(heartbeat.health);
                running += heartbeat.busy_workloads.len();
            }
        }
        (Reverse(preferred), Reverse(working), health, Reverse(running), lowest)
    }
}
