//! Tells the drivers to start, stop and kill workloads, and records these steps in the journal.
//!
//! The functions here only carry out decisions that other modules have made. A workload that is being stopped
//! or killed stays reserved for (*claimed* by) this host, and so cannot start on another host, until its
//! driver reports that it has ended.

use palisade_proto::WorkloadId;
use palisade_proto::mutant::{self, Mutant};

use super::WorkloadPhase;
use crate::action::{EngineAction, WorkloadAction};
use crate::engine::Engine;
use crate::record::{self, WorkloadChangeReason, WorkloadState};

impl Engine {
    /// Starts a workload. SAFE-5: call this only after the intent to start the workload has reached the disk.
    pub(super) fn start_workload(&mut self, id: WorkloadId) {
        self.start_with_action(id, WorkloadAction::Start);
    }

    /// Starts or restarts a workload. The state file is written first, so that the next agent process knows
    /// about the start if this one crashes.
    pub(super) fn start_with_action(&mut self, id: WorkloadId, action: WorkloadAction) {
        self.workloads.local_phases.insert(id, WorkloadPhase::Starting);
        self.save_state();
        self.push_workload_action(id, action);
        self.record_workload_state(id, WorkloadState::Starting, String::new(), None);
    }

    pub(super) fn stop_workloads_marked_stopped(&mut self) {
        // Stopping a workload that has not been polled yet would kill it. A guest that may have just migrated
        // here is left alone until the poll returns, so that it can be shut down gracefully.
        let may_be_arriving = |id: WorkloadId| {
            self.workloads.phase(id) == Some(WorkloadPhase::NotCheckedYet) && self.accepts_migrated_guest(id)
        };
        let to_stop: Vec<WorkloadId> = self
            .workloads
            .local_phases
            .keys()
            .copied()
            .filter(|id| self.workloads.is_marked_stopped(*id) && !may_be_arriving(*id))
            .collect();
        for id in to_stop {
            self.stop_workload(id, WorkloadChangeReason::Stopped);
        }
    }

    /// Shuts a workload down gracefully, or withdraws its claim if it has not started yet. A workload whose
    /// state has not been polled yet is killed.
    pub(in crate::engine) fn stop_workload(&mut self, id: WorkloadId, reason: WorkloadChangeReason) {
        match self.workloads.phase(id) {
            Some(WorkloadPhase::Claimed(_) | WorkloadPhase::AwaitingJournal(..)) => {
                self.withdraw_claim(id, &reason.to_string());
            }
            Some(WorkloadPhase::Starting) if mutant::is_active(Mutant::TreatInterruptedStartAsStopped) => {
                self.workloads.local_phases.remove(&id);
                self.push_workload_action(id, WorkloadAction::Stop);
            }
            // A start can take hours, for example while a database repairs its data. So the engine does not
            // wait for it, and the driver aborts the start before it stops the workload.
            Some(WorkloadPhase::Starting | WorkloadPhase::Running | WorkloadPhase::PartRestartPending(_)) => {
                let phase = WorkloadPhase::Stopping { is_kill: false, has_kill_failed: false };
                self.workloads.local_phases.insert(id, phase);
                self.push_workload_action(id, WorkloadAction::Stop);
                self.record_workload_state(id, WorkloadState::Stopping, reason.to_string(), Some(reason));
            }
            Some(WorkloadPhase::NotCheckedYet) => self.kill_workload(id),
            Some(WorkloadPhase::Stopping { .. }) | None => {}
        }
    }

    /// Kills all workloads on this host and withdraws all claims. Returns whether there were any.
    ///
    /// SAFE-3: a host that has lost its quorum has only a short grace period, which a graceful shutdown could
    /// exceed.
    pub(in crate::engine) fn kill_all_workloads(&mut self) -> bool {
        let phases = self.workloads.local_phases.clone();
        for (&id, phase) in &phases {
            match phase {
                WorkloadPhase::Claimed(_) | WorkloadPhase::AwaitingJournal(..) => {
                    self.withdraw_claim(id, "this host may no longer run workloads");
                }
                WorkloadPhase::Running if mutant::is_active(Mutant::StopGracefullyAfterQuorumLoss) => {
                    self.stop_workload(id, WorkloadChangeReason::HostLeaves);
                }
                WorkloadPhase::NotCheckedYet
                | WorkloadPhase::Starting
                | WorkloadPhase::Running
                | WorkloadPhase::Stopping { .. }
                | WorkloadPhase::PartRestartPending(_) => self.kill_workload(id),
            }
        }
        !phases.is_empty()
    }

    pub(in crate::engine) fn kill_workload(&mut self, id: WorkloadId) {
        let phase = WorkloadPhase::Stopping { is_kill: true, has_kill_failed: false };
        self.workloads.local_phases.insert(id, phase);
        self.push_workload_action(id, WorkloadAction::Kill);
    }

    /// Queues an action for the workload's driver, and forgets the observations that the action invalidates.
    pub(super) fn push_workload_action(&mut self, id: WorkloadId, action: WorkloadAction) {
        self.forget_check_results(id, action);

        let starts_or_ends_process = matches!(
            action,
            WorkloadAction::Start
                | WorkloadAction::Restart { .. }
                | WorkloadAction::Stop
                | WorkloadAction::Kill
        );
        if starts_or_ends_process && let Some(guest) = self.workloads.guests.by_workload.get_mut(&id) {
            guest.forget_process_state();
        }

        self.actions.push_back(EngineAction::Workload { id, action });
    }

    pub(in crate::engine) fn record_workload_state(
        &mut self,
        id: WorkloadId,
        state: WorkloadState,
        detail: String,
        reason: Option<WorkloadChangeReason>,
    ) {
        let workload = self.named_workload(id);
        self.record(record::Workload {
            workload,
            state,
            detail,
            reason,
            is_live_migration: false,
            last_healthy_ago_ms: None,
        });
    }
}
