//! The reports of the drivers about workloads, and their consequences: a failure, a start outside the agent, a state that cannot be told.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Time, WorkloadId, mutant};

use super::LocalWorkload;
use crate::action::{RunState, WorkloadReport};
use crate::engine::Engine;
use crate::record::{AlarmCode, WorkloadReason, WorkloadState};

impl Engine {
    /// A workload's driver reports.
    pub fn handle_workload(&mut self, id: WorkloadId, report: WorkloadReport, now: Time) {
        self.begin(now);
        let state = self.workloads.here.get(&id).copied();
        if !matches!(
            report,
            WorkloadReport::Answering(_)
                | WorkloadReport::Guest(_)
                | WorkloadReport::Lacks(_)
                | WorkloadReport::PeerChecks(_)
                | WorkloadReport::Autostart(_)
        ) {
            self.workloads.starting_parts.remove(&id);
        }
        match report {
            WorkloadReport::Started => {
                self.forget_not_added(id);
                self.take_started(id, state);
            }
            WorkloadReport::Added { from } => {
                self.take_seen(id, state, RunState::Running);
                self.start_added(id, from);
            }
            WorkloadReport::NotAdded(why) => {
                if state == Some(LocalWorkload::Starting) {
                    self.tell_not_added(id, &why);
                    self.take_started(id, state);
                }
            }
            WorkloadReport::StartFailed(why) => self.take_ended(id, state, &why),
            WorkloadReport::Stopped if self.take_migrated(id, state) => {}
            WorkloadReport::Stopped => self.take_stopped(id, state, String::new()),
            WorkloadReport::Killed(why) => {
                let detail = format!("the agent killed the workload, because it could not be stopped: {why}");
                // A failed stop is remembered for as long as a failure, but moves the workload to no other host.
                self.workloads.failures.entry(id).or_insert((0, self.now)).1 = self.now;
                self.workloads.last_failures.insert(id, detail.clone());
                self.take_stopped(id, state, detail);
            }
            WorkloadReport::StopFailed(why) => self.take_stop_failed(id, state, why),
            WorkloadReport::Seen(seen) => {
                if !self.take_arrival(id, state, &seen) {
                    self.take_seen(id, state, seen);
                }
            }
            WorkloadReport::NotMigrated(why) => self.take_not_migrated(id, state, &why),
            WorkloadReport::MayHaveMigrated(why) => self.take_doubtful_migration(id, state, &why),
            WorkloadReport::Answering(answering) => self.take_answering(id, state, answering),
            WorkloadReport::PeerChecks(results) => self.take_peer_checks(id, &results),
            WorkloadReport::Lacks(part) => {
                self.workloads.not_installed.remove(&id);
                self.workloads.not_installed.extend(part.map(|part| (id, part)));
                self.dirty = true;
            }
            WorkloadReport::Autostart(reason) => self.take_autostart(id, reason),
            WorkloadReport::Guest(report) => self.take_guest_report(id, report),
            WorkloadReport::Starting(part) => {
                if state == Some(LocalWorkload::Starting) {
                    self.workloads.starting_parts.insert(id, part.clone());
                    self.tell(id, WorkloadState::Starting, part, None);
                }
            }
        }
        if !matches!(self.workloads.here.get(&id), Some(LocalWorkload::Stopping { .. })) {
            self.alarms.clear(&mut self.actions, (id, AlarmCode::WorkloadNotKilled));
        }
        self.settle();
    }

    fn take_started(&mut self, id: WorkloadId, state: Option<LocalWorkload>) {
        match state {
            Some(LocalWorkload::Starting) => {
                self.workloads.here.insert(id, LocalWorkload::Running);
                self.dirty = true;
                self.has_restarted(id);
                let is_checked = self.cluster.workload(id).is_some_and(|one| one.checks().next().is_some());
                let reason = is_checked.then_some(WorkloadReason::NotAnswered);
                let detail = reason.as_ref().map(ToString::to_string).unwrap_or_default();
                self.tell(id, WorkloadState::Running, detail, reason);
                self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutside));
                if self.departure.has_begun() {
                    self.stop(id, WorkloadReason::HostLeaves);
                }
            }
            // It came up while it was to go: once more.
            Some(LocalWorkload::Stopping { .. }) | None => self.kill(id),
            Some(
                LocalWorkload::Unseen
                | LocalWorkload::Claimed(_)
                | LocalWorkload::Intended(..)
                | LocalWorkload::Running
                | LocalWorkload::Broken(_),
            ) => {}
        }
    }

    pub(super) fn take_stopped(&mut self, id: WorkloadId, state: Option<LocalWorkload>, detail: String) {
        if matches!(state, Some(LocalWorkload::Stopping { .. })) {
            self.workloads.here.remove(&id);
            self.workloads.unseen.remove(id);
            self.forget_not_added(id);
            self.dirty = true;
            self.tell(id, WorkloadState::Stopped, detail, None);
        }
    }

    fn take_ended(&mut self, id: WorkloadId, state: Option<LocalWorkload>, why: &str) {
        match state {
            Some(LocalWorkload::Running) if self.holds(id) => {
                self.workloads.here.remove(&id);
                self.dirty = true;
                self.tell(id, WorkloadState::Stopped, "the guest was migrated by hand".to_owned(), None);
            }
            // This host refuses the guest until the lock has ended.
            Some(LocalWorkload::Starting) if self.guest(id).is_some_and(|guest| guest.reading.is_locked) => {
                self.workloads.here.remove(&id);
                self.dirty = true;
                self.tell(id, WorkloadState::Stopped, format!("the guest waits: {why}"), None);
            }
            Some(LocalWorkload::Starting | LocalWorkload::Running) => {
                self.workloads.here.remove(&id);
                self.dirty = true;
                self.take_failed_restart(id, why);
            }
            Some(LocalWorkload::Stopping { .. }) => self.take_stopped(id, state, String::new()),
            // Its driver does nothing now.
            Some(
                LocalWorkload::Unseen
                | LocalWorkload::Claimed(_)
                | LocalWorkload::Intended(..)
                | LocalWorkload::Broken(_),
            )
            | None => {}
        }
    }

    fn take_stop_failed(&mut self, id: WorkloadId, state: Option<LocalWorkload>, why: String) {
        if let Some(LocalWorkload::Stopping { kill, .. }) = state {
            if mutant::is_active(Mutant::HalfStopCounts) {
                self.take_ended(id, state, &why);
            } else if kill {
                self.workloads.here.insert(id, LocalWorkload::Stopping { kill, failed: true });
                let (workload, host) = (self.named_workload(id), self.name(self.me.host));
                let what = format!(
                    "workload {workload} cannot be killed on {host}: {why}. The agent keeps trying, and the workload starts again as soon as it has stopped. If it does not stop, reboot {host}"
                );
                self.alarms.raise_for(&mut self.actions, (id, AlarmCode::WorkloadNotKilled), what);
            } else {
                self.kill(id);
            }
        }
    }

    fn take_seen(&mut self, id: WorkloadId, state: Option<LocalWorkload>, seen: RunState) {
        // A guest that has migrated away is given up, or it would seem to run twice.
        if state == Some(LocalWorkload::Running)
            && self.is_unmanaged(id)
            && !self.holds(id)
            && !mutant::is_active(Mutant::UnmanagedRestarts)
        {
            return;
        }
        let first_look = self.now < self.started.after(self.timing().suspect_after);
        let mine = self.cluster.workload(id).is_some_and(|workload| workload.hosts.contains(&self.me.host));
        let unknown = match &seen {
            // SAFE-1: no host starts it while one host cannot tell its state, so that host reports why, even if the workload may not run there.
            RunState::Unknown(why) if mine || state == Some(LocalWorkload::Unseen) => {
                let (workload, host) = (self.named_workload(id), self.name(self.me.host));
                Some(format!(
                    "the state of workload {workload} on {host} is unknown: {why}. {host} cannot start it until the cause is repaired"
                ))
            }
            RunState::Running
            | RunState::Paused
            | RunState::Stopped
            | RunState::Partly(_)
            | RunState::Unknown(_) => None,
        };
        // Also what made it unknown before may be over: then it may be placed here again.
        self.dirty |= unknown.is_some() != self.is_unknown(id);
        self.alarms.set(&mut self.actions, (id, AlarmCode::StateUnknown), unknown);
        if self.adopt_started_by_hand(id, &seen) {
            return;
        }
        match (state, seen) {
            // SAFE-9: "an un-admitted life that finds one running kills it before its first heartbeat"; what cannot be told is
            // taken for running.
            (None, RunState::Running | RunState::Paused | RunState::Partly(_) | RunState::Unknown(_))
                if self.membership.presence() == MemberPresence::Joining && self.workloads.unseen.contains(id) =>
            {
                let why = WorkloadReason::FoundTooEarly;
                self.tell(id, WorkloadState::Stopping, why.to_string(), Some(why));
                self.kill(id);
            }
            // "A running workload found by a new agent process is busy from the start." SAFE-9: not one that the boot may have started.
            (None, RunState::Running | RunState::Paused) if self.is_admitted() && first_look && !self.may_start_by_itself(id) => {
                self.workloads.here.insert(id, LocalWorkload::Running);
                self.dirty = true;
                let why = WorkloadReason::Found;
                self.tell(id, WorkloadState::Running, why.to_string(), Some(why));
            }
            // SAFE-9: guarded workloads start through the agent alone.
            (None | Some(LocalWorkload::Unseen), RunState::Running | RunState::Paused | RunState::Partly(_)) => {
                let what = format!(
                    "workload {} is killed on {}, because the agent did not start it. Look for an autostart setting or a timer that starts the workload",
                    self.named_workload(id),
                    self.name(self.me.host)
                );
                self.alarms.raise_for(&mut self.actions, (id, AlarmCode::StartedOutside), what);
                self.kill(id);
            }
            (None, RunState::Stopped) => {
                self.workloads.unseen.remove(id);
                self.alarms.clear(&mut self.actions, (id, AlarmCode::StartedOutside));
            }
            (Some(LocalWorkload::Unseen), RunState::Stopped) => {
                self.workloads.here.remove(&id);
                self.dirty = true;
            }
            // Its guest runs elsewhere.
            (Some(LocalWorkload::Running), RunState::Partly(_)) if self.holds(id) => self.kill(id),
            // An address may go with its link. Without a quorum it cannot start again, which must not cost the other parts.
            (Some(LocalWorkload::Running), RunState::Partly(_)) if !self.is_quorate(self.now) && self.outlasts_disturbances() => {}
            (Some(LocalWorkload::Running), RunState::Partly(why)) => self.take_broken(id, &why),
            (Some(LocalWorkload::Running), RunState::Stopped) => self.take_ended(id, state, "the workload stopped by itself"),
            (Some(LocalWorkload::Stopping { failed: true, .. }), RunState::Stopped) => self.take_ended(id, state, ""),
            // A kill that failed is tried again at each look.
            (Some(LocalWorkload::Stopping { failed: true, .. }), RunState::Running | RunState::Paused | RunState::Partly(_) | RunState::Unknown(_)) => {
                self.kill(id);
            }
            (None | Some(LocalWorkload::Unseen), RunState::Unknown(_))
            | (Some(LocalWorkload::Running), RunState::Running | RunState::Paused | RunState::Unknown(_))
            // The driver's own report ends a stop: a look may have begun before it.
            | (
                Some(
                    LocalWorkload::Stopping { failed: false, .. }
                    | LocalWorkload::Claimed(_)
                    | LocalWorkload::Intended(..)
                    | LocalWorkload::Starting
                    | LocalWorkload::Broken(_),
                ),
                RunState::Running | RunState::Paused | RunState::Partly(_) | RunState::Stopped | RunState::Unknown(_),
            ) => {}
        }
    }

    /// Whether it runs here cannot be told. It is not started here then: what may run must not be started beside itself, and a host that
    /// lacks the status program may lack the rest as well.
    pub(in crate::engine) fn is_unknown(&self, id: WorkloadId) -> bool {
        self.alarms.stands((id, AlarmCode::StateUnknown))
    }
}
