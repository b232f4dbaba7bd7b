//! Workloads that are libvirt domains. This driver starts, stops and kills a guest. Its definition, UEFI variables and TPM come from
//! `palisade keep-guests` (`keeper`).

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::guests::{GuestStartMethod, GuestStep, is_waiting_in_migration, pending_writes_file};
use palisade_config::part;
use palisade_core::guest::GuestCondition;
use palisade_libvirt::{DomainRef, DomainState, LIST_ALL_ARGS, PauseReason, STATUS_FOLDER, SYSTEM_URI};
use palisade_os::sync::lock;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::driver::{
    MigrateError, PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts, ProgressCallback,
    SharedDriverState, StartError,
};
use super::helper_program::HelperProgram;
use super::process::{RunError, RunToCompletionProcess};
use super::{Autostart, ObservedState, STATUS_TIMEOUT};
use migration_state::MigrationState;
use virsh::{Virsh, append_list_command, describe_run_error};

pub(super) use keeper::GuestKeeperClient;
pub(super) use states::SharedDomainQueries;

mod keeper;
mod migration;
mod migration_state;
mod ping;
mod state_cache;
mod states;
mod virsh;

/// The time for libvirt's part of a kill.
const DESTROY: Duration = Duration::from_millis(2500);
/// Between two looks at a guest that shuts down.
const SHUTDOWN_LOOK: Duration = Duration::from_millis(500);
/// The request to shut down is repeated after this time. A system that boots misses the power button, and libvirt may have been away.
const SHUTDOWN_REPEAT: Duration = Duration::from_secs(10);
/// The time in which a guest's state is saved.
const GUEST_STATE_SAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// QEMU pauses a resumed guest again within this time if its storage still fails.
const RESUMED: Duration = Duration::from_secs(1);
/// The time for a creation to end that a kill has cut short. It is part of the budget.
const LAST_WORD: Duration = Duration::from_millis(500);

/// The time in which the keeper sees that a guest without its storage has left no writes behind. It is part of the budget, too.
const WRITTEN_WITHIN: Duration = Duration::from_millis(1500);

/// The `virsh create` that libvirt has not answered, if there is one.
pub(super) type PendingDomainCreation = Mutex<Option<RunToCompletionProcess>>;

pub(super) struct DomainDriver {
    virsh: Virsh,
    settings: part::Libvirt,
    host: Arc<SharedDriverState>,
    limits: PartTimeouts,
    /// The reason for the state that was read last.
    condition: std::sync::Mutex<GuestCondition>,
    last_state: state_cache::DomainStateCache,
    journey: Mutex<MigrationState>,
    creation: Arc<PendingDomainCreation>,
    /// Outside the agent's sandbox, which hides the SSH keys of root.
    unsandboxed_helper: HelperProgram,
}

impl PartSettings for part::Libvirt {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let (host, name) = (of.host.clone(), self.domain.clone());
        let unit = format!("palisade-workload-{}-libvirt.service", of.part_tag);
        let description = format!("libvirt for Palisade workload {}", of.workload_name);
        PartDriver::from(DomainDriver {
            virsh: Virsh { uri: host.options.libvirt_uri.clone(), domain: name.clone() },
            settings: self.clone(),
            host: host.clone(),
            limits: of.timeouts(),
            condition: std::sync::Mutex::new(GuestCondition::Ordinary),
            last_state: state_cache::DomainStateCache::default(),
            journey: Mutex::default(),
            creation: host.pending_domain_creation(&name),
            unsandboxed_helper: HelperProgram::new(host, unit, description, true),
        })
    }
}

#[async_trait]
impl PartBackend for DomainDriver {
    async fn start(&self) -> Result<(), StartError> {
        self.start_and_confirm().await.map(drop)
    }

    /// One `virsh` does both. Each further one would delay the other guests of a lost host.
    async fn start_and_confirm(&self) -> Result<bool, StartError> {
        match if self.has_no_process() { DomainState::Off } else { self.query_state().await? } {
            // It arrived from the host that was lost a moment ago.
            DomainState::Active | DomainState::SuspendedToMemory => return Ok(false),
            // A crashed guest keeps its name until it is destroyed.
            DomainState::Crashed => drop(self.virsh.run_on_domain("destroy", &[], DESTROY).await?),
            DomainState::Off
            | DomainState::ShutDownByGuest
            | DomainState::Saved
            | DomainState::MigratedAway
            | DomainState::Paused(_)
            | DomainState::Other => {}
        }
        let start = self
            .host
            .guest_keeper
            .run_step(self.domain(), GuestStep::PrepareStart, self.limits.start)
            .await?;
        *self.journey.lock().await = MigrationState::after_start(false);
        let runs = self.create(&start.ok_or_else(|| format!("{} has no definition", self.name()))?).await?;
        *self.journey.lock().await = MigrationState::after_start(true);
        *lock(&self.condition) = GuestCondition::Ordinary;
        Ok(runs)
    }

    /// Neither an error of libvirt nor a `virsh shutdown` that waits for the guest agent shortens the time that the guest has.
    async fn stop(&self) -> Result<(), String> {
        self.stop_within(self.limits.stop).await
    }

    async fn stop_within(&self, limit: Duration) -> Result<(), String> {
        self.wake_saved().await?;
        let ended = async {
            loop {
                match self.query_state().await {
                    Ok(
                        DomainState::Off
                        | DomainState::ShutDownByGuest
                        | DomainState::Saved
                        | DomainState::MigratedAway,
                    ) => return Ok(()),
                    // None of these can shut down.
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
                sleep(SHUTDOWN_LOOK).await;
            }
        };
        let asked = async {
            loop {
                let result = self.virsh.run_on_domain("shutdown", &[], limit).await;
                sleep(if result.is_ok() { SHUTDOWN_REPEAT } else { 4 * SHUTDOWN_LOOK }).await;
            }
        };
        let result = tokio::select! {
            result = ended => result,
            never = asked => never,
            () = sleep(limit) => {
                Err(format!("the guest {} has not shut down within {} s", self.name(), limit.as_secs_f32()))
            }
        };
        if result.is_err() {
            // The driver kills it anyway. Here that comes before its state is saved.
            drop(self.destroy().await);
        }
        // The next host needs the last state, and the parts before this one may unmount its folder.
        self.save_guest_state().await;
        result
    }

    async fn kill(&self) -> Result<(), String> {
        let killed = self.destroy().await;
        self.journey.lock().await.note_stop();
        let ended = async {
            match self.creation.lock().await.as_mut() {
                Some(creation) => creation.wait().await.is_ok(),
                None => false,
            }
        };
        match tokio::time::timeout(LAST_WORD, ended).await {
            // It may have come up since.
            Ok(true) => self.destroy().await,
            Ok(false) | Err(_) => killed,
        }
    }

    async fn status(&self) -> ObservedState {
        // Asked before the look: what ends after it may have left a domain that the look did not see.
        let creating = self.creating().await;
        let state = self.poll_state().await;
        if let Ok(state) = state {
            let migration = self.journey.lock().await.update(&self.virsh, state).await;
            let condition = Some(self.condition_of(state).await)
                .filter(|own| *own != GuestCondition::Ordinary)
                .unwrap_or(migration);
            *lock(&self.condition) = condition;
        }
        match state {
            Ok(DomainState::Active) => ObservedState::Running,
            Ok(DomainState::Paused(PauseReason::WatchdogOrPanic)) => ObservedState::PartlyRunning {
                description: "the guest's watchdog has expired, or its kernel has reported a panic".to_owned(),
            },
            Ok(DomainState::Paused(PauseReason::Manual | PauseReason::StorageFailed | PauseReason::Transient) | DomainState::SuspendedToMemory) => {
                ObservedState::Paused
            }
            // A crashed guest executes nothing and is destroyed before the next start.
            Ok(DomainState::Off | DomainState::ShutDownByGuest | DomainState::Saved | DomainState::MigratedAway | DomainState::Crashed) => {
                match creating {
                    None if self.journey.lock().await.is_memory_saved => ObservedState::Paused,
                    None if self.leaves_writes().await => ObservedState::Unknown {
                        reason: "its process has ended while its storage was away, and this host may still hold its last writes".to_owned(),
                    },
                    None => ObservedState::Stopped,
                    Some(process) => ObservedState::Unknown { reason: self.unanswered(process) },
                }
            }
            Ok(DomainState::Other) => ObservedState::Unknown {
                reason: format!(
                    "libvirt reports an unknown state of {0}. `virsh domstate {0}` shows it",
                    self.name()
                ),
            },
            Err(why) => ObservedState::Unknown { reason: why },
        }
    }

    async fn autostart(&self) -> Autostart {
        let (definitions, name) = (Path::new(palisade_libvirt::DEFINITIONS_FOLDER), &self.name());
        if self.virsh.uri == SYSTEM_URI && state_cache::starts_at_next_boot(definitions, name) {
            let what = format!(
                "libvirt starts domain {name} at the next boot. Run `virsh autostart --once --disable` for it, so that only the agent starts it"
            );
            return Autostart::On { description: what };
        }
        if self.virsh.uri == SYSTEM_URI
            && self.last_state.is_confirmed()
            && state_cache::lacks_autostart(definitions, name)
        {
            return Autostart::Off;
        }
        match self.host.domain_states.starts_at_boot(&self.virsh, STATUS_TIMEOUT).await {
            Ok(None) => Autostart::Off,
            Ok(Some(uuid)) => {
                let domain = DomainRef::by_plain_name(name).unwrap_or(uuid);
                let what = format!(
                    "libvirt starts domain {name} at boot. Run `virsh autostart --disable {domain}`, so that only the agent starts it"
                );
                Autostart::On { description: what }
            }
            Err(why) => Autostart::Unknown { reason: why },
        }
    }

    async fn migrate(&self, to: &str, progress: ProgressCallback<'_>) -> Result<(), MigrateError> {
        self.migrate_to(to, progress).await
    }

    fn condition(&self) -> Option<GuestCondition> {
        Some(lock(&self.condition).clone())
    }

    async fn resume_guest(&self) {
        if self.query_state().await == Ok(DomainState::Paused(PauseReason::StorageFailed)) {
            drop(self.virsh.run_on_domain("resume", &[], STATUS_TIMEOUT).await);
            sleep(RESUMED).await;
        }
    }
}

impl DomainDriver {
    /// The state, without a question to libvirt where its files tell.
    async fn poll_state(&self) -> Result<DomainState, String> {
        if self.virsh.uri == SYSTEM_URI && is_waiting_in_migration(self.domain()) {
            return Ok(DomainState::Paused(PauseReason::Transient));
        }
        let answers = async {
            self.virsh.uri == SYSTEM_URI
                && self.host.domain_states.is_libvirt_responsive(STATUS_TIMEOUT).await
        };
        let has_left =
            || migration_state::final_state_from_log(&self.virsh) == Some(DomainState::MigratedAway);
        let ask = |age| {
            self.host.domain_states.read_state(
                &self.virsh,
                self.settings.stays_off_after_shutdown,
                age,
                STATUS_TIMEOUT,
            )
        };
        self.last_state.cached_or_query(Path::new(STATUS_FOLDER), &self.name(), answers, has_left, ask).await
    }

    async fn query_state(&self) -> Result<DomainState, String> {
        self.host
            .domain_states
            .read_state(&self.virsh, self.settings.stays_off_after_shutdown, Duration::ZERO, STATUS_TIMEOUT)
            .await
    }

    /// SAFE-1: whether writes of a guest that has ended may still reach its storage. The keeper needs a moment to rule that out.
    async fn leaves_writes(&self) -> bool {
        let written = async {
            while pending_writes_file(self.domain()).exists() {
                sleep(WRITTEN_WITHIN / 20).await;
            }
        };
        tokio::time::timeout(WRITTEN_WITHIN, written).await.is_err()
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
                // Such as `vda: no space`.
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
            DomainState::Active
            | DomainState::Paused(PauseReason::WatchdogOrPanic | PauseReason::Transient)
            | DomainState::Off
            | DomainState::Saved
            | DomainState::MigratedAway
            | DomainState::Crashed
            | DomainState::Other => GuestCondition::Ordinary,
        }
    }

    /// A saved guest goes on for its shutdown. Otherwise a start on another host would be like one after a power failure.
    async fn wake_saved(&self) -> Result<(), String> {
        let was_saved = self.journey.lock().await.is_memory_saved;
        self.journey.lock().await.note_stop();
        if was_saved && migration_state::saved_memory_path(&self.virsh).exists() {
            let list = self.virsh.run(&LIST_ALL_ARGS, STATUS_TIMEOUT).await?;
            if let Some(uuid) = DomainRef::find_in_list(&list, &self.name()) {
                self.create(&GuestStartMethod::AlreadyDefined(uuid.to_string())).await?;
            }
        }
        Ok(())
    }

    /// A failure has an alarm of its own, and does not keep the guest from stopping.
    async fn save_guest_state(&self) {
        if let Err(why) = self
            .host
            .guest_keeper
            .run_step(self.domain(), GuestStep::SaveState, GUEST_STATE_SAVE_TIMEOUT)
            .await
        {
            tracing::warn!("the state of guest {} is not saved: {why}", self.name());
        }
    }

    /// SAFE-1: `virsh create` is waited for and never killed. libvirt does what it was asked whether or not somebody waits, and a
    /// domain that reads as absent meanwhile comes up later. Returns whether libvirt lists the domain as running afterwards.
    async fn create(&self, start: &GuestStartMethod) -> Result<bool, String> {
        let mut creation = self.creation.lock().await;
        if let Some(process) = creation.as_mut().and_then(RunToCompletionProcess::running_pid) {
            return Err(self.unanswered(process));
        }
        let (commands, xml) = match start {
            GuestStartMethod::AlreadyDefined(uuid) => {
                let domain = DomainRef::by_uuid(uuid).ok_or_else(|| format!("{uuid} is not a valid UUID"))?;
                (domain.command_args(&["start"]).join(" "), "")
            }
            // `virsh` goes on after a command that fails. Unlike `start`, `create` can then not use an earlier definition.
            GuestStartMethod::DefineAndStart(xml) => {
                ("define /dev/stdin; create /dev/stdin".to_owned(), xml.as_str())
            }
            GuestStartMethod::CreateTransient(xml) => ("create /dev/stdin".to_owned(), xml.as_str()),
        };
        // The guest is created from the XML that was checked, and virsh cannot hang on the storage of the file.
        let input = in_memory(xml)
            .map_err(|error| format!("cannot pass the XML of {} to virsh: {error}", self.name()))?;
        // A libvirt that is silent for long is no reason to end either.
        let argv = self.virsh.argv(&["-k", "0", &append_list_command(&commands)]);
        let failed = |source| describe_run_error(&RunError::Spawn { program: "virsh".to_owned(), source });
        let begun = creation.insert(RunToCompletionProcess::spawn(&argv, input).map_err(failed)?);
        let Ok(ended) = tokio::time::timeout(self.limits.start, begun.wait()).await else {
            let limit = self.limits.start.as_millis();
            return Err(format!(
                "libvirt has not answered `virsh create` of {} within {limit} ms",
                self.name()
            ));
        };
        *creation = None;
        self.virsh.is_running_after("create", ended)
    }

    /// The process that waits for libvirt to create the domain.
    async fn creating(&self) -> Option<u32> {
        let mut creation = self.creation.lock().await;
        let process = creation.as_mut().and_then(RunToCompletionProcess::running_pid);
        if process.is_none() {
            *creation = None;
        }
        process
    }

    fn unanswered(&self, process: u32) -> String {
        format!(
            "libvirt has not answered an earlier `virsh create` of {} (process {process}), and may still start it. If this persists, restart \
             libvirt's daemon",
            self.name()
        )
    }

    /// The setting `domain`, by which the keeper knows the guest.
    fn domain(&self) -> &str {
        &self.virsh.domain
    }

    /// The guest's present name in libvirt.
    fn name(&self) -> String {
        self.virsh.name()
    }

    async fn destroy(&self) -> Result<(), String> {
        // The process first: a libvirt daemon that hangs must not keep a guest alive.
        let process = kill_process(Path::new(STATUS_FOLDER), &self.name());
        match self.virsh.run_on_domain("destroy", &[], DESTROY).await {
            Ok(_) => Ok(()),
            Err(why) => match (process, self.query_state().await) {
                (_, Ok(state)) if state.is_off() => Ok(()),
                (Some(pid), _) => {
                    let domain = self.name();
                    tracing::warn!(
                        why,
                        pid,
                        domain,
                        "libvirt did not destroy the domain, but the agent has killed the domain's process"
                    );
                    Ok(())
                }
                (None, _) => Err(why),
            },
        }
    }
}

/// A file without a place, from its beginning.
fn in_memory(text: &str) -> std::io::Result<File> {
    let mut file = File::from(memfd_create(c"domain.xml", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// SIGKILL to the process that libvirt noted for a domain, if that process still is this domain's.
fn kill_process(pid_dir: &Path, domain: &str) -> Option<i32> {
    let pid: i32 = fs::read_to_string(pid_dir.join(format!("{domain}.pid"))).ok()?.trim().parse().ok()?;
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    // QEMU's options have each comma of a value twice.
    let guest = format!("guest={}", domain.replace(',', ",,"));
    let of_domain = |argument: &[u8]| {
        argument
            .strip_prefix(guest.as_bytes())
            .is_some_and(|rest| matches!(rest, [] | [b',', b'a'..=b'z', ..]))
    };
    if pid > 1 && arguments.split(|byte| *byte == 0).any(of_domain) {
        kill(Pid::from_raw(pid), Signal::SIGKILL).ok()?;
        return Some(pid);
    }
    None
}

#[cfg(test)]
mod tests;
