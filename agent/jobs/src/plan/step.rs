//! What each kind of step does. Steps change the cluster by the same commands as an operator, so no step gets past a proof.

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

/// The commands of Palisade end by themselves. A first backup may take days.
const COMMAND: Duration = Duration::from_secs(31 * 24 * 3600);
/// How long a workload may take to answer its check, and the hosts to shut down.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest reason that a command takes.
const REASON_MAX: usize = 500;

/// The steps of one run.
#[derive(Clone, Copy)]
pub(super) struct StepExecutor<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) plan_run: &'a PlanRun,
    pub(super) job_run: &'a JobRun<'a>,
}

impl StepExecutor<'_> {
    /// The step that takes this one back.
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
                let mut back = program.clone();
                (back.run, back.done_check) = (back.undo.take()?, None);
                Some(PlanStep::RunProgram(back))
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

    /// Whether it does no harm to run it twice, although nothing tells whether it is done. A message is sent only once anyway.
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

    /// Notes in the run what a later step, or the host that goes on, has to know.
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

    /// The host that has to run it. `None`: any.
    pub(super) fn required_host(&self, step: &PlanStep, status: &Status) -> Option<String> {
        let of_workload = |name: &str| {
            let state = status.workload_named(name)?;
            let last_primary = state.replication.as_ref().and_then(|copies| copies.last_primary.as_deref());
            let last = self
                .plan_run
                .last_host_by_workload
                .get(name)
                .map(String::as_str)
                .filter(|host| status.view.iter().any(|member| member == host));
            // If that host is gone, the workload starts on the first member of its `hosts`.
            let first = || state.takeover_candidates.as_ref()?.first().map(String::as_str);
            state.running_host().or(last_primary).or(last).or_else(first).map(str::to_owned)
        };
        if let PlanStep::RunProgram(ProgramStep { host: on, on_host_of_workload: beside, .. }) = step {
            return on.clone().or_else(|| of_workload(beside.as_ref()?));
        }
        if let PlanStep::ReplaceHost(name) = step {
            return status.view.iter().find(|other| *other != name).filter(|_| *name == status.host).cloned();
        }
        if let PlanStep::UpdateHost(name, step) = step {
            return update::runs_on_updated_host(name, *step, self.plan_run, status).then(|| name.clone());
        }
        if let PlanStep::UpgradePostgres(name, _) = step {
            return of_workload(name);
        }
        of_workload(self.saved_workload(step)?)
    }

    /// The workload of the backup that the step is about.
    fn saved_workload(&self, step: &PlanStep) -> Option<&str> {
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

    /// `None`: nothing tells.
    pub(super) fn is_done(&self, step: &PlanStep) -> Result<Option<bool>, JobError> {
        if let PlanStep::RunProgram(program) = step {
            let ask = |done| Ok(self.run_program(done, Duration::from_millis(program.timeout.0))?.is_ok());
            return program.done_check.as_deref().map(ask).transpose();
        }
        // An agent that restarts tells nothing, and an order does no harm then.
        let has_effect = |mut effect: OrderEffect<'_>| {
            effect.read_status(Path::new(AGENT_SOCKET)).is_ok_and(|status| {
                effect.overall_progress(&status, |host| agent::status_at(host).ok()).is_done()
            })
        };
        Ok(Some(match step {
            PlanStep::Stop(name) => has_effect(OrderEffect::Stopped(name)),
            PlanStep::WaitUnlessStopped(name)
                if !self.plan_run.last_host_by_workload.contains_key(name) && !self.plan_run.is_undoing =>
            {
                true
            }
            PlanStep::WaitUnlessStopped(name)
                if rules::starts_with_power_off(self.plan_run) && is_stopped(name) =>
            {
                true
            }
            PlanStep::Start(name) | PlanStep::WaitUnlessStopped(name) => has_effect(OrderEffect::Runs(name)),
            // The command waits for the answer, and rejects a move to the workload's present host.
            PlanStep::Move(workload, host) => agent::status()
                .is_ok_and(|status| OrderEffect::RunsOn { workload, host }.progress(&status).is_done()),
            PlanStep::Drain(name) | PlanStep::UpdateHost(name, UpdateStep::Drain) => {
                has_effect(OrderEffect::Drained(name))
            }
            PlanStep::Undrain(name) | PlanStep::UpdateHost(name, UpdateStep::Undrain) => {
                has_effect(OrderEffect::Undrained(name))
            }
            // Another host goes on with this step only when the host has left.
            PlanStep::UpdateHost(name, UpdateStep::Reboot) => {
                *name != self.plan_run.host || !update::needs_reboot()
            }
            PlanStep::ReplaceHost(name) | PlanStep::UpdateHost(name, UpdateStep::AwaitRejoin) => {
                has_effect(OrderEffect::Member(name))
            }
            PlanStep::PowerOff => {
                let status = agent::status().unwrap_or_default();
                let has_ended = |(name, life): (&String, &String)| {
                    notes::is_host_dead_or_departed(name, &status)
                        || status.host_named(name).is_some_and(|host| host.incarnation.as_ref() != Some(life))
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

    /// Returns the last line of the program.
    pub(super) fn execute(&self, step: &PlanStep) -> Result<Option<String>, JobError> {
        let PlanRun { plan, number, step_index: at, ordered_by: by, reason, restore_point: restores, .. } =
            self.plan_run;
        if let PlanStep::Notify(text) = step {
            notify::post_message(
                self.cluster,
                NotifyEvent::Plan,
                &format!("plan {plan} {number} {at}"),
                &format!("plan {plan}: {text}"),
            )?;
        }
        let reason =
            truncate_line(&format!("step {} of plan {plan}, begun by {by}: {reason}", at + 1), REASON_MAX);
        if let PlanStep::UpdateHost(host, step) = step
            && let Some(done) = (update::HostUpdate { executor: *self, host, reason: &reason }).execute(*step)
        {
            return done;
        }
        let words = if let PlanStep::RestoreChosen(name) = step {
            let point = restores.as_ref().ok_or_else(|| "no operator has chosen a time".to_owned())?;
            let newest = PlanStep::Restore(name.clone()).command(&reason);
            newest.map(|words| words.into_iter().chain(point.command_option()).collect())
        } else {
            step.command(&reason)
        };
        // The job `power-off` of each host shuts it down, and the cluster starts the workloads afterwards.
        let Some(mut words) =
            words.filter(|_| *step != PlanStep::PowerOff && !rules::starts_with_power_off(self.plan_run))
        else {
            return self.wait_until_done(step).map(|()| None);
        };
        if let PlanStep::RunProgram(program) = step {
            let said = self.run_program(&words, Duration::from_millis(program.timeout.0))??;
            return match self.is_done(step)? {
                Some(false) => Err("its program has succeeded, but its `done` says that it is not done"
                    .to_owned()
                    .into()),
                Some(true) | None => Ok(said),
            };
        }
        // A later step starts a workload that an earlier one has stopped.
        if matches!(step, PlanStep::Restore(_) | PlanStep::RestoreChosen(_))
            && self.saved_workload(step).is_some_and(is_stopped)
        {
            words.push("--no-start".to_owned());
        }
        let own = std::env::current_exe().map_err(|error| error.to_string())?.with_file_name("palisade");
        words.splice(..1, [own.to_string_lossy().into_owned()]);
        let said = self.run_program(&words, COMMAND)??;
        self.wait_until_done(step)?;
        // The journal has the words of an order, and the note of a plan with hundreds of them must stay small.
        Ok(said
            .filter(|_| self.saved_workload(step).is_some() || matches!(step, PlanStep::UpgradePostgres(..))))
    }

    pub(super) fn wait_until_done(&self, step: &PlanStep) -> Result<(), JobError> {
        let stops = self.plan_run.ups_stop_timeout_ms.map_or(MAINS_STOP_TIMEOUT, Duration::from_millis);
        let (begun, limit) = (
            Instant::now(),
            if *step == PlanStep::PowerOff { stops + SETTLE_TIMEOUT } else { SETTLE_TIMEOUT },
        );
        while self.is_done(step)? == Some(false) {
            if begun.elapsed() > limit {
                return Err(format!(
                    "it has had no effect within {} min. See `palisade status`",
                    limit.as_secs() / 60
                )
                .into());
            }
            // A host may stay on, and the power may fail again.
            let newest = rules::starts_with_power_off(self.plan_run)
                .then(|| notes::read::<PlanRun>(&note_name(&self.plan_run.plan)));
            if matches!(newest, Some(Ok(Some(newest))) if newest != *self.plan_run) {
                return Err(JobError::NoLongerAssigned("another host has changed the run".to_owned()));
            }
            self.job_run.pause(Duration::from_millis(500))?;
        }
        Ok(())
    }

    /// The last line of a program that has succeeded, or why it has not. An error means that it could not be run to its end.
    pub(super) fn run_program(
        &self,
        words: &[String],
        limit: Duration,
    ) -> Result<Result<Option<String>, String>, JobError> {
        let (ended, mut lines) = self.job_run.run_within(
            limit,
            program::command_from_argv(words).env("PALISADE_PLAN", &self.plan_run.plan),
            b"",
        )?;
        if ended.status.code().is_none() {
            ended.check_success()?;
        }
        Ok(ended.check_success().map(|()| lines.pop()))
    }
}

/// Whether operators want a workload to stay stopped.
fn is_stopped(name: &str) -> bool {
    agent::status().is_ok_and(|status| {
        status.workload_named(name).is_some_and(|state| state.desired == DesiredState::Stopped)
    })
}
