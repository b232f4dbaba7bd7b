//! The job `plan-NAME`: works through the steps of a plan.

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
    /// The name of the note, and of this job.
    pub(super) note_name: String,
}

impl Job for PlanRunnerJob {
    fn name(&self) -> &str {
        &self.note_name
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    /// Each step has its own limit.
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
        // Without systemd, the children of an interrupted step may still be there.
        leftovers::kill_marked_processes(&self.note_name);
        let mut plan = notes::update(
            &self.note_name,
            RequiredHosts::AllMembersPersisted,
            |plan: Option<PlanRun>, status| {
                let steps = plan.as_ref().and_then(|plan| saved_steps::load_steps(&self.cluster, plan));
                rules::take_over(plan, &steps.unwrap_or_default(), status)
            },
        )
        .map_err(|why| JobError::NoLongerAssigned(why.into()))?;
        let me = plan.host.clone();
        while plan.state == PlanRunState::Running && plan.host == me {
            run.report_step(&plan.describe_step());
            plan = match self.turn(&plan, run) {
                Err(JobError::Failed(why)) => self.halt(&self.newest(&plan)?, &why.message, run)?,
                turned => turned?,
            };
        }
        Ok(plan.summary().into())
    }
}

impl PlanRunnerJob {
    /// One step, or one step back. A failure halts the plan.
    fn turn(&self, plan: &PlanRun, run: &JobRun<'_>) -> Result<PlanRun, JobError> {
        let steps = saved_steps::load_steps(&self.cluster, plan).unwrap_or_default();
        let Some((step, state)) =
            steps.get(plan.step_index).zip(plan.steps.get(plan.step_index).map(|step| step.state))
        else {
            let host = &plan.host;
            return Err(format!("cluster.toml or the release on {host} has other steps than this run").into());
        };
        let work = StepExecutor { cluster: &self.cluster, plan_run: plan, job_run: run };
        let has_effect = rules::needs_undo(state);
        let back = StepExecutor::inverse(step).filter(|_| has_effect);
        let step = match (plan.is_undoing, &back) {
            (false, _) => step,
            (true, Some(back)) => back,
            (true, None) => {
                return self.write(
                    plan,
                    run,
                    |plan, _| advance_step(plan),
                    has_effect.then_some("has nothing that takes it back"),
                );
            }
        };
        if matches!(step, PlanStep::RestoreChosen(_)) && plan.restore_point.is_none() {
            // A host of release 0.3 has answered the question with yes, or has dropped the answer.
            let back = |plan: &mut PlanRun, _: &Status| {
                plan.step_index = plan.step_index.saturating_sub(1);
                set_step_state(plan, StepState::Pending, "");
            };
            return self.write(plan, run, back, Some("has no time to restore to, so the plan asks again"));
        }
        let status = self.status(run)?;
        match work.required_host(step, &status) {
            Some(host) if host == plan.host => {}
            Some(host) if status.view.contains(&host) => {
                return self.write(
                    plan,
                    run,
                    |plan, _| plan.host.clone_from(&host),
                    Some(&format!("is handed to {host}")),
                );
            }
            Some(host) => return Err(format!("it has to run on {host}, which is not a member").into()),
            None => {}
        }
        let (_, done) = rules::begun_and_ended_states(plan);
        let end = |plan: &PlanRun, state, result: &str| {
            let finish = |plan: &mut PlanRun, _: &Status| {
                set_step_state(plan, state, result);
                advance_step(plan);
            };
            self.write(plan, run, finish, Some(&format!("is {state}: {result}")))
        };
        if let PlanStep::AskOperator(question) = step {
            return self.write(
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
                    end(plan, done, &format!("{} has chosen {}", plan.ordered_by, point.describe()))
                }
                None => self.write(plan, run, ask, Some("waits for an answer")),
            };
        }
        if let (PlanStep::PowerOff, StepState::Begun) = (step, state) {
            // The hosts must not be told a second time.
            return work.wait_until_done(step).and_then(|()| end(plan, done, "the hosts have shut down"));
        }
        let begin_text = if plan.is_undoing { "is being undone" } else { "begins" };
        match rules::next_action(plan, step, work.is_done(step)?) {
            StepAction::FinishWithoutWork(state, result) => return end(plan, state, result),
            StepAction::Halt(why) => return Err(why.to_owned().into()),
            StepAction::Begin => {}
        }
        let begin = |plan: &mut PlanRun, status: &Status| {
            rules::begin_step(plan);
            StepExecutor::record_before_step(step, plan, status);
        };
        let plan = self.write_to(rules::needs_run_once_guard(step), plan, run, begin, Some(begin_text))?;
        match (StepExecutor { plan_run: &plan, ..work }.execute(step), step) {
            (Ok(said), _) => end(
                &plan,
                done,
                &format!("on {}{}", plan.host, said.map(|said| format!(": {said}")).unwrap_or_default()),
            ),
            // After a power failure, no operator may be there, and the other workloads must start. The cluster keeps trying this one.
            (Err(JobError::Failed(why)), PlanStep::WaitUnlessStopped(_)) => {
                end(&plan, StepState::Failed, &why.message)
            }
            (Err(why), _) => Err(why),
        }
    }

    fn halt(&self, plan: &PlanRun, why: &str, run: &JobRun<'_>) -> Result<PlanRun, JobError> {
        let why = truncate_line(why, super::MAX_RESULT_BYTES);
        let is_restore = |step: &PlanStep| {
            matches!(step, PlanStep::RestoreChosen(_))
                && plan.steps.get(plan.step_index).is_some_and(|its| its.matches_step(step))
        };
        let takes_time = !plan.is_undoing
            && saved_steps::load_steps(&self.cluster, plan).is_some_and(|steps| steps.iter().any(is_restore));
        let halt = |plan: &mut PlanRun, _: &Status| {
            rules::halt(plan, &why);
            plan.accepts_restore_point = takes_time;
        };
        self.write(plan, run, halt, Some(&format!("has halted: {why}")))
    }

    /// This host's version of the same run.
    fn newest(&self, plan: &PlanRun) -> Result<PlanRun, String> {
        Ok(notes::read::<PlanRun>(&self.note_name)?
            .filter(|newest| {
                (newest.number, newest.step_index, &newest.host) == (plan.number, plan.step_index, &plan.host)
            })
            .unwrap_or_else(|| plan.clone()))
    }

    /// The status, once this host has a quorum.
    fn status(&self, run: &JobRun<'_>) -> Result<Status, JobError> {
        loop {
            match agent::status() {
                Ok(status) if status.quorate => return Ok(status),
                Ok(_) | Err(_) => run.pause(Duration::from_secs(1))?,
            }
        }
    }

    /// Changes the run on the disk of every member, unless an operator or another host has changed it. `text` follows the step in the journals.
    fn write(
        &self,
        known: &PlanRun,
        run: &JobRun<'_>,
        apply: impl Fn(&mut PlanRun, &Status),
        text: Option<&str>,
    ) -> Result<PlanRun, JobError> {
        self.write_to(false, known, run, apply, text)
    }

    /// Changes the run on the disk of every member. `waits_for_suspects` is that of the [`NoteChange`].
    fn write_to(
        &self,
        waits_for_suspects: bool,
        known: &PlanRun,
        run: &JobRun<'_>,
        apply: impl Fn(&mut PlanRun, &Status),
        text: Option<&str>,
    ) -> Result<PlanRun, JobError> {
        let mut progress = RunUpdate::new(known);
        loop {
            let written =
                notes::update(&self.note_name, RequiredHosts::AllMembersPersisted, |newest, status| {
                    Ok(NoteChange {
                        waits_for_unreachable: waits_for_suspects,
                        ..progress.apply(newest, status, &apply, text)?
                    })
                });
            match written {
                Ok(plan) => return Ok(plan),
                Err(NoteError::Refused(why)) => return Err(JobError::NoLongerAssigned(why)),
                // The result of a step must not be lost over a short fault.
                Err(NoteError::Unreachable(why)) => {
                    eprintln!(
                        "palisade-jobs: the plan waits until every member can take its progress: {why}"
                    );
                    run.pause(Duration::from_secs(1))?;
                }
            }
        }
    }
}
