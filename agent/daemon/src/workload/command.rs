//! Parts that are three programs: one starts the part, one stops it, and one returns its status. Where systemd runs, the processes of the
//! part are in a transient unit, otherwise in a cgroup or session of their own. So they outlive the agent, and the agent can kill all of
//! them.

mod containment;

use std::fs::File;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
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
    SharedDriverState, StartError, check_job_result,
};
use super::helper_program::{EXIT_EXEC_FAILED, HelperError, HelperProgram};
use super::process::{EnvVar, OutputTarget, ProgramExit, ProgramSpec, RunError, run};
use super::{Autostart, ObservedState};
use crate::bus::{ActiveState, SystemdJobResult, TransientUnit};
use crate::identity;
use containment::ProcessContainment;

/// The exit statuses and environment variables of a kind of program. After any other exit status the state is unknown.
pub(super) struct ProgramConventions {
    pub(super) running_codes: &'static [i32],
    pub(super) stopped_code: i32,
    /// The part does not work, and its stop program has to run before the part may start on any host.
    pub(super) failed_code: Option<i32>,
    /// The part cannot run on this host, for example because a program that it needs is not installed.
    pub(super) cannot_run_codes: &'static [i32],
    /// The variable that tells the status program that the part was started on this host. Without the variable, the program may report a
    /// part as stopped that it cannot find.
    pub(super) started_variable: Option<(&'static str, &'static str)>,
    /// The variable with the time-out of the program, in ms.
    pub(super) timeout_variable: Option<&'static str>,
}

impl ProgramConventions {
    /// Whether this is how an init script says that its service is dead, and has left its pid file or lock file behind.
    fn reports_dead(&self, status: i32) -> bool {
        self.failed_code.is_none() && matches!(status, 1 | 2)
    }
}

/// The exit statuses of the Linux Standard Base.
pub(super) const LSB: &ProgramConventions = &ProgramConventions {
    running_codes: &[0],
    stopped_code: 3,
    failed_code: None,
    cannot_run_codes: &[],
    started_variable: None,
    timeout_variable: None,
};
/// The variable by which a workload's processes are found where there is no cgroup.
const MARK: &str = "PALISADE_RUN";
/// The part of the kill budget for a status or stop program after the kill.
const LAST_WORD: Duration = Duration::from_millis(1500);
/// The shortest time-out that programs get. They count in whole seconds, and with less than this, `Filesystem` does not even try to
/// unmount.
const TOLD_LEAST: Duration = Duration::from_secs(2);
/// If a running workload has written more output than this, the agent drops the output at the next look.
const OUTPUT_MAX: u64 = 1024 * 1024;
/// How often the agent checks the size of the output during a start, when there are no looks.
const BOUND_EVERY: Duration = Duration::from_millis(100);
/// A part has failed if its status program has exceeded its time-out this often in a row. A single late answer may be due to a busy host.
const LATE_LOOKS: u32 = 2;

pub(super) struct CommandDriver {
    host: Arc<SharedDriverState>,
    /// Identifies the part in the names of units, cgroups and files.
    tag: String,
    name: String,
    argv: [Vec<String>; 3],
    limits: PartTimeouts,
    /// The time limits from the metadata of the programs, once they are known.
    pub(super) metadata_timeouts: OnceLock<PartTimeouts>,
    environment: Vec<EnvVar>,
    conventions: &'static ProgramConventions,
    looks: HelperProgram,
    /// How often in a row the status program has exceeded its time-out.
    late: AtomicU32,
    containment: ProcessContainment,
    /// A stop program that needs more time than a kill has. The next kill waits for it, instead of interrupting it again.
    slow_stop: Mutex<Option<JoinHandle<()>>>,
}

impl PartSettings for part::Command {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        let argv = [self.start.clone(), self.stop.clone(), self.status.clone()];
        let limits = of.timeouts();
        PartDriver::from(CommandDriver::new(
            of.host.clone(),
            of.part_tag,
            of.workload_name,
            argv,
            limits,
            LSB,
            Vec::new(),
        ))
    }
}

#[async_trait]
impl PartBackend for CommandDriver {
    async fn start(&self) -> Result<(), StartError> {
        let [start, stop, _] = &self.argv;
        if self.conventions.started_variable.is_some() {
            std::fs::write(self.mark(), "").map_err(|error| format!("{}: {error}", self.mark().display()))?;
        }
        self.containment.note_start();
        if let ProcessTracking::SystemdUnits = self.host.process_tracking {
            return self.start_unit(start, stop).await;
        }
        let cgroup = self
            .cgroup()
            .map(|cgroup| cgroup.open_procs_file())
            .transpose()
            .map_err(|error| error.to_string())?;
        let output = self.output_file();
        let output = OutputTarget::File(&output);
        let timeout = self.timeouts().start;
        let environment = &self.environment_for(timeout);
        let program = ProgramSpec { argv: start, environment, cgroup, output, timeout };
        let mut running = pin!(run(program));
        let ended = loop {
            match tokio::time::timeout(BOUND_EVERY, &mut running).await {
                Ok(ended) => break ended,
                Err(_) => self.limit_output_file_size(),
            }
        };
        match ended {
            Ok(ended) => match ended.status.code() {
                Some(code) if self.conventions.cannot_run_codes.contains(&code) => {
                    self.kill_leftovers().await?;
                    Err(self.unable(start, code).await)
                }
                _ => zero(start, &ended).map_err(StartError::Failed),
            },
            Err(error @ RunError::Spawn { .. }) => {
                // If the file stayed, the workload would count as started on this host.
                drop(PrivateFiles.remove(&self.output_file()));
                self.has_ended();
                Err(StartError::NotBegun(error.to_string()))
            }
            Err(error) => Err(StartError::Failed(error.to_string())),
        }
    }

    async fn stop(&self) -> Result<(), String> {
        self.cgroup().iter().for_each(Cgroup::continue_processes);
        if let ProcessTracking::SystemdUnits = self.host.process_tracking {
            self.stop_unit().await?;
            // systemd reports a stop as done even if the stop program has failed.
            if self.conventions.started_variable.is_some() && self.has_begun().await {
                let [_, stop, _] = &self.argv;
                let (program, unit) = (stop.first().map_or("", String::as_str), self.unit());
                return Err(format!("{program}: failed. `journalctl -u {unit}` may show why"));
            }
        } else {
            self.run_stop(self.timeouts().stop).await?;
            // Processes that a stopped workload leaves behind could still write.
            self.kill_leftovers().await?;
        }
        self.has_ended();
        Ok(())
    }

    async fn kill(&self) -> Result<(), String> {
        self.kill_leftovers().await?;
        if let ProcessTracking::SystemdUnits = self.host.process_tracking {
            self.cancel_start().await;
        }
        self.await_slow_stop(LAST_WORD).await?;
        let said = self.ask(LAST_WORD).await;
        let is_dead = said.as_ref().is_ok_and(|status| self.conventions.reports_dead(*status));
        if is_dead && self.containment.is_start_unconfirmed() {
            // The service may have died right after it wrote its pid file, or may run elsewhere with a broken status program.
            self.run_stop(LAST_WORD).await?;
            self.containment.note_cleaned_up();
            return Ok(());
        }
        match self.read(said) {
            ObservedState::Unknown { .. } | ObservedState::StatusProgramMissing { .. } => return Ok(()),
            ObservedState::Stopped => {}
            // The processes belong to another program, for example to a container service. So only the stop program can end them.
            ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. } => {
                let begun = Instant::now();
                let stopped = self.run_stop(LAST_WORD).await;
                if stopped.is_err() && begun.elapsed() >= LAST_WORD {
                    self.begin_slow_stop().await;
                }
                stopped?;
            }
        }
        self.has_ended();
        Ok(())
    }

    async fn status(&self) -> ObservedState {
        // The rest of a stop program must not hit the next start.
        if let Err(why) = self.await_slow_stop(Duration::ZERO).await {
            return ObservedState::Unknown { reason: why };
        }
        let (limit, begun) = (self.timeouts().status, Instant::now());
        let said = self.ask(limit).await;
        if said.as_ref().is_ok_and(|status| self.conventions.running_codes.contains(status))
            && !self.uses_container_client()
        {
            // Processes that cannot be read cannot be verified later either.
            self.containment.note_running(self.has_processes().unwrap_or(false));
        }
        let is_late = matches!(said, Err(HelperError::Failed(_))) && begun.elapsed() >= limit;
        let late = if is_late { self.late.fetch_add(1, Ordering::Relaxed) + 1 } else { 0 };
        self.late.store(late, Ordering::Relaxed);
        if late >= LATE_LOOKS && self.was_started() {
            return ObservedState::PartlyRunning {
                description: format!(
                    "its status program did not end within {} s, {late} times in a row",
                    limit.as_secs_f32()
                ),
            };
        }
        let was_never_here = match &said {
            Ok(status) if self.conventions.cannot_run_codes.contains(status) => !self.mark().exists(),
            Err(HelperError::Missing(_)) => !self.has_begun().await && self.start_is_missing().await,
            Ok(_) | Err(HelperError::Failed(_)) => false,
        };
        // A program that was never installed does not run.
        if was_never_here { ObservedState::Stopped } else { self.read(said) }
    }

    async fn may_be_killed_early(&self) -> bool {
        let has_processes = self.cgroup().is_some_and(|cgroup| cgroup.is_populated().unwrap_or(false));
        has_processes && !self.uses_container_client()
    }

    async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) {
        if let Some(cgroup) = self.cgroup() {
            // A part without processes may have no cgroup.
            drop(cgroup.watch_for_exit(ended).await);
        }
    }

    async fn autostart(&self) -> Autostart {
        let [start, ..] = &self.argv;
        let program = start.first().cloned().unwrap_or_default();
        if self.start_is_missing().await {
            return Autostart::NotInstalled { missing: program };
        }
        if self.host.cannot_execute(program.clone().into()).await {
            return Autostart::StartBlocked {
                reason: format!("{program} is not executable: run `chmod +x {program}`"),
            };
        }
        // No other program than the agent starts these programs.
        Autostart::Off
    }
}

impl CommandDriver {
    pub(super) fn new(
        host: Arc<SharedDriverState>,
        tag: String,
        name: &str,
        argv: [Vec<String>; 3],
        limits: PartTimeouts,
        conventions: &'static ProgramConventions,
        mut environment: Vec<EnvVar>,
    ) -> Self {
        // The mark contains the boot, the host and the workload. The agent finds the processes by this mark if there is no cgroup.
        let boot = identity::boot_id().map_or_else(|_| "unknown".to_owned(), |boot| boot.to_string());
        environment.push(("PALISADE_WORKLOAD".into(), name.to_owned()));
        let mark = (MARK.into(), format!("{boot}{}/{tag}", host.options.run_dir.display()));
        environment.push(mark);
        let looks = HelperProgram::new(
            host.clone(),
            format!("palisade-workload-{tag}-status.service"),
            format!("Status program of Palisade workload {name}"),
            false,
        );
        let own_limits = OnceLock::new();
        let [start, ..] = &argv;
        let containment =
            ProcessContainment::new(host.options.run_dir.join(format!("workload-{tag}.contained")), start);
        Self {
            host,
            tag,
            name: name.to_owned(),
            argv,
            limits,
            metadata_timeouts: own_limits,
            environment,
            conventions,
            looks,
            late: AtomicU32::new(0),
            containment,
            slow_stop: Mutex::new(None),
        }
    }

    pub(super) fn timeouts(&self) -> PartTimeouts {
        *self.metadata_timeouts.get().unwrap_or(&self.limits)
    }

    fn unit(&self) -> String {
        format!("palisade-workload-{}.service", self.tag)
    }

    fn cgroup(&self) -> Option<Cgroup> {
        match &self.host.process_tracking {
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
        self.host.options.run_dir.join(format!("workload-{}.out", self.tag))
    }

    /// SAFE-12: a workload may write output for as long as it runs. The output is on the same file system as the agent's state file, which
    /// must always have room. The workload appends, so it goes on at the new end of the file.
    pub(super) fn limit_output_file_size(&self) {
        let path = self.output_file();
        // Not there before the first start.
        let Ok(found) = std::fs::metadata(&path) else { return };
        if found.len() <= OUTPUT_MAX {
            return;
        }
        if let Err(error) = File::options().write(true).open(&path).and_then(|file| file.set_len(0)) {
            tracing::warn!(path = %path.display(), %error, "cannot truncate the output of a workload, so it may fill /run");
        }
    }

    /// The environment of a program with this time-out.
    fn environment_for(&self, timeout: Duration) -> Vec<EnvVar> {
        self.environment.iter().cloned().chain(self.time_out(timeout)).collect()
    }

    fn time_out(&self, timeout: Duration) -> Option<EnvVar> {
        let name = self.conventions.timeout_variable?;
        Some((name.into(), timeout.max(TOLD_LEAST).as_millis().to_string()))
    }

    async fn run_stop(&self, timeout: Duration) -> Result<(), String> {
        let [_, stop, _] = &self.argv;
        let environment = &self.environment_for(timeout);
        if let ProcessTracking::SystemdUnits = self.host.process_tracking {
            // A program in the agent's sandbox could not unmount the host's file systems.
            return match self.looks.run(stop, environment, timeout).await {
                Ok((0, _)) => Ok(()),
                Ok((status, _)) => {
                    Err(format!("{}: exit status {status}", stop.first().map_or("", String::as_str)))
                }
                Err(HelperError::Missing(why) | HelperError::Failed(why)) => Err(why),
            };
        }
        let program = ProgramSpec {
            argv: stop,
            environment,
            cgroup: None,
            output: OutputTarget::CaptureBeginning,
            timeout,
        };
        zero(stop, &run(program).await.map_err(|error| error.to_string())?)
    }

    /// Runs the stop program in the background, with its full time-out.
    async fn begin_slow_stop(&self) {
        let unit = format!("palisade-workload-{}-stop.service", self.tag);
        let description = format!("Stop program of Palisade workload {}", self.name);
        let program = HelperProgram::new(self.host.clone(), unit, description, false);
        let [_, stop, _] = self.argv.clone();
        let timeout = self.timeouts().stop;
        let environment = self.environment_for(timeout);
        // The status program says afterwards whether the part has stopped.
        let task = tokio::spawn(async move { drop(program.run(&stop, &environment, timeout).await) });
        *self.slow_stop.lock().await = Some(task);
    }

    async fn await_slow_stop(&self, limit: Duration) -> Result<(), String> {
        let mut slow_stop = self.slow_stop.lock().await;
        if let Some(task) = slow_stop.as_mut()
            && tokio::time::timeout(limit, task).await.is_err()
        {
            return Err(format!("the stop program of {} is still running", self.name));
        }
        *slow_stop = None;
        Ok(())
    }

    fn uses_container_client(&self) -> bool {
        self.argv.iter().any(|argv| super::unit::is_container_client(argv))
    }

    /// The variable by which the part's processes are found where there is no cgroup, with its value.
    fn process_mark(&self) -> String {
        let mark = self.environment.iter().find(|(name, _)| name == MARK);
        mark.map(|(name, value)| format!("{name}={value}")).unwrap_or_default()
    }

    /// Whether a process that the start program has left is still there.
    fn has_processes(&self) -> std::io::Result<bool> {
        match self.cgroup() {
            Some(cgroup) => cgroup.is_populated(),
            None => Ok(!processes_with_env_marker(&self.process_mark())?.is_empty()),
        }
    }

    /// SAFE-1: the status alone never proves a stop.
    fn read_dead(&self, status: i32) -> ObservedState {
        let doubt = match self.has_processes() {
            Ok(true) => "processes of the workload still exist".to_owned(),
            Ok(false) if self.containment.is_contained() => return ObservedState::Stopped,
            Ok(false) => "the agent cannot verify that the workload's processes are gone, because it has not seen them in the workload's cgroup. If the service is dead, remove its pid file".to_owned(),
            Err(error) => format!("the workload's processes cannot be read: {error}"),
        };
        ObservedState::Unknown {
            reason: format!(
                "the status program of {} ended with exit status {status}, and {doubt}",
                self.name
            ),
        }
    }

    /// Kills all processes that a start has left, and waits until they are gone.
    pub(super) async fn kill_leftovers(&self) -> Result<(), String> {
        let cgroup = self.cgroup();
        let emptied = match &cgroup {
            Some(cgroup) => cgroup.kill(EXIT_TIMEOUT).await,
            None => kill_by_env_marker(&self.process_mark(), EXIT_TIMEOUT).await,
        };
        match emptied {
            Ok(true) => {
                if let (ProcessTracking::Cgroups(_), Some(cgroup)) = (&self.host.process_tracking, cgroup) {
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

    /// This file exists from the start of the part to its end, also if the agent restarts meanwhile.
    fn mark(&self) -> PathBuf {
        self.host.options.run_dir.join(format!("workload-{}.started", self.tag))
    }

    /// Whether the part was started on this host. If so, its own stop program can end it, and gets its full time-out.
    fn was_started(&self) -> bool {
        self.conventions.started_variable.is_some() && self.mark().exists()
    }

    fn has_ended(&self) {
        if let Err(error) = PrivateFiles.remove(&self.mark()) {
            tracing::warn!(path = %self.mark().display(), %error, "cannot record that a workload has stopped");
        }
    }

    /// The start program has reported that the part cannot run on this host.
    async fn unable(&self, start: &[String], status: i32) -> StartError {
        let program = start.first().map_or("", String::as_str);
        let why = format!(
            "{program}: exit status {status}: it cannot run on this host with these options. `palisade check config` may show why"
        );
        match self.read_state(self.timeouts().status).await {
            ObservedState::Running
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. } => StartError::Failed(why),
            ObservedState::Stopped
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. } => {
                self.has_ended();
                StartError::NotBegun(why)
            }
        }
    }

    /// Whether the agent has started it in this boot.
    async fn has_begun(&self) -> bool {
        match &self.host.process_tracking {
            ProcessTracking::SystemdUnits => {
                let name = self.unit();
                let work = async { self.host.systemd().await?.state(&name).await };
                !self
                    .host
                    .run_on_bus(EXIT_TIMEOUT, work)
                    .await
                    .is_ok_and(|(state, _)| state == ActiveState::Inactive)
            }
            ProcessTracking::Cgroups(_) | ProcessTracking::Sessions => self.output_file().exists(),
        }
    }

    async fn start_is_missing(&self) -> bool {
        let [start, ..] = &self.argv;
        self.host.is_program_missing(start.first().cloned().unwrap_or_default().into()).await
    }

    /// One look, of at most `timeout`.
    pub(super) async fn read_state(&self, timeout: Duration) -> ObservedState {
        self.read(self.ask(timeout).await)
    }

    async fn ask(&self, timeout: Duration) -> Result<i32, HelperError> {
        let [_, _, status] = &self.argv;
        self.limit_output_file_size();
        let mut environment = self.environment_for(timeout);
        let started = self.conventions.started_variable.filter(|_| self.was_started());
        environment.extend(started.map(|(name, value)| (name.into(), value.to_owned())));
        self.looks.run(status, &environment, timeout).await.map(|(status, _)| status)
    }

    fn read(&self, said: Result<i32, HelperError>) -> ObservedState {
        match said {
            Ok(status) if self.conventions.running_codes.contains(&status) => ObservedState::Running,
            Ok(status) if status == self.conventions.stopped_code => ObservedState::Stopped,
            Ok(status) if Some(status) == self.conventions.failed_code => {
                let what = format!("its status program reports a failure (exit status {status})");
                if self.was_started() {
                    ObservedState::PartlyRunning { description: what }
                } else {
                    ObservedState::StoppedWithLeftovers { description: what }
                }
            }
            Ok(status) if self.conventions.reports_dead(status) => self.read_dead(status),
            Ok(other) => ObservedState::Unknown {
                reason: format!(
                    "the status program of {} ended with exit status {other}, which is neither 0 (running) nor {} (stopped)",
                    self.name, self.conventions.stopped_code
                ),
            },
            Err(HelperError::Missing(what)) => ObservedState::StatusProgramMissing { program: what },
            Err(HelperError::Failed(why)) => ObservedState::Unknown { reason: why },
        }
    }

    async fn start_unit(&self, start: &[String], stop: &[String]) -> Result<(), StartError> {
        let name = self.unit();
        let description = format!("Palisade workload {}", self.name);
        let limits = self.timeouts();
        let written = |(name, value): EnvVar| format!("{name}={value}");
        let environment: Vec<String> = self.environment_for(limits.start).into_iter().map(written).collect();
        // A unit has one environment for both of its programs, so `env` tells the stop its own time-out.
        let time_out = self.time_out(limits.stop).map(written);
        let env = time_out.into_iter().flat_map(|time_out| ["/usr/bin/env".to_owned(), time_out]);
        let stop: Vec<String> = env.chain(stop.iter().cloned()).collect();
        let unit = TransientUnit {
            name: &name,
            description: &description,
            start_command: start,
            stop_command: Some(&stop),
            environment: &environment,
            output: None,
            keeps_leftover_processes: false,
            start_timeout: limits.start,
            stop_timeout: limits.stop,
            is_quiet: false,
        };
        let work = async {
            let systemd = self.host.systemd().await?;
            let job = systemd.run_oneshot(&unit).await?;
            let code = if job == SystemdJobResult::Done { None } else { systemd.exit_status(&name).await? };
            Ok((job, code))
        };
        let (job, code) = self.host.run_on_bus(limits.start + limits.stop, work).await?;
        match (&job, code) {
            (SystemdJobResult::Done, _) => Ok(()),
            (_, Some(EXIT_EXEC_FAILED)) => {
                let program = start.first().map_or("", String::as_str);
                let why = format!("cannot run {program}. Check that the file exists and is executable");
                if self.start_is_missing().await {
                    self.forget_unit().await?;
                    self.has_ended();
                    return Err(StartError::NotBegun(why));
                }
                // The program itself may have ended with this status, so its processes are killed, and the state is read.
                Err(StartError::Failed(why))
            }
            (_, Some(code)) if self.conventions.cannot_run_codes.contains(&code) => {
                self.forget_unit().await?;
                Err(self.unable(start, code).await)
            }
            (_, Some(code @ 1..)) => {
                let program = start.first().map_or("", String::as_str);
                Err(StartError::Failed(format!(
                    "{program}: exit status {code}. `journalctl -u {name}` may show why"
                )))
            }
            (job, _) => Ok(check_job_result("start", &name, job)?),
        }
    }

    /// Removes the unit of a failed start, as if the part had never been started.
    async fn forget_unit(&self) -> Result<(), String> {
        let work = async { self.host.systemd().await?.reset_failed(&self.unit()).await };
        self.host.run_on_bus(EXIT_TIMEOUT, work).await
    }

    async fn stop_unit(&self) -> Result<(), String> {
        let name = self.unit();
        let work = async {
            let systemd = self.host.systemd().await?;
            match systemd.stop(&name).await {
                // A unit that does not exist is stopped. The next look confirms it.
                Err(error) if error.is_no_such_unit_error() => Ok(SystemdJobResult::Done),
                other => other,
            }
        };
        let job = self.host.run_on_bus(self.timeouts().stop + EXIT_TIMEOUT, work).await?;
        check_job_result("stop", &name, &job)
    }

    /// Otherwise the start job could start more processes after the kill.
    async fn cancel_start(&self) {
        let name = self.unit();
        let work = async {
            let systemd = self.host.systemd().await?;
            let (state, _) = systemd.state(&name).await?;
            if state == ActiveState::Activating { systemd.stop(&name).await.map(drop) } else { Ok(()) }
        };
        if let Err(why) = self.host.run_on_bus(LAST_WORD, work).await {
            tracing::warn!(why, "cannot cancel the start of a workload that is being killed");
        }
    }
}

/// Whether a program ended with exit status 0.
fn zero(argv: &[String], ended: &ProgramExit) -> Result<(), String> {
    if ended.status.success() {
        return Ok(());
    }
    // SAFE-6: arguments and output may contain secrets, so the message names only the program. The output is in the debug log.
    Err(format!("{}: {}", argv.first().map_or("", String::as_str), ended.describe()))
}
