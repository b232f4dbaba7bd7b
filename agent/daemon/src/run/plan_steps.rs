//! Kills this host's running plan steps before another host can repeat them (SAFE-1).
//!
//! A *plan* is a runbook that the cluster executes. Its steps run as processes of a separate service,
//! `palisade-jobs`. If the host that runs a step is known to be out of the cluster, another host takes the
//! plan over. Usually the original host has been powered off by then. But the other hosts also take over if
//! it announces that it has left, or if its heartbeats show that it is rejoining as a new member. In both
//! cases its steps could still be running.
//!
//! This module therefore holds back heartbeats and the leave announcement, and keeps the hardware watchdog
//! armed, until a scan of `/proc` finds no process of any plan. If a process cannot be killed, this host
//! stays silent, and the other hosts power it off. The scan runs on its own thread, so that it never blocks
//! the main loop, and it works even if `palisade-jobs` is down.
//!
//! Tags such as SAFE-1 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::job_processes;
use palisade_client::jobs::{JobFiles, plan_jobs_since_boot};
use palisade_core::Engine;
use palisade_core::action::EngineAction;
use palisade_os::wait;
use tokio::sync::oneshot;

/// SAFE-12: the maximum number of held actions. A host sends fewer messages than this when it leaves. Any
/// further messages are dropped, which is as harmless as a lost packet.
const MAX_HELD_ACTIONS: usize = 32;
/// The processes are not our children, so their exit can only be detected by polling.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A process that survives SIGKILL for this long is stuck in the kernel. From then on, this is also the
/// polling interval.
const STUCK_THRESHOLD: Duration = Duration::from_secs(1);
/// The thread only reads small files, and its stack is locked in memory, so the stack is kept small.
const STACK_BYTES: usize = 128 * 1024;

/// This host's membership in the cluster, as far as it affects plan steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum HostMembershipPhase {
    /// Steps may run.
    #[default]
    Member,
    /// The host has lost its quorum and is killing its workloads, so the steps are killed too.
    SelfFenced,
    /// The host has left the cluster, or has not joined yet. No step can start, so no further scan is needed
    /// once the steps are gone.
    Outside,
}

impl HostMembershipPhase {
    pub(super) fn from_engine(engine: &Engine) -> Self {
        if engine.is_outside_cluster() {
            Self::Outside
        } else if engine.has_fenced_itself() {
            Self::SelfFenced
        } else {
            Self::Member
        }
    }
}

/// Kills the plan steps when this host stops being a working member, and holds back the engine's actions that
/// must wait until the steps have exited.
#[derive(Default)]
pub(super) struct PlanStepGate {
    phase: HostMembershipPhase,
    /// Completes when the scan for the current phase has found no process. `None` if there is nothing to wait
    /// for.
    steps_ended: Option<oneshot::Receiver<()>>,
    held: Vec<EngineAction>,
}

impl PlanStepGate {
    /// Updates the phase. Must be called before the actions of each loop iteration are executed.
    pub(super) fn set_phase(&mut self, phase: HostMembershipPhase) {
        self.set_phase_with(phase, spawn_step_killer);
    }

    fn set_phase_with(
        &mut self,
        phase: HostMembershipPhase,
        start_killing: impl FnOnce() -> Option<oneshot::Receiver<()>>,
    ) {
        if self.phase != phase {
            self.phase = phase;
            self.steps_ended = if phase == HostMembershipPhase::Member { None } else { start_killing() };
        }
    }

    /// Whether actions are being held back, because this host is outside the cluster but steps may still be
    /// running.
    pub(super) fn is_holding_actions(&self) -> bool {
        self.phase == HostMembershipPhase::Outside && self.steps_ended.is_some()
    }

    /// Returns the action if it may be executed now. Otherwise, holds it for [`Self::take_released`].
    pub(super) fn pass_or_hold(&mut self, action: EngineAction) -> Option<EngineAction> {
        let is_message = matches!(action, EngineAction::SendHeartbeat(_) | EngineAction::PublishLeft(_));
        let must_wait_for_steps = is_message || matches!(action, EngineAction::DisarmWatchdog);
        if !self.is_holding_actions() || !must_wait_for_steps {
            return Some(action);
        }
        // The order to disarm the watchdog is never repeated, so it is held even beyond the limit.
        if !is_message || self.held.len() < MAX_HELD_ACTIONS {
            self.held.push(action);
        }
        None
    }

    /// Returns the held actions in their original order, once they may be executed.
    pub(super) fn take_released(&mut self) -> Vec<EngineAction> {
        if self.is_holding_actions() { Vec::new() } else { std::mem::take(&mut self.held) }
    }

    /// Completes when the steps have ended, and never if there are none to wait for. Cancel safe.
    pub(super) async fn wait_for_steps_to_end(&mut self) {
        // If the thread has failed, the steps may still be running, so we wait forever. A receiver must not
        // be polled again after its error.
        if let Some(steps_ended) = &mut self.steps_ended
            && !steps_ended.is_terminated()
            && steps_ended.await.is_ok()
        {
            self.steps_ended = None;
            return;
        }
        std::future::pending().await
    }
}

/// Starts a thread that kills all plan steps, and returns a receiver that completes when they are gone.
/// Returns `None` in the usual case that no plan has run since the boot. That check only reads `/run`, so it
/// cannot block on a disk.
fn spawn_step_killer() -> Option<oneshot::Receiver<()>> {
    if plan_jobs_since_boot().is_ok_and(|plans| plans.is_empty()) {
        return None;
    }
    let (done, steps_ended) = oneshot::channel();
    let thread = std::thread::Builder::new().name("palisade-steps".to_owned()).stack_size(STACK_BYTES);
    if let Err(error) = thread.spawn(move || kill_steps_until_gone(done)) {
        tracing::error!("cannot start the thread that stops plan steps: {error}");
    }
    Some(steps_ended)
}

/// Kills plan steps until none is left, or until the receiver of `done` is dropped.
fn kill_steps_until_gone(done: oneshot::Sender<()>) {
    let started_at = Instant::now();
    let mut was_last_scan_clean = false;
    let mut has_warned = false;
    while !done.is_closed() {
        // A failed scan is treated as if a step were still running.
        let survivor = kill_steps().unwrap_or_else(|error| Some(error.to_string()));
        // One scan of /proc can miss a process that is just being started, so two consecutive scans must find
        // nothing.
        if survivor.is_none() && was_last_scan_clean {
            let _ = done.send(());
            return;
        }
        was_last_scan_clean = survivor.is_none();
        let Some(survivor) = survivor else { continue };
        let is_stuck = started_at.elapsed() > STUCK_THRESHOLD;
        if is_stuck && !has_warned {
            has_warned = true;
            tracing::error!(
                "a plan step cannot be stopped: {survivor}. Until it exits, this host can neither leave nor join the cluster, so the other hosts may fence it"
            );
        }
        wait::pause(if is_stuck { STUCK_THRESHOLD } else { POLL_INTERVAL });
    }
}

/// Sends SIGKILL to the processes of all plans. Returns a description of one step that was still running, if
/// any.
fn kill_steps() -> io::Result<Option<String>> {
    let mut survivor = None;
    for job in plan_jobs_since_boot()? {
        let pids = job_processes::job_pids(&job)?;
        for pid in &pids {
            // The next scan shows whether the process has exited.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        if survivor.is_none() {
            if let Some(pid) = pids.first() {
                survivor = Some(format!("process {pid} of the job {job}"));
            } else if JobFiles(&job).is_running() {
                // A plan that was started by hand can be detected only through its lock file, so it is not
                // killed here. Such a plan exits by itself once its host has left the cluster.
                survivor = Some(format!("the job {job}"));
            }
        }
    }
    Ok(survivor)
}

#[cfg(test)]
mod tests {
    use palisade_core::action::ExitKind;

    use super::*;

    /// A process scan that finished before the host left the cluster is outdated. The leave announcement and
    /// the disarming of the watchdog must wait for a new scan.
    #[tokio::test]
    async fn safe_1_leaving_waits_for_a_new_scan() {
        let mut gate = PlanStepGate::default();
        let (first_scan_done, first_scan) = oneshot::channel();
        let (second_scan_done, second_scan) = oneshot::channel();
        gate.set_phase_with(HostMembershipPhase::SelfFenced, || Some(first_scan));
        assert!(
            gate.pass_or_hold(EngineAction::PublishLeft(0)).is_some(),
            "a member's messages must not be held back"
        );
        first_scan_done.send(()).unwrap();
        gate.wait_for_steps_to_end().await;

        gate.set_phase_with(HostMembershipPhase::Outside, || Some(second_scan));
        assert!((1..100).all(|seq| gate.pass_or_hold(EngineAction::PublishLeft(seq)).is_none()));
        assert!(gate.pass_or_hold(EngineAction::DisarmWatchdog).is_none() && gate.take_released().is_empty());
        assert!(gate.pass_or_hold(EngineAction::Exit(ExitKind::LeftCluster)).is_some());
        second_scan_done.send(()).unwrap();
        gate.wait_for_steps_to_end().await;
        let released = gate.take_released();
        assert!(matches!(released[..], [EngineAction::PublishLeft(1), .., EngineAction::DisarmWatchdog]));
        assert_eq!(released.len(), MAX_HELD_ACTIONS + 1);
        assert!(gate.pass_or_hold(EngineAction::PublishLeft(100)).is_some());
    }
}
