//! Implements each kind of plan step: where it runs, how it is executed and undone, and how to tell that it
//! is done.
//!
//! Steps change the cluster with the same commands as an operator, so no step can bypass a safety check.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::notices::NotifyEvent;
use palisade_client::order_effect::OrderEffect;
use palisade_client::plans::PlanRun;
use palisade_client::status::DesiredState;
use palisade_client::{AGENT_SOCKET, Status};
use palisade_config::{Cluster, PlanStep, ProgramStep, UpdateStep};

use super::power_off::MAINS_STOP_TIMEOUT;
use super::{note_name, rules, update};
use crate::job::JobError;
use crate::run::JobRun;
use crate::{agent, notes, notify, program, truncate_line};

/// Effectively no limit: Palisade's own commands end by themselves, and a first backup may take days.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(31 * 24 * 3600);
/// How long a workload may take to pass its health check, or the hosts to shut down.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest `--reason` that a command accepts.
const MAX_REASON_BYTES: usize = 500;

/// Executes the steps of one run.
#[derive(Clone, Copy)]
pub(super) struct StepExecutor<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) plan_run: &'a PlanRun,
    pub(super) job_run: &'a JobRun<'a>,
}

impl StepExecutor<'_> {
    /// Returns the step that undoes `step`, if there is one.
    pub(super) fn inverse(step: &PlanStep) -> Option<PlanStep> {
        match step {
            PlanStep::Stop(name) => Some(PlanStep::Start(name.clone())),
            PlanStep::Start(name) | PlanStep::WaitUnlessStopped(name) => Some(PlanStep::Stop(name.clone())),
            PlanStep::Drain(name) | PlanStep::UpdateHost(name, UpdateStep::Drain) => {
                Some(PlanStep::Undrain(name.clone()))
            }
            PlanStep::Undrain(name) => Some(PlanStep::Drain(name.clone())),
            PlanStep::UpgradePostgres(name, step) => {
                Some(PlanStep::UpgradePostgres(name.clone(), step.inverse()?))
            }
            PlanStep::RunProgram(program) => {
                let mut inverse = program.clone();
                inverse.run = inverse.undo.take()?;
                inverse.done_check = None;
                Some(PlanStep::RunProgram(inverse))
            }
            PlanStep::Move(..)
            | PlanStep::Backup(_)
            | PlanStep::RestoreTest(_)
            | PlanStep::Restore(_)
            | PlanStep::AskRestoreTime(_)
            | PlanStep::RestoreChosen(_)
            | PlanStep::AskOperator(_)
            | PlanStep::Notify(_)
            | PlanStep::PowerOff
            | PlanStep::RotateKeys
            | PlanStep::ProtectGuests
            | PlanStep::UpdateHost(..)
            | PlanStep::ReplaceHost(_) => None,
        }
    }

    /// Whether it is harmless to run the step twice, even if there is no way to check that it is done. A
    /// `Notify` step qualifies because duplicate notifications are dropped.
    pub(super) fn may_be_repeated(step: &PlanStep) -> bool {
        matches!(
            step,
            PlanStep::Backup(_)
                | PlanStep::RestoreTest(_)
                | PlanStep::Notify(_)
                | PlanStep::UpgradePostgres(..)
                | PlanStep::UpdateHost(..)
                | PlanStep::ProtectGuests
        )
    }

    /// Records in the run what a later step, or a host that takes over, needs to know.
    pub(super) fn record_before_step(step: &PlanStep, plan: &mut PlanRun, status: &Status) {
        let running = status
            .workloads
            .iter()
            .filter_map(|workload| Some((workload.name.clone(), workload.running_host()?.to_owned())));
        plan.last_host_by_workload.extend(running);
        if *step == PlanStep::PowerOff {
            plan.shutdown_incarnations = status
                .view
                .iter()
                .filter_map(|host| Some((host.clone(), status.host_named(host)?.incarnation.clone()?)))
                .collect();
        }
    }

    /// Returns the host on which the step has to run, or `None` if any host will do.
    pub(super) fn required_host(&self, step: &PlanStep, status: &Status) -> Option<String> {
        let workload_host = |name: &str| {
            let state = status.workload_named(name)?;
            let last_primary =
                state.replication.as_ref().and_then(|replication| replication.last_primary.as_deref());
            let last_host = self
                .plan_run
                .last_host_by_workload
                .get(name)
                .map(String::as_str)
                .filter(|host| status.view.iter().any(|member| member == host));
            // If the last host is gone, the workload starts on the first member in its `hosts`.
            let first_candidate = || state.takeover_candidates.as_ref()?.first().map(String::as_str);
            state.running_host().or(last_primary).or(last_host).or_else(first_candidate).map(str::to_owned)
        };

        if let PlanStep::RunProgram(ProgramStep { host, on_host_of_workload, .. }) = step {
            return host.clone().or_else(|| workload_host(on_host_of_workload.as_ref()?));
        }
        if let PlanStep::ReplaceHost(name) = step {
            // A host cannot replace itself.
            return if *name == status.host {
                status.view.iter().find(|other| *other != name).cloned()
            } else {
                None
            };
        }
        if let PlanStep::UpdateHost(name, step) = step {
            let must_run_there = update::runs_on_updated_host(name, *step, self.plan_run, status);
            return if must_run_there { Some(name.clone()) } else { None };
        }
        if let PlanStep::UpgradePostgres(name, _) = step {
            return workload_host(name);
        }
        workload_host(self.backup_workload(step)?)
    }

    /// For a step that makes, tests or restores a backup, returns the name of the backup's workload.
    fn backup_workload(&self, step: &PlanStep) -> Option<&str> {
        let (PlanStep::Backup(name)
        | PlanStep::RestoreTest(name)
        | PlanStep::Restore(name)
        | PlanStep::RestoreChosen(name)) = step
        else {
            return None;
        };
        let backup = self.cluster.backups.iter().find(|backup| backup.name == *name)?;
        Some(&self.cluster.workload(backup.workload?)?.name)
    }

    /// Checks whether the step's effect is present. Returns `None` if there is no way to check.
    pub(super) fn is_done(&self, step: &PlanStep) -> Result<Option<bool>, JobError> {
        if let PlanStep::RunProgram(program) = step {
            let Some(done_check) = &program.done_check else { return Ok(None) };
            let result = self.run_program(done_check, Duration::from_millis(program.timeout.0))?;
            return Ok(Some(result.is_ok()));
        }

        // While the agent restarts, the step counts as not done. Repeating its order is harmless.
        let has_effect = |mut effect: OrderEffect<'_>| {
            effect.read_status(Path::new(AGENT_SOCKET)).is_ok_and(|status| {
                effect.overall_progress(&status, |host| agent::status_at(host).ok()).is_done()
            })
        };
        Ok(Some(match step {
            PlanStep::Stop(name) => has_effect(OrderEffect::Stopped(name)),
            // There is nothing to wait for if the workload was not meant to run when the plan began.
            PlanStep::WaitUnlessStopped(name)
                if !self.plan_run.last_host_by_workload.contains_key(name) && !self.plan_run.is_undoing =>
            {
                true
            }
            PlanStep::WaitUnlessStopped(name)
                if rules::starts_with_power_off(self.plan_run) && is_meant_to_be_stopped(name) =>
            {
                true
            }
            PlanStep::Start(name) | PlanStep::WaitUnlessStopped(name) => has_effect(OrderEffect::Runs(name)),
            // Only the placement is checked: the command itself waits for the health check, and rejects a
            // move to the workload's current host.
            PlanStep::Move(workload, host) => agent::status()
                .is_ok_and(|status| OrderEffect::RunsOn { workload, host }.progress(&status).is_done()),
            PlanStep::Drain(name) | PlanStep::UpdateHost(name, UpdateStep::Drain) => {
                has_effect(OrderEffect::Drained(name))
            }
            PlanStep::Undrain(name) | PlanStep::UpdateHost(name, UpdateStep::Undrain) => {
                has_effect(OrderEffect::Undrained(name))
            }
            // Another host takes over at this step only once the rebooting host has left.
            PlanStep::UpdateHost(name, UpdateStep::Reboot) => {
                *name != self.plan_run.host || !update::needs_reboot()
            }
            PlanStep::ReplaceHost(name) | PlanStep::UpdateHost(name, UpdateStep::AwaitRejoin) => {
                has_effect(OrderEffect::Member(name))
            }
            PlanStep::PowerOff => {
                let status = agent::status().unwrap_or_default();
                let has_ended = |(name, incarnation): (&String, &String)| {
                    notes::is_host_outside_cluster(name, &status)
                        || status
                            .host_named(name)
                            .is_some_and(|host| host.incarnation.as_ref() != Some(incarnation))
                };
                status.quorate
                    && !self.plan_run.shutdown_incarnations.is_empty()
                    && self.plan_run.shutdown_incarnations.iter().all(has_ended)
            }
            PlanStep::Backup(_)
            | PlanStep::RestoreTest(_)
            | PlanStep::Restore(_)
            | PlanStep::AskRestoreTime(_)
            | PlanStep::RestoreChosen(_)
            | PlanStep::RunProgram(_)
            | PlanStep::AskOperator(_)
            | PlanStep::Notify(_)
            | PlanStep::UpgradePostgres(..)
            | PlanStep::UpdateHost(..)
            | PlanStep::RotateKeys
            | PlanStep::ProtectGuests => return Ok(None),
        }))
    }

    /// Executes the step, and returns the last line of its output if that is worth keeping.
    pub(super) fn execute(&self, step: &PlanStep) -> Result<Option<String>, JobError> {
        let PlanRun { plan, number, step_index, ordered_by, reason, restore_point, .. } = self.plan_run;
        if let PlanStep::Notify(text) = step {
            notify::post_message(
                self.cluster,
                NotifyEvent::Plan,
                &format!("plan {plan} {number} {step_index}"),
                &format!("plan {plan}: {text}"),
            )?;
        }

        let reason = truncate_line(
            &format!("step {} of plan {plan}, begun by {ordered_by}: {reason}", step_index + 1),
            MAX_REASON_BYTES,
        );
        if let PlanStep::UpdateHost(host, step) = step
            && let Some(result) =
                (update::HostUpdate { executor: *self, host, reason: &reason }).execute(*step)
        {
            return result;
        }

        let argv = if let PlanStep::RestoreChosen(name) = step {
            let point = restore_point.as_ref().ok_or_else(|| "no operator has chosen a time".to_owned())?;
            let restore_command = PlanStep::Restore(name.clone()).command(&reason);
            restore_command.map(|argv| argv.into_iter().chain(point.command_option()).collect())
        } else {
            step.command(&reason)
        };
        // A power-down needs no commands: each host's job `power-off` shuts it down, and the cluster starts
        // the workloads afterwards.
        let is_power_down = *step == PlanStep::PowerOff || rules::starts_with_power_off(self.plan_run);
        let mut argv = match argv {
            Some(argv) if !is_power_down => argv,
            Some(_) | None => return self.wait_until_done(step).map(|()| None),
        };

        if let PlanStep::RunProgram(program) = step {
            let last_line = self.run_program(&argv, Duration::from_millis(program.timeout.0))??;
            return match self.is_done(step)? {
                Some(false) => Err("its program succeeded, but its `done` check reports that it is not done"
                    .to_owned()
                    .into()),
                Some(true) | None => Ok(last_line),
            };
        }

        // If an earlier step has stopped the workload, starting it is left to a later step.
        if matches!(step, PlanStep::Restore(_) | PlanStep::RestoreChosen(_))
            && self.backup_workload(step).is_some_and(is_meant_to_be_stopped)
        {
            argv.push("--no-start".to_owned());
        }
        let cli_path = std::env::current_exe().map_err(|error| error.to_string())?.with_file_name("palisade");
        argv.splice(..1, [cli_path.to_string_lossy().into_owned()]);
        let last_line = self.run_program(&argv, COMMAND_TIMEOUT)??;
        self.wait_until_done(step)?;

        // The output of other commands is already in the journal, and the note of a plan with hundreds of
        // steps must stay small.
        let keeps_output =
            self.backup_workload(step).is_some() || matches!(step, PlanStep::UpgradePostgres(..));
        Ok(if keeps_output { last_line } else { None })
    }

    pub(super) fn wait_until_done(&self, step: &PlanStep) -> Result<(), JobError> {
        let stop_timeout =
            self.plan_run.ups_stop_timeout_ms.map_or(MAINS_STOP_TIMEOUT, Duration::from_millis);
        let limit = if *step == PlanStep::PowerOff { stop_timeout + SETTLE_TIMEOUT } else { SETTLE_TIMEOUT };
        let started_at = Instant::now();
        while self.is_done(step)? == Some(false) {
            if started_at.elapsed() > limit {
                return Err(format!(
                    "it had no effect within {} min. See `palisade status`",
                    limit.as_secs() / 60
                )
                .into());
            }
            // Other hosts update the run of a power-down when one of them stays on, or when the power fails
            // again. This copy of the run is then out of date.
            if rules::starts_with_power_off(self.plan_run)
                && let Ok(Some(stored_run)) = notes::read::<PlanRun>(&note_name(&self.plan_run.plan))
                && stored_run != *self.plan_run
            {
                return Err(JobError::NoLongerAssigned("another host has changed the run".to_owned()));
            }
            self.job_run.pause(Duration::from_millis(500))?;
        }
        Ok(())
    }

    /// Runs a program. The outer error means that it could not run to its end. The inner result is the last
    /// line of its output, or its error message if it exited with a failure.
    pub(super) fn run_program(
        &self,
        argv: &[String],
        limit: Duration,
    ) -> Result<Result<Option<String>, String>, JobError> {
        let (exit, mut lines) = self.job_run.run_within(
            limit,
            program::command_from_argv(argv).env("PALISADE_PLAN", &self.plan_run.plan),
            b"",
        )?;
        // A program that was killed by a signal has neither succeeded nor failed, so this is the outer error.
        if exit.status.code().is_none() {
            exit.check_success()?;
        }
        Ok(exit.check_success().map(|()| lines.pop()))
    }
}

/// Whether operators want a workload to stay stopped.
fn is_meant_to_be_stopped(name: &str) -> bool {
    agent::status().is_ok_and(|status| {
        status.workload_named(name).is_some_and(|state| state.desired == DesiredState::Stopped)
    })
}
