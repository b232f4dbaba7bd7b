//! Room: which hosts have memory left for a workload, and whether the others could take what this host runs (N-1).
//!
//! For room, only the configuration counts: what a host or a workload has no `memory` for has room, or takes none. Workloads with `spread`
//! also go by the memory that the hosts have measured.

use std::collections::BTreeMap;

use palisade_proto::message::{HealthClass, MEMORY_UNIT};
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use crate::engine::Engine;
use palisade_config::Workload;

/// For `spread`, a workload of an unknown size counts as this much.
const USUAL_MEMORY: u64 = 1 << 30;
/// Hosts whose memory differs by less than this part count as equal. Otherwise the noise of a measurement would choose between them.
const EQUAL_WITHIN: u64 = 8;

impl Engine {
    /// Whether a workload is on its way to this member, or stays there.
    pub(super) fn is_headed_for_or_on(&self, id: WorkloadId, on: Incarnation) -> bool {
        let migrates_to = self.guest(id).and_then(|guest| Some(guest.migration.as_ref()?.destination));
        let goal = migrates_to.or_else(|| Some(self.workloads.placements.get(&id)?.host));
        goal.map_or_else(|| self.is_busy_with_workload(on, id), |host| host == on.host)
    }

    /// The memory for this host's guests, as its heartbeat has it.
    pub(in crate::engine) fn advertised_memory(&self) -> u16 {
        u16::try_from(self.memory_for_guests().unwrap_or(0).div_ceil(MEMORY_UNIT)).unwrap_or(u16::MAX)
    }

    /// The memory for the guests of a member. One that has not told it counts as the largest host.
    fn memory_of_host(&self, on: Incarnation) -> u64 {
        let known = |who: &Incarnation| {
            let said = self.heartbeat_of(*who).filter(|said| said.max_wire_version >= POWER_DEBT_VERSION);
            let units = if *who == self.me {
                Some(self.advertised_memory())
            } else {
                said.map(|said| said.guest_memory_units)
            };
            let told = units.filter(|units| *units > 0).map(|units| u64::from(units) * MEMORY_UNIT);
            self.cluster.host(who.host)?.workload_memory_bytes.or(told)
        };
        let most = known(&on).map_or(u64::MAX, |own| own.saturating_add(own / EQUAL_WITHIN));
        self.quorum.view().iter().filter_map(known).filter(|other| *other <= most).max().unwrap_or(0)
    }

    /// The bytes that a member has left beside the workloads that `runs` accepts. Below zero, it is overcommitted.
    pub(super) fn free_memory(&self, on: Incarnation, runs: impl Fn(WorkloadId) -> bool) -> i128 {
        let needs = |one: &Workload| {
            let usual = (one.has_guest() || one.prefers_free_memory).then_some(USUAL_MEMORY);
            one.memory_bytes.or_else(|| self.memory_of_guest(one)).or(usual)
        };
        let taken = self.cluster.workloads.iter().filter(|one| runs(one.id)).filter_map(needs);
        i128::from(self.memory_of_host(on)) - taken.map(i128::from).sum::<i128>()
    }

    /// Whether what `workload` takes is left on a host beside the workloads that `runs` accepts.
    pub(in crate::engine) fn has_room_beside(
        &self,
        workload: &Workload,
        host: HostId,
        runs: impl Fn(WorkloadId) -> bool,
    ) -> bool {
        let others = self.cluster.workloads.iter().filter(|other| other.id != workload.id && runs(other.id));
        self.left_on(host, others).zip(workload.memory_bytes).is_none_or(|(left, taken)| taken <= left)
    }

    /// `None`: its memory is not counted.
    fn left_on<'a>(&self, host: HostId, runs: impl Iterator<Item = &'a Workload>) -> Option<u64> {
        let all = self.cluster.host(host)?.workload_memory_bytes?;
        Some(all.saturating_sub(runs.filter_map(|workload| workload.memory_bytes).sum()))
    }

    pub(in crate::engine) fn is_busy_with_workload(&self, on: Incarnation, id: WorkloadId) -> bool {
        if on == self.me {
            self.workloads.local_phases.contains_key(&id) || self.is_outside_control(id)
        } else {
            self.heartbeat_of(on).is_some_and(|heartbeat| heartbeat.busy_workloads.contains(id))
        }
    }

    /// The workloads on this host that no other host in the view could take in addition to its own, if this host were lost now. Workloads
    /// that the configuration allows on this host alone are left out.
    pub(in crate::engine) fn stranded_if_host_lost(&self) -> Vec<WorkloadId> {
        let workloads = || self.cluster.workloads.iter();
        let mut takes: BTreeMap<Incarnation, Vec<&Workload>> = self
            .quorum
            .view()
            .iter()
            .filter(|who| {
                **who != self.me && !self.is_drained(who.host) && !self.electorate.is_isolated(**who)
            })
            .filter(|who| self.heartbeat_of(**who).is_some_and(|said| said.health != HealthClass::Failed))
            .map(|who| {
                (*who, workloads().filter(|workload| self.is_busy_with_workload(*who, workload.id)).collect())
            })
            .collect();
        let mut mine: Vec<&Workload> = workloads()
            .filter(|workload| {
                self.workloads.local_phases.contains_key(&workload.id) && workload.hosts.len() > 1
            })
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
                !runs.iter().any(apart)
                    && left.zip(workload.memory_bytes).is_none_or(|(left, taken)| taken <= left)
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
