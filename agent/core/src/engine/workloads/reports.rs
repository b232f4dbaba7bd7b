//! Updates the phase of a workload on this host from the reports of its driver.
//!
//! The *driver* is the part of the daemon that starts, stops and polls a workload. It reports the outcome of
//! each action, and the state that it observes at each poll. Comparing that state with the expected phase
//! reveals workloads that have failed, and workloads that were started without the agent and have to be
//! killed.
//!
//! This host releases a workload only when the driver has confirmed that nothing of it is running. Until
//! then, the host reports the workload as busy, which keeps all other hosts from starting it.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Time, WorkloadId};

use super::blocked_stop::StopBlocker;
use super::{BlockedStop, WorkloadPhase};
use crate::action::{WorkloadReport, WorkloadRunState};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};

impl Engine {
    /// Handles a report from the driver of a workload.
    pub fn handle_workload_report(&mut self, id: WorkloadId, report: WorkloadReport, now: Time) {
        self.begin_input(now);

        // These reports come from background checks, and say nothing about the progress of a start.
        let is_background_report = matches!(
            report,
            WorkloadReport::ServiceHealthChanged(_)
                | WorkloadReport::Guest(_)
                | WorkloadReport::PartNotInstalled(_)
                | WorkloadReport::PeerChecks(_)
                | WorkloadReport::AutostartReason(_)
        );
        if !is_background_report {
            self.workloads.starting_parts.remove(&id);
        }

        self.apply_workload_report(id, report);
        if !matches!(self.workloads.phase(id), Some(WorkloadPhase::Stopping { .. })) {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadNotKilled));
        }
        self.run_state_machines();
    }

    fn apply_workload_report(&mut self, id: WorkloadId, report: WorkloadReport) {
        let is_starting = self.workloads.phase(id) == Some(WorkloadPhase::Starting);
        match report {
            WorkloadReport::Started => {
                self.clear_added_part_failure(id);
                self.apply_started(id);
            }
            WorkloadReport::AddedPartsNotRunning { first_part } => {
                self.apply_observed_state(id, WorkloadRunState::Running);
                self.start_added_parts(id, first_part);
            }
            WorkloadReport::AddedPartsFailed(error) => {
                if is_starting {
                    self.report_added_part_failure(id, &error);
                    self.apply_started(id);
                }
            }
            WorkloadReport::StartFailed(error) => self.apply_ended(id, &error),
            WorkloadReport::Stopped => {
                let has_migrated = self.apply_migration_success(id);
                if !has_migrated {
                    self.apply_stopped(id, String::new());
                }
            }
            WorkloadReport::KilledAfterFailedStop(error) => {
                let detail =
                    format!("the agent killed the workload, because it could not be stopped: {error}");
                // The status shows a failed stop for as long as any other failure, but the failure count is
                // not incremented.
                self.workloads.note_failure_time(id, self.now);
                self.workloads.last_failures.insert(id, detail.clone());
                self.apply_stopped(id, detail);
            }
            WorkloadReport::StopFailed(error) => self.apply_stop_failure(id, &error),
            WorkloadReport::StopBlocked(cause) => self.apply_blocked_stop(id, &cause, StopBlocker::Other),
            WorkloadReport::StopBlockedByJob(cause) => self.apply_blocked_stop(id, &cause, StopBlocker::Job),
            WorkloadReport::StateObserved(observed) => {
                let is_arrival = self.apply_guest_arrival(id, &observed);
                if !is_arrival {
                    self.apply_observed_state(id, observed);
                }
            }
            WorkloadReport::MigrationFailed(error) => self.apply_migration_failure(id, &error),
            WorkloadReport::MayHaveMigrated(error) => self.apply_uncertain_migration(id, &error),
            WorkloadReport::ServiceHealthChanged(health) => self.apply_service_health(id, health),
            WorkloadReport::PeerChecks(results) => self.apply_peer_checks(id, &results),
            WorkloadReport::PartNotInstalled(missing_part) => {
                match missing_part {
                    Some(part) => self.workloads.missing_parts.insert(id, part),
                    None => self.workloads.missing_parts.remove(&id),
                };
                self.has_unsent_changes = true;
            }
            WorkloadReport::AutostartReason(reason) => self.set_autostart_reason(id, reason),
            WorkloadReport::Guest(report) => self.apply_guest_report(id, report),
            WorkloadReport::PartStarting(part) => {
                if is_starting {
                    self.workloads.starting_parts.insert(id, part.clone());
                    self.record_workload_state(id, WorkloadState::Starting, part, None);
                }
            }
        }
    }

    /// Removes the workload's phase, which allows other hosts to start it.
    fn release_workload(&mut self, id: WorkloadId) {
        self.workloads.local_phases.remove(&id);
        self.has_unsent_changes = true;
    }
}

// The outcomes of starts and stops.
impl Engine {
    fn apply_started(&mut self, id: WorkloadId) {
        match self.workloads.phase(id) {
            Some(WorkloadPhase::Starting) => self.complete_workload_start(id),
            // The start has finished although it was cancelled, so the workload has to be ended again.
            Some(WorkloadPhase::Stopping { .. }) | None => self.kill_workload(id),
            Some(
                WorkloadPhase::NotCheckedYet
                | WorkloadPhase::Claimed(_)
                | WorkloadPhase::AwaitingJournal(..)
                | WorkloadPhase::Running
                | WorkloadPhase::PartRestartPending(_),
            ) => {}
        }
    }

    fn complete_workload_start(&mut self, id: WorkloadId) {
        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.has_unsent_changes = true;
        self.end_in_place_restart(id);

        let has_checks = self.cluster.workload(id).is_some_and(|workload| workload.checks().next().is_some());
        if has_checks {
            let reason = WorkloadChangeReason::ChecksPending;
            self.record_workload_state(id, WorkloadState::Running, reason.to_string(), Some(reason));
        } else {
            self.record_workload_state(id, WorkloadState::Running, String::new(), None);
        }
        self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutsideAgent));

        if self.exit_state.has_begun() {
            self.stop_workload(id, WorkloadChangeReason::HostLeaves);
        }
    }

    /// Completes a stop or a kill. `detail` is added to the journal record.
    pub(super) fn apply_stopped(&mut self, id: WorkloadId, detail: String) {
        if matches!(self.workloads.phase(id), Some(WorkloadPhase::Stopping { .. })) {
            self.release_workload(id);
            self.workloads.not_checked_yet.remove(id);
            self.clear_added_part_failure(id);
            self.record_workload_state(id, WorkloadState::Stopped, detail, None);
        }
    }

    /// Handles a workload that has failed to start, or that a poll has found stopped.
    fn apply_ended(&mut self, id: WorkloadId, error: &str) {
        let is_disk_locked = self.guest(id).is_some_and(|guest| guest.reading.is_disk_locked_elsewhere);
        match self.workloads.phase(id) {
            Some(WorkloadPhase::Running) if self.is_outside_control(id) => {
                self.release_workload(id);
                let detail = "the guest was migrated by hand".to_owned();
                self.record_workload_state(id, WorkloadState::Stopped, detail, None);
            }
            // This is not counted as a failure. Another host has locked the guest's disk, and this host
            // refuses the guest anyway until that lock is released.
            Some(WorkloadPhase::Starting) if is_disk_locked => {
                self.release_workload(id);
                self.record_workload_state(
                    id,
                    WorkloadState::Stopped,
                    format!("the guest waits: {error}"),
                    None,
                );
            }
            Some(WorkloadPhase::Starting | WorkloadPhase::Running) => {
                self.release_workload(id);
                self.count_unexpected_exit(id, error);
            }
            Some(WorkloadPhase::Stopping { .. }) => self.apply_stopped(id, String::new()),
            // The driver has no action in progress in these phases, so the report is outdated.
            Some(
                WorkloadPhase::NotCheckedYet
                | WorkloadPhase::Claimed(_)
                | WorkloadPhase::AwaitingJournal(..)
                | WorkloadPhase::PartRestartPending(_),
            )
            | None => {}
        }
    }

    /// Escalates a failed stop to a kill, and raises an alarm about a failed kill.
    pub(super) fn apply_stop_failure(&mut self, id: WorkloadId, error: &str) {
        let Some(WorkloadPhase::Stopping { is_kill, .. }) = self.workloads.phase(id) else { return };
        if mutant::is_active(Mutant::TreatPartialStopAsStopped) {
            self.apply_ended(id, error);
            return;
        }
        self.workloads.note_stop_failed(id);
        if !is_kill {
            self.kill_workload(id);
            return;
        }

        self.workloads.local_phases.insert(id, WorkloadPhase::Stopping { is_kill, has_kill_failed: true });
        self.raise_not_killed_alarm(id, error);
    }

    pub(super) fn raise_not_killed_alarm(&mut self, id: WorkloadId, error: &str) {
        let workload = self.named_workload(id);
        let host = self.host_name(self.me.host);
        let message = match self.workloads.blocked_stops.get(&id) {
            Some(BlockedStop { cause, .. }) => format!(
                "workload {workload} has not stopped completely on {host}: {cause}. No other host starts the workload until that is fixed"
            ),
            None => format!(
                "workload {workload} may still be running on {host}, because it cannot be killed: {error}. The agent keeps trying, and no host starts the workload until it has stopped. To let it move, reboot {host}, or run `palisade fence {host}` on another host"
            ),
        };
        self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadNotKilled), message);
    }
}

// The results of polls.
impl Engine {
    pub(super) fn apply_observed_state(&mut self, id: WorkloadId, observed: WorkloadRunState) {
        // An operator may do anything to an unmanaged workload, so its state is ignored. The exception is a
        // guest that has migrated away, which would otherwise seem to run on two hosts.
        if self.workloads.is_running_locally(id)
            && self.is_unmanaged(id)
            && !self.is_outside_control(id)
            && !mutant::is_active(Mutant::TreatUnmanagedExitAsFailure)
        {
            return;
        }
        self.update_unknown_state_alarm(id, &observed);
        if self.adopt_if_started_manually(id, &observed) || self.take_over_after_restart(id, &observed) {
            return;
        }

        match self.workloads.phase(id) {
            None => self.apply_poll_of_unclaimed(id, &observed),
            Some(WorkloadPhase::NotCheckedYet) => match observed {
                WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) => {
                    self.kill_stray_workload(id);
                }
                WorkloadRunState::Stopped => self.release_workload(id),
                WorkloadRunState::Unknown(_) => {}
            },
            Some(WorkloadPhase::Running) => match observed {
                WorkloadRunState::PartlyRunning(error) => self.apply_partial_failure(id, &error),
                WorkloadRunState::Stopped => self.apply_ended(id, "the workload stopped by itself"),
                WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::Unknown(_) => {}
            },
            // A failed kill is repeated after each poll until the workload is gone.
            Some(WorkloadPhase::Stopping { has_kill_failed: true, .. }) => {
                if observed == WorkloadRunState::Stopped {
                    self.apply_ended(id, "");
                } else {
                    self.kill_workload(id);
                }
            }
            // The poll may have begun before the current action, so only that action's own report counts.
            Some(
                WorkloadPhase::Stopping { has_kill_failed: false, .. }
                | WorkloadPhase::Claimed(_)
                | WorkloadPhase::AwaitingJournal(..)
                | WorkloadPhase::Starting
                | WorkloadPhase::PartRestartPending(_),
            ) => {}
        }
    }

    /// Takes over a workload that a member finds running just after its agent has restarted. Returns whether
    /// it did. SAFE-9: this excludes a workload that the host may have started by itself.
    fn take_over_after_restart(&mut self, id: WorkloadId, observed: &WorkloadRunState) -> bool {
        let is_running = matches!(observed, WorkloadRunState::Running | WorkloadRunState::Paused);
        let is_unclaimed = self.workloads.phase(id).is_none() || self.is_new_and_unpolled(id);
        let has_agent_just_started = self.now < self.started_at.after(self.timing().suspect_after);
        let may_take_over = self.is_admitted() && has_agent_just_started && !self.may_start_by_itself(id);
        if !is_running || !is_unclaimed || !may_take_over {
            return false;
        }

        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.has_unsent_changes = true;
        let reason = WorkloadChangeReason::AlreadyRunning;
        self.record_workload_state(id, WorkloadState::Running, reason.to_string(), Some(reason));
        true
    }

    /// Handles the poll of a workload that this host believes to be stopped.
    fn apply_poll_of_unclaimed(&mut self, id: WorkloadId, observed: &WorkloadRunState) {
        // SAFE-9: a joining host has to kill every workload that may be running before it sends its first
        // heartbeat. This includes a workload whose state is unknown.
        let is_first_poll_while_joining = self.membership.presence() == MemberPresence::Joining
            && self.workloads.not_checked_yet.contains(id);
        if is_first_poll_while_joining && *observed != WorkloadRunState::Stopped {
            let reason = WorkloadChangeReason::RanBeforeAdmission;
            self.record_workload_state(id, WorkloadState::Stopping, reason.to_string(), Some(reason));
            self.kill_workload(id);
            return;
        }

        match observed {
            WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) => {
                self.kill_stray_workload(id);
            }
            WorkloadRunState::Stopped => {
                self.workloads.not_checked_yet.remove(id);
                self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutsideAgent));
            }
            WorkloadRunState::Unknown(_) => {}
        }
    }

    /// Kills a workload that the agent has not started. SAFE-9: only the agent may start a workload, because
    /// only the agent checks that it runs nowhere else.
    fn kill_stray_workload(&mut self, id: WorkloadId) {
        let message = format!(
            "workload {} is killed on {}, because the agent did not start it. Look for an autostart setting or a timer that starts the workload",
            self.named_workload(id),
            self.host_name(self.me.host)
        );
        self.alarms.raise(&mut self.actions, (id, AlarmCode::StartedOutsideAgent), message);
        self.kill_workload(id);
    }

    /// Handles a running workload of which some parts have ended.
    fn apply_partial_failure(&mut self, id: WorkloadId, error: &str) {
        if self.is_outside_control(id) {
            // The workload's guest was migrated away by hand, and has left its other parts behind.
            self.kill_workload(id);
            return;
        }
        // A link failure can remove an IP address and the quorum at the same time. Without a quorum, the
        // recovery could not add the address again, and would stop the remaining parts instead. So the
        // recovery waits if the quorum is expected to return.
        let is_waiting_for_quorum = !self.is_quorate(self.now) && self.expects_quorum_to_return();
        if !is_waiting_for_quorum {
            self.recover_broken_part(id, error);
        }
    }

    fn update_unknown_state_alarm(&mut self, id: WorkloadId, observed: &WorkloadRunState) {
        // SAFE-1: a host that has not been able to check a workload blocks its start on all hosts. So that
        // host raises the alarm even if it is not one of the workload's `hosts`.
        let is_relevant = self.workloads.phase(id) == Some(WorkloadPhase::NotCheckedYet)
            || self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&self.me.host));
        let mut message = None;
        if is_relevant && let WorkloadRunState::Unknown(error) = observed {
            let workload = self.named_workload(id);
            let host = self.host_name(self.me.host);
            message = Some(format!(
                "the state of workload {workload} on {host} is unknown: {error}. {host} cannot start it until the cause is fixed"
            ));
        }

        // This host refuses the workload while the alarm is active, so the peers have to learn of any change.
        self.has_unsent_changes |= message.is_some() != self.is_run_state_unknown(id);
        self.alarms.set(&mut self.actions, (id, AlarmCode::WorkloadStateUnknown), message);
    }

    /// Whether the driver cannot tell if the workload runs here. This host then refuses to start the
    /// workload, because it may already be running, or may not be installed properly.
    pub(in crate::engine) fn is_run_state_unknown(&self, id: WorkloadId) -> bool {
        self.alarms.is_active((id, AlarmCode::WorkloadStateUnknown))
    }
}
