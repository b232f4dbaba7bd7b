//! Works out which hosts have enough memory for a workload, and whether the cluster could absorb the loss of
//! this host.
//!
//! Whether a host *has room* depends only on the `memory` settings in the configuration. A host without that
//! setting always has room, and a workload without it needs none. Workloads with the `spread` setting prefer
//! the host with the most *free memory*, which also takes into account what the hosts have measured.

use std::collections::BTreeMap;

use palisade_proto::message::{HealthClass, MEMORY_UNIT};
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::placement::priority_order;
use crate::engine::Engine;
use palisade_config::Workload;

/// The size that is assumed for a workload whose memory is unknown, when free memory is calculated.
const DEFAULT_WORKLOAD_BYTES: u64 = 1 << 30;
/// Hosts whose memory differs by up to one eighth count as equally large. Otherwise, noise in the
/// measurements would decide between them.
const MEMORY_TOLERANCE_DIVISOR: u64 = 8;
/// The first heartbeat version that includes a host's memory.
const MEMORY_REPORT_VERSION: u8 = POWER_DEBT_VERSION;

impl Engine {
    /// Returns the host to which the workload is migrating, or on which this host has placed it.
    pub(super) fn planned_destination(&self, id: WorkloadId) -> Option<HostId> {
        self.migration_destination(id).or_else(|| Some(self.workloads.placements.get(&id)?.host))
    }

    /// Whether the workload is moving to `member`, or is already there and is not moving away.
    pub(super) fn is_expected_on(&self, id: WorkloadId, member: Incarnation) -> bool {
        match self.planned_destination(id) {
            Some(destination) => destination == member.host,
            None => self.is_busy_with_workload(member, id),
        }
    }

    /// Returns this host's memory for guests in multiples of [`MEMORY_UNIT`], or zero if it is unknown.
    pub(in crate::engine) fn advertised_memory(&self) -> u16 {
        u16::try_from(self.memory_for_guests().unwrap_or(0).div_ceil(MEMORY_UNIT)).unwrap_or(u16::MAX)
    }

    /// Returns the configured memory of a member in bytes, or else the memory that the member has measured.
    fn known_memory_of(&self, member: Incarnation) -> Option<u64> {
        let configured = self.cluster.host(member.host)?.workload_memory_bytes;
        if configured.is_some() {
            return configured;
        }

        let units = if member == self.me {
            self.advertised_memory()
        } else {
            self.heartbeat_of(member)
                .filter(|heartbeat| heartbeat.max_wire_version >= MEMORY_REPORT_VERSION)?
                .guest_memory_units
        };
        if units > 0 { Some(u64::from(units) * MEMORY_UNIT) } else { None }
    }

    /// Returns the memory of a member, rounded up to that of the largest host of a similar size. A member
    /// whose memory is unknown is assumed to be as large as the largest host.
    fn rounded_memory_of(&self, member: Incarnation) -> u64 {
        let upper_limit = self
            .known_memory_of(member)
            .map_or(u64::MAX, |bytes| bytes.saturating_add(bytes / MEMORY_TOLERANCE_DIVISOR));
        self.quorum
            .view()
            .iter()
            .filter_map(|other| self.known_memory_of(*other))
            .filter(|bytes| *bytes <= upper_limit)
            .max()
            .unwrap_or(0)
    }

    /// Returns the bytes that `member` has left if it runs the workloads for which `runs_there` is true. The
    /// result is negative if the member is overcommitted.
    pub(super) fn free_memory(&self, member: Incarnation, runs_there: impl Fn(WorkloadId) -> bool) -> i128 {
        let used: i128 = self
            .cluster
            .workloads
            .iter()
            .filter(|workload| runs_there(workload.id))
            .map(|workload| i128::from(self.estimated_memory_of(workload)))
            .sum();
        i128::from(self.rounded_memory_of(member)) - used
    }

    fn estimated_memory_of(&self, workload: &Workload) -> u64 {
        match workload.memory_bytes.or_else(|| self.memory_of_guest(workload)) {
            Some(bytes) => bytes,
            None if workload.has_guest() || workload.prefers_free_memory => DEFAULT_WORKLOAD_BYTES,
            None => 0,
        }
    }

    /// Whether `host` has room for `workload` in addition to the workloads for which `runs_there` is true.
    pub(in crate::engine) fn has_room_for(
        &self,
        workload: &Workload,
        host: HostId,
        runs_there: impl Fn(WorkloadId) -> bool,
    ) -> bool {
        let others =
            self.cluster.workloads.iter().filter(|other| other.id != workload.id && runs_there(other.id));
        self.fits_configured_memory(workload, host, others)
    }

    fn fits_configured_memory<'a>(
        &self,
        workload: &Workload,
        host: HostId,
        others: impl Iterator<Item = &'a Workload>,
    ) -> bool {
        let Some(capacity) = self.cluster.host(host).and_then(|host| host.workload_memory_bytes) else {
            return true;
        };
        let used: u64 = others.filter_map(|other| other.memory_bytes).sum();
        workload.memory_bytes.is_none_or(|needed| needed <= capacity.saturating_sub(used))
    }

    /// Whether `member` runs the workload, is starting or stopping it, or cannot yet rule out that it runs.
    pub(in crate::engine) fn is_busy_with_workload(&self, member: Incarnation, id: WorkloadId) -> bool {
        if member == self.me {
            self.workloads.local_phases.contains_key(&id)
                || self.is_outside_control(id)
                || self.awaits_non_member(id)
        } else {
            self.heartbeat_of(member).is_some_and(|heartbeat| heartbeat.busy_workloads.contains(id))
        }
    }

    /// Simulates the loss of this host, and returns those of its workloads that no other host could take in
    /// addition to its own. Workloads that are configured for a single host are not included.
    pub(in crate::engine) fn stranded_if_host_lost(&self) -> Vec<WorkloadId> {
        let mut assignments = self.workloads_of_takeover_candidates();
        let mut local_workloads: Vec<&Workload> = self
            .cluster
            .workloads
            .iter()
            .filter(|workload| {
                self.workloads.local_phases.contains_key(&workload.id) && workload.hosts.len() > 1
            })
            .collect();
        local_workloads.sort_by_key(|workload| priority_order(workload));

        let mut stranded = Vec::new();
        for workload in local_workloads {
            let new_member = workload
                .hosts
                .iter()
                .filter_map(|host| assignments.iter().find(|(member, _)| member.host == *host))
                .find(|(member, assigned)| self.can_share_host(workload, member.host, assigned))
                .map(|(member, _)| *member);
            match new_member.and_then(|member| assignments.get_mut(&member)) {
                Some(assigned) => assigned.push(workload),
                None => stranded.push(workload.id),
            }
        }
        stranded
    }

    /// Returns the other members that could take over workloads, each with the workloads that it has now.
    fn workloads_of_takeover_candidates(&self) -> BTreeMap<Incarnation, Vec<&Workload>> {
        let mut assignments = BTreeMap::new();
        for &member in self.quorum.view() {
            let is_candidate = member != self.me
                && !self.is_drained(member.host)
                && !self.electorate.is_isolated(member)
                && self.heartbeat_of(member).is_some_and(|heartbeat| heartbeat.health != HealthClass::Failed);
            if is_candidate {
                let workloads = self.cluster.workloads.iter();
                let assigned = workloads.filter(|workload| self.is_busy_with_workload(member, workload.id));
                assignments.insert(member, assigned.collect());
            }
        }
        assignments
    }

    /// Whether memory and anti-affinity allow `workload` to run on `host` together with `others`.
    fn can_share_host(&self, workload: &Workload, host: HostId, others: &[&Workload]) -> bool {
        let has_conflict = workload.anti_affinity.is_some()
            && others.iter().any(|other| other.anti_affinity == workload.anti_affinity);
        !has_conflict && self.fits_configured_memory(workload, host, others.iter().copied())
    }
}
