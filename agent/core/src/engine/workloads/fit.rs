//! Room: which hosts have memory left for a workload, and whether the others could take what this host runs (N-1).
//!
//! Counted is what the configuration says, and nothing that was measured: what a host or a workload has no `memory` for has room, or
//! takes none.

use std::collections::BTreeMap;

use palisade_proto::message::HealthClass;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::config::Workload;
use crate::engine::Engine;

impl Engine {
    /// Whether what `workload` takes is left on `on` beside what runs or is placed there.
    pub(super) fn has_room(&self, workload: &Workload, on: Incarnation) -> bool {
        let runs = |id: WorkloadId| self.is_busy(on, id) || self.workloads.place.get(&id) == Some(&on);
        self.has_room_beside(workload, on.host, runs)
    }

    /// Whether what `workload` takes is left on a host beside the workloads that `runs` accepts.
    pub(in crate::engine) fn has_room_beside(
        &self,
        workload: &Workload,
        host: HostId,
        runs: impl Fn(WorkloadId) -> bool,
    ) -> bool {
        let others = self.cluster.workloads.iter().filter(|other| other.id != workload.id && runs(other.id));
        self.left_on(host, others).zip(workload.memory).is_none_or(|(left, taken)| taken <= left)
    }

    /// `None`: its memory is not counted.
    fn left_on<'a>(&self, host: HostId, runs: impl Iterator<Item = &'a Workload>) -> Option<u64> {
        let all = self.cluster.host(host)?.memory?;
        Some(all.saturating_sub(runs.filter_map(|workload| workload.memory).sum()))
    }

    pub(in crate::engine) fn is_busy(&self, on: Incarnation, id: WorkloadId) -> bool {
        if on == self.me {
            self.workloads.here.contains_key(&id) || self.holds(id)
        } else {
            self.heartbeat_of(on).is_some_and(|heartbeat| heartbeat.busy.contains(id))
        }
    }

    /// The workloads on this host that no other host in the view could take in addition to its own, if this host were lost now. Workloads
    /// that the configuration allows on this host alone are left out.
    pub(in crate::engine) fn stranded_without_me(&self) -> Vec<WorkloadId> {
        let workloads = || self.cluster.workloads.iter();
        let mut takes: BTreeMap<Incarnation, Vec<&Workload>> = self
            .quorum
            .view()
            .iter()
            .filter(|who| **who != self.me && !self.is_drained(who.host) && !self.electorate.is_cut(**who))
            .filter(|who| self.heartbeat_of(**who).is_some_and(|said| said.health != HealthClass::Failed))
            .map(|who| (*who, workloads().filter(|workload| self.is_busy(*who, workload.id)).collect()))
            .collect();
        let mut mine: Vec<&Workload> = workloads()
            .filter(|workload| self.workloads.here.contains_key(&workload.id) && workload.hosts.len() > 1)
            .collect();
        mine.sort_by_key(|workload| (std::cmp::Reverse(workload.priority), workload.id));
        let mut stranded = Vec::new();
        for workload in mine {
            let takes_it = |(who, runs): (&Incarnation, &Vec<&Workload>)| {
                let apart = |other: &&Workload| {
                    workload.anti_affinity.is_some()
                        && other.anti_affinity.as_deref() == workload.anti_affinity.as_deref()
                };
                let left = self.left_on(who.host, runs.iter().copied());
                !runs.iter().any(apart) && left.zip(workload.memory).is_none_or(|(left, taken)| taken <= left)
            };
            let home = workload
                .hosts
                .iter()
                .filter_map(|host| takes.iter().find(|(who, _)| who.host == *host))
                .find(|entry| takes_it(*entry))
                .map(|(who, _)| *who);
            match home.and_then(|who| takes.get_mut(&who)) {
                Some(runs) => runs.push(workload),
                None => stranded.push(workload.id),
            }
        }
        stranded
    }
}
