//! The reports of the drivers about workloads, and their consequences: a failure, a start outside the agent, a state that cannot be told.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Time, WorkloadId, mutant};

use super::WorkloadPhase;
use crate::action::{WorkloadReport, WorkloadRunState};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadChangeReason, WorkloadState};

impl Engine {
    /// A workload's driver reports.
    pub fn handle_workload_report(&mut self, id: WorkloadId, report: WorkloadReport, now: Time) {
        self.begin_input(now);
        let state = self.workloads.local_phases.get(&id).copied();
        if !matches!(
            report,
            WorkloadReport::ServiceHealthChanged(_)
                | WorkloadReport::Guest(_)
                | WorkloadReport::PartNotInstalled(_)
                | WorkloadReport::PeerChecks(_)
                | WorkloadReport::AutostartReason(_)
        ) {
            self.workloads.starting_parts.remove(&id);
        }
        match report {
            WorkloadReport::Started => {
                self.clear_added_part_failure(id);
                self.take_started(id, state);
            }
            WorkloadReport::AddedPartsNotRunning { first_part: from } => {
                self.take_seen(id, state, WorkloadRunState::Running);
                self.start_added_parts(id, from);
            }
            WorkloadReport::AddedPartsFailed(why) => {
                if state == Some(WorkloadPhase::Starting) {
                    self.report_added_part_failure(id, &why);
                    self.take_started(id, state);
                }
            }
            WorkloadReport::StartFailed(why) => self.take_ended(id, state, &why),
            WorkloadReport::Stopped if self.apply_migration_success(id, state) => {}
            WorkloadReport::Stopped => self.apply_stopped(id, state, String::new()),
            WorkloadReport::KilledAfterFailedStop(why) => {
                let detail = format!("the agent killed the workload, because it could not be stopped: {why}");
                // A failed stop is remembered for as long as a failure, but moves the workload to no other host.
                self.workloads.failures.entry(id).or_insert((0, self.now)).1 = self.now;
                self.workloads.last_failures.insert(id, detail.clone());
                self.apply_stopped(id, state, detail);
            }
            WorkloadReport::StopFailed(why) => self.take_stop_failed(id, state, why),
            WorkloadReport::StateObserved(seen) => {
                if !self.apply_guest_arrival(id, state, &seen) {
                    self.take_seen(id, state, seen);
                }
            }
            WorkloadReport::MigrationFailed(why) => self.apply_migration_failure(id, state, &why),
            WorkloadReport::MayHaveMigrated(why) => self.apply_uncertain_migration(id, state, &why),
            WorkloadReport::ServiceHealthChanged(answering) => {
                self.apply_service_health(id, state, answering)
            }
            WorkloadReport::PeerChecks(results) => self.apply_peer_checks(id, &results),
            WorkloadReport::PartNotInstalled(part) => {
                self.workloads.missing_parts.remove(&id);
                self.workloads.missing_parts.extend(part.map(|part| (id, part)));
                self.has_unsent_changes = true;
            }
            WorkloadReport::AutostartReason(reason) => self.set_autostart_reason(id, reason),
            WorkloadReport::Guest(report) => self.apply_guest_report(id, report),
            WorkloadReport::PartStarting(part) => {
                if state == Some(WorkloadPhase::Starting) {
                    self.workloads.starting_parts.insert(id, part.clone());
                    self.record_workload_state(id, WorkloadState::Starting, part, None);
                }
            }
        }
        if !matches!(self.workloads.local_phases.get(&id), Some(WorkloadPhase::Stopping { .. })) {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadNotKilled));
        }
        self.run_state_machines();
    }

    fn take_started(&mut self, id: WorkloadId, state: Option<WorkloadPhase>) {
        match state {
            Some(WorkloadPhase::Starting) => {
                self.workloads.local_phases.insert(id, WorkloadPhase::Running);
                self.has_unsent_changes = true;
                self.note_restarted(id);
                let is_checked = self.cluster.workload(id).is_some_and(|one| one.checks().next().is_some());
                let reason = is_checked.then_some(WorkloadChangeReason::ChecksPending);
                let detail = reason.as_ref().map(ToString::to_string).unwrap_or_default();
                self.record_workload_state(id, WorkloadState::Running, detail, reason);
                self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutsideAgent));
                if self.exit_state.has_begun() {
                    self.stop_workload(id, WorkloadChangeReason::HostLeaves);
                }
            }
            // It came up while it was to go: once more.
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

    pub(super) fn apply_stopped(&mut self, id: WorkloadId, state: Option<WorkloadPhase>, detail: String) {
        if matches!(state, Some(WorkloadPhase::Stopping { .. })) {
            self.workloads.local_phases.remove(&id);
            self.workloads.not_checked_yet.remove(id);
            self.clear_added_part_failure(id);
            self.has_unsent_changes = true;
            self.record_workload_state(id, WorkloadState::Stopped, detail, None);
        }
    }

    fn take_ended(&mut self, id: WorkloadId, state: Option<WorkloadPhase>, why: &str) {
        match state {
            Some(WorkloadPhase::Running) if self.is_outside_control(id) => {
                self.workloads.local_phases.remove(&id);
                self.has_unsent_changes = true;
                self.record_workload_state(
                    id,
                    WorkloadState::Stopped,
                    "the guest was migrated by hand".to_owned(),
                    None,
                );
            }
            // This host refuses the guest until the lock has ended.
            Some(WorkloadPhase::Starting)
                if self.guest(id).is_some_and(|guest| guest.reading.is_disk_locked_elsewhere) =>
            {
                self.workloads.local_phases.remove(&id);
                self.has_unsent_changes = true;
                self.record_workload_state(
                    id,
                    WorkloadState::Stopped,
                    format!("the guest waits: {why}"),
                    None,
                );
            }
            Some(WorkloadPhase::Starting | WorkloadPhase::Running) => {
                self.workloads.local_phases.remove(&id);
                self.has_unsent_changes = true;
                self.apply_failed_restart(id, why);
            }
            Some(WorkloadPhase::Stopping { .. }) => self.apply_stopped(id, state, String::new()),
            // Its driver does nothing now.
            Some(
                WorkloadPhase::NotCheckedYet
                | WorkloadPhase::Claimed(_)
                | WorkloadPhase::AwaitingJournal(..)
                | WorkloadPhase::PartRestartPending(_),
            )
            | None => {}
        }
    }

    fn take_stop_failed(&mut self, id: WorkloadId, state: Option<WorkloadPhase>, why: String) {
        if let Some(WorkloadPhase::Stopping { is_kill: kill, .. }) = state {
            if mutant::is_active(Mutant::HalfStopCounts) {
                self.take_ended(id, state, &why);
            } else if kill {
                self.workloads
                    .local_phases
                    .insert(id, WorkloadPhase::Stopping { is_kill: kill, has_kill_failed: true });
                let (workload, host) = (self.named_workload(id), self.host_name(self.me.host));
                let what = format!(
                    "workload {workload} cannot be killed on {host}: {why}. The agent keeps trying, and the workload starts again as soon as it has stopped. If it does not stop, reboot {host}"
                );
                self.alarms.raise(&mut self.actions, (id, AlarmCode::WorkloadNotKilled), what);
            } else {
                self.kill_workload(id);
            }
        }
    }

    fn take_seen(&mut self, id: WorkloadId, state: Option<WorkloadPhase>, seen: WorkloadRunState) {
        // A guest that has migrated away is given up, or it would seem to run twice.
        if state == Some(WorkloadPhase::Running)
            && self.is_unmanaged(id)
            && !self.is_outside_control(id)
            && !mutant::is_active(Mutant::UnmanagedRestarts)
        {
            return;
        }
        let first_look = self.now < self.started_at.after(self.timing().suspect_after);
        let mine = self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&self.me.host));
        let unknown = match &seen {
            // SAFE-1: no host starts it while one host cannot tell its state, so that host reports why, even if the workload may not run there.
            WorkloadRunState::Unknown(why) if mine || state == Some(WorkloadPhase::NotCheckedYet) => {
                let (workload, host) = (self.named_workload(id), self.host_name(self.me.host));
                Some(format!(
                    "the state of workload {workload} on {host} is unknown: {why}. {host} cannot start it until the cause is repaired"
                ))
            }
            WorkloadRunState::Running
            | WorkloadRunState::Paused
            | WorkloadRunState::Stopped
            | WorkloadRunState::PartlyRunning(_)
            | WorkloadRunState::Unknown(_) => None,
        };
        // Also what made it unknown before may be over: then it may be placed here again.
        self.has_unsent_changes |= unknown.is_some() != self.is_run_state_unknown(id);
        self.alarms.set(&mut self.actions, (id, AlarmCode::WorkloadStateUnknown), unknown);
        if self.adopt_started_by_hand(id, &seen) {
            return;
        }
        match (state, seen) {
            // SAFE-9: "an un-admitted life that finds one running kills it before its first heartbeat"; what cannot be told is
            // taken for running.
            (None, WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Unknown(_))
                if self.membership.presence() == MemberPresence::Joining && self.workloads.not_checked_yet.contains(id) =>
            {
                let why = WorkloadChangeReason::RanBeforeAdmission;
                self.record_workload_state(id, WorkloadState::Stopping, why.to_string(), Some(why));
                self.kill_workload(id);
            }
            // "A running workload found by a new agent process is busy from the start." SAFE-9: not one that the boot may have started.
            (None, WorkloadRunState::Running | WorkloadRunState::Paused) if self.is_admitted() && first_look && !self.may_start_by_itself(id) => {
                self.workloads.local_phases.insert(id, WorkloadPhase::Running);
                self.has_unsent_changes = true;
                let why = WorkloadChangeReason::AlreadyRunning;
                self.record_workload_state(id, WorkloadState::Running, why.to_string(), Some(why));
            }
            // SAFE-9: guarded workloads start through the agent alone.
            (None | Some(WorkloadPhase::NotCheckedYet), WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_)) => {
                let what = format!(
                    "workload {} is killed on {}, because the agent did not start it. Look for an autostart setting or a timer that starts the workload",
                    self.named_workload(id),
                    self.host_name(self.me.host)
                );
                self.alarms.raise(&mut self.actions, (id, AlarmCode::StartedOutsideAgent), what);
                self.kill_workload(id);
            }
            (None, WorkloadRunState::Stopped) => {
                self.workloads.not_checked_yet.remove(id);
                self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutsideAgent));
            }
            (Some(WorkloadPhase::NotCheckedYet), WorkloadRunState::Stopped) => {
                self.workloads.local_phases.remove(&id);
                self.has_unsent_changes = true;
            }
            // Its guest runs elsewhere.
            (Some(WorkloadPhase::Running), WorkloadRunState::PartlyRunning(_)) if self.is_outside_control(id) => self.kill_workload(id),
            // An address may go with its link. Without a quorum it cannot start again, which must not cost the other parts.
            (Some(WorkloadPhase::Running), WorkloadRunState::PartlyRunning(_)) if !self.is_quorate(self.now) && self.expects_quorum_to_return() => {}
            (Some(WorkloadPhase::Running), WorkloadRunState::PartlyRunning(why)) => self.recover_broken_part(id, &why),
            (Some(WorkloadPhase::Running), WorkloadRunState::Stopped) => self.take_ended(id, state, "the workload stopped by itself"),
            (Some(WorkloadPhase::Stopping { has_kill_failed: true, .. }), WorkloadRunState::Stopped) => self.take_ended(id, state, ""),
            // A kill that failed is tried again at each look.
            (Some(WorkloadPhase::Stopping { has_kill_failed: true, .. }), WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Unknown(_)) => {
                self.kill_workload(id);
            }
            (None | Some(WorkloadPhase::NotCheckedYet), WorkloadRunState::Unknown(_))
            | (Some(WorkloadPhase::Running), WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::Unknown(_))
            // The driver's own report ends a stop: a look may have begun before it.
            | (
                Some(
                    WorkloadPhase::Stopping { has_kill_failed: false, .. }
                    | WorkloadPhase::Claimed(_)
                    | WorkloadPhase::AwaitingJournal(..)
                    | WorkloadPhase::Starting
                    | WorkloadPhase::PartRestartPending(_),
                ),
                WorkloadRunState::Running | WorkloadRunState::Paused | WorkloadRunState::PartlyRunning(_) | WorkloadRunState::Stopped | WorkloadRunState::Unknown(_),
            ) => {}
        }
    }

    /// Whether it runs here cannot be told. It is not started here then: what may run must not be started beside itself, and a host that
    /// lacks the status program may lack the rest as well.
    pub(in crate::engine) fn is_run_state_unknown(&self, id: WorkloadId) -> bool {
        self.alarms.is_active((id, AlarmCode::WorkloadStateUnknown))
    }
}
