//! The parts of one workload on this host. They start in their order and stop in reverse. The workload runs if all of its parts run.
//! Results name the part that they are about, unless the workload has only one.
//!
//! If one part has ended, a start stops the parts after it, and then starts from this part on. The parts before it keep running.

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
use super::driver::{PartDriver, ProgressCallback, SharedDriverState, StopSignal};
use super::{CanStart, ObservedState, PartSpec, TaskError, WorkloadSpec};
use crate::health::HangGuard;
pub(super) use changes::AddPartsError;
use changes::PartChanges;

pub(super) struct WorkloadParts {
    parts: Vec<Arc<WorkloadPart>>,
    host: Arc<SharedDriverState>,
    /// Keeps the readings of a storage that hangs from piling up.
    mount_hang_guard: HangGuard,
    changes: Mutex<PartChanges>,
    /// Whether no part ran at the last look. A start, which may be urgent, then begins without another look.
    is_all_stopped: AtomicBool,
    /// The position of the first part that did not run while others did, or [`UNREAD`] if that is not known. So a start does not have to
    /// look at a part again that may take a minute to answer.
    down: AtomicUsize,
}

const UNREAD: usize = usize::MAX;

struct WorkloadPart {
    driver: PartDriver,
    /// For operators. Empty if the workload has no other part.
    name: String,
    /// Whether an earlier part is a resource agent, which may mount the file system that this part is on.
    may_be_mounted: bool,
    /// Whether an earlier part may mount it in another way, or may make its network interface.
    may_come_later: bool,
    /// A likely reason if this part does not start. Empty if there is none.
    hint: String,
}

impl WorkloadParts {
    pub(super) fn new(spec: &WorkloadSpec, host: &Arc<SharedDriverState>) -> Self {
        let one = |at: usize| {
            let title = spec.parts.get(at)?.kind.title();
            let name =
                if spec.parts.len() == 1 { String::new() } else { format!("part {} ({title})", at + 1) };
            let before = spec.parts.iter().take(at);
            let may_be_mounted = before.into_iter().any(|part| matches!(part.kind, PartKind::Ocf(_)));
            let may_come_later = spec.parts.iter().take(at).any(|part| may_provide_resources(&part.kind));
            Some(WorkloadPart {
                driver: PartDriver::new(spec, at, host)?,
                name,
                may_be_mounted,
                may_come_later,
                hint: hint(spec, at),
            })
        };
        let parts = (0..spec.parts.len()).filter_map(one).map(Arc::new).collect();
        Self {
            parts,
            host: host.clone(),
            mount_hang_guard: HangGuard::default(),
            changes: Mutex::default(),
            is_all_stopped: AtomicBool::new(false),
            down: AtomicUsize::new(UNREAD),
        }
    }

    /// Starts all parts that do not run. If a part does not start, the earlier ones are stopped again, because they are of no use without
    /// it. If a stop comes meanwhile, the start ends after the current part, and that stop ends the parts that have started.
    pub(super) async fn start(
        &self,
        begins: &(impl Fn(&str) + Sync),
        stops: StopSignal,
    ) -> Result<ObservedState, TaskError> {
        self.stop_removed().await?;
        self.start_from(self.cleared(None).await?, begins, stops).await
    }

    async fn start_from(
        &self,
        from: usize,
        begins: &(impl Fn(&str) + Sync),
        mut stops: StopSignal,
    ) -> Result<ObservedState, TaskError> {
        self.is_all_stopped.store(false, Ordering::Relaxed);
        self.active_parts().iter().skip(from + 1).for_each(|part| part.driver.prepare_start());
        for (at, part) in self.active_parts().iter().enumerate().skip(from) {
            if !part.name.is_empty() {
                begins(&part.name);
            }
            let started = part.driver.start_interruptible(&mut stops).await;
            if stops.is_requested() {
                return Err(StopSignal::interrupted_error());
            }
            // If even a kill has not ended this part, the executor kills all parts next.
            let is_left = started.as_ref().is_err_and(|error| error.state_after != ObservedState::Stopped);
            let started = part.add_part_name_to_result(started, &ObservedState::Running);
            let started = started.map_err(|error| TaskError { reason: error.reason + &part.hint, ..error });
            if started != Ok(ObservedState::Running) {
                if self.active_parts().len() == 1 || is_left {
                    return self.noted(started);
                }
                // A part that may still run needs the parts before it until it has ended.
                let may_run = *resulting_state(&started) != ObservedState::Stopped;
                let ended =
                    stop_in_reverse(self.active_parts().get(..at + usize::from(may_run)).unwrap_or_default())
                        .await;
                return self.noted(both(started, ended));
            }
        }
        Ok(ObservedState::Running)
    }

    /// Stops the part at this position, which hangs, and the parts after it, and starts them again. The first of them is killed after `limit`.
    pub(super) async fn restart(
        &self,
        from: usize,
        limit: Option<Duration>,
        begins: &(impl Fn(&str) + Sync),
        stops: StopSignal,
    ) -> Result<ObservedState, TaskError> {
        self.stop_removed().await?;
        self.down.store(from, Ordering::Relaxed);
        self.start_from(self.cleared(limit).await?, begins, stops).await
    }

    /// Stops the rest of the first part that does not run, and the parts after it. Returns the position of that part.
    async fn cleared(&self, limit: Option<Duration>) -> Result<usize, TaskError> {
        let down = self.down.swap(UNREAD, Ordering::Relaxed);
        let from = if down < self.active_parts().len() {
            down
        } else if self.active_parts().len() == 1 || self.is_all_stopped.load(Ordering::Relaxed) {
            return Ok(0);
        } else {
            let seen = self.look().await;
            if seen.iter().all(|one| *one == ObservedState::Stopped) {
                return Ok(0);
            }
            first_down(&seen)
        };
        let stopped =
            stop_within(self.active_parts().get(from..).unwrap_or_default(), limit.map(|limit| (0, limit)))
                .await;
        // A part that had to be killed has ended, too.
        match stopped.err().filter(|error| error.state_after != ObservedState::Stopped) {
            Some(left) => Err(left),
            None => Ok(from),
        }
    }

    pub(super) async fn stop(&self) -> Result<ObservedState, TaskError> {
        join_all(self.active_parts().iter().map(|part| part.driver.prepare_stop())).await;
        self.stop_hung(None).await
    }

    /// `hung` is the position of a part that hangs, and the time after which it is killed.
    pub(super) async fn stop_hung(
        &self,
        hung: Option<(usize, Duration)>,
    ) -> Result<ObservedState, TaskError> {
        self.stop_removed().await?;
        self.noted(stop_within(self.active_parts(), hung).await)
    }

    /// Kills all parts at the same time, because SAFE-3 leaves one `KILL_BUDGET` for all of them. The last part, which clients use, comes
    /// first.
    pub(super) async fn kill(&self) -> Result<ObservedState, TaskError> {
        let kill = async |part: &Arc<WorkloadPart>| {
            part.add_part_name_to_result(part.driver.kill().await, &ObservedState::Stopped)
        };
        let removed = self.changes().removed.clone();
        let kills = self.active_parts().iter().chain(&removed).rev().map(kill);
        let killed = join_all(kills).await;
        self.noted(
            killed
                .into_iter()
                .find(|one| *one != Ok(ObservedState::Stopped))
                .unwrap_or(Ok(ObservedState::Stopped)),
        )
    }

    pub(super) async fn status(&self) -> ObservedState {
        if self.has_removed_parts() {
            return ObservedState::Unknown {
                reason: "a part that was removed has not stopped yet".to_owned(),
            };
        }
        let names = self.active_parts().iter().map(|part| part.name.as_str());
        let mut each = self.look().await;
        // Asked after the look, because a copy is marked before it is opened.
        if let [disks @ ObservedState::Running, ObservedState::Stopped] = each.as_mut_slice()
            && self.active_parts().first().is_some_and(|part| part.driver.is_writable_for_migration())
        {
            *disks = ObservedState::Stopped;
        }
        let down = first_down(&each);
        let seen = together(names.zip(each).collect());
        let down = if matches!(seen, ObservedState::PartlyRunning { .. }) { down } else { UNREAD };
        self.note_stopped(seen == ObservedState::Stopped);
        self.down.store(down, Ordering::Relaxed);
        seen
    }

    /// Calls `ended` whenever a part may have ended.
    pub(super) async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) {
        join_all(self.active_parts().iter().map(|part| part.driver.watch_for_exit(ended))).await;
    }

    async fn look(&self) -> Vec<ObservedState> {
        let mut seen = Vec::with_capacity(self.active_parts().len());
        for part in self.active_parts() {
            seen.push(part.driver.status().await);
        }
        seen
    }

    fn noted(&self, result: Result<ObservedState, TaskError>) -> Result<ObservedState, TaskError> {
        self.note_stopped(*resulting_state(&result) == ObservedState::Stopped);
        self.down.store(UNREAD, Ordering::Relaxed);
        result
    }

    /// After its end, a workload starts with the parts that the configuration has then.
    fn note_stopped(&self, is_stopped: bool) {
        self.is_all_stopped.store(is_stopped, Ordering::Relaxed);
        if is_stopped {
            *self.changes() = PartChanges::default();
        }
    }

    /// The first setting that keeps this host from being armed. Otherwise the last part that is not installed. Also whether all parts could
    /// start here.
    pub(crate) async fn autostart(&self) -> (Autostart, CanStart) {
        let (mut absent, mut all) = (Autostart::Off, CanStart::Yes);
        for part in &self.parts {
            let mut can_start = part.driver.can_start();
            match part.driver.autostart().await {
                Autostart::Off => {}
                Autostart::StartBlocked { reason: why } => can_start = CanStart::No(why),
                Autostart::NotInstalled { missing: what } => {
                    can_start = CanStart::No(format!("{what} does not exist"));
                    if !part.may_be_mounted {
                        absent = Autostart::NotInstalled { missing: what };
                    }
                }
                found @ (Autostart::On { .. } | Autostart::Unknown { .. }) => return (found, all),
            }
            all = all.and(if part.may_come_later { can_start.soften_to_doubt() } else { can_start });
        }
        (absent, all)
    }

    /// The reason for the state of its guests, as it was read last.
    pub(super) fn guest_condition(&self) -> Option<GuestCondition> {
        let conditions = self.active_parts().iter().filter_map(|part| part.driver.guest_condition());
        conditions.max_by_key(|condition| *condition != GuestCondition::Ordinary)
    }

    pub(super) async fn resume_guests(&self) {
        for part in self.active_parts() {
            part.driver.resume_guest().await;
        }
    }

    pub(super) async fn migrate(
        &self,
        to: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<ObservedState, TaskError> {
        let is_settled = !self.has_removed_parts() && self.first_added_index().is_none();
        let Some((guest, disks)) = self.parts.split_last().filter(|_| is_settled) else {
            return Err(TaskError {
                reason: "the parts of the workload are being changed".to_owned(),
                state_after: self.status().await,
            });
        };
        let sent = guest.driver.migrate(to, progress).await;
        if *resulting_state(&sent) != ObservedState::Stopped {
            return sent;
        }
        self.noted(stop_in_reverse(disks).await)
    }
}

impl WorkloadPart {
    /// Adds the name of the part to a result that is not the `wanted` one.
    fn add_part_name_to_result(
        &self,
        result: Result<ObservedState, TaskError>,
        wanted: &ObservedState,
    ) -> Result<ObservedState, TaskError> {
        if self.name.is_empty() || result.as_ref() == Ok(wanted) {
            return result;
        }
        let (why, after) = match result {
            Ok(after) => {
                let act = if *wanted == ObservedState::Running { "start" } else { "stop" };
                (format!("after the {act}, it was {after}"), after)
            }
            Err(TaskError { reason: why, state_after: after }) => (why, after),
        };
        Err(TaskError { reason: format!("{}: {why}", self.name), state_after: after })
    }
}

/// Whether a part may mount a file system or make a network interface for the parts after it.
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

/// A program cannot listen on an address that the host gets only after the start of the program.
fn hint(spec: &WorkloadSpec, at: usize) -> String {
    let ip = |part: &PartSpec| {
        let PartKind::Address(address) = &part.kind else { return None };
        Some(address.ip)
    };
    // A copied PostgreSQL listens on all addresses.
    let is_exempt = |part: &PartSpec| matches!(part.kind, PartKind::Address(_) | PartKind::Postgres(_));
    let later =
        spec.parts.iter().skip(at).find_map(ip).filter(|_| !spec.parts.get(at).is_some_and(is_exempt));
    later.map_or_else(String::new, |ip| {
        format!(". If this part listens on the address {ip} only, write the address before this part in cluster.toml")
    })
}

/// Runs all futures at the same time, and returns their results in the same order.
pub(super) async fn join_all<T>(work: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut work: Vec<_> = work.map(|one| (Box::pin(one), None)).collect();
    poll_fn(|context| {
        let mut is_done = true;
        for (one, ended) in work.iter_mut().filter(|(_, ended)| ended.is_none()) {
            match one.as_mut().poll(context) {
                Poll::Ready(end) => *ended = Some(end),
                Poll::Pending => is_done = false,
            }
        }
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    work.into_iter().filter_map(|(_, ended)| ended).collect()
}

/// Stops the parts in reverse, up to one that does not end. SAFE-1: a part that had to be killed has ended, so the parts before it are
/// stopped, too.
async fn stop_in_reverse(parts: &[Arc<WorkloadPart>]) -> Result<ObservedState, TaskError> {
    stop_within(parts, None).await
}

/// The part at the position in `hung` has that limit instead of its own time-out.
async fn stop_within(
    parts: &[Arc<WorkloadPart>],
    hung: Option<(usize, Duration)>,
) -> Result<ObservedState, TaskError> {
    let mut result = Ok(ObservedState::Stopped);
    for (at, part) in parts.iter().enumerate().rev() {
        let stopped = match hung.filter(|(hangs, _)| *hangs == at) {
            Some((_, limit)) => part.driver.stop_within(limit).await,
            None => part.driver.stop().await,
        };
        let stopped = part.add_part_name_to_result(stopped, &ObservedState::Stopped);
        if *resulting_state(&stopped) != ObservedState::Stopped {
            return stopped;
        }
        if let Err(error) = &stopped {
            tracing::warn!("a workload did not stop as it should, and was killed: {}", error.reason);
        }
        result = result.and(stopped);
    }
    result
}

/// The result of a failed start after its other parts were stopped. SAFE-1: the workload counts as stopped only if the parts read as
/// stopped.
fn both(
    started: Result<ObservedState, TaskError>,
    ended: Result<ObservedState, TaskError>,
) -> Result<ObservedState, TaskError> {
    let left = resulting_state(&ended).clone();
    let ended = ended.err().filter(|_| left != ObservedState::Stopped);
    let why: Vec<String> = started.err().into_iter().chain(ended).map(|error| error.reason).collect();
    Err(TaskError { reason: why.join(". Then "), state_after: left })
}

fn resulting_state(result: &Result<ObservedState, TaskError>) -> &ObservedState {
    match result {
        Ok(after) | Err(TaskError { state_after: after, .. }) => after,
    }
}

/// Whether the part needs no start.
fn is_up(observed: &ObservedState) -> bool {
    matches!(observed, ObservedState::Running | ObservedState::Paused)
}

fn first_down(seen: &[ObservedState]) -> usize {
    seen.iter().position(|one| !is_up(one)).unwrap_or(seen.len())
}

/// The state of the workload, from the states of its parts and their names.
fn together(seen: Vec<(&str, ObservedState)>) -> ObservedState {
    if let [(_, alone)] = seen.as_slice() {
        return alone.clone();
    }
    let first = |is: fn(&ObservedState) -> bool| seen.iter().find(|(_, one)| is(one));
    let untold = seen.iter().find_map(|(name, one)| match one {
        ObservedState::Unknown { reason: why } => {
            Some(ObservedState::Unknown { reason: format!("{name}: {why}") })
        }
        ObservedState::StatusProgramMissing { .. } => Some(one.clone()),
        ObservedState::Running
        | ObservedState::Stopped
        | ObservedState::Paused
        | ObservedState::StoppedWithLeftovers { .. }
        | ObservedState::PartlyRunning { .. } => None,
    });
    if let Some(untold) = untold {
        return untold;
    }
    if seen.iter().all(|(_, one)| *one == ObservedState::Stopped) {
        return ObservedState::Stopped;
    }
    match first(|one| !is_up(one)) {
        Some((name, ObservedState::PartlyRunning { description: what })) => {
            ObservedState::PartlyRunning { description: format!("{name}: {what}") }
        }
        Some((name, down)) => ObservedState::PartlyRunning { description: format!("{name} has {down}") },
        None => first(|one| *one == ObservedState::Paused)
            .map_or(ObservedState::Running, |_| ObservedState::Paused),
    }
}

#[cfg(test)]
impl WorkloadParts {
    /// Gives the first part another driver.
    pub(super) fn with_first_driver(mut self, driver: PartDriver) -> Self {
        Arc::get_mut(&mut self.parts[0]).unwrap().driver = driver;
        self
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::part;

    use super::*;

    #[test]
    fn a_program_before_the_address_of_its_workload_may_need_it() {
        let ip = "10.0.0.50".parse().unwrap();
        let address = PartKind::Address(part::Address { ip, prefix_len: 24, interface: None });
        let program = PartKind::Command(part::Command { start: vec![], stop: vec![], status: vec![] });
        let part = |kind| PartSpec { kind, start_timeout: None, stop_timeout: None };
        let parts = [program.clone(), address, program].map(part).to_vec();
        let spec = WorkloadSpec { id: palisade_proto::WorkloadId(1), name: "web".to_owned(), parts };
        assert!(hint(&spec, 0).contains("listens on the address 10.0.0.50 only"));
        assert_eq!([hint(&spec, 1), hint(&spec, 2)], ["", ""]);
    }

    #[test]
    fn a_workload_runs_when_all_of_it_runs() {
        let (running, stopped) = (ObservedState::Running, ObservedState::Stopped);
        let unknown = ObservedState::Unknown { reason: "x".to_owned() };
        let of = |seen: &[&ObservedState]| {
            together(["one", "two"].into_iter().zip(seen.iter().map(|one| (*one).clone())).collect())
        };
        for alone in [&running, &stopped, &unknown, &ObservedState::Paused] {
            assert_eq!(&of(&[alone]), alone);
        }
        assert_eq!(of(&[&running, &running]), running);
        assert_eq!(of(&[&running, &ObservedState::Paused]), ObservedState::Paused);
        assert_eq!(of(&[&stopped, &stopped]), stopped);
        assert_eq!(of(&[&stopped, &unknown]), ObservedState::Unknown { reason: "two: x".to_owned() });
        let partly = |what: &str| ObservedState::PartlyRunning { description: what.to_owned() };
        assert_eq!(of(&[&running, &stopped]), partly("two has stopped"));
        let left = ObservedState::StoppedWithLeftovers { description: "/srv is still mounted".to_owned() };
        assert_eq!(of(&[&left, &running]), partly("one has stopped, but /srv is still mounted"));
        assert_eq!(of(&[&stopped, &left]), partly("one has stopped"), "what is left is ended first");
    }
}
