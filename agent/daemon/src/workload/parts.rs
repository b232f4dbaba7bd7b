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

use palisade_core::config::PartKind;
use palisade_core::guest::GuestCondition;

use super::autostart::Autostart;
use super::driver::{Driver, Host, Progress, Stops};
use super::{CanStart, Observed, PartSpec, Spec, TaskError};
use crate::health::Guard;
use changes::Changes;
pub(super) use changes::NotAdded;

pub(super) struct Parts {
    parts: Vec<Arc<Part>>,
    host: Arc<Host>,
    /// Keeps the readings of a storage that hangs from piling up.
    mount_readings: Guard,
    changes: Mutex<Changes>,
    /// Whether no part ran at the last look. A start, which may be urgent, then begins without another look.
    none_runs: AtomicBool,
    /// The position of the first part that did not run while others did, or [`UNREAD`] if that is not known. So a start does not have to
    /// look at a part again that may take a minute to answer.
    down: AtomicUsize,
}

const UNREAD: usize = usize::MAX;

struct Part {
    driver: Driver,
    /// For operators. Empty if the workload has no other part.
    name: String,
    /// Whether an earlier part is a resource agent, which may mount the file system that this part is on.
    may_be_mounted: bool,
    /// Whether an earlier part may mount it in another way, or may make its network interface.
    may_come_later: bool,
    /// A likely reason if this part does not start. Empty if there is none.
    hint: String,
}

impl Parts {
    pub(super) fn new(spec: &Spec, host: &Arc<Host>) -> Self {
        let one = |at: usize| {
            let title = spec.parts.get(at)?.kind.title();
            let name =
                if spec.parts.len() == 1 { String::new() } else { format!("part {} ({title})", at + 1) };
            let before = spec.parts.iter().take(at);
            let may_be_mounted = before.into_iter().any(|part| matches!(part.kind, PartKind::Ocf(_)));
            let may_come_later = spec.parts.iter().take(at).any(|part| may_provide(&part.kind));
            Some(Part {
                driver: Driver::new(spec, at, host)?,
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
            mount_readings: Guard::default(),
            changes: Mutex::default(),
            none_runs: AtomicBool::new(false),
            down: AtomicUsize::new(UNREAD),
        }
    }

    /// Starts all parts that do not run. If a part does not start, the earlier ones are stopped again, because they are of no use without
    /// it. If a stop comes meanwhile, the start ends after the current part, and that stop ends the parts that have started.
    pub(super) async fn start(
        &self,
        begins: &(impl Fn(&str) + Sync),
        stops: Stops,
    ) -> Result<Observed, TaskError> {
        self.stop_removed().await?;
        self.start_from(self.cleared(None).await?, begins, stops).await
    }

    async fn start_from(
        &self,
        from: usize,
        begins: &(impl Fn(&str) + Sync),
        mut stops: Stops,
    ) -> Result<Observed, TaskError> {
        self.none_runs.store(false, Ordering::Relaxed);
        self.active().iter().skip(from + 1).for_each(|part| part.driver.prepare());
        for (at, part) in self.active().iter().enumerate().skip(from) {
            if !part.name.is_empty() {
                begins(&part.name);
            }
            let started = part.driver.start_unless(&mut stops).await;
            if stops.have_come() {
                return Err(Stops::came());
            }
            // If even a kill has not ended this part, the executor kills all parts next.
            let is_left = started.as_ref().is_err_and(|error| error.after != Observed::Stopped);
            let started = part.named(started, &Observed::Running);
            let started = started.map_err(|error| TaskError { why: error.why + &part.hint, ..error });
            if started != Ok(Observed::Running) {
                if self.active().len() == 1 || is_left {
                    return self.noted(started);
                }
                // A part that may still run needs the parts before it until it has ended.
                let may_run = *after(&started) != Observed::Stopped;
                let ended = stop(self.active().get(..at + usize::from(may_run)).unwrap_or_default()).await;
                return self.noted(both(started, ended));
            }
        }
        Ok(Observed::Running)
    }

    /// Stops the part at this position, which hangs, and the parts after it, and starts them again. The first of them is killed after `limit`.
    pub(super) async fn restart(
        &self,
        from: usize,
        limit: Option<Duration>,
        begins: &(impl Fn(&str) + Sync),
        stops: Stops,
    ) -> Result<Observed, TaskError> {
        self.stop_removed().await?;
        self.down.store(from, Ordering::Relaxed);
        self.start_from(self.cleared(limit).await?, begins, stops).await
    }

    /// Stops the rest of the first part that does not run, and the parts after it. Returns the position of that part.
    async fn cleared(&self, limit: Option<Duration>) -> Result<usize, TaskError> {
        let down = self.down.swap(UNREAD, Ordering::Relaxed);
        let from = if down < self.active().len() {
            down
        } else if self.active().len() == 1 || self.none_runs.load(Ordering::Relaxed) {
            return Ok(0);
        } else {
            let seen = self.look().await;
            if seen.iter().all(|one| *one == Observed::Stopped) {
                return Ok(0);
            }
            first_down(&seen)
        };
        let stopped =
            stop_within(self.active().get(from..).unwrap_or_default(), limit.map(|limit| (0, limit))).await;
        // A part that had to be killed has ended, too.
        match stopped.err().filter(|error| error.after != Observed::Stopped) {
            Some(left) => Err(left),
            None => Ok(from),
        }
    }

    pub(super) async fn stop(&self) -> Result<Observed, TaskError> {
        all(self.active().iter().map(|part| part.driver.prepare_stop())).await;
        self.stop_hung(None).await
    }

    /// `hung` is the position of a part that hangs, and the time after which it is killed.
    pub(super) async fn stop_hung(&self, hung: Option<(usize, Duration)>) -> Result<Observed, TaskError> {
        self.stop_removed().await?;
        self.noted(stop_within(self.active(), hung).await)
    }

    /// Kills all parts at the same time, because SAFE-3 leaves one `KILL_BUDGET` for all of them. The last part, which clients use, comes
    /// first.
    pub(super) async fn kill(&self) -> Result<Observed, TaskError> {
        let kill = async |part: &Arc<Part>| part.named(part.driver.kill().await, &Observed::Stopped);
        let removed = self.changes().removed.clone();
        let kills = self.active().iter().chain(&removed).rev().map(kill);
        let killed = all(kills).await;
        self.noted(
            killed.into_iter().find(|one| *one != Ok(Observed::Stopped)).unwrap_or(Ok(Observed::Stopped)),
        )
    }

    pub(super) async fn status(&self) -> Observed {
        if self.has_removed() {
            return Observed::Unknown { why: "a part that was removed has not stopped yet".to_owned() };
        }
        let names = self.active().iter().map(|part| part.name.as_str());
        let mut each = self.look().await;
        // Asked after the look, because a copy is marked before it is opened.
        if let [disks @ Observed::Running, Observed::Stopped] = each.as_mut_slice()
            && self.active().first().is_some_and(|part| part.driver.is_open_for_guest())
        {
            *disks = Observed::Stopped;
        }
        let down = first_down(&each);
        let seen = together(names.zip(each).collect());
        let down = if matches!(seen, Observed::Partly { .. }) { down } else { UNREAD };
        self.note_stopped(seen == Observed::Stopped);
        self.down.store(down, Ordering::Relaxed);
        seen
    }

    /// Calls `ended` whenever a part may have ended.
    pub(super) async fn watch(&self, ended: &(dyn Fn() + Sync)) {
        all(self.active().iter().map(|part| part.driver.watch(ended))).await;
    }

    async fn look(&self) -> Vec<Observed> {
        let mut seen = Vec::with_capacity(self.active().len());
        for part in self.active() {
            seen.push(part.driver.status().await);
        }
        seen
    }

    fn noted(&self, result: Result<Observed, TaskError>) -> Result<Observed, TaskError> {
        self.note_stopped(*after(&result) == Observed::Stopped);
        self.down.store(UNREAD, Ordering::Relaxed);
        result
    }

    /// After its end, a workload starts with the parts that the configuration has then.
    fn note_stopped(&self, is_stopped: bool) {
        self.none_runs.store(is_stopped, Ordering::Relaxed);
        if is_stopped {
            *self.changes() = Changes::default();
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
                Autostart::Barred { why } => can_start = CanStart::No(why),
                Autostart::Absent { what } => {
                    can_start = CanStart::No(format!("{what} does not exist"));
                    if !part.may_be_mounted {
                        absent = Autostart::Absent { what };
                    }
                }
                found @ (Autostart::On { .. } | Autostart::Unknown { .. }) => return (found, all),
            }
            all = all.and(if part.may_come_later { can_start.in_doubt() } else { can_start });
        }
        (absent, all)
    }

    /// The reason for the state of its guests, as it was read last.
    pub(super) fn condition(&self) -> Option<GuestCondition> {
        let conditions = self.active().iter().filter_map(|part| part.driver.condition());
        conditions.max_by_key(|condition| *condition != GuestCondition::Ordinary)
    }

    pub(super) async fn resume(&self) {
        for part in self.active() {
            part.driver.resume().await;
        }
    }

    pub(super) async fn migrate(&self, to: &str, progress: Progress<'_>) -> Result<Observed, TaskError> {
        let is_settled = !self.has_removed() && self.added().is_none();
        let Some((guest, disks)) = self.parts.split_last().filter(|_| is_settled) else {
            return Err(TaskError {
                why: "the parts of the workload are being changed".to_owned(),
                after: self.status().await,
            });
        };
        let sent = guest.driver.migrate(to, progress).await;
        if *after(&sent) != Observed::Stopped {
            return sent;
        }
        self.noted(stop(disks).await)
    }
}

impl Part {
    /// Adds the name of the part to a result that is not the `wanted` one.
    fn named(&self, result: Result<Observed, TaskError>, wanted: &Observed) -> Result<Observed, TaskError> {
        if self.name.is_empty() || result.as_ref() == Ok(wanted) {
            return result;
        }
        let (why, after) = match result {
            Ok(after) => {
                let act = if *wanted == Observed::Running { "start" } else { "stop" };
                (format!("after the {act}, it was {after}"), after)
            }
            Err(TaskError { why, after }) => (why, after),
        };
        Err(TaskError { why: format!("{}: {why}", self.name), after })
    }
}

/// Whether a part may mount a file system or make a network interface for the parts after it.
pub(super) fn may_provide(kind: &PartKind) -> bool {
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
fn hint(spec: &Spec, at: usize) -> String {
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
pub(super) async fn all<T>(work: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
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
async fn stop(parts: &[Arc<Part>]) -> Result<Observed, TaskError> {
    stop_within(parts, None).await
}

/// The part at the position in `hung` has that limit instead of its own time-out.
async fn stop_within(parts: &[Arc<Part>], hung: Option<(usize, Duration)>) -> Result<Observed, TaskError> {
    let mut result = Ok(Observed::Stopped);
    for (at, part) in parts.iter().enumerate().rev() {
        let stopped = match hung.filter(|(hangs, _)| *hangs == at) {
            Some((_, limit)) => part.driver.stop_within(limit).await,
            None => part.driver.stop().await,
        };
        let stopped = part.named(stopped, &Observed::Stopped);
        if *after(&stopped) != Observed::Stopped {
            return stopped;
        }
        if let Err(error) = &stopped {
            tracing::warn!("a workload did not stop as it should, and was killed: {}", error.why);
        }
        result = result.and(stopped);
    }
    result
}

/// The result of a failed start after its other parts were stopped. SAFE-1: the workload counts as stopped only if the parts read as
/// stopped.
fn both(
    started: Result<Observed, TaskError>,
    ended: Result<Observed, TaskError>,
) -> Result<Observed, TaskError> {
    let left = after(&ended).clone();
    let ended = ended.err().filter(|_| left != Observed::Stopped);
    let why: Vec<String> = started.err().into_iter().chain(ended).map(|error| error.why).collect();
    Err(TaskError { why: why.join(". Then "), after: left })
}

fn after(result: &Result<Observed, TaskError>) -> &Observed {
    match result {
        Ok(after) | Err(TaskError { after, .. }) => after,
    }
}

/// Whether the part needs no start.
fn is_up(observed: &Observed) -> bool {
    matches!(observed, Observed::Running | Observed::Paused)
}

fn first_down(seen: &[Observed]) -> usize {
    seen.iter().position(|one| !is_up(one)).unwrap_or(seen.len())
}

/// The state of the workload, from the states of its parts and their names.
fn together(seen: Vec<(&str, Observed)>) -> Observed {
    if let [(_, alone)] = seen.as_slice() {
        return alone.clone();
    }
    let first = |is: fn(&Observed) -> bool| seen.iter().find(|(_, one)| is(one));
    let untold = seen.iter().find_map(|(name, one)| match one {
        Observed::Unknown { why } => Some(Observed::Unknown { why: format!("{name}: {why}") }),
        Observed::Missing { .. } => Some(one.clone()),
        Observed::Running
        | Observed::Stopped
        | Observed::Paused
        | Observed::Left { .. }
        | Observed::Partly { .. } => None,
    });
    if let Some(untold) = untold {
        return untold;
    }
    if seen.iter().all(|(_, one)| *one == Observed::Stopped) {
        return Observed::Stopped;
    }
    match first(|one| !is_up(one)) {
        Some((name, Observed::Partly { what })) => Observed::Partly { what: format!("{name}: {what}") },
        Some((name, down)) => Observed::Partly { what: format!("{name} has {down}") },
        None => first(|one| *one == Observed::Paused).map_or(Observed::Running, |_| Observed::Paused),
    }
}

#[cfg(test)]
impl Parts {
    /// Gives the first part another driver.
    pub(super) fn driven_by(mut self, driver: Driver) -> Self {
        Arc::get_mut(&mut self.parts[0]).unwrap().driver = driver;
        self
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::config::part;

    use super::*;

    #[test]
    fn a_program_before_the_address_of_its_workload_may_need_it() {
        let ip = "10.0.0.50".parse().unwrap();
        let address = PartKind::Address(part::Address { ip, prefix_len: 24, interface: None });
        let program = PartKind::Command(part::Command { start: vec![], stop: vec![], status: vec![] });
        let part = |kind| PartSpec { kind, start_timeout: None, stop_timeout: None };
        let parts = [program.clone(), address, program].map(part).to_vec();
        let spec = Spec { id: palisade_proto::WorkloadId(1), name: "web".to_owned(), parts };
        assert!(hint(&spec, 0).contains("listens on the address 10.0.0.50 only"));
        assert_eq!([hint(&spec, 1), hint(&spec, 2)], ["", ""]);
    }

    #[test]
    fn a_workload_runs_when_all_of_it_runs() {
        let (running, stopped) = (Observed::Running, Observed::Stopped);
        let unknown = Observed::Unknown { why: "x".to_owned() };
        let of = |seen: &[&Observed]| {
            together(["one", "two"].into_iter().zip(seen.iter().map(|one| (*one).clone())).collect())
        };
        for alone in [&running, &stopped, &unknown, &Observed::Paused] {
            assert_eq!(&of(&[alone]), alone);
        }
        assert_eq!(of(&[&running, &running]), running);
        assert_eq!(of(&[&running, &Observed::Paused]), Observed::Paused);
        assert_eq!(of(&[&stopped, &stopped]), stopped);
        assert_eq!(of(&[&stopped, &unknown]), Observed::Unknown { why: "two: x".to_owned() });
        let partly = |what: &str| Observed::Partly { what: what.to_owned() };
        assert_eq!(of(&[&running, &stopped]), partly("two has stopped"));
        let left = Observed::Left { what: "/srv is still mounted".to_owned() };
        assert_eq!(of(&[&left, &running]), partly("one has stopped, but /srv is still mounted"));
        assert_eq!(of(&[&stopped, &left]), partly("one has stopped"), "what is left is ended first");
    }
}
