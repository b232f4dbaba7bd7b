//! Starts, stops and monitors all parts of one workload on this host.
//!
//! A *part* is one component of a workload, such as a mount, a service or a virtual IP. Later parts may
//! depend on earlier ones, so parts start in order and stop in reverse. The workload runs only if all of its
//! parts run. Error messages identify the affected part, unless the workload has only one.
//!
//! If a part has exited, the next start stops the parts after it, and then starts all parts from that one
//! onwards. The parts before it keep running.

mod changes;
mod readiness;

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use palisade_config::PartKind;
use palisade_core::guest::GuestCondition;

use super::autostart::Autostart;
use super::driver::{MigrationTask, PartDriver, SharedDriverState, StopSignal};
use super::{CanStart, ObservedState, TaskError, WorkloadSpec};
use crate::health::HangGuard;
pub(super) use changes::AddPartsError;
use changes::PartChanges;

pub(super) struct WorkloadParts {
    parts: Vec<Arc<WorkloadPart>>,
    shared: Arc<SharedDriverState>,
    /// A guard that keeps mount checks on hung storage from piling up.
    mount_hang_guard: HangGuard,
    changes: Mutex<PartChanges>,
    /// Whether all parts were stopped at the last poll. If so, a start, which may be urgent, skips polling
    /// them again.
    are_all_stopped: AtomicBool,
    /// The index of the first part that was down while others were running, or [`UNKNOWN_INDEX`]. With this
    /// index, the next start does not have to poll a part that may take a minute to answer.
    first_down_index: AtomicUsize,
    /// Whether a stop was blocked since the last start. The next stop then continues with the earlier parts.
    was_stop_blocked: AtomicBool,
}

/// The value that stands for `None` in the atomic `first_down_index`. It is larger than any valid index.
const UNKNOWN_INDEX: usize = usize::MAX;

/// A part that has failed its health checks, and that gets only a short time to stop.
#[derive(Clone, Copy)]
pub(super) struct HungPart {
    pub(super) index: usize,
    /// The time after which the part is killed.
    pub(super) stop_limit: Duration,
}

struct WorkloadPart {
    driver: PartDriver,
    /// The name for messages. It is empty if the workload has only one part.
    name: String,
    /// Whether an earlier part is an OCF resource agent, which may mount the file system that this part is
    /// installed on.
    follows_resource_agent: bool,
    /// Whether an earlier part of any kind may provide a file system or network interface that this part
    /// needs.
    follows_resource_provider: bool,
    /// A likely cause that is appended to the error if the part fails to start. It may be empty.
    start_failure_hint: String,
}

impl WorkloadParts {
    pub(super) fn new(spec: &WorkloadSpec, shared: &Arc<SharedDriverState>) -> Self {
        let parts = (0..spec.parts.len())
            .filter_map(|index| WorkloadPart::new(spec, index, shared))
            .map(Arc::new)
            .collect();
        Self {
            parts,
            shared: shared.clone(),
            mount_hang_guard: HangGuard::default(),
            changes: Mutex::default(),
            are_all_stopped: AtomicBool::new(false),
            first_down_index: AtomicUsize::new(UNKNOWN_INDEX),
            was_stop_blocked: AtomicBool::new(false),
        }
    }

    /// Starts all parts that are not running. If a part fails to start, the earlier parts are stopped again,
    /// because they are useless without it. If a stop is requested meanwhile, the start returns after the
    /// current part, and the stop then deals with the parts that have started.
    pub(super) async fn start(
        &self,
        on_part_start: &(impl Fn(&str) + Sync),
        stop_signal: StopSignal,
    ) -> Result<ObservedState, TaskError> {
        self.stop_removed().await?;
        self.start_from(self.stop_from_first_down(None).await?, on_part_start, stop_signal).await
    }

    async fn start_from(
        &self,
        from: usize,
        on_part_start: &(impl Fn(&str) + Sync),
        mut stop_signal: StopSignal,
    ) -> Result<ObservedState, TaskError> {
        self.are_all_stopped.store(false, Ordering::Relaxed);
        self.was_stop_blocked.store(false, Ordering::Relaxed);
        for part in self.active_parts().iter().skip(from + 1) {
            part.driver.prepare_start();
        }
        for (index, part) in self.active_parts().iter().enumerate().skip(from) {
            if !part.name.is_empty() {
                on_part_start(&part.name);
            }
            let started = part.driver.start_interruptible(&mut stop_signal).await;
            if stop_signal.is_requested() {
                return Err(StopSignal::interrupted_error());
            }
            // If the part has survived even a kill, nothing is rolled back here. The executor kills all parts
            // next.
            let survived_kill =
                started.as_ref().is_err_and(|error| error.state_after != ObservedState::Stopped);
            let started = part.add_part_name_to_result(started, &ObservedState::Running);
            let started = started
                .map_err(|error| TaskError { reason: error.reason + &part.start_failure_hint, ..error });
            if started != Ok(ObservedState::Running) {
                if self.active_parts().len() == 1 || survived_kill {
                    return self.record_result(started);
                }
                // If the failed part may still be running, the rollback includes it. It is stopped first,
                // because it depends on the earlier parts.
                let may_run = *resulting_state(&started) != ObservedState::Stopped;
                let rollback = self.roll_back_start(index + usize::from(may_run)).await;
                return self.record_result(combine_failed_start(started, rollback));
            }
        }
        Ok(ObservedState::Running)
    }

    /// Stops the first `started_count` parts, and the later ones that a restart has left running.
    async fn roll_back_start(&self, started_count: usize) -> Result<ObservedState, TaskError> {
        let parts = self.active_parts().iter().enumerate();
        let running = parts.filter(|(index, part)| *index < started_count || part.driver.outlasts_restart());
        stop_in_reverse(&running.map(|(_, part)| part.clone()).collect::<Vec<_>>()).await
    }

    /// Restarts the hung part at index `from` and all parts after it. If `limit` is set, the hung part is
    /// killed after that time.
    pub(super) async fn restart(
        &self,
        from: usize,
        limit: Option<Duration>,
        on_part_start: &(impl Fn(&str) + Sync),
        stop_signal: StopSignal,
    ) -> Result<ObservedState, TaskError> {
        self.stop_removed().await?;
        self.first_down_index.store(from, Ordering::Relaxed);
        self.start_from(self.stop_from_first_down(limit).await?, on_part_start, stop_signal).await
    }

    /// Prepares a start by stopping the first part that is down and all parts after it. Returns the index of
    /// that part, which is where the start begins.
    async fn stop_from_first_down(&self, limit: Option<Duration>) -> Result<usize, TaskError> {
        let known_index = self.first_down_index.swap(UNKNOWN_INDEX, Ordering::Relaxed);
        let from = if known_index < self.active_parts().len() {
            known_index
        } else if self.active_parts().len() == 1 || self.are_all_stopped.load(Ordering::Relaxed) {
            return Ok(0);
        } else {
            let states = self.read_states().await;
            if states.iter().all(|state| *state == ObservedState::Stopped) {
                return Ok(0);
            }
            find_first_down(&states)
        };
        let parts_to_stop = self.active_parts().get(from..).unwrap_or_default();
        for (index, part) in parts_to_stop.iter().enumerate().rev() {
            if index > 0 && part.driver.outlasts_restart() {
                continue;
            }
            let hung = if index == 0 { limit.map(|stop_limit| HungPart { index, stop_limit }) } else { None };
            let stopped = stop_in_reverse_with_hung(std::slice::from_ref(part), hung).await;
            // The earlier parts may provide the storage of a file system that stays mounted, so they are left
            // running. The start then continues after them, unless one of them would be started twice.
            if part.driver.is_stop_blocked() {
                let earlier_states =
                    self.read_states().await.into_iter().take(from + index).collect::<Vec<_>>();
                let first_down = find_first_down(&earlier_states);
                if earlier_states.iter().skip(first_down).all(|state| *state == ObservedState::Stopped) {
                    return Ok(first_down);
                }
            }
            // A stop that had to kill a part returns an error, but the part has still stopped.
            match stopped {
                Err(error) if error.state_after != ObservedState::Stopped => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(from)
    }

    pub(super) async fn stop(&self) -> Result<ObservedState, TaskError> {
        join_all(self.active_parts().iter().map(|part| part.driver.prepare_stop())).await;
        let mut result = self.stop_hung(None).await;
        if self.was_stop_blocked.swap(self.is_stop_blocked(), Ordering::Relaxed) && self.is_stop_blocked() {
            let mut other_parts = self.active_parts().to_vec();
            other_parts.retain(|part| !part.driver.is_stop_blocked());
            let stopped = stop_in_reverse(&other_parts).await;
            if *resulting_state(&stopped) != ObservedState::Stopped {
                result = stopped;
            }
        }
        if let state_after @ ObservedState::StoppedWithLeftovers { .. } = resulting_state(&result)
            && let Some(part) = self.active_parts().iter().rfind(|part| part.driver.is_stop_blocked())
            && let Some(reason) = part.driver.describe_blocked_stop().await
        {
            return Err(TaskError { reason, state_after: state_after.clone() });
        }
        result
    }

    /// Stops all parts in reverse order. The `hung` part, if there is one, gets only a short time to stop.
    pub(super) async fn stop_hung(&self, hung: Option<HungPart>) -> Result<ObservedState, TaskError> {
        self.stop_removed().await?;
        self.record_result(stop_in_reverse_with_hung(self.active_parts(), hung).await)
    }

    /// Kills all parts concurrently, because SAFE-3 allows a single `KILL_BUDGET` for the whole workload. The
    /// kill of the last part, which is the one that clients use, begins first.
    pub(super) async fn kill(&self) -> Result<ObservedState, TaskError> {
        let kill = async |part: &Arc<WorkloadPart>| {
            part.add_part_name_to_result(part.driver.kill().await, &ObservedState::Stopped)
        };
        let removed = self.changes().removed.clone();
        let kills = self.active_parts().iter().chain(&removed).rev().map(kill);
        let results = join_all(kills).await;
        let first_failure = results.into_iter().find(|result| *result != Ok(ObservedState::Stopped));
        self.record_result(first_failure.unwrap_or(Ok(ObservedState::Stopped)))
    }

    pub(super) async fn status(&self) -> ObservedState {
        if self.has_removed_parts() {
            return ObservedState::Unknown {
                reason: "a part that was removed has not stopped yet".to_owned(),
            };
        }
        let names = self.active_parts().iter().map(|part| part.name.as_str());
        let mut states = self.read_states().await;
        // A data replica that is writable only because a guest (a virtual machine) is migrating here does not
        // count as running. The replica is marked as such before it becomes writable. Checking the mark after
        // reading the states therefore catches every replica that was read as running for this reason.
        if let [replica @ ObservedState::Running, ObservedState::Stopped] = states.as_mut_slice()
            && self.active_parts().first().is_some_and(|part| part.driver.is_writable_for_migration())
        {
            *replica = ObservedState::Stopped;
        }
        let first_down = find_first_down(&states);
        let state = combine_states(names.zip(states).collect());
        let is_partly_running =
            matches!(state, ObservedState::PartlyRunning { .. }) || self.is_stop_blocked();
        self.note_stopped(state == ObservedState::Stopped);
        self.first_down_index
            .store(if is_partly_running { first_down } else { UNKNOWN_INDEX }, Ordering::Relaxed);
        state
    }

    /// Whether a part had only a resource such as its file system left at the last reading of its state.
    pub(super) fn is_stop_blocked(&self) -> bool {
        self.active_parts().iter().any(|part| part.driver.is_stop_blocked())
    }

    pub(super) fn is_stop_blocked_by_job(&self) -> bool {
        let mut blocked_parts = self.active_parts().iter().filter(|part| part.driver.is_stop_blocked());
        self.is_stop_blocked() && blocked_parts.all(|part| part.driver.is_stop_blocked_by_job())
    }

    /// Calls `on_exit` whenever a part may have exited.
    pub(super) async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) {
        join_all(self.active_parts().iter().map(|part| part.driver.watch_for_exit(on_exit))).await;
    }

    async fn read_states(&self) -> Vec<ObservedState> {
        let mut states = Vec::with_capacity(self.active_parts().len());
        for part in self.active_parts() {
            states.push(part.driver.status().await);
        }
        states
    }

    /// Updates the cached states from the result of an operation, and passes the result through.
    fn record_result(&self, result: Result<ObservedState, TaskError>) -> Result<ObservedState, TaskError> {
        self.note_stopped(*resulting_state(&result) == ObservedState::Stopped);
        self.first_down_index.store(UNKNOWN_INDEX, Ordering::Relaxed);
        result
    }

    /// Records whether all parts are stopped. If they are, pending part changes are dropped, because the next
    /// start uses the current configuration anyway.
    fn note_stopped(&self, is_stopped: bool) {
        self.are_all_stopped.store(is_stopped, Ordering::Relaxed);
        if is_stopped {
            *self.changes() = PartChanges::default();
            self.was_stop_blocked.store(false, Ordering::Relaxed);
        }
    }

    /// Reads whether the host would start a part by itself, and whether all parts could start on this host.
    ///
    /// The first part whose autostart is on or unknown determines the result. Otherwise the result describes
    /// the last part that is not installed, if there is one.
    pub(crate) async fn autostart(&self) -> (Autostart, CanStart) {
        let mut autostart = Autostart::Off;
        let mut can_start_all = CanStart::Yes;
        for part in &self.parts {
            let part_autostart = part.driver.autostart().await;
            let mut can_start = part.driver.can_start();
            match part_autostart {
                Autostart::Off => {}
                Autostart::StartBlocked { reason } => can_start = CanStart::No(reason),
                Autostart::NotInstalled { missing } => {
                    can_start = CanStart::No(format!("{missing} does not exist"));
                    if !part.follows_resource_agent {
                        autostart = Autostart::NotInstalled { missing };
                    }
                }
                found @ (Autostart::On { .. } | Autostart::Unknown { .. }) => return (found, can_start_all),
            }
            can_start_all = can_start_all.and(if part.follows_resource_provider {
                can_start.soften_to_doubt()
            } else {
                can_start
            });
        }
        (autostart, can_start_all)
    }

    /// The condition of the workload's guests at the last poll. Any other condition takes precedence over
    /// `Ordinary`.
    pub(super) fn guest_condition(&self) -> Option<GuestCondition> {
        let conditions = self.active_parts().iter().filter_map(|part| part.driver.guest_condition());
        conditions.max_by_key(|condition| *condition != GuestCondition::Ordinary)
    }

    pub(super) async fn resume_guests(&self) {
        for part in self.active_parts() {
            part.driver.resume_guest().await;
        }
    }

    /// Live-migrates the guest, which is the last part, and then stops the parts that provide its disks.
    pub(super) async fn migrate(
        &self,
        destination: &str,
        task: MigrationTask<'_>,
    ) -> Result<ObservedState, TaskError> {
        let has_pending_changes = self.has_removed_parts() || self.first_added_index().is_some();
        let movable_parts = if has_pending_changes { None } else { self.parts.split_last() };
        let Some((guest, disks)) = movable_parts else {
            return Err(TaskError {
                reason: "the parts of the workload are being changed".to_owned(),
                state_after: self.status().await,
            });
        };
        let result = guest.driver.migrate(destination, task).await;
        if *resulting_state(&result) != ObservedState::Stopped {
            return result;
        }
        self.record_result(stop_in_reverse(disks).await)
    }
}

impl WorkloadPart {
    fn new(spec: &WorkloadSpec, index: usize, shared: &Arc<SharedDriverState>) -> Option<Self> {
        let title = spec.parts.get(index)?.kind.title();
        let name =
            if spec.parts.len() == 1 { String::new() } else { format!("part {} ({title})", index + 1) };
        let earlier_parts = spec.parts.get(..index)?;
        Some(Self {
            driver: PartDriver::new(spec, index, shared)?,
            name,
            follows_resource_agent: earlier_parts.iter().any(|part| matches!(part.kind, PartKind::Ocf(_))),
            follows_resource_provider: earlier_parts.iter().any(|part| may_provide_resources(&part.kind)),
            start_failure_hint: address_order_hint(spec, index),
        })
    }

    /// Turns any result other than the `expected` state into an error that includes the name of this part. In
    /// a workload with only one part, the result is returned unchanged.
    fn add_part_name_to_result(
        &self,
        result: Result<ObservedState, TaskError>,
        expected: &ObservedState,
    ) -> Result<ObservedState, TaskError> {
        if self.name.is_empty() || result.as_ref() == Ok(expected) {
            return result;
        }
        let (reason, state_after) = match result {
            Ok(state_after) => {
                let action = if *expected == ObservedState::Running { "start" } else { "stop" };
                (state_after.describe_after(action), state_after)
            }
            Err(TaskError { reason, state_after }) => (reason, state_after),
        };
        Err(TaskError { reason: format!("{}: {reason}", self.name), state_after })
    }
}

/// Whether a part may mount a file system or create a network interface for the parts after it.
pub(super) fn may_provide_resources(kind: &PartKind) -> bool {
    match kind {
        PartKind::Systemd(_) | PartKind::Ocf(_) | PartKind::Command(_) | PartKind::CustomReplica(_) => true,
        PartKind::Libvirt(_)
        | PartKind::Podman(_)
        | PartKind::Docker(_)
        | PartKind::Compose(_)
        | PartKind::Address(_)
        | PartKind::Postgres(_)
        | PartKind::Drbd(_) => false,
    }
}

/// Returns a hint if the part at `index` starts before a virtual IP of its workload, because a program cannot
/// bind to an address that the host does not have yet. Otherwise returns an empty string.
fn address_order_hint(spec: &WorkloadSpec, index: usize) -> String {
    let Some([part, later_parts @ ..]) = spec.parts.get(index..) else { return String::new() };
    // A replicated PostgreSQL listens on all addresses.
    if matches!(part.kind, PartKind::Address(_) | PartKind::Postgres(_)) {
        return String::new();
    }
    for later_part in later_parts {
        if let PartKind::Address(address) = &later_part.kind {
            let ip = address.ip;
            return format!(
                ". If this part listens only on {ip}, list that address before this part in cluster.toml"
            );
        }
    }
    String::new()
}

/// Runs all futures at the same time, and returns their results in the same order.
pub(super) async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut futures: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    poll_fn(|context| {
        let mut is_done = true;
        for (future, output) in futures.iter_mut().filter(|(_, output)| output.is_none()) {
            match future.as_mut().poll(context) {
                Poll::Ready(value) => *output = Some(value),
                Poll::Pending => is_done = false,
            }
        }
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    futures.into_iter().filter_map(|(_, output)| output).collect()
}

/// Stops the parts in reverse order, and gives up at the first one that cannot be stopped. SAFE-1: a part
/// that had to be killed returns an error whose state is `Stopped`. The earlier parts are still stopped in
/// that case, because the caller takes that state for the state of the whole workload.
async fn stop_in_reverse(parts: &[Arc<WorkloadPart>]) -> Result<ObservedState, TaskError> {
    stop_in_reverse_with_hung(parts, None).await
}

/// Like [`stop_in_reverse`], but the `hung` part gets its stop limit instead of its normal timeout.
async fn stop_in_reverse_with_hung(
    parts: &[Arc<WorkloadPart>],
    hung: Option<HungPart>,
) -> Result<ObservedState, TaskError> {
    let mut result = Ok(ObservedState::Stopped);
    for (index, part) in parts.iter().enumerate().rev() {
        let stopped = match hung {
            Some(hung) if hung.index == index => part.driver.stop_within(hung.stop_limit).await,
            Some(_) | None => part.driver.stop().await,
        };
        let stopped = part.add_part_name_to_result(stopped, &ObservedState::Stopped);
        if *resulting_state(&stopped) != ObservedState::Stopped {
            return stopped;
        }
        if let Err(error) = &stopped {
            tracing::warn!("a workload did not stop cleanly, and was killed: {}", error.reason);
        }
        result = result.and(stopped);
    }
    result
}

/// Combines the result of a failed start with that of the rollback, which stops the parts that had started.
/// SAFE-1: the state is taken from the rollback, so the workload counts as stopped only if all of those parts
/// were seen to stop.
fn combine_failed_start(
    started: Result<ObservedState, TaskError>,
    rollback: Result<ObservedState, TaskError>,
) -> Result<ObservedState, TaskError> {
    let state_after = resulting_state(&rollback).clone();
    let rollback_error = if state_after == ObservedState::Stopped { None } else { rollback.err() };
    let reasons: Vec<String> =
        started.err().into_iter().chain(rollback_error).map(|error| error.reason).collect();
    Err(TaskError { reason: reasons.join(". Then "), state_after })
}

fn resulting_state(result: &Result<ObservedState, TaskError>) -> &ObservedState {
    match result {
        Ok(state_after) | Err(TaskError { state_after, .. }) => state_after,
    }
}

/// Whether the part is running or paused, and therefore needs no start.
fn is_up(observed: &ObservedState) -> bool {
    matches!(observed, ObservedState::Running | ObservedState::Paused)
}

/// Returns the index of the first part that needs a start, or the number of parts if there is none.
fn find_first_down(states: &[ObservedState]) -> usize {
    states.iter().position(|state| !is_up(state)).unwrap_or(states.len())
}

/// Derives the state of the workload from the name and state of each part.
fn combine_states(parts: Vec<(&str, ObservedState)>) -> ObservedState {
    if let [(_, state)] = parts.as_slice() {
        return state.clone();
    }
    // One unreadable part makes the state of the whole workload unknown.
    for (name, state) in &parts {
        match state {
            ObservedState::Unknown { reason } => {
                return ObservedState::Unknown { reason: format!("{name}: {reason}") };
            }
            ObservedState::StatusProgramMissing { .. } => return state.clone(),
            ObservedState::Running
            | ObservedState::Stopped
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. } => {}
        }
    }
    if parts.iter().all(|(_, state)| *state == ObservedState::Stopped) {
        return ObservedState::Stopped;
    }
    match parts.iter().find(|(_, state)| !is_up(state)) {
        Some((name, ObservedState::PartlyRunning { description })) => {
            ObservedState::PartlyRunning { description: format!("{name}: {description}") }
        }
        Some((name, state)) => ObservedState::PartlyRunning { description: format!("{name} has {state}") },
        None if parts.iter().any(|(_, state)| *state == ObservedState::Paused) => ObservedState::Paused,
        None => ObservedState::Running,
    }
}

#[cfg(test)]
impl WorkloadParts {
    /// Replaces the driver of the first part.
    pub(super) fn with_first_driver(mut self, driver: PartDriver) -> Self {
        Arc::get_mut(&mut self.parts[0]).unwrap().driver = driver;
        self
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::part;

    use super::*;
    use crate::workload::PartSpec;

    #[test]
    fn only_a_program_that_starts_before_a_virtual_ip_gets_the_order_hint() {
        let ip = "10.0.0.50".parse().unwrap();
        let address = PartKind::Address(part::Address { ip, prefix_len: 24, interface: None });
        let program = PartKind::Command(part::Command { start: vec![], stop: vec![], status: vec![] });
        let part = |kind| PartSpec { kind, start_timeout: None, stop_timeout: None };
        let parts = [program.clone(), address, program].map(part).to_vec();
        let spec = WorkloadSpec { id: palisade_proto::WorkloadId(1), name: "web".to_owned(), parts };
        assert!(address_order_hint(&spec, 0).contains("listens only on 10.0.0.50"));
        assert_eq!([address_order_hint(&spec, 1), address_order_hint(&spec, 2)], ["", ""]);
    }

    #[test]
    fn a_workload_runs_only_if_all_parts_run() {
        let running = ObservedState::Running;
        let stopped = ObservedState::Stopped;
        let unknown = ObservedState::Unknown { reason: "x".to_owned() };
        let combine = |states: &[&ObservedState]| {
            combine_states(
                ["one", "two"].into_iter().zip(states.iter().map(|state| (*state).clone())).collect(),
            )
        };
        for state in [&running, &stopped, &unknown, &ObservedState::Paused] {
            assert_eq!(&combine(&[state]), state);
        }
        assert_eq!(combine(&[&running, &running]), running);
        assert_eq!(combine(&[&running, &ObservedState::Paused]), ObservedState::Paused);
        assert_eq!(combine(&[&stopped, &stopped]), stopped);
        assert_eq!(combine(&[&stopped, &unknown]), ObservedState::Unknown { reason: "two: x".to_owned() });
        let partly = |description: &str| ObservedState::PartlyRunning { description: description.to_owned() };
        assert_eq!(combine(&[&running, &stopped]), partly("two has stopped"));
        let leftovers =
            ObservedState::StoppedWithLeftovers { description: "/srv is still mounted".to_owned() };
        assert_eq!(combine(&[&leftovers, &running]), partly("one has stopped, but /srv is still mounted"));
        assert_eq!(
            combine(&[&stopped, &leftovers]),
            partly("one has stopped"),
            "the stopped part is reported, not the leftovers"
        );
    }
}
