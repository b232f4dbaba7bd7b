//! Runs the status and stop programs of a workload, one at a time. Where systemd runs, each program is a transient unit outside the agent's
//! sandbox. Otherwise it is a child process.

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

/// A program has not ended with an exit status of its own.
pub(super) enum HelperError {
    /// The program is not on this host, or cannot be run.
    Missing(String),
    /// The program did not end by itself.
    Failed(String),
}

/// Runs one program at a time.
pub(super) struct HelperProgram {
    host: Arc<SharedDriverState>,
    /// The name of the unit, with its suffix. A new program ends the previous one.
    unit: String,
    description: String,
    /// Whether the program is a client of a service, such as `virsh`. The agent reads the output of a client, and does not end the
    /// processes that it leaves behind. The output of other programs goes to the system's journal, and their processes end with them.
    client: bool,
    /// A program that SIGKILL has not ended. While it exists, no other program is started.
    hanging: Mutex<Option<Child>>,
}

impl HelperProgram {
    /// `client`: whether the program asks a service that runs the workload.
    pub(super) fn new(host: Arc<SharedDriverState>, unit: String, description: String, client: bool) -> Self {
        // With the agent's name for the unit, a command and the agent would end each other's programs.
        let unit = match host.options.owner {
            DriverOwner::Agent => unit,
            DriverOwner::CliCommand => format!("command-{}-{unit}", std::process::id()),
        };
        Self { host, unit, description, client, hanging: Mutex::new(None) }
    }

    /// Returns the program's exit status and the beginning of its output.
    pub(super) async fn run(
        &self,
        argv: &[String],
        environment: &[EnvVar],
        timeout: Duration,
    ) -> Result<(i32, String), HelperError> {
        match self.host.process_tracking {
            ProcessTracking::SystemdUnits => self.as_unit(argv, environment, timeout).await,
            ProcessTracking::Cgroups(_) | ProcessTracking::Sessions => {
                self.as_child(argv, environment, timeout).await
            }
        }
    }

    /// Kills a program whose run was interrupted, with the processes that it has started. Without systemd, the interruption itself does that.
    pub(super) async fn abort(&self) {
        if !matches!(self.host.process_tracking, ProcessTracking::SystemdUnits) {
            return;
        }
        let work = async {
            let systemd = self.host.systemd().await?;
            for unit in [self.unit.clone(), self.second_unit()] {
                // The unit does not exist if its program has ended.
                drop(systemd.kill(&unit).await);
            }
            Ok(())
        };
        if let Err(why) = self.host.run_on_bus(EXIT_TIMEOUT, work).await {
            tracing::warn!(why, unit = self.unit, "cannot kill an interrupted program");
        }
    }

    fn second_unit(&self) -> String {
        format!("second-{}", self.unit)
    }

    async fn as_unit(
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
        let second = self.second_unit();
        let unit = TransientUnit {
            name: &self.unit,
            description: &self.description,
            start_command: argv,
            stop_command: None,
            environment: &environment,
            output: self.client.then_some(output.as_fd()),
            keeps_leftover_processes: self.client,
            start_timeout: timeout,
            stop_timeout: EXIT_TIMEOUT,
            is_quiet: true,
        };
        let work = async {
            let systemd = self.host.systemd().await?;
            let mut name = self.unit.as_str();
            match systemd.run_oneshot(&unit).await {
                // The processes that an earlier client has left behind keep the name.
                Err(error) if self.client && error.is_unit_exists_error() => {
                    name = &second;
                    systemd.run_oneshot(&TransientUnit { name, ..unit }).await?;
                }
                ran => drop(ran?),
            }
            let status = systemd.exit_status(name).await?;
            // The unit is removed, so that the name is free for the next program.
            systemd.stop(name).await?;
            systemd.reset_failed(name).await?;
            Ok(status)
        };
        match sink.read_until(self.host.run_on_bus(timeout + EXIT_TIMEOUT, work)).await {
            Ok(Some(EXIT_EXEC_FAILED)) => Err(HelperError::Missing(program)),
            Ok(Some(status)) => Ok((status, sink.text())),
            Ok(None) => Err(HelperError::Failed(format!(
                "{program}: did not exit within {} ms, or was killed",
                timeout.as_millis()
            ))),
            Err(why) => Err(HelperError::Failed(why)),
        }
    }

    async fn as_child(
        &self,
        argv: &[String],
        environment: &[EnvVar],
        timeout: Duration,
    ) -> Result<(i32, String), HelperError> {
        let mut hanging = self.hanging.lock().await;
        if let Some(child) = hanging.as_mut() {
            match child.try_wait() {
                Ok(None) => {
                    let program = argv.first().map_or("", String::as_str);
                    let pid = child.id().unwrap_or_default();
                    return Err(HelperError::Failed(format!(
                        "{program}: the previous run (process {pid}) hangs and cannot be killed"
                    )));
                }
                Ok(Some(_)) | Err(_) => *hanging = None,
            }
        }
        match run(ProgramSpec {
            argv,
            environment,
            cgroup: None,
            output: OutputTarget::CaptureBeginning,
            timeout,
        })
        .await
        {
            Ok(ended) => match ended.status.code() {
                Some(status) => Ok((status, ended.output)),
                None => Err(HelperError::Failed(format!(
                    "{}: {}",
                    argv.first().map_or("", String::as_str),
                    ended.describe()
                ))),
            },
            Err(RunError::Spawn { program, .. }) => Err(HelperError::Missing(program)),
            Err(error) => {
                let why = error.to_string();
                if let RunError::TimedOut { unkillable_child: Some(child), .. } = error {
                    *hanging = Some(child);
                }
                Err(HelperError::Failed(why))
            }
        }
    }
}
