//! The interface between a workload and its parts.
//!
//! A *part* is one component of a workload, such as a systemd unit, a virtual machine or a virtual IP. Each
//! kind of part implements [`PartBackend`]. [`PartDriver`] wraps a backend and adds the rules that hold for
//! every kind: the state is read back after each operation, and a part that fails to start or stop is killed.
//! [`SharedDriverState`] holds what all drivers of a host share, such as the connection to systemd.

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

/// How long processes may take to exit after SIGKILL. This counts towards [`KILL_BUDGET`].
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a started part may take to be reported as running. Some start programs return before their
/// service has written its pid file.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the state of a started part is read during [`SETTLE_TIMEOUT`].
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The default timeout for starting and stopping a part. Systemd units use their own timeouts instead.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The execute permissions of owner, group and others. Root may run a file if any of them is set.
const ANY_EXECUTE_BITS: u32 = 0o111;

/// How the agent keeps track of the processes of `command` parts.
#[derive(Clone, Debug)]
pub(super) enum ProcessTracking {
    /// Each part runs in a transient systemd unit.
    SystemdUnits,
    /// Each part runs in its own cgroup below this directory.
    Cgroups(PathBuf),
    /// Each part runs in its own session. The agent finds its processes by an environment variable.
    Sessions,
}

/// A start has failed.
pub(super) enum StartError {
    /// Nothing was started, for example because the program does not exist.
    NotBegun(String),
    /// The start has begun, so it may have left processes or other resources behind.
    Failed(String),
}

impl From<String> for StartError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// A live migration has failed.
pub(super) enum MigrateError {
    /// The migration was never requested from libvirt, so the workload is unchanged.
    NotBegun(String),
    /// The workload still runs on this host, and on no other.
    StillRunsOnSource(String),
    /// The other host may run the workload.
    MayRunOnTarget(String),
}

/// Receives the progress of a migration: the total size of the guest's memory, and the amount that remains to
/// be sent, both in bytes.
pub(super) type ProgressCallback<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// What a driver is asked to do about a live migration.
#[derive(Clone, Copy)]
pub(super) enum MigrationTask<'a> {
    /// Migrate the workload, and report the progress to this callback.
    Run(ProgressCallback<'a>),
    /// Abort the migration that a previous agent process may have left running.
    Abort,
}

/// Returns an error unless systemd has completed `job`. `action` is the verb for the message, such as
/// "start".
pub(super) fn check_job_result(action: &str, unit: &str, job: &SystemdJobResult) -> Result<(), String> {
    if *job == SystemdJobResult::Done {
        return Ok(());
    }
    Err(format!("systemd could not {action} {unit}: {:?}. See `journalctl -u {unit}`", job.name()))
}

/// The state that all drivers of a host share.
pub(super) struct SharedDriverState {
    pub(super) options: WorkloadOptions,
    pub(super) process_tracking: ProcessTracking,
    bus: Mutex<Option<SystemdManager>>,
    /// The `virsh create` requests that libvirt has not answered yet, by the name of the domain (virtual
    /// machine). This is kept outside the drivers, because a reload may replace a driver while libvirt is
    /// still working on its request.
    pending_creations: std::sync::Mutex<BTreeMap<String, Arc<PendingDomainCreation>>>,
    pub(super) domain_states: SharedDomainQueries,
    pub(super) guest_keeper: GuestKeeperClient,
    /// The connections to the processes that manage replicas. These also outlive a reload.
    pub(super) replica_keepers: ReplicaKeepers,
    /// The most recent file lookup. SAFE-12: a lookup on hung storage occupies one of the few blocking
    /// threads, so only one lookup may run at a time.
    pub(super) last_file_lookup: Mutex<Option<JoinHandle<bool>>>,
    pub(super) system_files: SystemDiskWorker,
    /// The systemd units of all workloads.
    pub(super) managed_units: std::sync::Mutex<Vec<String>>,
}

impl SharedDriverState {
    pub(super) fn new(options: WorkloadOptions) -> Self {
        // An error means that /run is not accessible, in which case systemd cannot be reached either.
        let process_tracking = if sd_notify::booted().unwrap_or(false) {
            ProcessTracking::SystemdUnits
        } else {
            cgroup::agent_parent_dir().map_or(ProcessTracking::Sessions, ProcessTracking::Cgroups)
        };
        Self::with_process_tracking(options, process_tracking)
    }

    pub(super) fn with_process_tracking(options: WorkloadOptions, process_tracking: ProcessTracking) -> Self {
        Self {
            options,
            process_tracking,
            bus: Mutex::new(None),
            pending_creations: std::sync::Mutex::default(),
            domain_states: SharedDomainQueries::default(),
            guest_keeper: GuestKeeperClient::default(),
            replica_keepers: ReplicaKeepers::default(),
            last_file_lookup: Mutex::default(),
            system_files: SystemDiskWorker::default(),
            managed_units: std::sync::Mutex::default(),
        }
    }

    /// Returns the slot that holds the pending `virsh create` request of `domain`. All drivers of that domain
    /// share the slot.
    pub(super) fn pending_domain_creation(&self, domain: &str) -> Arc<PendingDomainCreation> {
        let mut pending_creations = lock(&self.pending_creations);
        pending_creations.entry(domain.to_owned()).or_default().clone()
    }

    /// Whether the file at `path` is known not to exist.
    pub(super) async fn is_file_missing(&self, path: PathBuf) -> bool {
        self.check_metadata(path, |metadata| {
            metadata.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        })
        .await
    }

    /// Whether this program is known to exist, but not to be executable, even by root.
    pub(super) async fn cannot_execute(&self, program: PathBuf) -> bool {
        self.check_metadata(program, |metadata| {
            metadata.is_ok_and(|file| !file.is_file() || file.mode() & ANY_EXECUTE_BITS == 0)
        })
        .await
    }

    /// Applies `predicate` to the metadata of `path` on a blocking thread. Returns false if the lookup times
    /// out, or if an earlier lookup still hangs.
    async fn check_metadata(&self, path: PathBuf, predicate: fn(std::io::Result<Metadata>) -> bool) -> bool {
        let mut last_lookup = self.last_file_lookup.lock().await;
        if last_lookup.as_ref().is_some_and(|lookup| !lookup.is_finished()) {
            return false;
        }
        let lookup = tokio::task::spawn_blocking(move || predicate(std::fs::metadata(path)));
        let lookup = last_lookup.insert(lookup);
        matches!(tokio::time::timeout(EXIT_TIMEOUT, lookup).await, Ok(Ok(true)))
    }

    /// Returns the connection to systemd, which is opened on first use.
    pub(super) async fn systemd(&self) -> Result<SystemdManager, BusError> {
        let mut bus = self.bus.lock().await;
        if let Some(systemd) = bus.as_ref() {
            return Ok(systemd.clone());
        }
        let systemd = SystemdManager::connect().await?;
        *bus = Some(systemd.clone());
        Ok(systemd)
    }

    /// Drops the connection, so that the next call reconnects. Callers do this after any failure, whatever
    /// its cause.
    pub(super) async fn disconnect_systemd(&self) {
        *self.bus.lock().await = None;
    }

    /// Runs D-Bus calls with a time limit, and drops the connection if they fail or time out.
    pub(super) async fn run_on_bus<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, BusError>>,
    ) -> Result<T, String> {
        let reason = match tokio::time::timeout(limit, work).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("systemd did not complete the operation within {} ms", limit.as_millis()),
        };
        self.disconnect_systemd().await;
        Err(reason)
    }
}

/// The operations that each kind of part implements in its own way. [`PartDriver`] adds the logic that is
/// common to all kinds.
#[async_trait]
pub(super) trait PartBackend: Any + Send + Sync {
    /// Begins any preparations for the start that have no side effects. This is called while the earlier
    /// parts of the workload are starting.
    fn prepare_start(&self) {}
    async fn start(&self) -> Result<(), StartError>;
    /// Starts the part, and returns true if the backend has already seen it running. Most kinds return false,
    /// and the driver then polls `status`.
    async fn start_and_confirm(&self) -> Result<bool, StartError> {
        self.start().await.map(|()| false)
    }
    /// Whether a stop may interrupt a start. By default a start runs to completion, because an interrupted
    /// start program would leave its work half done.
    fn can_interrupt_start(&self) -> bool {
        false
    }
    /// Whether the part stays as it is while an earlier part restarts on this host.
    fn outlasts_restart(&self) -> bool {
        false
    }
    /// Does as much of the coming stop as is possible while clients still use the workload.
    async fn prepare_stop(&self) {}
    /// Stops the part gracefully.
    async fn stop(&self) -> Result<(), String>;
    /// Whether a hung part may be killed before its normal stop timeout. This requires that a kill ends the
    /// whole part, and that the part is not known to need a long time to stop.
    async fn may_be_killed_early(&self) -> bool {
        false
    }
    /// Stops a part that appears to hang. Gives up after `limit` if the part may be killed early.
    async fn stop_within(&self, limit: Duration) -> Result<(), String> {
        let limit = if self.may_be_killed_early().await { limit } else { Duration::MAX };
        let timed_out = |_| format!("it is hung, and did not stop within {} s", limit.as_secs());
        tokio::time::timeout(limit, self.stop()).await.map_err(timed_out)?
    }
    /// Ends the part immediately, without a graceful shutdown.
    async fn kill(&self) -> Result<(), String>;
    /// Reads the current state of the part.
    async fn status(&self) -> ObservedState;
    /// Whether the part had no processes at the last reading of its state, but could not release a resource
    /// such as its file system. Such a part can start again on this host.
    fn is_stop_blocked(&self) -> bool {
        false
    }
    /// Whether a running job, such as a backup, holds that resource.
    fn is_stop_blocked_by_job(&self) -> bool {
        false
    }
    /// Names that resource, and the processes that use it.
    async fn describe_blocked_stop(&self) -> Option<String> {
        None
    }
    /// Calls `on_exit` whenever the running part may have exited. Once this returns, only regular polling
    /// detects an exit.
    async fn watch_for_exit(&self, _on_exit: &(dyn Fn() + Sync)) {}
    /// Reads the state after a kill.
    async fn state_after_kill(&self) -> ObservedState {
        self.status().await
    }
    /// Reads whether the host would start the part without the agent, for example at boot.
    async fn autostart(&self) -> Autostart;

    /// Whether this host could start the part, if it is installed.
    fn can_start(&self) -> CanStart {
        CanStart::Yes
    }

    async fn migrate(&self, _destination: &str, _task: MigrationTask<'_>) -> Result<(), MigrateError> {
        Err(MigrateError::StillRunsOnSource("only a libvirt domain can be live-migrated".to_owned()))
    }
    /// Whether the part is a data replica that accepts writes only because a guest (a virtual machine) is
    /// about to migrate to this host.
    fn is_writable_for_migration(&self) -> bool {
        false
    }
    /// Returns the reason for a guest's most recently read state, such as why it is paused. Returns `None`
    /// for other kinds of parts.
    fn guest_condition(&self) -> Option<GuestCondition> {
        None
    }
    /// Resumes a guest that was paused by a storage error.
    async fn resume_guest(&self) {}
}

/// Creates the driver of a part from its settings. The settings type of each kind implements this trait.
pub(super) trait PartSettings {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver;
}

/// The information about a part that is needed to create its driver.
pub(super) struct PartContext<'a> {
    pub(super) shared: &'a Arc<SharedDriverState>,
    /// Identifies the part in the names of units, cgroups and files.
    pub(super) part_tag: String,
    /// The workload's name.
    pub(super) workload_name: &'a str,
    /// The zero-based position of the part in the workload.
    pub(super) index: usize,
    pub(super) part: &'a PartSpec,
    pub(super) all_parts: &'a [PartSpec],
}

impl PartContext<'_> {
    pub(super) fn has_later_parts(&self) -> bool {
        self.index + 1 < self.all_parts.len()
    }

    pub(super) fn timeouts(&self) -> PartTimeouts {
        PartTimeouts {
            start: self.part.start_timeout.unwrap_or(DEFAULT_TIMEOUT),
            stop: self.part.stop_timeout.unwrap_or(DEFAULT_TIMEOUT),
            status: STATUS_TIMEOUT,
        }
    }
}

/// The driver of one part of a workload. After each task it reads the state of the part, and it kills a part
/// that cannot be started or stopped.
pub(super) struct PartDriver(Box<dyn PartBackend>);

impl<T: PartBackend> From<T> for PartDriver {
    fn from(driver: T) -> Self {
        Self(Box::new(driver))
    }
}

impl PartDriver {
    /// Creates the driver of the part at `index`. Returns `None` if the workload has no such part.
    pub(super) fn new(spec: &WorkloadSpec, index: usize, shared: &Arc<SharedDriverState>) -> Option<Self> {
        let part = spec.parts.get(index)?;
        // The tag of the first part is the plain workload id.
        let part_tag = if index == 0 { spec.id.to_string() } else { format!("{}-{index}", spec.id) };
        let context =
            PartContext { shared, part_tag, workload_name: &spec.name, index, part, all_parts: &spec.parts };
        Some(with_part!(&part.kind, kind => kind.create_driver(context)))
    }

    pub(super) fn prepare_start(&self) {
        self.0.prepare_start();
    }

    /// Starts the part. If the backend allows it, the start is abandoned as soon as a stop is requested.
    pub(super) async fn start_interruptible(
        &self,
        stop_signal: &mut StopSignal,
    ) -> Result<ObservedState, TaskError> {
        if !self.0.can_interrupt_start() {
            return self.start().await;
        }
        tokio::select! {
            biased;
            () = stop_signal.wait_until_requested() => Err(StopSignal::interrupted_error()),
            started = self.start() => started,
        }
    }

    pub(super) async fn start(&self) -> Result<ObservedState, TaskError> {
        match self.0.start_and_confirm().await {
            Ok(true) => Ok(ObservedState::Running),
            Ok(false) => Ok(self.wait_until_running().await),
            // The part was stopped before the attempt, and the attempt has changed nothing.
            Err(StartError::NotBegun(reason)) => {
                Err(TaskError { reason, state_after: ObservedState::Stopped })
            }
            // A failed start must not leave processes running unnoticed.
            Err(StartError::Failed(reason)) => Err(self.kill_after_failure(reason).await),
        }
    }

    /// Polls until the part is running. After [`SETTLE_TIMEOUT`], returns whatever state the part then has.
    async fn wait_until_running(&self) -> ObservedState {
        let poll_until_running = async {
            while self.status().await != ObservedState::Running {
                tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
            }
        };
        match tokio::time::timeout(SETTLE_TIMEOUT, poll_until_running).await {
            Ok(()) => ObservedState::Running,
            Err(_) => self.status().await,
        }
    }

    pub(super) async fn stop(&self) -> Result<ObservedState, TaskError> {
        match self.0.stop().await {
            Ok(()) => Ok(self.status().await),
            Err(reason) => Err(self.kill_after_failure(reason).await),
        }
    }

    pub(super) async fn prepare_stop(&self) {
        self.0.prepare_stop().await;
    }

    /// Like [`Self::stop`], but for a part that appears to hang and may be killed after `limit`.
    pub(super) async fn stop_within(&self, limit: Duration) -> Result<ObservedState, TaskError> {
        match self.0.stop_within(limit).await {
            Ok(()) => Ok(self.status().await),
            Err(reason) => Err(self.kill_after_failure(reason).await),
        }
    }

    pub(super) async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) {
        self.0.watch_for_exit(on_exit).await;
    }

    /// Live-migrates the part. Unlike a failed start or stop, a failed migration is not followed by a kill.
    /// If the destination may be running the workload, the resulting state is unknown.
    pub(super) async fn migrate(
        &self,
        destination: &str,
        task: MigrationTask<'_>,
    ) -> Result<ObservedState, TaskError> {
        let result = self.0.migrate(destination, task).await;
        let state_after = self.status().await;
        let reason = match result {
            Err(MigrateError::NotBegun(reason)) => {
                return Err(TaskError { reason, state_after: ObservedState::Running });
            }
            // The workload no longer runs on this host, so it has moved, even if an error was returned.
            Ok(()) | Err(_) if state_after == ObservedState::Stopped => return Ok(state_after),
            Err(MigrateError::StillRunsOnSource(reason)) => {
                return Err(TaskError { reason, state_after });
            }
            Ok(()) => format!("after the migration, the workload on this host is {state_after}"),
            Err(MigrateError::MayRunOnTarget(reason)) => reason,
        };
        let unknown = ObservedState::Unknown { reason: format!("it may be running on {destination}") };
        Err(TaskError { reason, state_after: unknown })
    }

    async fn kill_after_failure(&self, reason: String) -> TaskError {
        match self.kill().await {
            Ok(state_after) => TaskError { reason, state_after },
            Err(kill) => TaskError {
                reason: format!("{reason}. Killing the workload failed too: {}", kill.reason),
                state_after: kill.state_after,
            },
        }
    }

    /// SAFE-3: ends the part by force rather than by a graceful shutdown, and returns within [`KILL_BUDGET`].
    /// Another host may start the workload soon afterwards.
    pub(super) async fn kill(&self) -> Result<ObservedState, TaskError> {
        let killed = async {
            self.0.kill().await?;
            Ok(self.0.state_after_kill().await)
        };
        let error_with_unknown_state = |reason: String| TaskError {
            state_after: ObservedState::Unknown { reason: reason.clone() },
            reason,
        };
        match tokio::time::timeout(KILL_BUDGET, killed).await {
            Ok(Ok(observed)) => Ok(observed),
            Ok(Err(reason)) => Err(error_with_unknown_state(reason)),
            Err(_) => Err(error_with_unknown_state(format!(
                "killing the workload took longer than {} ms",
                KILL_BUDGET.as_millis()
            ))),
        }
    }

    pub(super) async fn status(&self) -> ObservedState {
        self.0.status().await
    }

    pub(super) fn is_stop_blocked(&self) -> bool {
        self.0.is_stop_blocked()
    }

    pub(super) fn is_stop_blocked_by_job(&self) -> bool {
        self.0.is_stop_blocked_by_job()
    }

    pub(super) fn outlasts_restart(&self) -> bool {
        self.0.outlasts_restart()
    }

    pub(super) async fn describe_blocked_stop(&self) -> Option<String> {
        self.0.describe_blocked_stop().await
    }

    pub(crate) async fn autostart(&self) -> Autostart {
        self.0.autostart().await
    }

    pub(super) fn can_start(&self) -> CanStart {
        self.0.can_start()
    }

    pub(super) fn is_writable_for_migration(&self) -> bool {
        self.0.is_writable_for_migration()
    }

    pub(super) fn guest_condition(&self) -> Option<GuestCondition> {
        self.0.guest_condition()
    }

    pub(super) async fn resume_guest(&self) {
        self.0.resume_guest().await;
    }
}

#[cfg(test)]
impl PartDriver {
    /// Returns the backend as its concrete type.
    pub(super) fn downcast<T: 'static>(&self) -> &T {
        let any: &dyn Any = &*self.0;
        any.downcast_ref().expect("the driver of this workload does not have the type that the test expects")
    }
}

/// A signal that tells a start in progress that a stop has been requested.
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

    async fn wait_until_requested(&mut self) {
        // The sender is dropped if the workload is removed from the configuration. The start then runs to
        // completion.
        if self.0.wait_for(|is_requested| *is_requested).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The error of a start that was abandoned for a stop. The state is left unknown, because the stop reads
    /// it afterwards.
    pub(super) fn interrupted_error() -> TaskError {
        let reason = "the start was cancelled, because the workload is being stopped".to_owned();
        TaskError { state_after: ObservedState::Unknown { reason: reason.clone() }, reason }
    }
}

/// The time limits of a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartTimeouts {
    pub(super) start: Duration,
    pub(super) stop: Duration,
    pub(super) status: Duration,
}
