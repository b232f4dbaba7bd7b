//! Keeps a workload on its host across a stop, a restart or a crash of its service.
//!
//! A service may keep data on its host's own disk, so a start on another host could serve stale data. Each
//! host therefore remembers the workloads that it was the last to run. While such a workload is stopped, the
//! host lists itself for it in the field `placements` of its heartbeats, and the coordinator prefers that
//! host. This is only a preference, and does not affect safety.
//!
//! Virtual machines and replicated workloads are exempt, because their data is available on all of their
//! hosts.

use palisade_config::{Cluster, Workload};
use palisade_proto::message::{HealthClass, Placement};
use palisade_proto::{Incarnation, WorkloadId, WorkloadSet};

use crate::engine::Engine;

fn may_have_local_data(workload: &Workload) -> bool {
    !workload.has_guest() && !workload.is_replicated()
}

impl Engine {
    /// Updates the set of workloads that this host was the last to run.
    pub(super) fn track_previous_host(&mut self) {
        let ran_here = self.workloads.ran_here_last.iter();
        let mut ran_here_last: WorkloadSet =
            ran_here.filter(|id| self.other_host_running(*id).is_none()).collect();
        for &id in self.workloads.local_phases.keys() {
            if self.workloads.is_running_locally(id) {
                ran_here_last.insert(id);
            }
        }
        self.workloads.ran_here_last = ran_here_last;
    }

    /// Forgets the workloads that a reload removes. A new workload counts as having run on the first of its
    /// `hosts`, because that is where its service has run without the cluster.
    pub(super) fn reconfigure_previous_host(&mut self, old: &Cluster, new: &Cluster) {
        let ran_here = self.workloads.ran_here_last.iter();
        self.workloads.ran_here_last = ran_here.filter(|id| new.workload(*id).is_some()).collect();
        // For a host that has been away, a workload may be new although it has long been running.
        if !self.is_admitted() {
            return;
        }
        for workload in new.workloads.iter().filter(|workload| old.workload(workload.id).is_none()) {
            if workload.hosts.first() == Some(&self.me.host) && !workload.prefers_free_memory {
                self.workloads.ran_here_last.insert(workload.id);
            }
        }
    }

    /// Forgets what a joining host has run last, if it has missed enough orders for another host to have
    /// started and stopped a workload. `version` is that of the desired state which it has just received.
    pub(super) fn forget_outdated_previous_host(&mut self, version: u64) {
        if !self.is_admitted() && version > self.workloads.desired_state.version.saturating_add(1) {
            self.workloads.ran_here_last = WorkloadSet::EMPTY;
        }
    }

    /// Returns the entries by which this host tells the coordinator which stopped workloads it ran last. The
    /// coordinator sends none, because its own entries are orders.
    pub(super) fn previous_host_entries(&self) -> Vec<Placement> {
        if self.quorum.view().first().is_none_or(|coordinator| *coordinator == self.me) {
            return Vec::new();
        }
        let should_announce = |id: &WorkloadId| {
            self.cluster.workload(*id).is_some_and(may_have_local_data)
                && !self.is_busy_with_workload(self.me, *id)
                && !self.workloads.moves.contains_key(id)
        };
        let workloads = self.workloads.ran_here_last.iter().filter(should_announce);
        workloads.map(|workload| Placement { workload, target: self.me }).collect()
    }

    /// Returns the member that last ran the workload, unless there is a reason to avoid that member.
    ///
    /// Another member's word takes precedence, because this host may have been off while the workload ran
    /// there.
    pub(super) fn previous_host(&self, workload: &Workload) -> Option<Incarnation> {
        if !may_have_local_data(workload) {
            return None;
        }
        let has_announced = |member: &Incarnation| {
            let entry = Placement { workload: workload.id, target: *member };
            self.heartbeat_of(*member).is_some_and(|heartbeat| heartbeat.placements.contains(&entry))
        };
        let member = match self.quorum.view().iter().copied().find(has_announced) {
            Some(member) => member,
            None if self.workloads.ran_here_last.contains(workload.id) => self.me,
            None => return None,
        };
        let should_avoid = self.would_read_from_primary(workload, member)
            || self.would_split_companions(workload, member)
            || self.health_for_placement(member) == HealthClass::Failed;
        if should_avoid { None } else { Some(member) }
    }
}
