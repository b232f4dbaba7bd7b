//! Workloads that run here and do not answer their checks: started again in place, given to another host, or left as they are.
//!
//! A restart in place is the first remedy. A host where the service does not come to answer gives it away, also back to a drained host. If no host has made it answer, it
//! is the service's own fault, and another move would only end it once more: it stays, an alarm tells, and it is tried again from time to time.
//! Never: anything to a workload that can still answer in time, or on a host that has no quorum (SAFE-3).

use std::collections::BTreeSet;

use palisade_proto::mutant::Mutant;
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Incarnation, Time, WorkloadId, mutant};
use serde::{Deserialize, Serialize};

use super::WorkloadPhase;
use super::failures::MAX_FAILURES;
use super::peer_checks::PeerReachability;
use crate::action::{JournalTicket, ServiceHealth, WorkloadAction};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, WorkloadChangeReason, WorkloadState};
use palisade_config::Workload;

/// After so long a service that no host has made to answer is tried again; each time after twice as long.
const TRIED_AGAIN: Duration = Duration::secs(600);
/// So often the time doubles: to somewhat less than a day.
const DOUBLED_MAX: u32 = 7;

/// The state of a workload that has checks and runs here.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ServiceState {
    /// The last result of its checks since its start.
    says: Option<ServiceHealth>,
    /// It starts again in place from this part on, since it hung or an operator wants it.
    restarts: Option<u8>,
    stays: Option<Stays>,
    #[serde(default)]
    pub(super) reachability: PeerReachability,
}

/// No host has made it answer.
#[derive(Debug, Serialize, Deserialize)]
struct Stays {
    /// How often it was tried again since.
    tries: u32,
    next: Time,
    /// The hosts that were there: each has tried, or could not.
    tried: BTreeSet<Incarnation>,
}

/// The remedy for a service that hangs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// A start in place.
    Restart,
    /// Another host.
    Move,
    /// Nothing now.
    Wait,
}

/// `failures`: those of the last ten minutes on this host; `answered`: since its last start; `due`: it has waited long enough.
fn remedy(answered: bool, failures: u32, elsewhere: bool, due: bool) -> Remedy {
    match (answered, elsewhere) {
        (true, _) if failures.saturating_add(1) < MAX_FAILURES => Remedy::Restart,
        (_, true) => Remedy::Move,
        // A restart has helped before.
        (true, false) => Remedy::Restart,
        (false, false) if due => Remedy::Restart,
        (false, false) => Remedy::Wait,
    }
}

impl Engine {
    /// The result of the checks of a workload that runs here.
    pub(in crate::engine) fn service_health(&self, id: WorkloadId) -> Option<&ServiceHealth> {
        self.workloads.services.get(&id)?.says.as_ref()
    }

    pub(super) fn apply_service_health(
        &mut self,
        id: WorkloadId,
        state: Option<WorkloadPhase>,
        answering: ServiceHealth,
    ) {
        // An order since then has made this result obsolete.
        if !matches!(state, Some(WorkloadPhase::Running | WorkloadPhase::PartRestartPending(_)))
            || self.is_unmanaged(id)
        {
            return;
        }
        let service = self.workloads.services.entry(id).or_default();
        let before = service.says.replace(answering.clone());
        if answering != ServiceHealth::Healthy {
            service.reachability.forget_pending_failure();
        }
        let alarm = (id, AlarmCode::CheckFailed);
        match answering {
            ServiceHealth::Healthy => {
                service.stays = None;
                self.alarms.clear(&mut self.actions, alarm);
                // The journal does not record an answer after a single failed check.
                if !matches!(before, Some(ServiceHealth::Healthy | ServiceHealth::LastCheckFailed(_))) {
                    let reason = WorkloadChangeReason::ChecksPass;
                    self.record_workload_state(id, WorkloadState::Running, reason.to_string(), Some(reason));
                }
            }
            ServiceHealth::Unknown(why) => {
                let (workload, host) = (self.named_workload(id), self.host_name(self.me.host));
                let what = format!(
                    "cannot check whether workload {workload} answers on {host}: {why}. Correct `check` in the configuration, or what it needs on {host}"
                );
                self.alarms.raise(&mut self.actions, alarm, what);
            }
            ServiceHealth::AwaitingFirstAnswer
            | ServiceHealth::LastCheckFailed(_)
            | ServiceHealth::Unresponsive { .. } => {}
        }
    }

    /// Does what helps against each workload that hangs here.
    pub(in crate::engine) fn recover_hung_services(&mut self) {
        let hung = self.workloads.services.iter().filter_map(|(id, service)| match &service.says {
            Some(ServiceHealth::Unresponsive {
                first_part_to_restart: from,
                reason: why,
                has_answered: answered,
            }) => Some((*id, *from, why.clone(), *answered)),
            Some(
                ServiceHealth::AwaitingFirstAnswer
                | ServiceHealth::Healthy
                | ServiceHealth::LastCheckFailed(_)
                | ServiceHealth::Unknown(_),
            )
            | None => None,
        });
        let hung: Vec<_> = hung.collect();
        for (id, from, why, answered) in hung {
            let runs = self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running);
            let wanted = !self.workloads.desired_state.stopped.contains(id)
                && !self.exit_state.has_begun()
                && !self.is_recovering_from_storage_loss(id)
                && !self.is_network_disturbed();
            // SAFE-3: without a quorum nothing is started here, and no other host can be asked.
            if runs && wanted && (self.is_quorate(self.now) || mutant::is_active(Mutant::HungStartsAlone)) {
                self.help(id, from, &why, answered);
            }
        }
    }

    fn help(&mut self, id: WorkloadId, from: u8, why: &str, answered: bool) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let Some(workload) = cluster.workload(id) else { return };
        let stays = self.workloads.services.get(&id).and_then(|service| service.stays.as_ref());
        let due = stays.is_some_and(|stays| self.now >= stays.next);
        let untried = |who: &Incarnation| stays.is_none_or(|stays| !stays.tried.contains(who));
        let failures = self.workloads.failures.get(&id).map_or(0, |(count, _)| *count);
        // Only once, because the heartbeat of a drained host does not say whether it could take the workload back.
        let goes_back = !answered
            && failures < MAX_FAILURES
            && self.quorum.view().iter().any(|who| untried(who) && self.may_take_back(workload, *who));
        let elsewhere = goes_back || self.destinations(workload).any(|who| untried(&who));
        match remedy(answered, failures, elsewhere, due) {
            Remedy::Restart => self.restart(workload, from, why, elsewhere),
            Remedy::Move => {
                self.give_up_workload(id, why);
                // No live migration: it would hang there, too.
                self.stop_workload(
                    id,
                    WorkloadChangeReason::Evacuated { reason: why.to_owned(), drained: false },
                );
            }
            Remedy::Wait => self.leave_as_it_is(id, why),
        }
    }

    /// Whether this is a drained member that may have given the workload away. It takes back what no other host can run.
    pub(super) fn may_take_back(&self, workload: &Workload, who: Incarnation) -> bool {
        who != self.me
            && self.is_drained(who.host)
            && !self.is_in_maintenance(who.host)
            && workload.hosts.contains(&who.host)
            && self.pinned_home_site(workload, who.host).is_none()
            && self.replication_status(workload).is_none_or(|all| all.replica_on(self.host_name(who.host)).is_some_and(|it| it.is_in_sync))
            // The recordings of earlier releases replay alike.
            && !self.knows_older_agent(POWER_DEBT_VERSION)
    }

    /// SAFE-5: after the intent is on the disk.
    fn restart(&mut self, workload: &Workload, from: u8, why: &str, elsewhere: bool) {
        let id = workload.id;
        // Also a storage that fails can be why it hangs: then it would not start again here.
        let Some(cleared_by) = self.restart_clearance(workload) else {
            if elsewhere && self.is_unable_to_start(workload) {
                self.stop_workload(
                    id,
                    WorkloadChangeReason::Evacuated { reason: why.to_owned(), drained: false },
                );
            }
            return;
        };
        self.count_failure(id, why);
        let ticket = self.record_restart_intent(id, from, cleared_by);
        let service = self.workloads.services.entry(id).or_default();
        if let Some(stays) = &mut service.stays {
            stays.tries = stays.tries.saturating_add(1).min(DOUBLED_MAX);
            stays.next = self.now.after(Duration(TRIED_AGAIN.0 << stays.tries));
        }
        if mutant::is_active(Mutant::HungStartsUnintended) {
            self.on_part_start_durable(ticket);
        }
    }

    /// SAFE-5: the parts from this position on stop and start again when the intent is on the disk.
    pub(in crate::engine) fn record_restart_intent(
        &mut self,
        id: WorkloadId,
        from: u8,
        cleared_by: String,
    ) -> JournalTicket {
        let ticket = self.record_intent(record::StartIntended {
            workload: self.named_workload(id),
            safety_evidence: cleared_by,
        });
        self.workloads.local_phases.insert(id, WorkloadPhase::PartRestartPending(ticket));
        self.has_unsent_changes = true;
        self.workloads.services.entry(id).or_default().restarts = Some(from);
        ticket
    }

    /// SAFE-1: what clears a start here, as for a part that has ended. Past failures of the service do not count: it runs here.
    pub(in crate::engine) fn restart_clearance(&self, workload: &Workload) -> Option<String> {
        if mutant::is_active(Mutant::HungStartsAlone) {
            return Some(String::new());
        }
        let wanted =
            !self.exit_state.has_begun() && !self.workloads.desired_state.stopped.contains(workload.id);
        self.clearance_from_members(workload.id).filter(|_| wanted && !self.is_unable_to_start(workload))
    }

    /// The intent of a restart in place is durable: recheck, then stop and start. False: this workload does not restart for that.
    pub(super) fn on_in_place_restart_durable(&mut self, id: WorkloadId) -> bool {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let from = self.workloads.services.get(&id).and_then(|service| service.restarts);
        let Some((from, workload)) = from.zip(cluster.workload(id)) else { return false };
        if self.restart_clearance(workload).is_some() {
            self.start_with_action(id, WorkloadAction::Restart { first_part: from });
        } else {
            self.stay_hung(id);
        }
        true
    }

    /// A restart in place whose intent is on its way became impossible. Nothing was done to the workload yet. False: this workload does not
    /// restart in place.
    pub(super) fn withdraw_restart(&mut self, id: WorkloadId) -> bool {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let restarts = self.is_restarting_in_place(id);
        if restarts && cluster.workload(id).is_some_and(|workload| self.is_unable_to_start(workload)) {
            self.stay_hung(id);
        }
        restarts
    }

    /// Whether a restart in place is intended or under way, because a part hangs or was added.
    pub(super) fn is_restarting_in_place(&self, id: WorkloadId) -> bool {
        self.workloads.services.get(&id).is_some_and(|service| service.restarts.is_some())
    }

    fn stay_hung(&mut self, id: WorkloadId) {
        self.workloads.local_phases.insert(id, WorkloadPhase::Running);
        self.has_unsent_changes = true;
        if let Some(service) = self.workloads.services.get_mut(&id) {
            service.restarts = None;
        }
    }

    /// The agent does something with a workload: what its checks said before is old.
    pub(super) fn forget_check_results(&mut self, id: WorkloadId, act: WorkloadAction) {
        match act {
            WorkloadAction::PollState | WorkloadAction::Resume => {}
            WorkloadAction::Restart { .. } => {
                if let Some(service) = self.workloads.services.get_mut(&id) {
                    service.says = None;
                }
            }
            WorkloadAction::Start
            | WorkloadAction::Stop
            | WorkloadAction::Kill
            | WorkloadAction::Migrate { .. } => self.forget_service(id),
        }
    }

    pub(in crate::engine) fn forget_service(&mut self, id: WorkloadId) {
        if self.workloads.services.remove(&id).is_some() {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::CheckFailed));
            self.alarms.clear(&mut self.actions, (id, AlarmCode::UnreachableFromPeer));
        }
    }

    pub(super) fn note_restarted(&mut self, id: WorkloadId) {
        if let Some(service) = self.workloads.services.get_mut(&id) {
            service.restarts = None;
        }
    }

    /// A start has failed. If it was one in place, another host is next.
    pub(super) fn apply_failed_restart(&mut self, id: WorkloadId, why: &str) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        let restarts = self.is_restarting_in_place(id);
        self.forget_service(id);
        let workload = cluster.workload(id).filter(|_| restarts);
        if workload.is_some_and(|workload| self.destinations(workload).next().is_some()) {
            self.give_up_workload(id, why);
        } else {
            self.count_failure(id, why);
        }
    }

    fn leave_as_it_is(&mut self, id: WorkloadId, why: &str) {
        let tried = self.quorum.view().clone();
        let next = self.now.after(TRIED_AGAIN);
        let service = self.workloads.services.entry(id).or_default();
        let next = service.stays.get_or_insert(Stays { tries: 0, next, tried }).next;
        self.wake_at(next);
        let (workload, host) = (self.named_workload(id), self.host_name(self.me.host));
        let what = format!(
            "workload {workload} runs on {host}, but does not answer, and no other host can take it over: {why}. Look for the cause in the service, or correct `check` in the configuration"
        );
        self.alarms.raise(&mut self.actions, (id, AlarmCode::CheckFailed), what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_helps_a_service_that_hangs() {
        for (answered, failures, elsewhere, due, wanted) in [
            (true, 0, true, false, Remedy::Restart),
            (true, 1, true, false, Remedy::Restart),
            (true, 2, true, false, Remedy::Move),
            (true, 9, false, false, Remedy::Restart),
            (false, 0, true, false, Remedy::Move),
            (false, 0, false, false, Remedy::Wait),
            (false, 0, false, true, Remedy::Restart),
        ] {
            assert_eq!(
                remedy(answered, failures, elsewhere, due),
                wanted,
                "{answered} {failures} {elsewhere} {due}"
            );
        }
    }
}
