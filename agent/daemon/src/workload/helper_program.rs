//! Runs the status and stop programs of a workload, one at a time. Where systemd runs, each program is a transient unit outside the agent's
//! sandbox. Otherwise it is a child process.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::process::Child;
use tokio::sync::Mutex;

use super::Caller;
use super::driver::{Host, ProcessPlace, SWEEP};
use super::process::{Output, Program, RunError, Sink, Variable, run};
use crate::bus::Transient;

/// systemd's exit status for a program that could not be run (`man systemd.exec`, "Process Exit Codes").
pub(super) const NOT_RUN: i32 = 203;

/// A program has not ended with an exit status of its own.
pub(super) enum NoResult {
    /// The program is not on this host, or cannot be run.
    Missing(String),
    /// The program did not end by itself.
    Failed(String),
}

/// Runs one program at a time.
pub(super) struct HelperProgram {
    host: Arc<Host>,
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
    pub(super) fn new(host: Arc<Host>, unit: String, description: String, client: bool) -> Self {
        // With the agent's name for the unit, a command and the agent would end each other's programs.
        let unit = match host.options.caller {
            Caller::Agent => unit,
            Caller::Command => format!("command-{}-{unit}", std::process::id()),
        };
        Self { host, unit, description, client, hanging: Mutex::new(None) }
    }

    /// Returns the program's exit status and the beginning of its output.
    pub(super) async fn run(
        &self,
        argv: &[String],
        environment: &[Variable],
        timeout: Duration,
    ) -> Result<(i32, String), NoResult> {
        match self.host.place {
            ProcessPlace::Units => self.as_unit(argv, environment, timeout).await,
            ProcessPlace::Cgroups(_) | ProcessPlace::Sessions => {
                self.as_child(argv, environment, timeout).await
            }
        }
    }

    /// Kills a program whose run was interrupted, with the processes that it has started. Without systemd, the interruption itself does that.
    pub(super) async fn abort(&self) {
        if !matches!(self.host.place, ProcessPlace::Units) {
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
        if let Err(why) = self.host.on_bus(SWEEP, work).await {
            tracing::warn!(why, unit = self.unit, "cannot kill an interrupted program");
        }
    }

    fn second_unit(&self) -> String {
        format!("second-{}", self.unit)
    }

    async fn as_unit(
        &self,
        argv: &[String],
        environment: &[Variable],
        timeout: Duration,
    ) -> Result<(i32, String), NoResult> {
        let program = argv.first().cloned().unwrap_or_default();
        let (mut sink, output) = Sink::pipe().map_err(|error| NoResult::Failed(error.to_string()))?;
        let environment: Vec<String> =
            environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let second = self.second_unit();
        let unit = Transient {
            name: &self.unit,
            description: &self.description,
            start: argv,
            stop: None,
            environment: &environment,
            output: self.client.then_some(output.as_fd()),
            leaves: self.client,
            start_timeout: timeout,
            stop_timeout: SWEEP,
            quiet: true,
        };
        let work = async {
            let systemd = self.host.systemd().await?;
            let mut name = self.unit.as_str();
            match systemd.run(&unit).await {
                // The processes that an earlier client has left behind keep the name.
                Err(error) if self.client && error.is_unit_exists() => {
                    name = &second;
                    systemd.run(&Transient { name, ..unit }).await?;
                }
                ran => drop(ran?),
            }
            let status = systemd.exit_status(name).await?;
            // The unit is removed, so that the name is free for the next program.
            systemd.stop(name).await?;
            systemd.reset_failed(name).await?;
            Ok(status)
        };
        match sink.until(self.host.on_bus(timeout + SWEEP, work)).await {
            Ok(Some(NOT_RUN)) => Err(NoResult::Missing(program)),
            Ok(Some(status)) => Ok((status, sink.text())),
            Ok(None) => Err(NoResult::Failed(format!(
                "{program}: did not exit within {} ms, or was killed",
                timeout.as_millis()
            ))),
            Err(why) => Err(NoResult::Failed(why)),
        }
    }

    async fn as_child(
        &self,
        argv: &[String],
        environment: &[Variable],
        timeout: Duration,
    ) -> Result<(i32, String), NoResult> {
        let mut hanging = self.hanging.lock().await;
        if let Some(child) = hanging.as_mut() {
            match child.try_wait() {
                Ok(None) => {
                    let program = argv.first().map_or("", String::as_str);
                    let pid = child.id().unwrap_or_default();
                    return Err(NoResult::Failed(format!(
                        "{program}: the previous run (process {pid}) hangs and cannot be killed"
                    )));
                }
                Ok(Some(_)) | Err(_) => *hanging = None,
            }
        }
        match run(Program { argv, environment, cgroup: None, output: Output::Kept, timeout }).await {
            Ok(ended) => match ended.status.code() {
                Some(status) => Ok((status, ended.output)),
                None => Err(NoResult::Failed(format!(
                    "{}: {}",
                    argv.first().map_or("", String::as_str),
                    ended.how()
                ))),
            },
            Err(RunError::Spawn { program, .. }) => Err(NoResult::Missing(program)),
            Err(error) => {
                let why = error.to_string();
                if let RunError::TimedOut { hanging: Some(child), .. } = error {
                    *hanging = Some(child);
                }
                Err(NoResult::Failed(why))
            }
        }
    }
}
