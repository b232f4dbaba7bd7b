//! Ends the steps of plans on this host before another host may repeat them (SAFE-1).
//!
//! The other hosts take a plan over once they have a proof about its host. Two proofs leave the host running: its own `left`, and the
//! heartbeat of a new life. So these messages wait, and the watchdog stays armed, until a reading shows that no process of a plan is left. If
//! a process cannot be killed, the host stays silent and is fenced. Nothing here depends on `palisade-jobs`, and the run loop never waits.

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

/// The most actions that wait (SAFE-12): more than all parting words of a life. Later heartbeats are dropped, as a network may drop them.
const HELD_MAX: usize = 32;
/// No event tells that a process of another parent has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A process that is still there after this time hangs in the kernel, so it is looked for only once in this time.
const HANG_INTERVAL: Duration = Duration::from_secs(1);
/// The thread only reads small files, and its whole stack is locked in memory.
const STACK_BYTES: usize = 128 * 1024;

/// What the state of this host means for the steps of plans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum HostMembershipPhase {
    /// Steps may run.
    #[default]
    Member,
    /// The host kills its workloads, and so it kills the steps.
    SelfFenced,
    /// The host has left, or has not joined yet. No step can begin, so a reading stays true.
    Outside,
}

impl HostMembershipPhase {
    pub(super) fn from_engine(engine: &Engine) -> Self {
        match (engine.is_outside_cluster(), engine.has_fenced_itself()) {
            (true, _) => Self::Outside,
            (false, true) => Self::SelfFenced,
            (false, false) => Self::Member,
        }
    }
}

/// The end of the steps, and the actions that wait for it.
#[derive(Default)]
pub(super) struct PlanStepGate {
    phase: HostMembershipPhase,
    /// Present until a reading in this phase has found no process.
    ending: Option<oneshot::Receiver<()>>,
    held: Vec<EngineAction>,
}

impl PlanStepGate {
    /// Called before the actions of each turn.
    pub(super) fn set_phase(&mut self, phase: HostMembershipPhase) {
        self.enter_with(phase, begin_to_end);
    }

    fn enter_with(
        &mut self,
        phase: HostMembershipPhase,
        end: impl FnOnce() -> Option<oneshot::Receiver<()>>,
    ) {
        if std::mem::replace(&mut self.phase, phase) != phase {
            self.ending = if phase == HostMembershipPhase::Member { None } else { end() };
        }
    }

    /// Whether the other hosts must not hear from this host.
    pub(super) fn is_holding_actions(&self) -> bool {
        self.phase == HostMembershipPhase::Outside && self.ending.is_some()
    }

    /// Returns the action, unless it has to wait.
    pub(super) fn pass_or_hold(&mut self, action: EngineAction) -> Option<EngineAction> {
        let is_word = matches!(action, EngineAction::SendHeartbeat(_) | EngineAction::PublishLeft(_));
        if !self.is_holding_actions() || !(is_word || matches!(action, EngineAction::DisarmWatchdog)) {
            return Some(action);
        }
        // The engine disarms the watchdog once, when a life leaves.
        if !is_word || self.held.len() < HELD_MAX {
            self.held.push(action);
        }
        None
    }

    /// The actions that need not wait any longer, in their order.
    pub(super) fn take_released(&mut self) -> Vec<EngineAction> {
        if self.is_holding_actions() { Vec::new() } else { std::mem::take(&mut self.held) }
    }

    /// Resolves once, when the steps have ended. Nothing is lost if the wait is given up.
    pub(super) async fn wait_for_steps_to_end(&mut self) {
        // A thread that has failed has no reading, and a receiver must not be asked again after its error.
        if let Some(ending) = self.ending.as_mut().filter(|ending| !ending.is_terminated())
            && ending.await.is_ok()
        {
            self.ending = None;
            return;
        }
        std::future::pending().await
    }
}

/// `None`: no plan has run since the boot, which is the usual case. This reads only /run, which lies in memory.
fn begin_to_end() -> Option<oneshot::Receiver<()>> {
    if plan_jobs_since_boot().is_ok_and(|plans| plans.is_empty()) {
        return None;
    }
    let (gone, ending) = oneshot::channel();
    let thread = std::thread::Builder::new().name("palisade-steps".to_owned()).stack_size(STACK_BYTES);
    if let Err(error) = thread.spawn(move || end_all(gone)) {
        tracing::error!("cannot start the thread that ends the steps of plans: {error}");
    }
    Some(ending)
}

/// Kills until nothing is left, or until the run loop no longer waits for that.
fn end_all(gone: oneshot::Sender<()>) {
    let (begun, mut was_empty, mut has_warned) = (Instant::now(), false, false);
    while !gone.is_closed() {
        let left = kill_all().unwrap_or_else(|error| Some(error.to_string()));
        // One pass through /proc can miss a process that is just being started.
        if left.is_none() && was_empty {
            let _ = gone.send(());
            return;
        }
        was_empty = left.is_none();
        let Some(left) = left else { continue };
        let hangs = begun.elapsed() > HANG_INTERVAL;
        if hangs && !std::mem::replace(&mut has_warned, true) {
            tracing::error!(
                "the step of a plan cannot be ended ({left}). Until it has ended, this host neither leaves nor joins the cluster, so the other hosts may fence it"
            );
        }
        wait::pause(if hangs { HANG_INTERVAL } else { POLL_INTERVAL });
    }
}

/// Kills the runs of all plans. Returns what it has found of them.
fn kill_all() -> io::Result<Option<String>> {
    let mut left = None;
    for job in plan_jobs_since_boot()? {
        let pids = job_processes::job_pids(&job)?;
        for pid in &pids {
            // The next reading tells whether it has ended.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        // A run that was started by hand is known only by its lock. It ends by itself when its host has left.
        let found = pids.first().map(|pid| format!("process {pid} of the job {job}"));
        left = left.or(found).or_else(|| JobFiles(&job).is_running().then(|| format!("the job {job}")));
    }
    Ok(left)
}

#[cfg(test)]
mod tests {
    use palisade_core::action::ExitKind;

    use super::*;

    #[tokio::test]
    async fn safe_1_a_host_says_left_and_disarms_only_after_a_reading_taken_since_it_has_left() {
        let mut steps = PlanStepGate::default();
        let ((early, first), (gone, second)) = (oneshot::channel(), oneshot::channel());
        steps.enter_with(HostMembershipPhase::SelfFenced, || Some(first));
        assert!(steps.pass_or_hold(EngineAction::PublishLeft(0)).is_some(), "a member is never silenced");
        early.send(()).unwrap();
        steps.wait_for_steps_to_end().await;

        steps.enter_with(HostMembershipPhase::Outside, || Some(second));
        assert!((1..100).all(|seq| steps.pass_or_hold(EngineAction::PublishLeft(seq)).is_none()));
        assert!(
            steps.pass_or_hold(EngineAction::DisarmWatchdog).is_none() && steps.take_released().is_empty()
        );
        assert!(steps.pass_or_hold(EngineAction::Exit(ExitKind::LeftCluster)).is_some());
        gone.send(()).unwrap();
        steps.wait_for_steps_to_end().await;
        let released = steps.take_released();
        assert!(matches!(released[..], [EngineAction::PublishLeft(1), .., EngineAction::DisarmWatchdog]));
        assert_eq!(released.len(), HELD_MAX + 1);
        assert!(steps.pass_or_hold(EngineAction::PublishLeft(100)).is_some());
    }
}
