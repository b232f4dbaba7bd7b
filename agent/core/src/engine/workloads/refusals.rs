//! Lists the reasons for which this host refuses to start a workload.
//!
//! Each heartbeat carries the set of workloads that its sender refuses, so that the member that places
//! workloads can choose another host. The reasons themselves are not sent, and appear only in this host's
//! status.

use palisade_proto::WorkloadSet;
use palisade_proto::mutant::{self, Mutant};

use crate::action::StorageHealth;
use crate::engine::Engine;
use crate::status::StartRefusal;
use palisade_config::Workload;

impl Engine {
    /// Returns the workloads that this host would not start now.
    pub(in crate::engine) fn refused_workloads(&self) -> WorkloadSet {
        let memory_left = self.guest_memory_left();
        self.cluster
            .workloads
            .iter()
            .filter(|workload| self.start_refusals_with_memory(workload, memory_left).next().is_some())
            .map(|workload| workload.id)
            .collect()
    }

    /// Whether this host refuses the workload for any reason other than its earlier failures.
    pub(super) fn is_unable_to_start(&self, workload: &Workload) -> bool {
        self.start_refusals(workload).any(|refusal| refusal != StartRefusal::FailedTooOften)
    }

    /// Whether this host would refuse to start the workload even if all other hosts were lost.
    pub(in crate::engine) fn is_start_forbidden(&self, workload: &Workload) -> bool {
        self.start_refusals(workload).any(|refusal| {
            matches!(
                refusal,
                StartRefusal::Leaving
                    | StartRefusal::MayStartWithoutAgent
                    | StartRefusal::JournalFailed
                    | StartRefusal::StorageNotHealthy
                    | StartRefusal::UnsafeConfiguration
                    | StartRefusal::Unmanaged
            )
        })
    }

    /// Returns every reason for which this host would not start the workload now.
    pub(in crate::engine) fn start_refusals(
        &self,
        workload: &Workload,
    ) -> impl Iterator<Item = StartRefusal> {
        self.start_refusals_with_memory(workload, self.guest_memory_left_for(workload))
    }

    /// Like [`Self::start_refusals`], for callers that have already calculated the memory left for guests.
    pub(in crate::engine) fn start_refusals_with_memory(
        &self,
        workload: &Workload,
        memory_left: Option<u64>,
    ) -> impl Iterator<Item = StartRefusal> + use<> {
        let id = workload.id;
        let is_powering_down =
            self.is_powering_down() && !mutant::is_active(Mutant::AcceptWorkloadsDuringPowerDown);
        let is_leaving =
            self.exit_state.has_begun() || is_powering_down || self.workloads.guests.is_evacuating;
        let may_autostart = self.may_start_by_itself(id) || !self.health.must_not_arm_reasons().is_empty();
        // A drained or unhealthy host still accepts a workload that no other host can run.
        let can_run_elsewhere = !self.health.stuck_workloads().contains(id);
        let has_unsafe_setting = self.cluster.workload_hazard(id).is_some()
            && !mutant::is_active(Mutant::StartDespiteDuplicateAddress);
        let lacks_prerequisite =
            self.workloads.missing_parts.contains_key(&id) || self.guest_start_obstacle(id).is_some();

        let checks = [
            (StartRefusal::Unmanaged, self.is_unmanaged(id)),
            (StartRefusal::Leaving, is_leaving),
            (StartRefusal::Moving, self.workloads.moves.contains_key(&id)),
            (StartRefusal::MayStartWithoutAgent, may_autostart),
            (StartRefusal::JournalFailed, self.health.journal_error().is_some()),
            (StartRefusal::Drained, can_run_elsewhere && self.is_drained(self.me.host)),
            (StartRefusal::ProbeNotHealthy, can_run_elsewhere && self.probe_rejects_workload(workload)),
            (StartRefusal::StorageNotHealthy, !self.are_required_storages_healthy(workload)),
            (StartRefusal::UnsafeConfiguration, has_unsafe_setting),
            (StartRefusal::StateUnknown, self.is_run_state_unknown(id)),
            (StartRefusal::MissingPrerequisite, lacks_prerequisite),
            (StartRefusal::GuestNeedsUnknown, self.awaits_guest_reading(workload)),
            (StartRefusal::LacksMemory, self.lacks_memory(workload, memory_left)),
            (StartRefusal::ReplicaOutOfSync, self.lacks_writes(id)),
            (StartRefusal::NoReadableReplica, self.lacks_data_to_read(workload)),
            (StartRefusal::FailedTooOften, self.has_failed_too_often(id)),
        ];
        checks.into_iter().filter(|(_, applies)| *applies).map(|(refusal, _)| refusal)
    }

    /// Whether all storages that the workload requires are healthy. Unknown health counts as unhealthy.
    fn are_required_storages_healthy(&self, workload: &Workload) -> bool {
        workload.required_storages.iter().all(|name| {
            let index = self.cluster.storages.iter().position(|storage| storage.name == *name);
            index.and_then(|index| self.health.storages().get(index)) == Some(&StorageHealth::Healthy)
        })
    }

    /// Describes the software, file or memory that this host lacks to start the workload. `memory_left` is
    /// the result of [`Self::guest_memory_left`].
    pub(in crate::engine) fn describe_missing_requirement(
        &self,
        workload: &Workload,
        memory_left: Option<u64>,
    ) -> Option<String> {
        if let Some(missing_part) = self.workloads.missing_parts.get(&workload.id) {
            Some(missing_part.clone())
        } else if let Some(obstacle) = self.guest_start_obstacle(workload.id) {
            Some(obstacle.clone())
        } else if self.lacks_memory(workload, memory_left) {
            Some("too little memory is left".to_owned())
        } else {
            None
        }
    }
}
