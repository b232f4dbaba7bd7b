//! Workloads with the same `affinity` run on one host whenever a host can take them all. If none can, they run apart, with an alarm.

use palisade_proto::{HostId, Incarnation};

use super::WorkloadPhase;
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::Workload;

impl Engine {
    /// The workloads that are to run beside this one.
    pub(in crate::engine) fn affinity_companions<'a>(
        &'a self,
        workload: &'a Workload,
    ) -> impl Iterator<Item = &'a Workload> {
        let all = if workload.affinity.is_some() { self.cluster.workloads.as_slice() } else { &[] };
        all.iter().filter(|other| {
            workload.has_affinity_with(other) && !self.workloads.desired_state.stopped.contains(other.id)
        })
    }

    /// Whether a companion is on another host than this one, or could not follow.
    pub(super) fn would_split_companions(&self, workload: &Workload, on: Incarnation) -> bool {
        self.affinity_companions(workload).any(|other| match self.home_of(other) {
            Some(host) => host != on.host,
            None => !self.may_take(other, on),
        })
    }

    /// The host that keeps a workload, or is about to get it.
    fn home_of(&self, workload: &Workload) -> Option<HostId> {
        let id = workload.id;
        let migrates_to = self.guest(id).and_then(|guest| Some(guest.migration.as_ref()?.destination));
        let placed = || self.workloads.placements.get(&id).map(|on| on.host);
        let keeps = |on: &&Incarnation| {
            let only_looks = **on == self.me
                && self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::NotCheckedYet);
            self.is_busy_with_workload(**on, id)
                && (self.is_unmanaged(id) || !self.refuses_workload(**on, id))
                && !only_looks
        };
        migrates_to.or_else(placed).or_else(|| self.quorum.view().iter().find(keeps).map(|on| on.host))
    }

    pub(in crate::engine) fn run_affinity(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in &cluster.workloads {
            if workload.affinity.is_some() || self.alarms.has_any() {
                let what = self.why_apart(workload);
                self.alarms.set(&mut self.actions, (workload.id, AlarmCode::WorkloadsApart), what);
            }
        }
    }

    /// The alarm of the coordinator. It names the host of the most important companion.
    fn why_apart(&self, workload: &Workload) -> Option<String> {
        let host_of = |one: &Workload| match self.workloads.local_phases.get(&one.id) {
            Some(WorkloadPhase::Running) => Some(self.me.host),
            Some(_) | None => self.other_host_running(one.id),
        };
        let rank = |one: &Workload| (std::cmp::Reverse(one.priority), one.id);
        let first = self
            .affinity_companions(workload)
            .min_by_key(|other| rank(other))
            .filter(|first| rank(first) < rank(workload))?;
        let (own, its) = host_of(workload).zip(host_of(first)).filter(|(own, its)| own != its)?;
        let (name, own, its) = (&workload.name, self.host_name(own), self.host_name(its));
        self.is_coordinator(self.now).then(|| {
            format!(
                "workload {name} runs on {own}, apart from {} on {its}, although both have the same `affinity`. When {its} can take it, run `palisade workload move {name} --to {its}`",
                first.name
            )
        })
    }
}
