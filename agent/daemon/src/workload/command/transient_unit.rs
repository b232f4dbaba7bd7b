//! Runs a `command` part as a transient systemd unit. The part's start program becomes the unit's
//! `ExecStart=`, and its stop program becomes `ExecStop=`.

use super::{CommandDriver, TIMEOUT_DURING_KILL, program_name};
use crate::bus::{ActiveState, SystemdJobResult, TransientUnit};
use crate::workload::driver::{EXIT_TIMEOUT, StartError, check_job_result};
use crate::workload::helper_program::EXIT_EXEC_FAILED;
use crate::workload::process::EnvVar;

impl CommandDriver {
    pub(in crate::workload) fn unit(&self) -> String {
        format!("palisade-workload-{}.service", self.tag)
    }

    pub(super) async fn start_unit(&self) -> Result<(), StartError> {
        let name = self.unit();
        let description = format!("Palisade workload {}", self.name);
        let timeouts = self.timeouts();
        let to_assignment = |(name, value): EnvVar| format!("{name}={value}");
        let environment: Vec<String> =
            self.environment_for(timeouts.start).into_iter().map(to_assignment).collect();
        // A unit has one environment for both programs, so the stop program gets its own timeout through
        // `env`.
        let mut stop_command = Vec::new();
        if let Some(variable) = self.timeout_variable_for(timeouts.stop) {
            stop_command.extend(["/usr/bin/env".to_owned(), to_assignment(variable)]);
        }
        stop_command.extend_from_slice(&self.stop_argv);
        let unit = TransientUnit {
            name: &name,
            description: &description,
            start_command: &self.start_argv,
            stop_command: Some(&stop_command),
            environment: &environment,
            output: None,
            keeps_leftover_processes: false,
            start_timeout: timeouts.start,
            stop_timeout: timeouts.stop,
            is_quiet: false,
        };
        let work = async {
            let systemd = self.shared.systemd().await?;
            let job = systemd.run_oneshot(&unit).await?;
            let code = if job == SystemdJobResult::Done { None } else { systemd.exit_status(&name).await? };
            Ok((job, code))
        };
        let (job, code) = self.shared.run_on_bus(timeouts.start + timeouts.stop, work).await?;
        let program = program_name(&self.start_argv);
        match (&job, code) {
            (SystemdJobResult::Done, _) => Ok(()),
            (_, Some(EXIT_EXEC_FAILED)) => {
                let reason = format!("cannot run {program}. Check that the file exists and is executable");
                if self.is_start_program_missing().await {
                    self.reset_failed_unit().await?;
                    self.remove_started_marker();
                    return Err(StartError::NotBegun(reason));
                }
                // The program exists, so it may have run and returned this status itself. It may have left
                // processes behind.
                Err(StartError::Failed(reason))
            }
            (_, Some(code)) if self.conventions.cannot_run_codes.contains(&code) => {
                self.reset_failed_unit().await?;
                Err(self.cannot_run_error(code).await)
            }
            (_, Some(code @ 1..)) => {
                Err(StartError::Failed(format!("{program}: exit status {code}. See `journalctl -u {name}`")))
            }
            (job, _) => Ok(check_job_result("start", &name, job)?),
        }
    }

    /// Removes the unit of a failed start, as if the part had never been started.
    async fn reset_failed_unit(&self) -> Result<(), String> {
        let work = async { self.shared.systemd().await?.reset_failed(&self.unit()).await };
        self.shared.run_on_bus(EXIT_TIMEOUT, work).await
    }

    pub(super) async fn stop_unit(&self) -> Result<(), String> {
        let name = self.unit();
        let work = async {
            let systemd = self.shared.systemd().await?;
            match systemd.stop(&name).await {
                // A unit that does not exist is already stopped. The caller confirms that by reading the
                // state.
                Err(error) if error.is_no_such_unit_error() => Ok(SystemdJobResult::Done),
                other => other,
            }
        };
        let job = self.shared.run_on_bus(self.timeouts().stop + EXIT_TIMEOUT, work).await?;
        check_job_result("stop", &name, &job)
    }

    /// Cancels a start job that is still running, because it could spawn more processes after a kill.
    pub(super) async fn cancel_start(&self) {
        let name = self.unit();
        let work = async {
            let systemd = self.shared.systemd().await?;
            let (state, _) = systemd.state(&name).await?;
            if state == ActiveState::Activating { systemd.stop(&name).await.map(drop) } else { Ok(()) }
        };
        if let Err(reason) = self.shared.run_on_bus(TIMEOUT_DURING_KILL, work).await {
            tracing::warn!(why = reason, "cannot cancel the start of a workload that is being killed");
        }
    }

    /// Whether systemd confirms that the unit is inactive. Returns false if systemd does not answer.
    pub(super) async fn is_unit_inactive(&self) -> bool {
        let name = self.unit();
        let work = async { self.shared.systemd().await?.state(&name).await };
        self.shared
            .run_on_bus(EXIT_TIMEOUT, work)
            .await
            .is_ok_and(|(state, _)| state == ActiveState::Inactive)
    }
}
