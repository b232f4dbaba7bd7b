//! Runs short-lived programs for a workload, such as its status and stop programs, one at a time.
//!
//! On a host with systemd, each program runs as a transient unit, so that the agent's sandbox does not
//! restrict it. Otherwise it runs as a child process.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::process::Child;
use tokio::sync::Mutex;

use super::DriverOwner;
use super::driver::{EXIT_TIMEOUT, ProcessTracking, SharedDriverState};
use super::process::{EnvVar, OutputSink, OutputTarget, ProgramSpec, RunError, run};
use crate::bus::TransientUnit;

/// systemd's exit status for a program that could not be run (`man systemd.exec`, "Process Exit Codes").
pub(super) const EXIT_EXEC_FAILED: i32 = 203;

/// The reason why a program did not return an exit status.
pub(super) enum HelperError {
    /// The program is not on this host, or cannot be run.
    Missing(String),
    /// The program timed out or was killed, or its result could not be read.
    Failed(String),
}

/// Determines what happens to a program's output and child processes when it runs as a unit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HelperKind {
    /// The output goes to the system journal, and child processes are killed when the program exits.
    Script,
    /// A client of a service, such as `virsh`. The agent captures the output, and leaves child processes
    /// running.
    ServiceClient,
}

/// A runner for helper programs, which runs one at a time.
pub(super) struct HelperProgram {
    shared: Arc<SharedDriverState>,
    /// The name of the unit, with its suffix. Starting a program stops any previous one in this unit.
    unit: String,
    description: String,
    kind: HelperKind,
    /// A program that has survived SIGKILL. No other program is started while it exists.
    unkillable_child: Mutex<Option<Child>>,
}

impl HelperProgram {
    pub(super) fn new(
        shared: Arc<SharedDriverState>,
        unit: String,
        description: String,
        kind: HelperKind,
    ) -> Self {
        // A CLI command needs its own unit name, or it and the agent would kill each other's programs.
        let unit = match shared.options.owner {
            DriverOwner::Agent => unit,
            DriverOwner::CliCommand => format!("command-{}-{unit}", std::process::id()),
        };
        Self { shared, unit, description, kind, unkillable_child: Mutex::new(None) }
    }

    /// Returns the program's exit status and the beginning of its output.
    pub(super) async fn run(
        &self,
        argv: &[String],
        environment: &[EnvVar],
        timeout: Duration,
    ) -> Result<(i32, String), HelperError> {
        match self.shared.process_tracking {
            ProcessTracking::SystemdUnits => self.run_as_unit(argv, environment, timeout).await,
            ProcessTracking::Cgroups(_) | ProcessTracking::Sessions => {
                self.run_as_child(argv, environment, timeout).await
            }
        }
    }

    /// Kills a program whose run was interrupted, together with its child processes. Without systemd,
    /// dropping the future of the run already does that.
    pub(super) async fn abort(&self) {
        if !matches!(self.shared.process_tracking, ProcessTracking::SystemdUnits) {
            return;
        }
        let work = async {
            let systemd = self.shared.systemd().await?;
            for unit in [self.unit.clone(), self.fallback_unit()] {
                // The unit does not exist if its program has ended.
                drop(systemd.kill(&unit).await);
            }
            Ok(())
        };
        if let Err(reason) = self.shared.run_on_bus(EXIT_TIMEOUT, work).await {
            tracing::warn!(why = reason, unit = self.unit, "cannot kill an interrupted program");
        }
    }

    fn fallback_unit(&self) -> String {
        format!("second-{}", self.unit)
    }

    async fn run_as_unit(
        &self,
        argv: &[String],
        environment: &[EnvVar],
        timeout: Duration,
    ) -> Result<(i32, String), HelperError> {
        let program = argv.first().cloned().unwrap_or_default();
        let (mut sink, output) =
            OutputSink::pipe().map_err(|error| HelperError::Failed(error.to_string()))?;
        let environment: Vec<String> =
            environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let fallback = self.fallback_unit();
        let is_client = self.kind == HelperKind::ServiceClient;
        let unit = TransientUnit {
            name: &self.unit,
            description: &self.description,
            start_command: argv,
            stop_command: None,
            environment: &environment,
            output: if is_client { Some(output.as_fd()) } else { None },
            keeps_leftover_processes: is_client,
            start_timeout: timeout,
            stop_timeout: EXIT_TIMEOUT,
            is_quiet: true,
        };
        let work = async {
            let systemd = self.shared.systemd().await?;
            let mut name = self.unit.as_str();
            match systemd.run_oneshot(&unit).await {
                // Processes left behind by an earlier client keep its unit alive, so the usual unit name is
                // taken and the fallback name is used.
                Err(error) if is_client && error.is_unit_exists_error() => {
                    name = &fallback;
                    systemd.run_oneshot(&TransientUnit { name, ..unit }).await?;
                }
                result => drop(result?),
            }
            let status = systemd.exit_status(name).await?;
            // The unit is removed, so that the name is free for the next program.
            systemd.stop(name).await?;
            systemd.reset_failed(name).await?;
            Ok(status)
        };
        match sink.read_until(self.shared.run_on_bus(timeout + EXIT_TIMEOUT, work)).await {
            Ok(Some(EXIT_EXEC_FAILED)) => Err(HelperError::Missing(program)),
            Ok(Some(status)) => Ok((status, sink.text())),
            Ok(None) => Err(HelperError::Failed(format!(
                "{program}: did not exit within {} ms, or was killed",
                timeout.as_millis()
            ))),
            Err(reason) => Err(HelperError::Failed(reason)),
        }
    }

    async fn run_as_child(
        &self,
        argv: &[String],
        environment: &[EnvVar],
        timeout: Duration,
    ) -> Result<(i32, String), HelperError> {
        let mut unkillable_child = self.unkillable_child.lock().await;
        let program = argv.first().map_or("", String::as_str);
        if let Some(child) = unkillable_child.as_mut() {
            match child.try_wait() {
                Ok(None) => {
                    let pid = child.id().unwrap_or_default();
                    return Err(HelperError::Failed(format!(
                        "{program}: the previous run (process {pid}) is hung and cannot be killed"
                    )));
                }
                Ok(Some(_)) | Err(_) => *unkillable_child = None,
            }
        }
        let spec =
            ProgramSpec { argv, environment, cgroup: None, output: OutputTarget::CaptureBeginning, timeout };
        match run(spec).await {
            Ok(exit) => match exit.status.code() {
                Some(status) => Ok((status, exit.output)),
                None => Err(HelperError::Failed(format!("{}: {}", program, exit.describe()))),
            },
            Err(RunError::Spawn { program, .. }) => Err(HelperError::Missing(program)),
            Err(error) => {
                let reason = error.to_string();
                if let RunError::TimedOut { unkillable_child: Some(child), .. } = error {
                    *unkillable_child = Some(*child);
                }
                Err(HelperError::Failed(reason))
            }
        }
    }
}
