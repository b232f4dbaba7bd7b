//! The job `plan-NAME`: works through the steps of a plan's run.
//!
//! Every change to the run is stored on all members before the runner continues, so that another host can
//! take over at any point. See [`rules`] for the decisions, and [`StepExecutor`] for the steps themselves.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::plans::{PlanRun, PlanRunState, StepState};
use palisade_config::{Cluster, PlanStep};

use super::rules::{self, RunUpdate, StepAction};
use super::step::StepExecutor;
use super::{advance_step, saved_steps, set_step_state};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::notes::{self, NoteChange, NoteError, RequiredHosts};
use crate::run::JobRun;
use crate::{agent, leftovers, truncate_line};

pub(super) struct PlanRunnerJob {
    pub(super) cluster: Cluster,
    /// The name of this job, and of the note (a replicated document) that stores the run.
    pub(super) note_name: String,
}

impl Job for PlanRunnerJob {
    fn name(&self) -> &str {
        &self.note_name
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    /// No limit, because each step has its own.
    fn time_limit(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        notes::assign_to_note_host(status.notes.iter().find(|head| head.name == self.note_name), status)
    }

    fn should_start(&self, _: bool) -> bool {
        true
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        // Without systemd, the child processes of an interrupted step may still be running.
        leftovers::kill_marked_processes(&self.note_name);
        let mut plan = notes::update(
            &self.note_name,
            RequiredHosts::AllMembersPersisted,
            |plan: Option<PlanRun>, status| {
                let steps = plan.as_ref().and_then(|plan| saved_steps::load_steps(&self.cluster, plan));
                rules::take_over(plan, &steps.unwrap_or_default(), status)
            },
        )
        .map_err(|reason| JobError::NoLongerAssigned(reason.into()))?;

        let this_host = plan.host.clone();
        while plan.state == PlanRunState::Running && plan.host == this_host {
            run.report_step(&plan.describe_step());
            plan = match self.run_step(&plan, run) {
                Err(JobError::Failed(failure)) => {
                    self.halt(&self.reload_run(&plan)?, &failure.message, run)?
                }
                result => result?,
            };
        }
        Ok(plan.summary().into())
    }
}

impl PlanRunnerJob {
    /// Executes or undoes the current step, and returns the updated run. The caller halts the plan on a
    /// failure.
    fn run_step(&self, plan: &PlanRun, run: &JobRun<'_>) -> Result<PlanRun, JobError> {
        let steps = saved_steps::load_steps(&self.cluster, plan).unwrap_or_default();
        let Some((step, state)) =
            steps.get(plan.step_index).zip(plan.steps.get(plan.step_index).map(|step| step.state))
        else {
            let host = &plan.host;
            return Err(
                format!("cluster.toml or the release on {host} has different steps from this run").into()
            );
        };
        let executor = StepExecutor { cluster: &self.cluster, plan_run: plan, job_run: run };

        // While the run is being undone, the step is replaced by its inverse.
        let has_effect = rules::needs_undo(state);
        let inverse = if has_effect { StepExecutor::inverse(step) } else { None };
        let step = match (plan.is_undoing, &inverse) {
            (false, _) => step,
            (true, Some(inverse)) => inverse,
            (true, None) => {
                let journal_text = if has_effect { Some("cannot be undone") } else { None };
                return self.persist(plan, run, |plan, _| advance_step(plan), journal_text);
            }
        };
        if matches!(step, PlanStep::RestoreChosen(_)) && plan.restore_point.is_none() {
            // No restore time is recorded. Release 0.3 does not know restore times, so a host with that
            // release may have accepted a plain "yes", or dropped the chosen time.
            let return_to_question = |plan: &mut PlanRun, _: &Status| {
                plan.step_index = plan.step_index.saturating_sub(1);
                set_step_state(plan, StepState::Pending, "");
            };
            return self.persist(
                plan,
                run,
                return_to_question,
                Some("has no time to restore to, so the plan asks again"),
            );
        }

        // Hand the run over if the step has to run on another host.
        let status = self.wait_for_quorum(run)?;
        match executor.required_host(step, &status) {
            Some(host) if host == plan.host => {}
            Some(host) if status.view.contains(&host) => {
                return self.persist(
                    plan,
                    run,
                    |plan, _| plan.host.clone_from(&host),
                    Some(&format!("is handed to {host}")),
                );
            }
            Some(host) => return Err(format!("it has to run on {host}, which is not a member").into()),
            None => {}
        }

        let (_, ended_state) = rules::begun_and_ended_states(plan);
        let finish_step = |plan: &PlanRun, state, result: &str| {
            let finish = |plan: &mut PlanRun, _: &Status| {
                set_step_state(plan, state, result);
                advance_step(plan);
            };
            self.persist(plan, run, finish, Some(&format!("is {state}: {result}")))
        };

        // Questions only change the state of the run.
        if let PlanStep::AskOperator(question) = step {
            return self.persist(
                plan,
                run,
                |plan, _| plan.state = PlanRunState::AwaitsAnswer(question.clone()),
                Some("waits for an answer"),
            );
        }
        if let PlanStep::AskRestoreTime(name) = step {
            let ask = |plan: &mut PlanRun, _: &Status| {
                plan.state = PlanRunState::AwaitsAnswer(format!(
                    "To which time should the backup {name} be restored?"
                ));
                plan.accepts_restore_point = true;
            };
            return match &plan.restore_point {
                Some(point) => {
                    finish_step(plan, ended_state, &format!("{} chose {}", plan.ordered_by, point.describe()))
                }
                None => self.persist(plan, run, ask, Some("waits for an answer")),
            };
        }

        if let (PlanStep::PowerOff, StepState::Begun) = (step, state) {
            // The hosts have already been told to shut down, and must not be told a second time.
            return executor
                .wait_until_done(step)
                .and_then(|()| finish_step(plan, ended_state, "the hosts have shut down"));
        }
        let begin_text = if plan.is_undoing { "is being undone" } else { "begins" };
        match rules::next_action(plan, step, executor.is_done(step)?) {
            StepAction::FinishWithoutWork(state, result) => return finish_step(plan, state, result),
            StepAction::Halt(reason) => return Err(reason.to_owned().into()),
            StepAction::Begin => {}
        }

        let begin = |plan: &mut PlanRun, status: &Status| {
            rules::begin_step(plan);
            StepExecutor::record_before_step(step, plan, status);
        };
        let plan =
            self.persist_with(rules::needs_run_once_guard(step), plan, run, begin, Some(begin_text))?;
        match (StepExecutor { plan_run: &plan, ..executor }.execute(step), step) {
            (Ok(last_line), _) => {
                let detail = last_line.map(|line| format!(": {line}")).unwrap_or_default();
                finish_step(&plan, ended_state, &format!("on {}{detail}", plan.host))
            }
            // This failure does not halt the plan: after a power failure no operator may be present, and the
            // other workloads must start. The cluster keeps trying to start this one.
            (Err(JobError::Failed(failure)), PlanStep::WaitUnlessStopped(_)) => {
                finish_step(&plan, StepState::Failed, &failure.message)
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Halts the run. After a failed restore to a chosen time, the operator may choose another time.
    fn halt(&self, plan: &PlanRun, reason: &str, run: &JobRun<'_>) -> Result<PlanRun, JobError> {
        let reason = truncate_line(reason, super::MAX_RESULT_BYTES);
        let is_restore = |step: &PlanStep| {
            matches!(step, PlanStep::RestoreChosen(_))
                && plan.steps.get(plan.step_index).is_some_and(|step_run| step_run.matches_step(step))
        };
        let accepts_restore_point = !plan.is_undoing
            && saved_steps::load_steps(&self.cluster, plan).is_some_and(|steps| steps.iter().any(is_restore));
        let halt = |plan: &mut PlanRun, _: &Status| {
            rules::halt(plan, &reason);
            plan.accepts_restore_point = accepts_restore_point;
        };
        self.persist(plan, run, halt, Some(&format!("has halted: {reason}")))
    }

    /// Rereads the run from this host's note, because the failed step may have changed it. Falls back to
    /// `plan` if the note is about another run, step or host.
    fn reload_run(&self, plan: &PlanRun) -> Result<PlanRun, String> {
        Ok(notes::read::<PlanRun>(&self.note_name)?
            .filter(|stored| {
                (stored.number, stored.step_index, &stored.host) == (plan.number, plan.step_index, &plan.host)
            })
            .unwrap_or_else(|| plan.clone()))
    }

    fn wait_for_quorum(&self, run: &JobRun<'_>) -> Result<Status, JobError> {
        loop {
            match agent::status() {
                Ok(status) if status.quorate => return Ok(status),
                Ok(_) | Err(_) => run.pause(Duration::from_secs(1))?,
            }
        }
    }

    /// Changes the run on the disk of every member, unless an operator or another host has changed it. In the
    /// journals, `text` follows the description of the step.
    fn persist(
        &self,
        last_written: &PlanRun,
        run: &JobRun<'_>,
        apply: impl Fn(&mut PlanRun, &Status),
        text: Option<&str>,
    ) -> Result<PlanRun, JobError> {
        self.persist_with(false, last_written, run, apply, text)
    }

    /// Like [`Self::persist`], but lets the caller set [`NoteChange::waits_for_unreachable`].
    fn persist_with(
        &self,
        waits_for_unreachable: bool,
        last_written: &PlanRun,
        run: &JobRun<'_>,
        apply: impl Fn(&mut PlanRun, &Status),
        text: Option<&str>,
    ) -> Result<PlanRun, JobError> {
        let mut run_update = RunUpdate::new(last_written);
        loop {
            let written =
                notes::update(&self.note_name, RequiredHosts::AllMembersPersisted, |newest, status| {
                    Ok(NoteChange {
                        waits_for_unreachable,
                        ..run_update.apply(newest, status, &apply, text)?
                    })
                });
            match written {
                Ok(plan) => return Ok(plan),
                Err(NoteError::Refused(reason)) => return Err(JobError::NoLongerAssigned(reason)),
                // Keep retrying, because a brief fault must not lose the result of a step.
                Err(NoteError::Unreachable(reason)) => {
                    eprintln!(
                        "palisade-jobs: the plan is waiting until every member can store its progress: {reason}"
                    );
                    run.pause(Duration::from_secs(1))?;
                }
            }
        }
    }
}
