//! The driver for parts that are virtual machines, which libvirt calls *domains* and Palisade calls *guests*.
//!
//! This driver starts, stops and kills a guest by running `virsh`. The guest's definition, UEFI variables and
//! TPM state are kept on shared storage, which may hang. A separate process, the *keeper* (`palisade
//! keep-guests`), therefore reads and writes them on the driver's behalf.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::guests::{
    GuestStartMethod, GuestStep, is_waiting_in_migration, pending_writes_file, post_copy_condition,
};
use palisade_config::part;
use palisade_core::guest::GuestCondition;
use palisade_libvirt::{DomainRef, DomainState, LIST_ALL_ARGS, PauseReason, STATUS_FOLDER, SYSTEM_URI};
use palisade_os::sync::lock;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::driver::{
    MigrateError, MigrationTask, PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts,
    SharedDriverState, StartError,
};
use super::helper_program::{HelperKind, HelperProgram};
use super::process::{RunError, RunToCompletionProcess};
use super::{Autostart, ObservedState, STATUS_TIMEOUT};
use migration_state::MigrationState;
use virsh::{Virsh, append_list_command, describe_run_error};

pub(super) use keeper::GuestKeeperClient;
pub(super) use states::SharedDomainQueries;

mod autostart;
mod keeper;
mod migration;
mod migration_state;
mod ping;
mod state_cache;
mod states;
mod virsh;

/// The timeout of `virsh destroy`.
const DESTROY_TIMEOUT: Duration = Duration::from_millis(2500);
/// How often a guest is polled while it shuts down.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the shutdown request is repeated. A guest that is still booting misses the power button event.
const SHUTDOWN_REQUEST_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before retrying a shutdown request that libvirt has rejected.
const SHUTDOWN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The timeout for saving a guest's definition, UEFI variables and TPM state.
const GUEST_STATE_SAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait after resuming a guest. If its storage still fails, QEMU pauses the guest again within
/// this time.
const RESUME_SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long a kill waits for a pending `virsh create` to finish. This counts towards the time budget of the
/// kill.
const CREATION_TIMEOUT_DURING_KILL: Duration = Duration::from_millis(500);
/// How long to wait for the keeper to confirm that a guest which lost its storage has left no writes behind.
/// This also counts towards the time budget of a kill.
const PENDING_WRITES_TIMEOUT: Duration = Duration::from_millis(1500);
const PENDING_WRITES_POLL_INTERVAL: Duration = Duration::from_millis(75);

/// The `virsh create` that libvirt has not answered, if there is one.
pub(super) type PendingDomainCreation = Mutex<Option<RunToCompletionProcess>>;

pub(super) struct DomainDriver {
    virsh: Virsh,
    settings: part::Libvirt,
    shared: Arc<SharedDriverState>,
    timeouts: PartTimeouts,
    /// The reason for the most recently read state, such as why the guest is paused.
    condition: std::sync::Mutex<GuestCondition>,
    cached_state: state_cache::DomainStateCache,
    /// Whether libvirt has not answered the last query for autostart, so that this host refuses the guest.
    is_autostart_unknown: AtomicBool,
    migration_state: Mutex<MigrationState>,
    creation: Arc<PendingDomainCreation>,
    /// Runs `virsh` outside the agent's sandbox, which hides root's SSH keys.
    unsandboxed_helper: HelperProgram,
}

impl PartSettings for part::Libvirt {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        let shared = context.shared.clone();
        let name = self.domain.clone();
        let unit = format!("palisade-workload-{}-libvirt.service", context.part_tag);
        let description = format!("libvirt for Palisade workload {}", context.workload_name);
        PartDriver::from(DomainDriver {
            virsh: Virsh { uri: shared.options.libvirt_uri.clone(), domain: name.clone() },
            settings: self.clone(),
            shared: shared.clone(),
            timeouts: context.timeouts(),
            condition: std::sync::Mutex::new(GuestCondition::Ordinary),
            cached_state: state_cache::DomainStateCache::default(),
            is_autostart_unknown: AtomicBool::new(false),
            migration_state: Mutex::default(),
            creation: shared.pending_domain_creation(&name),
            unsandboxed_helper: HelperProgram::new(shared, unit, description, HelperKind::ServiceClient),
        })
    }
}

#[async_trait]
impl PartBackend for DomainDriver {
    async fn start(&self) -> Result<(), StartError> {
        self.start_and_confirm().await.map(drop)
    }

    /// Starts the guest and confirms that it runs, both with a single `virsh` process. After a host failure,
    /// every extra process would delay the other guests that have to start.
    async fn start_and_confirm(&self) -> Result<bool, StartError> {
        let state = if self.has_no_process() { DomainState::Off } else { self.query_state().await? };
        match state {
            // The guest may have migrated here just before its previous host failed.
            DomainState::Active | DomainState::SuspendedToMemory => return Ok(false),
            // libvirt cannot start a crashed guest again until it has been destroyed.
            DomainState::Crashed => drop(self.virsh.run_on_domain("destroy", &[], DESTROY_TIMEOUT).await?),
            DomainState::Off
            | DomainState::ShutDownByGuest
            | DomainState::Saved
            | DomainState::MigratedAway
            | DomainState::Paused(_)
            | DomainState::Other => {}
        }
        let method = self
            .shared
            .guest_keeper
            .run_step(self.domain(), GuestStep::PrepareStart, self.timeouts.start)
            .await?;
        *self.migration_state.lock().await = MigrationState::before_start();
        let method = method.ok_or_else(|| format!("{} has no definition", self.name()))?;
        let is_running = match self.create(&method).await {
            Ok(is_running) => is_running,
            Err(_) if self.was_started_manually().await => false,
            Err(reason) => return Err(reason.into()),
        };
        *self.migration_state.lock().await = MigrationState::after_start();
        *lock(&self.condition) = GuestCondition::Ordinary;
        Ok(is_running)
    }

    /// Shuts the guest down. The guest gets its full timeout, even if libvirt returns errors or `virsh
    /// shutdown` blocks on the guest agent.
    async fn stop(&self) -> Result<(), String> {
        self.stop_within(self.timeouts.stop).await
    }

    async fn stop_within(&self, limit: Duration) -> Result<(), String> {
        self.restore_saved_guest().await?;
        let wait_until_off = async {
            loop {
                match self.query_state().await {
                    Ok(
                        DomainState::Off
                        | DomainState::ShutDownByGuest
                        | DomainState::Saved
                        | DomainState::MigratedAway,
                    ) => return Ok(()),
                    // A guest in one of these states cannot shut down by itself.
                    Ok(
                        DomainState::Crashed
                        | DomainState::Paused(PauseReason::StorageFailed | PauseReason::WatchdogOrPanic),
                    ) => {
                        return self.destroy().await;
                    }
                    Ok(DomainState::Paused(PauseReason::Manual)) => {
                        drop(self.virsh.run_on_domain("resume", &[], STATUS_TIMEOUT).await)
                    }
                    Ok(DomainState::SuspendedToMemory) => {
                        drop(self.virsh.run_on_domain("dompmwakeup", &[], STATUS_TIMEOUT).await)
                    }
                    Ok(
                        DomainState::Active
                        | DomainState::Paused(PauseReason::Transient)
                        | DomainState::Other,
                    )
                    | Err(_) => {}
                }
                sleep(SHUTDOWN_POLL_INTERVAL).await;
            }
        };
        let request_shutdown = async {
            loop {
                let result = self.virsh.run_on_domain("shutdown", &[], limit).await;
                sleep(if result.is_ok() { SHUTDOWN_REQUEST_INTERVAL } else { SHUTDOWN_RETRY_DELAY }).await;
            }
        };
        let result = tokio::select! {
            result = wait_until_off => result,
            never = request_shutdown => never,
            () = sleep(limit) => {
                Err(format!("the VM {} did not shut down within {} s", self.name(), limit.as_secs_f32()))
            }
        };
        if result.is_err() {
            // The caller would kill the guest after this error anyway. It is killed here already, because it
            // must be off before its state is saved.
            drop(self.destroy().await);
        }
        // The next host needs the guest's state. It is saved now, because stopping the workload's earlier
        // parts may unmount the folder that holds it.
        self.save_guest_state().await;
        result
    }

    async fn kill(&self) -> Result<(), String> {
        let result = self.destroy().await;
        self.migration_state.lock().await.note_stop();
        let creation_finished = async {
            match self.creation.lock().await.as_mut() {
                Some(creation) => creation.wait().await.is_ok(),
                None => false,
            }
        };
        match tokio::time::timeout(CREATION_TIMEOUT_DURING_KILL, creation_finished).await {
            // The pending creation may have started the guest after the first `destroy`.
            Ok(true) => self.destroy().await,
            Ok(false) | Err(_) => result,
        }
    }

    async fn status(&self) -> ObservedState {
        // This is checked first, because a creation that finishes after the poll may start a domain that the
        // poll has missed.
        let pending_creation_pid = self.pending_creation_pid().await;
        let state =
            if self.is_off_without_libvirt() { Ok(DomainState::Off) } else { self.poll_state().await };
        if let Ok(state) = state {
            let migration_condition = self.migration_state.lock().await.update(&self.virsh, state).await;
            let condition = self.condition_of(state).await;
            *lock(&self.condition) =
                if condition == GuestCondition::Ordinary { migration_condition } else { condition };
        } else if self.guest_condition() == Some(GuestCondition::ArrivingByPostCopy) {
            // A poll asks libvirt only after the migration has ended, so this condition is outdated.
            *lock(&self.condition) = GuestCondition::Arrived;
        }
        match state {
            Ok(DomainState::Active) => ObservedState::Running,
            Ok(DomainState::Paused(PauseReason::WatchdogOrPanic)) => ObservedState::PartlyRunning {
                description: "the VM's watchdog has expired, or its kernel has panicked".to_owned(),
            },
            Ok(
                DomainState::Paused(
                    PauseReason::Manual | PauseReason::StorageFailed | PauseReason::Transient,
                )
                | DomainState::SuspendedToMemory,
            ) => ObservedState::Paused,
            // A crashed guest executes nothing and is destroyed before the next start.
            Ok(
                DomainState::Off
                | DomainState::ShutDownByGuest
                | DomainState::Saved
                | DomainState::MigratedAway
                | DomainState::Crashed,
            ) => self.state_of_inactive_domain(pending_creation_pid).await,
            Ok(DomainState::Other) => ObservedState::Unknown {
                reason: format!(
                    "libvirt reports an unknown state for {0}. Run `virsh domstate {0}` to see it",
                    self.name()
                ),
            },
            Err(reason) => ObservedState::Unknown { reason },
        }
    }

    async fn autostart(&self) -> Autostart {
        let autostart = self.read_autostart().await;
        self.is_autostart_unknown.store(matches!(autostart, Autostart::Unknown { .. }), Ordering::Relaxed);
        autostart
    }

    async fn migrate(&self, destination: &str, task: MigrationTask<'_>) -> Result<(), MigrateError> {
        match task {
            MigrationTask::Run(progress) => self.migrate_to(destination, progress).await,
            MigrationTask::Abort => {
                let reason = "the agent was restarted during the migration".to_owned();
                Err(self.abort_migration(destination, reason).await)
            }
        }
    }

    fn guest_condition(&self) -> Option<GuestCondition> {
        Some(lock(&self.condition).clone())
    }

    async fn resume_guest(&self) {
        if self.query_state().await == Ok(DomainState::Paused(PauseReason::StorageFailed)) {
            drop(self.virsh.run_on_domain("resume", &[], STATUS_TIMEOUT).await);
            sleep(RESUME_SETTLE_TIME).await;
        }
    }
}

impl DomainDriver {
    /// Returns the state of a domain that is not running. The domain counts as stopped only if it has no
    /// pending start, no saved memory image, and no writes that may still reach its storage.
    async fn state_of_inactive_domain(&self, pending_creation_pid: Option<u32>) -> ObservedState {
        if let Some(pid) = pending_creation_pid {
            return ObservedState::Unknown { reason: self.describe_pending_creation(pid) };
        }
        if self.migration_state.lock().await.is_memory_saved {
            return ObservedState::Paused;
        }
        if self.may_have_pending_writes().await {
            return ObservedState::Unknown {
                reason: "its process exited while its storage was unreachable, and this host may not have flushed its last writes".to_owned(),
            };
        }
        ObservedState::Stopped
    }

    /// Reads the state from libvirt's files if they are conclusive, and asks libvirt otherwise.
    async fn poll_state(&self) -> Result<DomainState, String> {
        if self.virsh.uri == SYSTEM_URI && is_waiting_in_migration(self.domain()) {
            return Ok(DomainState::Paused(PauseReason::Transient));
        }
        let is_libvirt_responsive = async {
            self.virsh.uri == SYSTEM_URI
                && self.shared.domain_states.is_libvirt_responsive(STATUS_TIMEOUT).await
        };
        let has_migrated_away =
            || migration_state::final_state_from_log(&self.virsh) == Some(DomainState::MigratedAway);
        let query = |max_age| {
            self.shared.domain_states.read_state(
                &self.virsh,
                self.settings.stays_off_after_shutdown,
                max_age,
                STATUS_TIMEOUT,
            )
        };
        self.cached_state
            .cached_or_query(
                Path::new(STATUS_FOLDER),
                &self.name(),
                is_libvirt_responsive,
                has_migrated_away,
                query,
            )
            .await
    }

    /// Asks libvirt for the current state, bypassing all caches.
    async fn query_state(&self) -> Result<DomainState, String> {
        self.shared
            .domain_states
            .read_state(&self.virsh, self.settings.stays_off_after_shutdown, Duration::ZERO, STATUS_TIMEOUT)
            .await
    }

    /// SAFE-1: whether writes of a guest that has exited may still reach its storage, where they would
    /// corrupt the data of the guest's next host. Waits briefly for the keeper to confirm that no writes are
    /// pending.
    async fn may_have_pending_writes(&self) -> bool {
        let wait_until_flushed = async {
            while pending_writes_file(self.domain()).exists() {
                sleep(PENDING_WRITES_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(PENDING_WRITES_TIMEOUT, wait_until_flushed).await.is_err()
    }

    /// Whether this host's libvirt is known to have no process for the domain.
    fn has_no_process(&self) -> bool {
        let folder = Path::new(STATUS_FOLDER);
        self.virsh.uri == SYSTEM_URI
            && folder.is_dir()
            && matches!(folder.join(format!("{}.pid", self.name())).try_exists(), Ok(false))
    }

    async fn condition_of(&self, state: DomainState) -> GuestCondition {
        match state {
            DomainState::Paused(PauseReason::StorageFailed) => {
                // Each error is a line such as `vda: no space`.
                let errors =
                    self.virsh.run_on_domain("domblkerror", &[], STATUS_TIMEOUT).await.unwrap_or_default();
                let errors: Vec<&str> = errors.lines().filter(|line| line.contains(": ")).collect();
                GuestCondition::StorageFailed(if errors.is_empty() {
                    "I/O error".to_owned()
                } else {
                    errors.join(", ")
                })
            }
            DomainState::Paused(PauseReason::Manual) => GuestCondition::PausedByHand,
            DomainState::SuspendedToMemory => GuestCondition::SelfSuspended,
            DomainState::ShutDownByGuest => GuestCondition::ShutDown,
            DomainState::Paused(PauseReason::Transient) => post_copy_condition(self.domain()),
            DomainState::Active
            | DomainState::Paused(PauseReason::WatchdogOrPanic)
            | DomainState::Off
            | DomainState::Saved
            | DomainState::MigratedAway
            | DomainState::Crashed
            | DomainState::Other => GuestCondition::Ordinary,
        }
    }

    /// Restores a guest whose memory was saved to a file, so that it can shut down cleanly. Otherwise its
    /// next start on another host would be like one after a power failure.
    async fn restore_saved_guest(&self) -> Result<(), String> {
        let was_saved = self.migration_state.lock().await.is_memory_saved;
        self.migration_state.lock().await.note_stop();
        if was_saved && migration_state::saved_memory_path(&self.virsh).exists() {
            let list = self.virsh.run(&LIST_ALL_ARGS, STATUS_TIMEOUT).await?;
            if let Some(uuid) = DomainRef::find_in_list(&list, &self.name()) {
                self.create(&GuestStartMethod::AlreadyDefined(uuid.to_string())).await?;
            }
        }
        Ok(())
    }

    /// Asks the keeper to save the guest's state. A failure raises its own alarm, and does not keep the guest
    /// from stopping.
    async fn save_guest_state(&self) {
        if let Err(reason) = self
            .shared
            .guest_keeper
            .run_step(self.domain(), GuestStep::SaveState, GUEST_STATE_SAVE_TIMEOUT)
            .await
        {
            tracing::warn!("cannot save the state of VM {}: {reason}", self.name());
        }
    }

    /// Starts the domain, and returns whether libvirt lists it as running afterwards.
    ///
    /// SAFE-1: `virsh create` is never killed. libvirt completes a request even if its client is gone, so a
    /// domain that seems absent could start later. While the process is running, the agent does not report
    /// the domain as stopped.
    async fn create(&self, method: &GuestStartMethod) -> Result<bool, String> {
        let mut creation = self.creation.lock().await;
        if let Some(pid) = creation.as_mut().and_then(RunToCompletionProcess::running_pid) {
            return Err(self.describe_pending_creation(pid));
        }
        let (commands, xml) = match method {
            GuestStartMethod::AlreadyDefined(uuid) => {
                let domain = DomainRef::by_uuid(uuid).ok_or_else(|| format!("{uuid} is not a valid UUID"))?;
                (domain.command_args(&["start"]).join(" "), "")
            }
            // `virsh` continues after a failed command. If `define` failed, `start` would use an outdated
            // definition, so `create` is used instead, which reads the XML itself.
            GuestStartMethod::DefineAndStart(xml) => {
                ("define /dev/stdin; create /dev/stdin".to_owned(), xml.as_str())
            }
            GuestStartMethod::CreateTransient(xml) => ("create /dev/stdin".to_owned(), xml.as_str()),
        };
        // Passing the XML from memory ensures that virsh uses exactly what was checked, and cannot hang on
        // the storage of a file.
        let xml_file = memory_file(xml)
            .map_err(|error| format!("cannot pass the XML of {} to virsh: {error}", self.name()))?;
        // `-k 0` disables keepalives, so that virsh does not give up on a slow libvirt.
        let argv = self.virsh.argv(&["-k", "0", &append_list_command(&commands)]);
        let spawn_error =
            |source| describe_run_error(&RunError::Spawn { program: "virsh".to_owned(), source });
        let child = creation.insert(RunToCompletionProcess::spawn(&argv, xml_file).map_err(spawn_error)?);
        let Ok(exit) = tokio::time::timeout(self.timeouts.start, child.wait()).await else {
            let limit = self.timeouts.start.as_millis();
            return Err(format!(
                "libvirt did not respond to `virsh create` for {} within {limit} ms",
                self.name()
            ));
        };
        *creation = None;
        self.virsh.is_running_after("create", exit)
    }

    /// After a failed start, whether libvirt has rejected it because an administrator's `virsh start` came
    /// first. A start that libvirt has answered with an error leaves no process of its own behind.
    async fn was_started_manually(&self) -> bool {
        self.pending_creation_pid().await.is_none()
            && matches!(
                self.query_state().await,
                Ok(DomainState::Active | DomainState::Paused(PauseReason::Transient))
            )
    }

    /// Returns the pid of the `virsh create` that is still waiting for libvirt, if there is one.
    async fn pending_creation_pid(&self) -> Option<u32> {
        let mut creation = self.creation.lock().await;
        let pid = creation.as_mut().and_then(RunToCompletionProcess::running_pid);
        if pid.is_none() {
            *creation = None;
        }
        pid
    }

    fn describe_pending_creation(&self, pid: u32) -> String {
        format!(
            "libvirt has not responded to an earlier `virsh create` for {} (process {pid}), and may still start it. If this persists, restart \
             libvirt's daemon",
            self.name()
        )
    }

    /// The guest's name in the configuration, by which the keeper identifies it.
    fn domain(&self) -> &str {
        &self.virsh.domain
    }

    /// The guest's current name in libvirt, which differs from the configured name if the guest has been
    /// renamed.
    fn name(&self) -> String {
        self.virsh.name()
    }

    async fn destroy(&self) -> Result<(), String> {
        if self.is_off_without_libvirt() {
            return Ok(());
        }
        // QEMU is killed first, because a hung libvirt daemon must not keep a guest alive.
        let killed_pid = kill_process(Path::new(STATUS_FOLDER), &self.name());
        match self.virsh.run_on_domain("destroy", &[], DESTROY_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(reason) => match (killed_pid, self.query_state().await) {
                (_, Ok(state)) if state.is_off() => Ok(()),
                (Some(pid), _) => {
                    let domain = self.name();
                    tracing::warn!(
                        why = reason,
                        pid,
                        domain,
                        "libvirt did not destroy the domain, but the agent has killed the domain's process"
                    );
                    Ok(())
                }
                (None, _) => Err(reason),
            },
        }
    }
}

/// Creates an anonymous in-memory file that contains `text`.
fn memory_file(text: &str) -> std::io::Result<File> {
    let mut file = File::from(memfd_create(c"domain.xml", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Sends SIGKILL to the process in the domain's pid file, provided that its command line still refers to the
/// domain. Returns the pid if the signal was sent.
fn kill_process(pid_dir: &Path, domain: &str) -> Option<i32> {
    let pid: i32 = fs::read_to_string(pid_dir.join(format!("{domain}.pid"))).ok()?.trim().parse().ok()?;
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    // QEMU's option syntax escapes a comma by doubling it.
    let guest = format!("guest={}", domain.replace(',', ",,"));
    let is_domain_argument = |argument: &[u8]| {
        argument
            .strip_prefix(guest.as_bytes())
            .is_some_and(|rest| matches!(rest, [] | [b',', b'a'..=b'z', ..]))
    };
    if pid > 1 && arguments.split(|byte| *byte == 0).any(is_domain_argument) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).ok()?;
        return Some(pid);
    }
    None
}

#[cfg(test)]
mod tests;
