//! The drivers of all kinds of parts have the same interface ([`PartBackend`]), and share the connection to systemd and the place of their
//! processes ([`SharedDriverState`]).

use std::any::Any;
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::with_part;
use palisade_core::guest::GuestCondition;
use palisade_os::sync::lock;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use super::libvirt::{GuestKeeperClient, PendingDomainCreation, SharedDomainQueries};
use super::replication::ReplicaKeepers;
use super::system_files::SystemDiskWorker;
use super::{
    Autostart, CanStart, KILL_BUDGET, ObservedState, PartSpec, STATUS_TIMEOUT, TaskError, WorkloadOptions,
    WorkloadSpec, cgroup,
};
use crate::bus::{BusError, SystemdJobResult, SystemdManager};

/// The part of [`KILL_BUDGET`] in which the processes must be gone after SIGKILL.
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a started part may take until it reads as running. Some start programs return before their service has written its pid file.
const SETTLE: Duration = Duration::from_secs(2);
/// The time between two looks in this phase.
const SETTLE_LOOK: Duration = Duration::from_millis(50);

/// The time-out of parts for which the configuration has none, and which have none of their own, as units have.
const OTHERWISE: Duration = Duration::from_secs(60);

/// Where the processes of `command` parts run.
#[derive(Clone, Debug)]
pub(super) enum ProcessTracking {
    /// In transient units of systemd.
    SystemdUnits,
    /// In cgroups below this one.
    Cgroups(PathBuf),
    /// In sessions of their own. The agent finds the processes by their environment.
    Sessions,
}

/// A start has failed.
pub(super) enum StartError {
    /// Nothing was started, because the program does not exist or cannot be run.
    NotBegun(String),
    /// Something may have been left behind.
    Failed(String),
}

impl From<String> for StartError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

/// A live migration has failed.
pub(super) enum MigrateError {
    /// libvirt was not asked for it, so the workload is as it was.
    NotBegun(String),
    /// The workload still runs on this host, and on no other.
    StillRunsOnSource(String),
    /// The other host may run the workload.
    MayRunOnTarget(String),
}

/// Takes the bytes of a guest's memory during its migration: all of them, and those that are still to be sent.
pub(super) type ProgressCallback<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// An error if systemd has not completed the `job` that was to start or stop the unit.
pub(super) fn check_job_result(what: &str, unit: &str, job: &SystemdJobResult) -> Result<(), String> {
    if *job == SystemdJobResult::Done {
        return Ok(());
    }
    Err(format!("systemd could not {what} {unit}: {:?}. `journalctl -u {unit}` may show why", job.name()))
}

/// The state that all drivers of a host share.
pub(super) struct SharedDriverState {
    pub(super) options: WorkloadOptions,
    pub(super) process_tracking: ProcessTracking,
    bus: Mutex<Option<SystemdManager>>,
    /// By a domain's name. Here, because a start that libvirt has yet to answer outlives a reload that changes its workload.
    creations: std::sync::Mutex<BTreeMap<String, Arc<PendingDomainCreation>>>,
    pub(super) domain_states: SharedDomainQueries,
    pub(super) guest_keeper: GuestKeeperClient,
    /// The programs that keep copies of workloads' data. They outlive a reload, too.
    pub(super) replica_keepers: ReplicaKeepers,
    /// SAFE-12: the last look for a program. One on a storage that hangs holds one of the few threads for such work.
    pub(super) program_lookup: Mutex<Option<JoinHandle<bool>>>,
    pub(super) system_files: SystemDiskWorker,
}

impl SharedDriverState {
    pub(super) fn new(options: WorkloadOptions) -> Self {
        // An error here means that /run cannot be looked at; then systemd is not there to ask either.
        let place = if sd_notify::booted().unwrap_or(false) {
            ProcessTracking::SystemdUnits
        } else {
            cgroup::agent_parent_dir().map_or(ProcessTracking::Sessions, ProcessTracking::Cgroups)
        };
        Self::with_process_tracking(options, place)
    }

    pub(super) fn with_process_tracking(options: WorkloadOptions, place: ProcessTracking) -> Self {
        Self {
            options,
            process_tracking: place,
            bus: Mutex::new(None),
            creations: std::sync::Mutex::default(),
            domain_states: SharedDomainQueries::default(),
            guest_keeper: GuestKeeperClient::default(),
            replica_keepers: ReplicaKeepers::default(),
            program_lookup: Mutex::default(),
            system_files: SystemDiskWorker::default(),
        }
    }

    /// The state that all drivers of a domain share.
    pub(super) fn pending_domain_creation(&self, domain: &str) -> Arc<PendingDomainCreation> {
        let mut creations = lock(&self.creations);
        creations.entry(domain.to_owned()).or_default().clone()
    }

    /// Whether this program is known not to exist.
    pub(super) async fn is_program_missing(&self, program: PathBuf) -> bool {
        self.is_known(program, |found| found.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound))
            .await
    }

    /// Whether this program exists, and not even root may execute it.
    pub(super) async fn cannot_execute(&self, program: PathBuf) -> bool {
        self.is_known(program, |found| found.is_ok_and(|file| !file.is_file() || file.mode() & 0o111 == 0))
            .await
    }

    /// While a look hangs, no second one is begun, and nothing is known.
    async fn is_known(&self, program: PathBuf, holds: fn(std::io::Result<Metadata>) -> bool) -> bool {
        let mut looking = self.program_lookup.lock().await;
        if looking.as_ref().is_some_and(|before| !before.is_finished()) {
            return false;
        }
        let look = tokio::task::spawn_blocking(move || holds(std::fs::metadata(program)));
        let look = looking.insert(look);
        tokio::time::timeout(EXIT_TIMEOUT, look).await.is_ok_and(|looked| looked.unwrap_or(false))
    }

    /// systemd, connected on first use.
    pub(super) async fn systemd(&self) -> Result<SystemdManager, BusError> {
        let mut bus = self.bus.lock().await;
        if let Some(systemd) = bus.as_ref() {
            return Ok(systemd.clone());
        }
        let systemd = SystemdManager::connect().await?;
        *bus = Some(systemd.clone());
        Ok(systemd)
    }

    /// A call failed: connect anew next time, whatever the reason was.
    pub(super) async fn disconnect_systemd(&self) {
        *self.bus.lock().await = None;
    }

    /// Waits at most `limit` for work over D-Bus.
    pub(super) async fn run_on_bus<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, BusError>>,
    ) -> Result<T, String> {
        let why = match tokio::time::timeout(limit, work).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("systemd did not complete the operation within {} ms", limit.as_millis()),
        };
        self.disconnect_systemd().await;
        Err(why)
    }
}

/// The actions that each kind of part does in its own way. Each kind has its own file. [`PartDriver`] adds what is the same for all kinds.
#[async_trait]
pub(super) trait PartBackend: Any + Send + Sync {
    /// Begins preparations that change nothing, while the parts before this one start.
    fn prepare(&self) {}
    async fn start(&self) -> Result<(), StartError>;
    /// Starts the part, and returns whether a reading that was taken afterwards shows it running. Most kinds leave that to `status`.
    async fn start_and_confirm(&self) -> Result<bool, StartError> {
        self.start().await.map(|()| false)
    }
    /// Whether a stop may interrupt a start. The start programs of other kinds run to their end, because they would leave their work half
    /// done.
    fn can_interrupt_start(&self) -> bool {
        false
    }
    /// Does work of the next stop while clients still use the workload.
    async fn prepare_stop(&self) {}
    /// Stops the part gracefully.
    async fn stop(&self) -> Result<(), String>;
    /// Whether a kill ends all of the part, and nothing says that its stop needs long.
    async fn may_be_killed_early(&self) -> bool {
        false
    }
    /// Stops a part that may never end by itself.
    async fn stop_within(&self, limit: Duration) -> Result<(), String> {
        let limit = if self.may_be_killed_early().await { limit } else { Duration::MAX };
        let late = |_| format!("it hangs, and has not stopped within {} s", limit.as_secs());
        tokio::time::timeout(limit, self.stop()).await.map_err(late)?
    }
    async fn kill(&self) -> Result<(), String>;
    async fn status(&self) -> ObservedState;
    /// Calls `ended` whenever the running part may have ended. If this returns, only the regular looks notice that.
    async fn watch_for_exit(&self, _ended: &(dyn Fn() + Sync)) {}
    /// The state after a kill.
    async fn state_after_kill(&self) -> ObservedState {
        self.status().await
    }
    async fn autostart(&self) -> Autostart;

    /// Whether this host could start the part, if it is installed.
    fn can_start(&self) -> CanStart {
        CanStart::Yes
    }

    async fn migrate(&self, _to: &str, _progress: ProgressCallback<'_>) -> Result<(), MigrateError> {
        Err(MigrateError::StillRunsOnSource("only a libvirt domain can be live-migrated".to_owned()))
    }
    /// Of a copy: whether it accepts writes only because a guest may arrive.
    fn is_open_for_guest(&self) -> bool {
        false
    }
    /// Of a guest: the reason for the state that was read last.
    fn condition(&self) -> Option<GuestCondition> {
        None
    }
    /// Lets a guest go on that its storage has paused.
    async fn resume_guest(&self) {}
}

/// Makes the driver from the settings of a part. Each kind of settings implements it.
pub(super) trait PartSettings {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver;
}

/// The part that a driver is made for.
pub(super) struct PartContext<'a> {
    pub(super) host: &'a Arc<SharedDriverState>,
    /// Identifies the part in the names of units, cgroups and files.
    pub(super) part_tag: String,
    /// The workload's name.
    pub(super) workload_name: &'a str,
    /// The position in the workload, from 0.
    pub(super) index: usize,
    pub(super) part: &'a PartSpec,
}

impl PartContext<'_> {
    pub(super) fn timeouts(&self) -> PartTimeouts {
        let limit = |written: Option<Duration>| written.unwrap_or(OTHERWISE);
        let (start, stop) = (limit(self.part.start_timeout), limit(self.part.stop_timeout));
        PartTimeouts { start, stop, status: STATUS_TIMEOUT }
    }
}

/// The driver of one part of a workload. After each task it reads the state of the part, and it kills a part that cannot be started or
/// stopped.
pub(super) struct PartDriver(Box<dyn PartBackend>);

impl<T: PartBackend> From<T> for PartDriver {
    fn from(driver: T) -> Self {
        Self(Box::new(driver))
    }
}

impl PartDriver {
    /// The driver of the part at this position.
    pub(super) fn new(spec: &WorkloadSpec, at: usize, host: &Arc<SharedDriverState>) -> Option<Self> {
        let part = spec.parts.get(at)?;
        // The first one is called as the workload is.
        let tag = if at == 0 { spec.id.to_string() } else { format!("{}-{at}", spec.id) };
        let of = PartContext { host, part_tag: tag, workload_name: &spec.name, index: at, part };
        Some(with_part!(&part.kind, kind => kind.create_driver(of)))
    }

    pub(super) fn prepare_start(&self) {
        self.0.prepare();
    }

    /// Starts the part. If a stop comes meanwhile, and the kind of part allows it, the start ends early.
    pub(super) async fn start_interruptible(
        &self,
        awaits: &mut StopSignal,
    ) -> Result<ObservedState, TaskError> {
        if !self.0.can_interrupt_start() {
            return self.start().await;
        }
        tokio::select! {
            biased;
            () = awaits.one() => Err(StopSignal::interrupted_error()),
            started = self.start() => started,
        }
    }

    pub(super) async fn start(&self) -> Result<ObservedState, TaskError> {
        match self.0.start_and_confirm().await {
            Ok(true) => Ok(ObservedState::Running),
            Ok(false) => Ok(self.settled().await),
            // The part was stopped before, and nothing has happened since.
            Err(StartError::NotBegun(why)) => {
                Err(TaskError { reason: why, state_after: ObservedState::Stopped })
            }
            // Processes of a start that has failed must not go on unnoticed.
            Err(StartError::Failed(why)) => Err(self.after_kill(why).await),
        }
    }

    /// Waits until the part reads as running, and otherwise returns the last state.
    async fn settled(&self) -> ObservedState {
        let runs = async {
            while self.status().await != ObservedState::Running {
                tokio::time::sleep(SETTLE_LOOK).await;
            }
        };
        match tokio::time::timeout(SETTLE, runs).await {
            Ok(()) => ObservedState::Running,
            Err(_) => self.status().await,
        }
    }

    pub(super) async fn stop(&self) -> Result<ObservedState, TaskError> {
        match self.0.stop().await {
            Ok(()) => Ok(self.status().await),
            Err(why) => Err(self.after_kill(why).await),
        }
    }

    pub(super) async fn prepare_stop(&self) {
        self.0.prepare_stop().await;
    }

    /// Like [`Self::stop`], for a part that may never end by itself.
    pub(super) async fn stop_within(&self, limit: Duration) -> Result<ObservedState, TaskError> {
        match self.0.stop_within(limit).await {
            Ok(()) => Ok(self.status().await),
            Err(why) => Err(self.after_kill(why).await),
        }
    }

    pub(super) async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) {
        self.0.watch_for_exit(ended).await;
    }

    /// A failed migration is not followed by a kill. The workload runs only on this host if it reads as running afterwards.
    pub(super) async fn migrate(
        &self,
        to: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<ObservedState, TaskError> {
        let result = self.0.migrate(to, progress).await;
        let after = self.status().await;
        let why = match result {
            Err(MigrateError::NotBegun(why)) => {
                return Err(TaskError { reason: why, state_after: ObservedState::Running });
            }
            // The workload has ended on this host, so it has arrived on the other one, whatever the result was.
            Ok(()) | Err(_) if after == ObservedState::Stopped => return Ok(after),
            Err(MigrateError::StillRunsOnSource(why)) => {
                return Err(TaskError { reason: why, state_after: after });
            }
            Ok(()) => format!("after the migration, it was {after} on this host"),
            Err(MigrateError::MayRunOnTarget(why)) => why,
        };
        let unknown = ObservedState::Unknown { reason: format!("{to} may run it") };
        Err(TaskError { reason: why, state_after: unknown })
    }

    async fn after_kill(&self, why: String) -> TaskError {
        match self.kill().await {
            Ok(after) => TaskError { reason: why, state_after: after },
            Err(kill) => TaskError {
                reason: format!("{why}. Killing the workload failed too: {}", kill.reason),
                state_after: kill.state_after,
            },
        }
    }

    /// SAFE-3: a kill, not a shutdown, and within [`KILL_BUDGET`].
    pub(super) async fn kill(&self) -> Result<ObservedState, TaskError> {
        let killed = async {
            self.0.kill().await?;
            Ok(self.0.state_after_kill().await)
        };
        let unread = |why: String| TaskError {
            state_after: ObservedState::Unknown { reason: why.clone() },
            reason: why,
        };
        match tokio::time::timeout(KILL_BUDGET, killed).await {
            Ok(Ok(observed)) => Ok(observed),
            Ok(Err(why)) => Err(unread(why)),
            Err(_) => {
                Err(unread(format!("killing the workload took longer than {} ms", KILL_BUDGET.as_millis())))
            }
        }
    }

    pub(super) async fn status(&self) -> ObservedState {
        self.0.status().await
    }

    pub(crate) async fn autostart(&self) -> Autostart {
        self.0.autostart().await
    }

    pub(super) fn can_start(&self) -> CanStart {
        self.0.can_start()
    }

    pub(super) fn is_writable_for_migration(&self) -> bool {
        self.0.is_open_for_guest()
    }

    pub(super) fn guest_condition(&self) -> Option<GuestCondition> {
        self.0.condition()
    }

    pub(super) async fn resume_guest(&self) {
        self.0.resume_guest().await;
    }
}

#[cfg(test)]
impl PartDriver {
    /// The driver of this kind.
    pub(super) fn downcast<T: 'static>(&self) -> &T {
        let any: &dyn Any = &*self.0;
        any.downcast_ref().expect("the driver of this workload does not have the type that the test expects")
    }
}

/// Tells a start that a stop waits for its end.
#[derive(Clone, Debug)]
pub(super) struct StopSignal(watch::Receiver<bool>);

impl StopSignal {
    pub(super) fn new() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    pub(super) fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    async fn one(&mut self) {
        // The sender is gone if the workload is no longer configured. The start then goes on to its end.
        if self.0.wait_for(|stops| *stops).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The result of a start that has ended for a stop. The stop reads the state.
    pub(super) fn interrupted_error() -> TaskError {
        let why = "the workload is to stop, so the agent does not complete its start".to_owned();
        TaskError { state_after: ObservedState::Unknown { reason: why.clone() }, reason: why }
    }
}

/// The time limits of a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartTimeouts {
    pub(super) start: Duration,
    pub(super) stop: Duration,
    pub(super) status: Duration,
}
