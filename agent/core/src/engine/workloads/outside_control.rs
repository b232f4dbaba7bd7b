//! Prevents a second start of workloads that may be running outside the control of any agent (SAFE-1).
//!
//! This can happen in two ways:
//!
//! - A running workload is removed from this host's configuration, while other members still have it in
//!   theirs.
//! - A person migrates a virtual machine (a *guest*) away, possibly to a host outside the cluster.
//!
//! This host keeps reporting such a workload as *busy*, which prevents the other members from starting it. If
//! that cannot continue, because this host leaves or no member finds the guest, the workload is marked as
//! stopped in the whole cluster. Only an operator can then start it again.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, HostId, Time, WorkloadId};

use super::WorkloadPhase;
use super::desired_state::DesiredRunState;
use super::migration::ARRIVAL_TIMEOUT;
use crate::engine::Engine;
use crate::persisted::OutsideControlReason;
use crate::record::AlarmCode;
use palisade_config::Workload;

impl Engine {
    /// Returns the workloads that this host reports as busy although it no longer manages them. Workloads
    /// that are protected by being marked as stopped are not included.
    pub(in crate::engine) fn outside_control_workloads(
        &self,
    ) -> impl Iterator<Item = (WorkloadId, OutsideControlReason)> {
        self.workloads.outside_control.iter().map(|(id, reason)| (*id, *reason)).filter(|(_, reason)| {
            matches!(
                reason,
                OutsideControlReason::RemovedFromConfig | OutsideControlReason::MigratedByHand(_)
            )
        })
    }

    pub(super) fn is_outside_control(&self, id: WorkloadId) -> bool {
        self.outside_control_workloads().any(|(other, _)| other == id)
    }

    /// Keeps reporting a workload as busy after it was removed from the configuration while it was running.
    pub(super) fn hold_removed_workload(&mut self, id: WorkloadId) {
        if !mutant::is_active(Mutant::DropClaimOfRemovedWorkload) {
            self.workloads.outside_control.insert(id, OutsideControlReason::RemovedFromConfig);
        }
    }

    /// Keeps reporting a guest as busy after libvirt has said that it was migrated away. Migrations that the
    /// agent has begun itself are handled by the module `migration` instead.
    pub(super) fn hold_migrated_guest(&mut self, id: WorkloadId) {
        use WorkloadPhase::{PartRestartPending, Running, Stopping};
        // Ignore the report on a joining host. Such a host kills every guest whose state it cannot read, so
        // the phase `Stopping` does not show that the guest was running. libvirt may be reporting an old
        // migration.
        let was_running_here = self.membership.presence() != MemberPresence::Joining
            && matches!(self.workloads.phase(id), Some(Running | PartRestartPending(_) | Stopping { .. }));
        if was_running_here
            && !self.has_begun_migration(id)
            && !mutant::is_active(Mutant::RestartVmMigratedToUnknownHost)
        {
            self.workloads.outside_control.insert(id, OutsideControlReason::MigratedByHand(self.now));
        }
    }

    /// Whether a member may be about to find a guest that was migrated away from this host. If this host left
    /// now, it would have to mark the guest as stopped unnecessarily.
    pub(in crate::engine) fn awaits_migrated_guest(&self) -> bool {
        self.outside_control_workloads().any(|(_, reason)| {
            let OutsideControlReason::MigratedByHand(migrated_at) = reason else { return false };
            self.now < migrated_at.after(ARRIVAL_TIMEOUT)
        })
    }

    /// Marks all workloads that are outside the agent's control as stopped, just before this host leaves the
    /// cluster.
    pub(in crate::engine) fn mark_all_uncontrolled_workloads_stopped(&mut self) {
        if mutant::is_active(Mutant::LeaveWhileRemovedWorkloadRuns) {
            self.workloads.outside_control.clear();
            return;
        }
        let ids: Vec<WorkloadId> = self.workloads.outside_control.keys().copied().collect();
        for id in ids {
            // `RemovedFromConfig` makes the final heartbeats list the workload as busy. The remaining members
            // then take over the alarm about the workload.
            self.workloads.outside_control.insert(id, OutsideControlReason::RemovedFromConfig);
            self.mark_uncontrolled_workload_stopped(id);
        }
    }

    /// Handles the final heartbeat of a member that leaves while it is still busy with some workloads.
    ///
    /// That member has marked these workloads as stopped. This host marks them too, because a concurrent
    /// change to the set of stopped workloads could overwrite the member's change.
    pub(in crate::engine) fn note_workloads_left_behind(&mut self, heartbeat: &Heartbeat) {
        if !self.electorate.is_living_voter(heartbeat.from) {
            return;
        }
        for id in heartbeat.busy_workloads.iter() {
            if self.cluster.workload(id).is_some() {
                self.mark_left_behind(id, heartbeat.from.host);
            }
        }
    }

    /// Marks a workload as stopped because it may be running on `host`, which is not a member.
    pub(super) fn mark_left_behind(&mut self, id: WorkloadId, host: HostId) {
        self.mark_uncontrolled_workload_stopped(id);
        self.workloads.outside_control.insert(id, OutsideControlReason::RanWhenHostLeft(host));
    }

    fn mark_uncontrolled_workload_stopped(&mut self, id: WorkloadId) {
        let ordered_by = "the agent, because the workload may run outside the cluster".to_owned();
        self.set_desired_state(id, DesiredRunState::Stopped, ordered_by);
    }

    /// Updates the state of each workload that is outside the agent's control, and the alarms about them.
    pub(in crate::engine) fn run_outside_workloads(&mut self) {
        if self.membership.presence() == MemberPresence::Left {
            return;
        }
        for (id, reason) in self.workloads.outside_control.clone() {
            if self.is_outside_control_resolved(id, reason) {
                self.workloads.outside_control.remove(&id);
                self.has_unsent_changes = true;
            } else if let OutsideControlReason::MigratedByHand(migrated_at) = reason {
                self.stop_guest_if_not_found(id, migrated_at);
            }
        }

        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in &cluster.workloads {
            let message = self.describe_workload_outside_its_hosts(workload);
            self.alarms.set(&mut self.actions, (workload.id, AlarmCode::WorkloadOutsideItsHosts), message);
        }
    }

    /// Whether the workload needs no further protection, because the cluster manages it again or no longer
    /// has it.
    fn is_outside_control_resolved(&self, id: WorkloadId, reason: OutsideControlReason) -> bool {
        let is_configured = self.cluster.workload(id).is_some();
        match reason {
            OutsideControlReason::RemovedFromConfig => {
                is_configured || self.living_members_share_configuration()
            }
            OutsideControlReason::MigratedByHand(_) => {
                !is_configured || self.living_member_running(id).is_some()
            }
            OutsideControlReason::MissingAfterMigration | OutsideControlReason::RanWhenHostLeft(_) => {
                !is_configured
                    || self.living_member_running(id).is_some()
                    || !self.workloads.is_marked_stopped(id)
            }
        }
    }

    /// Marks a manually migrated guest as stopped if no member has found it within [`ARRIVAL_TIMEOUT`].
    fn stop_guest_if_not_found(&mut self, id: WorkloadId, migrated_at: Time) {
        let deadline = migrated_at.after(ARRIVAL_TIMEOUT);
        if self.now < deadline {
            self.wake_at(deadline);
            return;
        }
        // A member that is busy with the guest is polling it, and may be about to find it.
        let may_still_be_found = self
            .electorate
            .living_voters()
            .any(|member| member != self.me && self.is_busy_with_workload(member, id));
        if !self.is_quorate(self.now) || may_still_be_found {
            return;
        }

        self.mark_uncontrolled_workload_stopped(id);
        self.workloads.outside_control.insert(id, OutsideControlReason::MissingAfterMigration);
    }

    /// Returns the text of the alarm about a workload that runs, or may run, where it should not.
    fn describe_workload_outside_its_hosts(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let name = &workload.name;
        let local_host = self.host_name(self.me.host);
        let start_hint = || {
            format!(
                "To start it in the cluster, first shut it down where it runs, then run `palisade workload start {name}`"
            )
        };

        match self.workloads.outside_control.get(&id) {
            Some(OutsideControlReason::MissingAfterMigration) => Some(format!(
                "guest {name} was migrated from {local_host} to a host outside the cluster, so no host starts it. Migrate it back to one of its `hosts`. An agent that starts on that other host kills the guest. {}",
                start_hint()
            )),
            Some(OutsideControlReason::RanWhenHostLeft(host)) => Some(format!(
                "workload {name} may still run on {}, which has left the cluster, or on a host to which it was migrated. So no host starts it. To leave it there, remove it from cluster.toml on all hosts. {}",
                self.host_name(*host),
                start_hint()
            )),
            Some(OutsideControlReason::RemovedFromConfig | OutsideControlReason::MigratedByHand(_))
            | None => {
                let runs_on_wrong_host = self.has_guest_arrived(id)
                    && !workload.hosts.contains(&self.me.host)
                    && self.workloads.is_running_locally(id);
                if !runs_on_wrong_host {
                    return self.describe_wait_for_reload(workload);
                }
                Some(format!(
                    "guest {name} was migrated to {local_host}, which is not one of its `hosts`. Run `palisade workload move {name}`, or add {local_host} to `hosts`"
                ))
            }
        }
    }
}
