//! Keeps workloads with the same `affinity` setting together on one host.
//!
//! Such workloads are called *companions*. Affinity is only a preference: if no host can run all companions,
//! they run on different hosts. The *coordinator*, the member that places workloads, then raises an alarm.

use palisade_proto::{HostId, Incarnation};

use super::WorkloadPhase;
use super::placement::priority_order;
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::Workload;

impl Engine {
    /// Returns the companions of `workload`, except those that are marked as stopped.
    pub(in crate::engine) fn affinity_companions<'a>(
        &'a self,
        workload: &'a Workload,
    ) -> impl Iterator<Item = &'a Workload> {
        let candidates = if workload.affinity.is_some() { self.cluster.workloads.as_slice() } else { &[] };
        candidates
            .iter()
            .filter(|other| workload.has_affinity_with(other) && !self.workloads.is_marked_stopped(other.id))
    }

    /// Whether running `workload` on `member` would separate it from a companion, because the companion is on
    /// another host, or has no host yet and cannot run on `member`.
    pub(super) fn would_split_companions(&self, workload: &Workload, member: Incarnation) -> bool {
        self.affinity_companions(workload).any(|companion| match self.expected_host_of(companion) {
            Some(host) => host != member.host,
            None => !self.may_take(companion, member),
        })
    }

    /// Returns the host to which the workload is moving, or otherwise its current host, unless that host is
    /// about to give the workload up.
    fn expected_host_of(&self, workload: &Workload) -> Option<HostId> {
        let id = workload.id;
        if let Some(destination) = self.planned_destination(id) {
            return Some(destination);
        }

        let keeps_workload = |member: &Incarnation| {
            let is_only_polling =
                *member == self.me && self.workloads.phase(id) == Some(WorkloadPhase::NotCheckedYet);
            self.is_busy_with_workload(*member, id)
                && (self.is_unmanaged(id) || !self.refuses_workload(*member, id))
                && !is_only_polling
        };
        self.quorum.view().iter().copied().find(keeps_workload).map(|member| member.host)
    }

    /// Raises or clears the alarms about companions that run on different hosts.
    pub(in crate::engine) fn run_affinity(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in &cluster.workloads {
            // A workload without the setting may still have an alarm from before a reload.
            if workload.affinity.is_some() || self.alarms.has_any() {
                let message = self.separation_alarm(workload);
                self.alarms.set(&mut self.actions, (workload.id, AlarmCode::WorkloadsApart), message);
            }
        }
    }

    /// Returns the text of the alarm if `workload` and its highest-priority companion run on different hosts.
    /// Only the coordinator raises this alarm.
    fn separation_alarm(&self, workload: &Workload) -> Option<String> {
        let leader = self.affinity_companions(workload).min_by_key(|companion| priority_order(companion))?;
        if priority_order(leader) >= priority_order(workload) {
            return None;
        }
        let host = self.host_running(workload)?;
        let leader_host = self.host_running(leader)?;
        if host == leader_host || !self.is_coordinator(self.now) {
            return None;
        }

        let name = &workload.name;
        let host = self.host_name(host);
        let leader_host = self.host_name(leader_host);
        Some(format!(
            "workload {name} runs on {host}, apart from {} on {leader_host}, although both have the same `affinity`. When {leader_host} can take it, run `palisade workload move {name} --to {leader_host}`",
            leader.name
        ))
    }

    fn host_running(&self, workload: &Workload) -> Option<HostId> {
        if self.workloads.is_running_locally(workload.id) {
            Some(self.me.host)
        } else {
            self.other_host_running(workload.id)
        }
    }
}
