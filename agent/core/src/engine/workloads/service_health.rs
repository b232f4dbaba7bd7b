//! Recovers *hung* workloads, which are running on this host but fail their health checks.
//!
//! There are three remedies:
//!
//! - A workload that has passed its checks since it started is restarted *in place*, that is, on this host.
//! - A workload that hangs repeatedly, or that has never passed its checks here, moves to another host.
//! - If it has never passed its checks and no other host is left to try, the fault probably lies in the
//!   service itself. The workload keeps running with an alarm, and is restarted at growing intervals.
//!
//! A host without a quorum applies no remedy, because it must not start anything (SAFE-3).

use std::collections::BTreeSet;

use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Incarnation, Time, WorkloadId};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use super::failures::MAX_FAILURES;
use super::peer_checks::PeerReachability;
use crate::action::{JournalTicket, ServiceHealth, WorkloadAction};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::Workload;

/// The first delay before a service that has worked on no host is restarted. Each restart doubles the delay.
const INITIAL_RETRY_DELAY: Duration = Duration::secs(600);
/// The maximum number of times that the delay doubles. The longest delay is about 21 hours.
const MAX_DOUBLINGS: u32 = 7;
/// The first heartbeat version whose agents return a workload to a drained host.
const RETURN_TO_DRAINED_VERSION: u8 = POWER_DEBT_VERSION;

/// The health of a workload that runs on this host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ServiceState {
    /// The latest result of the workload's checks since it started.
    #[serde(rename = "says")]
    health: Option<ServiceHealth>,
    /// While a restart in place is pending or in progress, the index of the first part that restarts.
    #[serde(rename = "restarts")]
    restart_from_part: Option<u8>,
    #[serde(rename = "stays")]
    backoff: Option<HangBackoff>,
    #[serde(default)]
    pub(super) reachability: PeerReachability,
}

/// The schedule for restarting a service that has not passed its checks on any host.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename = "Stays")]
struct HangBackoff {
    /// The number of restarts so far, up to [`MAX_DOUBLINGS`].
    tries: u32,
    #[serde(rename = "next")]
    next_restart_at: Time,
    /// The members that were connected when the backoff began. Each had tried the workload, or was unable to
    /// run it.
    #[serde(rename = "tried")]
    tried_members: BTreeSet<Incarnation>,
}

/// A workload that fails its checks, as reported by its driver.
struct HungService {
    id: WorkloadId,
    first_part_to_restart: u8,
    error: String,
    has_answered: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HangRemedy {
    RestartInPlace,
    MoveToOtherHost,
    Wait,
}

/// The facts that decide the remedy for a hung service.
#[derive(Clone, Copy, Debug)]
struct HangFacts {
    /// Whether the service has passed its checks since it last started.
    has_answered: bool,
    /// The number of recent failures on this host, not including this one.
    earlier_failures: u32,
    /// Whether a host that has not been tried yet could take the workload.
    can_move: bool,
    /// Whether the service's backoff has ended.
    is_retry_due: bool,
}

impl HangFacts {
    fn remedy(self) -> HangRemedy {
        let has_restarts_left = self.earlier_failures.saturating_add(1) < MAX_FAILURES;
        if self.has_answered && has_restarts_left {
            HangRemedy::RestartInPlace
        } else if self.can_move {
            HangRemedy::MoveToOtherHost
        } else if self.has_answered || self.is_retry_due {
            HangRemedy::RestartInPlace
        } else {
            HangRemedy::Wait
        }
    }
}

// The results of health checks.
impl Engine {
    /// Returns the latest result of the checks of a workload that runs here.
    pub(in crate::engine) fn service_health(&self, id: WorkloadId) -> Option<&ServiceHealth> {
        self.workloads.services.get(&id)?.health.as_ref()
    }

    pub(super) fn apply_service_health(&mut self, id: WorkloadId, health: ServiceHealth) {
        // In any other phase, the workload has been started or stopped since the check, so the result is
        // outdated.
        let is_running = matches!(
            self.workloads.phase(id),
            Some(WorkloadPhase::Running | WorkloadPhase::PartRestartPending(_))
        );
        if !is_running || self.is_unmanaged(id) {
            return;
        }
        let service = self.workloads.services.entry(id).or_default();
        let previous = service.health.replace(health.clone());
        if health != ServiceHealth::Healthy {
            service.reachability.forget_pending_failure();
        }

        let alarm = (id, AlarmCode::CheckFailed);
        match health {
            ServiceHealth::Healthy => {
                service.backoff = None;
                self.alarms.clear(&mut self.actions, alarm);
                // Recovering from a single failed check is not worth a journal record.
                if !matches!(previous, Some(ServiceHealth::Healthy | ServiceHealth::LastCheckFailed(_))) {
                    let reason = WorkloadChangeReason::ChecksPass;
                    self.record_workload_state(id, WorkloadState::Running, reason.to_string(), Some(reason));
                }
            }
            ServiceHealth::Unknown(error) => {
                let workload = self.named_workload(id);
                let host = self.host_name(self.me.host);
                let message = format!(
                    "cannot check whether workload {workload} answers on {host}: {error}. Correct `check` in the configuration, or install what it needs on {host}"
                );
                self.alarms.raise(&mut self.actions, alarm, message);
            }
            ServiceHealth::AwaitingFirstAnswer
            | ServiceHealth::LastCheckFailed(_)
            | ServiceHealth::Unresponsive { .. } => {}
        }
    }

    /// Forgets the results of earlier checks if `action` invalidates them.
    pub(super) fn forget_check_results(&mut self, id: WorkloadId, action: WorkloadAction) {
        match action {
            WorkloadAction::PollState | WorkloadAction::Resume => {}
            WorkloadAction::Restart { .. } => {
                if let Some(service) = self.workloads.services.get_mut(&id) {
                    service.health = None;
                }
            }
            WorkloadAction::Start
            | WorkloadAction::Stop
            | WorkloadAction::Kill
            | WorkloadAction::Migrate { .. }
            | WorkloadAction::AbortMigration { .. } => {
                self.forget_service(id);
            }
        }
    }

    pub(in crate::engine) fn forget_service(&mut self, id: WorkloadId) {
        if self.workloads.services.remove(&id).is_some() {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::CheckFailed));
            self.alarms.clear(&mut self.actions, (id, AlarmCode::UnreachableFromPeer));
        }
    }
}

// Remedies for hung services.
impl Engine {
    /// Applies a remedy to each workload that hangs on this host.
    pub(in crate::engine) fn recover_hung_services(&mut self) {
        for hung in self.hung_services() {
            if self.may_recover_hung_service(hung.id) {
                self.recover_hung_service(&hung);
            }
        }
    }

    fn hung_services(&self) -> Vec<HungService> {
        let mut hung = Vec::new();
        for (id, service) in &self.workloads.services {
            if let Some(ServiceHealth::Unresponsive { first_part_to_restart, reason, has_answered }) =
                &service.health
            {
                hung.push(HungService {
                    id: *id,
                    first_part_to_restart: *first_part_to_restart,
                    error: reason.clone(),
                    has_answered: *has_answered,
                });
            }
        }
        hung
    }

    fn may_recover_hung_service(&self, id: WorkloadId) -> bool {
        let should_keep_running = !self.workloads.is_marked_stopped(id) && !self.exit_state.has_begun();
        let may_have_external_cause = self.is_recovering_from_storage_loss(id) || self.is_network_disturbed();
        // SAFE-3: without a quorum, this host can neither restart the workload nor hand it to another host.
        self.workloads.is_running_locally(id)
            && should_keep_running
            && !may_have_external_cause
            && (self.is_quorate(self.now) || mutant::is_active(Mutant::RestartHungServiceWithoutQuorum))
    }

    fn recover_hung_service(&mut self, hung: &HungService) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(hung.id) else { return };
        let facts = self.hang_facts(workload, hung.has_answered);
        match facts.remedy() {
            HangRemedy::RestartInPlace => {
                if let Some(evidence) = self.restart_clearance(workload) {
                    self.restart_hung_service(hung, evidence);
                } else if facts.can_move && self.is_unable_to_start(workload) {
                    // The fault that prevents the restart, such as a failed storage, may also cause the hang.
                    self.stop_hung_service(hung);
                }
            }
            HangRemedy::MoveToOtherHost => {
                self.give_up_workload(hung.id, &hung.error);
                self.stop_hung_service(hung);
            }
            HangRemedy::Wait => self.leave_hung_service_running(hung),
        }
    }

    fn hang_facts(&self, workload: &Workload, has_answered: bool) -> HangFacts {
        let backoff = self.workloads.services.get(&workload.id).and_then(|service| service.backoff.as_ref());
        let is_untried =
            |member: Incarnation| backoff.is_none_or(|backoff| !backoff.tried_members.contains(&member));
        let earlier_failures = self.workloads.failure_count(workload.id);

        // The workload may have worked on a host that an operator has since drained. A drained host refuses
        // all workloads in its heartbeats, so this host cannot tell whether moving the workload back would
        // succeed. The move is therefore attempted only once: it raises the failure count to `MAX_FAILURES`,
        // which rules out a second attempt.
        let can_return_to_drained_host = !has_answered
            && earlier_failures < MAX_FAILURES
            && self
                .quorum
                .view()
                .iter()
                .any(|member| is_untried(*member) && self.may_take_back(workload, *member));
        HangFacts {
            has_answered,
            earlier_failures,
            can_move: can_return_to_drained_host || self.destinations(workload).any(is_untried),
            is_retry_due: backoff.is_some_and(|backoff| self.now >= backoff.next_restart_at),
        }
    }

    /// Whether `member` is a drained host that may have handed the workload over. Such a host takes a
    /// workload back if no other host can run it.
    pub(super) fn may_take_back(&self, workload: &Workload, member: Incarnation) -> bool {
        let has_all_data = || {
            self.replication_status(workload).is_none_or(|status| {
                status.replica_on(self.host_name(member.host)).is_some_and(|replica| replica.is_in_sync)
            })
        };
        member != self.me
            && self.is_drained(member.host)
            && !self.is_in_maintenance(member.host)
            && workload.hosts.contains(&member.host)
            && self.pinned_home_site(workload, member.host).is_none()
            && has_all_data()
            // Older agents do not take workloads back. This check also keeps the decisions unchanged when
            // inputs that were recorded by earlier releases are replayed.
            && !self.knows_older_agent(RETURN_TO_DRAINED_VERSION)
    }

    /// Begins to restart a hung service in place. SAFE-5: this only writes the intent to the journal. The
    /// restart begins when that record is on the disk.
    fn restart_hung_service(&mut self, hung: &HungService, safety_evidence: String) {
        self.count_failure(hung.id, &hung.error);
        let ticket = self.record_restart_intent(hung.id, hung.first_part_to_restart, safety_evidence);

        let service = self.workloads.services.entry(hung.id).or_default();
        if let Some(backoff) = &mut service.backoff {
            backoff.tries = backoff.tries.saturating_add(1).min(MAX_DOUBLINGS);
            backoff.next_restart_at = self.now.after(Duration(INITIAL_RETRY_DELAY.0 << backoff.tries));
        }
        if mutant::is_active(Mutant::RestartHungServiceBeforeJournaling) {
            self.on_restart_intent_durable(ticket);
        }
    }

    /// Stops the workload so that it starts on another host. A live migration would not help, because the
    /// workload would still be hung afterwards.
    fn stop_hung_service(&mut self, hung: &HungService) {
        self.stop_workload(
            hung.id,
            WorkloadChangeReason::Evacuated { reason: hung.error.clone(), drained: false },
        );
    }

    fn leave_hung_service_running(&mut self, hung: &HungService) {
        let initial_backoff = HangBackoff {
            tries: 0,
            next_restart_at: self.now.after(INITIAL_RETRY_DELAY),
            tried_members: self.quorum.view().clone(),
        };
        let service = self.workloads.services.entry(hung.id).or_default();
        let next_restart_at = service.backoff.get_or_insert(initial_backoff).next_restart_at;
        self.wake_at(next_restart_at);

        let workload = self.named_workload(hung.id);
        let host = self.host_name(self.me.host);
        let message = format!(
            "workload {workload} runs on {host}, but does not answer, and no other host can take it over: {}. Check the service's log, or correct `check` in the configuration",
            hung.error
        );
        self.alarms.raise(&mut self.actions, (hung.id, AlarmCode::CheckFailed), message);
    }
}

// Restarting in place. This mechanism is also used to start newly added parts, and to restart a database at
// an operator's request.
impl Engine {
    /// Returns the evidence that a restart in place is safe, or `None` if the workload may not restart now.
    ///
    /// SAFE-1: as for any start, no other host may be busy with the workload. Earlier failures of the
    /// workload do not prevent the restart.
    pub(in crate::engine) fn restart_clearance(&self, workload: &Workload) -> Option<String> {
        if mutant::is_active(Mutant::RestartHungServiceWithoutQuorum) {
            return Some(String::new());
        }
        if self.exit_state.has_begun()
            || self.workloads.is_marked_stopped(workload.id)
            || self.is_unable_to_start(workload)
        {
            return None;
        }
        self.clearance_for_held_claim(workload.id)
    }

    /// Writes the intent to restart the part at index `first_part` and all later parts. SAFE-5: the parts are
    /// not touched until the record with the returned ticket is on the disk.
    pub(in crate::engine) fn record_restart_intent(
        &mut self,
        id: WorkloadId,
        first_part: u8,
        safety_evidence: String,
    ) -> JournalTicket {
        let ticket =
            self.record_intent(record::StartIntended { workload: self.named_workload(id), safety_evidence });
        self.workloads.local_phases.insert(id, WorkloadPhase::PartRestartPending(ticket));
        self.has_unsent_changes = true;
        self.workloads.services.entry(id).or_default().restart_from_part = Some(first_part);
        ticket
    }

    /// Carries out a restart in place whose intent has reached the disk, if it is still safe. Returns `false`
    /// if no restart in place is pending for the workload.
    pub(super) fn on_in_place_restart_durable(&mut self, id: WorkloadId) -> bool {
        let Some(first_part) = self.workloads.services.get(&id).and_then(|service| service.restart_from_part)
        else {
            return false;
        };
        let Some(workload) = self.cluster.workload(id) else { return false };

        if self.restart_clearance(workload).is_some() {
            self.start_with_action(id, WorkloadAction::Restart { first_part });
        } else {
            self.cancel_in_place_restart(id);
        }
        true
    }

    /// Whether a restart in place is pending or in progress.
    pub(super) fn is_restarting_in_place(&self, id: WorkloadId) -> bool {
        self.workloads.services.get(&id).is_some_and(|service| service.restart_from_part.is_some())
    }

    /// Cancels a pending restart in place if this host can no longer start the workload.
    pub(super) fn cancel_restart_if_impossible(&mut self, id: WorkloadId) {
        if self.cluster.workload(id).is_some_and(|workload| self.is_unable_to_start(workload)) {
            self.cancel_in_place_restart(id);
        }
    }

    /// Cancels a pending restart. The workload has not been touched yet, so it simply keeps running.
    fn cancel_in_place_restart(&mut self, id: WorkloadId) {
        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.has_unsent_changes = true;
        self.end_in_place_restart(id);
    }

    pub(super) fn end_in_place_restart(&mut self, id: WorkloadId) {
        if let Some(service) = self.workloads.services.get_mut(&id) {
            service.restart_from_part = None;
        }
    }

    /// Counts the failure of a workload that did not start, or that stopped by itself. After a failed restart
    /// in place, this host gives the workload up at once if another host can take it.
    pub(super) fn count_unexpected_exit(&mut self, id: WorkloadId, error: &str) {
        let was_restarting = self.is_restarting_in_place(id);
        self.forget_service(id);
        if was_restarting && self.cluster.workload(id).is_some_and(|workload| self.has_destination(workload))
        {
            self.give_up_workload(id, error);
        } else {
            self.count_failure(id, error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_depends_on_earlier_answers_failures_and_other_hosts() {
        for (has_answered, earlier_failures, can_move, is_retry_due, expected) in [
            // A service that has worked is restarted twice, and then moves if it can.
            (true, 0, true, false, HangRemedy::RestartInPlace),
            (true, 1, true, false, HangRemedy::RestartInPlace),
            (true, 2, true, false, HangRemedy::MoveToOtherHost),
            (true, 9, false, false, HangRemedy::RestartInPlace),
            // A service that has never worked moves at once, or else waits for the end of its backoff.
            (false, 0, true, false, HangRemedy::MoveToOtherHost),
            (false, 0, false, false, HangRemedy::Wait),
            (false, 0, false, true, HangRemedy::RestartInPlace),
        ] {
            let facts = HangFacts { has_answered, earlier_failures, can_move, is_retry_due };
            assert_eq!(
                facts.remedy(),
                expected,
                "{has_answered} {earlier_failures} {can_move} {is_retry_due}"
            );
        }
    }
}
