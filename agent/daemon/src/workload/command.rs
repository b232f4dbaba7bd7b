//! The driver for parts that are controlled by three programs: one starts the part, one stops it, and one
//! reports its status, as an init script does. OCF resource agents and the processes that manage replicas use
//! this driver too.
//!
//! On a host with systemd, the processes of the part run in a transient unit. Otherwise they run in a cgroup
//! or session of their own. Either way they survive a restart of the agent, and the agent can kill all of
//! them.

mod blocked_stop;
mod containment;
mod conventions;
mod status;
mod transient_unit;

use std::fs::File;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use palisade_config::part;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use super::cgroup::{Cgroup, kill_by_env_marker, mount_point, processes_with_env_marker};
use super::driver::{
    EXIT_TIMEOUT, PartBackend, PartContext, PartDriver, PartSettings, PartTimeouts, ProcessTracking,
    SharedDriverState, StartError,
};
use super::helper_program::{HelperError, HelperKind, HelperProgram};
use super::process::{EnvVar, OutputTarget, ProgramExit, ProgramSpec, RunError, run};
use super::{Autostart, ObservedState};
use crate::identity;
use blocked_stop::HeldResource;
use containment::ProcessContainment;
pub(super) use conventions::{LSB, ProgramConventions};

/// The environment variable that identifies a workload's processes on a host without cgroups.
const PROCESS_MARKER_VARIABLE: &str = "PALISADE_RUN";
/// The timeout for each status or stop program that runs during a kill, which has to finish quickly.
const TIMEOUT_DURING_KILL: Duration = Duration::from_millis(1500);
/// The shortest timeout that is passed to a program in its environment. Resource agents count in whole
/// seconds, and with a shorter timeout the `Filesystem` resource agent does not even try to unmount.
const ADVERTISED_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The output file of a running workload is truncated at the next poll once it exceeds this size.
const OUTPUT_BYTES_MAX: u64 = 1024 * 1024;
/// How often the size of the output file is checked during a start, when there are no polls.
const OUTPUT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct CommandDriver {
    shared: Arc<SharedDriverState>,
    /// Identifies the part in the names of units, cgroups and files.
    tag: String,
    /// The name of the workload.
    name: String,
    start_argv: Vec<String>,
    stop_argv: Vec<String>,
    status_argv: Vec<String>,
    default_timeouts: PartTimeouts,
    /// The timeouts from the metadata of a resource agent. Once set, they replace `default_timeouts`.
    pub(super) metadata_timeouts: OnceLock<PartTimeouts>,
    environment: Vec<EnvVar>,
    conventions: &'static ProgramConventions,
    /// Runs the status program and, on a host with systemd, the stop program during a kill.
    helper: HelperProgram,
    /// How many times in a row the status program has timed out.
    status_timeout_count: AtomicU32,
    containment: ProcessContainment,
    /// A stop program that continues in the background, because it did not finish during a kill. The next
    /// kill waits for this program instead of interrupting it again.
    background_stop: Mutex<Option<JoinHandle<()>>>,
    held_resource: Option<HeldResource>,
}

impl PartSettings for part::Command {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        let argv = [self.start.clone(), self.stop.clone(), self.status.clone()];
        let timeouts = context.timeouts();
        let has_later_parts = context.has_later_parts();
        let driver = CommandDriver::new(
            context.shared.clone(),
            context.part_tag,
            context.workload_name,
            argv,
            timeouts,
            LSB,
            Vec::new(),
        );
        PartDriver::from(if has_later_parts { driver.holding_resource(None) } else { driver })
    }
}

#[async_trait]
impl PartBackend for CommandDriver {
    async fn start(&self) -> Result<(), StartError> {
        if self.is_stop_blocked() { self.start_after_blocked_stop().await } else { self.start_part().await }
    }

    async fn stop(&self) -> Result<(), String> {
        self.stop_or_mark_blocked().await
    }

    async fn kill(&self) -> Result<(), String> {
        let result = self.kill_part().await;
        // The caller reads the state next, which shows whether the resource is still held.
        if self.is_stop_blocked() { Ok(()) } else { result }
    }

    async fn status(&self) -> ObservedState {
        let state = self.poll_state().await;
        match &self.held_resource {
            Some(resource) => resource.interpret(state),
            None => state,
        }
    }

    fn is_stop_blocked(&self) -> bool {
        self.held_resource.as_ref().is_some_and(HeldResource::is_stop_blocked)
    }

    async fn describe_blocked_stop(&self) -> Option<String> {
        Some(self.held_resource.as_ref()?.describe(self).await)
    }

    async fn may_be_killed_early(&self) -> bool {
        let has_processes = self.cgroup().is_some_and(|cgroup| cgroup.is_populated().unwrap_or(false));
        has_processes && !self.uses_container_client()
    }

    async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) {
        if let Some(cgroup) = self.cgroup() {
            // An error is expected if the part has no processes, because it may then have no cgroup.
            drop(cgroup.watch_for_exit(on_exit).await);
        }
    }

    async fn autostart(&self) -> Autostart {
        let program = program_name(&self.start_argv).to_owned();
        if self.is_start_program_missing().await {
            return Autostart::NotInstalled { missing: program };
        }
        if self.shared.cannot_execute(program.clone().into()).await {
            return Autostart::StartBlocked {
                reason: format!("{program} is not executable: run `chmod +x {program}`"),
            };
        }
        // Nothing but the agent runs these programs.
        Autostart::Off
    }
}

impl CommandDriver {
    /// `argv` holds the command lines of the start, stop and status programs, in that order.
    pub(super) fn new(
        shared: Arc<SharedDriverState>,
        tag: String,
        name: &str,
        argv: [Vec<String>; 3],
        default_timeouts: PartTimeouts,
        conventions: &'static ProgramConventions,
        mut environment: Vec<EnvVar>,
    ) -> Self {
        let [start_argv, stop_argv, status_argv] = argv;
        let boot = identity::boot_id().map_or_else(|_| "unknown".to_owned(), |boot| boot.to_string());
        environment.push(("PALISADE_WORKLOAD".into(), name.to_owned()));
        // The marker is unique to this boot, this agent's run directory and this part.
        let marker = format!("{boot}{}/{tag}", shared.options.run_dir.display());
        environment.push((PROCESS_MARKER_VARIABLE.into(), marker));
        let helper = HelperProgram::new(
            shared.clone(),
            format!("palisade-workload-{tag}-status.service"),
            format!("Status program of Palisade workload {name}"),
            HelperKind::Script,
        );
        let containment = ProcessContainment::new(
            shared.options.run_dir.join(format!("workload-{tag}.contained")),
            &start_argv,
        );
        Self {
            shared,
            tag,
            name: name.to_owned(),
            start_argv,
            stop_argv,
            status_argv,
            default_timeouts,
            metadata_timeouts: OnceLock::new(),
            environment,
            conventions,
            helper,
            status_timeout_count: AtomicU32::new(0),
            containment,
            background_stop: Mutex::new(None),
            held_resource: None,
        }
    }

    async fn start_part(&self) -> Result<(), StartError> {
        if self.conventions.started_variable.is_some() {
            std::fs::write(self.started_marker(), "")
                .map_err(|error| format!("{}: {error}", self.started_marker().display()))?;
        }
        self.containment.note_start();
        if let ProcessTracking::SystemdUnits = self.shared.process_tracking {
            return self.start_unit().await;
        }
        let cgroup = self
            .cgroup()
            .map(|cgroup| cgroup.open_procs_file())
            .transpose()
            .map_err(|error| error.to_string())?;
        let output_file = self.output_file();
        let output = OutputTarget::File(&output_file);
        let timeout = self.timeouts().start;
        let environment = &self.environment_for(timeout);
        let program = ProgramSpec { argv: &self.start_argv, environment, cgroup, output, timeout };
        let mut running = pin!(run(program));
        let exit = loop {
            match tokio::time::timeout(OUTPUT_CHECK_INTERVAL, &mut running).await {
                Ok(exit) => break exit,
                Err(_) => self.limit_output_file_size(),
            }
        };
        match exit {
            Ok(exit) => match exit.status.code() {
                Some(code) if self.conventions.cannot_run_codes.contains(&code) => {
                    self.kill_leftovers().await?;
                    Err(self.cannot_run_error(code).await)
                }
                _ => require_success(&self.start_argv, &exit).map_err(StartError::Failed),
            },
            Err(error @ RunError::Spawn { .. }) => {
                // Nothing has started, so the output file is removed. Its existence would mark the workload
                // as having been started on this host.
                drop(PrivateFiles.remove(&self.output_file()));
                self.remove_started_marker();
                Err(StartError::NotBegun(error.to_string()))
            }
            Err(error) => Err(StartError::Failed(error.to_string())),
        }
    }

    async fn stop_part(&self) -> Result<(), String> {
        if let Some(cgroup) = self.cgroup() {
            cgroup.continue_processes();
        }
        if let ProcessTracking::SystemdUnits = self.shared.process_tracking {
            self.stop_unit().await?;
            // systemd reports the stop job as done even if the stop program has failed. In that case the unit
            // does not become inactive, which is what `was_started_this_boot` checks.
            if self.conventions.started_variable.is_some() && self.was_started_this_boot().await {
                let program = program_name(&self.stop_argv);
                let unit = self.unit();
                return Err(format!("{program}: failed. See `journalctl -u {unit}`"));
            }
        } else {
            self.run_stop(self.timeouts().stop).await?;
            // Processes that a stopped workload leaves behind could still write to its data.
            self.kill_leftovers().await?;
        }
        self.remove_started_marker();
        Ok(())
    }

    async fn kill_part(&self) -> Result<(), String> {
        self.kill_leftovers().await?;
        if let ProcessTracking::SystemdUnits = self.shared.process_tracking {
            self.cancel_start().await;
        }
        self.await_background_stop(TIMEOUT_DURING_KILL).await?;
        let status_result = self.run_status_program(TIMEOUT_DURING_KILL).await;
        let is_dead = status_result.as_ref().is_ok_and(|status| self.conventions.reports_dead(*status));
        if is_dead && self.was_never_seen_running().await {
            // The pid file may be left over from an earlier boot, or from a service that died right after its
            // start. The service may also be running outside its cgroup with a broken status program. The
            // stop program handles all of these cases.
            self.run_stop(TIMEOUT_DURING_KILL).await?;
            self.containment.note_cleaned_up();
            return Ok(());
        }
        match self.interpret_status(status_result) {
            ObservedState::Unknown { .. } | ObservedState::StatusProgramMissing { .. } => return Ok(()),
            ObservedState::Stopped => {}
            // The part has survived the kill, so its processes belong to another program, such as a container
            // engine. Only the stop program can end them.
            ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. } => {
                let started_at = Instant::now();
                let stopped = self.run_stop(TIMEOUT_DURING_KILL).await;
                if stopped.is_err() && started_at.elapsed() >= TIMEOUT_DURING_KILL {
                    self.begin_background_stop().await;
                }
                stopped?;
            }
        }
        self.remove_started_marker();
        Ok(())
    }

    pub(super) fn timeouts(&self) -> PartTimeouts {
        *self.metadata_timeouts.get().unwrap_or(&self.default_timeouts)
    }

    fn cgroup(&self) -> Option<Cgroup> {
        match &self.shared.process_tracking {
            ProcessTracking::Cgroups(parent) => {
                Some(Cgroup::new(parent.join(format!("palisade-workload-{}", self.tag))))
            }
            ProcessTracking::SystemdUnits => {
                let slice = mount_point()?.join("system.slice");
                Some(Cgroup::new(slice.join(self.unit())))
            }
            ProcessTracking::Sessions => None,
        }
    }

    fn output_file(&self) -> PathBuf {
        self.shared.options.run_dir.join(format!("workload-{}.out", self.tag))
    }

    /// SAFE-12: truncates the output file if it has grown too large. A workload may write output for as long
    /// as it runs, and the file shares a file system with the agent's state file, which must always have
    /// room. The workload writes in append mode, so it continues at the new end.
    pub(super) fn limit_output_file_size(&self) {
        let path = self.output_file();
        // The file does not exist before the first start.
        let Ok(metadata) = std::fs::metadata(&path) else { return };
        if metadata.len() <= OUTPUT_BYTES_MAX {
            return;
        }
        if let Err(error) = File::options().write(true).open(&path).and_then(|file| file.set_len(0)) {
            tracing::warn!(path = %path.display(), %error, "cannot truncate the output of a workload, so it may fill /run");
        }
    }

    /// Returns the environment for a program that has this timeout.
    fn environment_for(&self, timeout: Duration) -> Vec<EnvVar> {
        self.environment.iter().cloned().chain(self.timeout_variable_for(timeout)).collect()
    }

    fn timeout_variable_for(&self, timeout: Duration) -> Option<EnvVar> {
        let name = self.conventions.timeout_variable?;
        Some((name.into(), timeout.max(ADVERTISED_TIMEOUT_MIN).as_millis().to_string()))
    }

    async fn run_stop(&self, timeout: Duration) -> Result<(), String> {
        let stop = &self.stop_argv;
        let environment = &self.environment_for(timeout);
        if let ProcessTracking::SystemdUnits = self.shared.process_tracking {
            // The program runs as a unit, because inside the agent's sandbox it could not unmount the host's
            // file systems.
            return match self.helper.run(stop, environment, timeout).await {
                Ok((0, _)) => Ok(()),
                Ok((status, _)) => Err(format!("{}: exit status {status}", program_name(stop))),
                Err(HelperError::Missing(reason) | HelperError::Failed(reason)) => Err(reason),
            };
        }
        let program = ProgramSpec {
            argv: stop,
            environment,
            cgroup: None,
            output: OutputTarget::CaptureBeginning,
            timeout,
        };
        require_success(stop, &run(program).await.map_err(|error| error.to_string())?)
    }

    /// Runs the stop program in the background, with its full timeout.
    async fn begin_background_stop(&self) {
        let unit = format!("palisade-workload-{}-stop.service", self.tag);
        let description = format!("Stop program of Palisade workload {}", self.name);
        let program = HelperProgram::new(self.shared.clone(), unit, description, HelperKind::Script);
        let stop = self.stop_argv.clone();
        let timeout = self.timeouts().stop;
        let environment = self.environment_for(timeout);
        // The result is ignored, because the status program shows afterwards whether the part has stopped.
        let task = tokio::spawn(async move { drop(program.run(&stop, &environment, timeout).await) });
        *self.background_stop.lock().await = Some(task);
    }

    async fn await_background_stop(&self, limit: Duration) -> Result<(), String> {
        let mut background_stop = self.background_stop.lock().await;
        if let Some(task) = background_stop.as_mut()
            && tokio::time::timeout(limit, task).await.is_err()
        {
            return Err(format!("the stop program of {} is still running", self.name));
        }
        *background_stop = None;
        Ok(())
    }

    fn uses_container_client(&self) -> bool {
        [&self.start_argv, &self.stop_argv, &self.status_argv]
            .into_iter()
            .any(|argv| super::unit::is_container_client(argv))
    }

    /// Returns the `NAME=value` entry that identifies the part's processes on a host without cgroups.
    fn process_marker(&self) -> String {
        let marker = self.environment.iter().find(|(name, _)| name == PROCESS_MARKER_VARIABLE);
        marker.map(|(name, value)| format!("{name}={value}")).unwrap_or_default()
    }

    /// Whether any process that the start program has left behind is still alive.
    fn has_processes(&self) -> std::io::Result<bool> {
        match self.cgroup() {
            Some(cgroup) => cgroup.is_populated(),
            None => Ok(!processes_with_env_marker(&self.process_marker())?.is_empty()),
        }
    }

    /// Kills all processes that a start has left, and waits until they are gone.
    pub(super) async fn kill_leftovers(&self) -> Result<(), String> {
        let cgroup = self.cgroup();
        let emptied = match &cgroup {
            Some(cgroup) => cgroup.kill(EXIT_TIMEOUT).await,
            None => kill_by_env_marker(&self.process_marker(), EXIT_TIMEOUT).await,
        };
        match emptied {
            Ok(true) => {
                if let (ProcessTracking::Cgroups(_), Some(cgroup)) = (&self.shared.process_tracking, cgroup) {
                    cgroup.remove();
                }
                Ok(())
            }
            Ok(false) => Err(format!(
                "the workload's processes still exist {} ms after SIGKILL",
                EXIT_TIMEOUT.as_millis()
            )),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the path of the *started marker*, a file that exists from the start of the part until its
    /// stop, even across agent restarts. The file is used only with conventions that have a
    /// `started_variable`.
    fn started_marker(&self) -> PathBuf {
        self.shared.options.run_dir.join(format!("workload-{}.started", self.tag))
    }

    /// Whether the started marker exists. If so, a failed part gets a normal stop with its full timeout
    /// rather than a kill.
    pub(super) fn was_started(&self) -> bool {
        self.conventions.started_variable.is_some() && self.started_marker().exists()
    }

    pub(super) fn remove_started_marker(&self) {
        if let Err(error) = PrivateFiles.remove(&self.started_marker()) {
            tracing::warn!(path = %self.started_marker().display(), %error, "cannot record that a workload has stopped");
        }
    }

    /// Builds the error for a start program that has reported that the part cannot run on this host. The
    /// start counts as not begun unless the status program finds the part running or partly running.
    async fn cannot_run_error(&self, status: i32) -> StartError {
        let program = program_name(&self.start_argv);
        let reason = format!(
            "{program}: exit status {status}, so it cannot run on this host with these options. Run `palisade check config`"
        );
        match self.read_state(self.timeouts().status).await {
            ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. } => StartError::Failed(reason),
            ObservedState::Stopped
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. } => {
                self.remove_started_marker();
                StartError::NotBegun(reason)
            }
        }
    }

    /// Whether the agent has neither seen the part run nor cleaned up after it, since its last start or since
    /// the host booted.
    async fn was_never_seen_running(&self) -> bool {
        self.containment.is_start_unconfirmed()
            || (!self.containment.is_contained() && !self.was_started_this_boot().await)
    }

    /// Whether the agent may have started the part since the host booted.
    async fn was_started_this_boot(&self) -> bool {
        match &self.shared.process_tracking {
            ProcessTracking::SystemdUnits => !self.is_unit_inactive().await,
            ProcessTracking::Cgroups(_) | ProcessTracking::Sessions => self.output_file().exists(),
        }
    }

    async fn is_start_program_missing(&self) -> bool {
        self.shared.is_file_missing(program_name(&self.start_argv).into()).await
    }
}

/// Returns an error unless the program has exited with status 0.
fn require_success(argv: &[String], exit: &ProgramExit) -> Result<(), String> {
    if exit.status.success() {
        return Ok(());
    }
    // SAFE-6: arguments and output may contain secrets, so the message names only the program. The output is
    // in the debug log.
    Err(format!("{}: {}", program_name(argv), exit.describe()))
}

fn program_name(argv: &[String]) -> &str {
    argv.first().map_or("", String::as_str)
}
