//! The job `plan-NAME`: works through the steps of a plan.
//!
//! Every member has on its disk that a step may have begun before it does, and its result before the next one begins. So the host that goes on
//! after an interruption knows which step is in doubt. It repeats that step only if it can see that the step is not done.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::plans::{PlanRun, RunState, StepState};
use palisade_core::config::{Cluster, Step};

use super::step::Steps;
use super::{go_on, mark, named};
use crate::job::{Job, ON_DEMAND, RunsHere, Stopped, Succeeded};
use crate::notes::{self, Change, Needs, Unchanged};
use crate::run::Run;
use crate::{agent, one_line};

pub(super) struct Runner {
    pub(super) cluster: Cluster,
    /// The name of the note, and of this job.
    pub(super) note: String,
}

impl Job for Runner {
    fn name(&self) -> &str {
        &self.note
    }

    fn every(&self) -> Duration {
        ON_DEMAND
    }

    /// Each step has its own limit.
    fn time_limit(&self) -> Duration {
        ON_DEMAND
    }

    fn runs_here(&self, status: &Status) -> RunsHere {
        notes::where_it_runs(status.notes.iter().find(|head| head.name == self.note), status)
    }

    fn begins(&self, _: bool) -> bool {
        true
    }

    fn pause(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        // A version of its own, also on the same host: a lost host may have one that no other host has got.
        let mut plan = notes::change(&self.note, Needs::EveryDisk, |plan: Option<PlanRun>, status| {
            let mut plan =
                plan.filter(|plan| plan.state == RunState::Running).ok_or("the plan is not running")?;
            let before = std::mem::replace(&mut plan.host, status.host.clone());
            let text = format!(
                "plan {}: {} goes on at {}, because {before} is gone",
                plan.plan,
                status.host,
                plan.step()
            );
            match before == status.host {
                true => Ok(Change::silent(plan)),
                false if notes::is_gone(&before, status) => Ok(Change::told(plan, text)),
                false => Err(format!("host {before} works on the plan")),
            }
        })
        .map_err(|why| Stopped::NotHere(why.into()))?;
        let me = plan.host.clone();
        while plan.state == RunState::Running && plan.host == me {
            run.step(&plan.step());
            plan = match self.turn(&plan, run) {
                Err(Stopped::Failed(why)) => self.halt(&self.newest(&plan)?, &why.text, run)?,
                turned => turned?,
            };
        }
        Ok(plan.summary().into())
    }
}

impl Runner {
    /// One step, or one step back. A failure halts the plan.
    fn turn(&self, plan: &PlanRun, run: &Run<'_>) -> Result<PlanRun, Stopped> {
        let steps = named(&self.cluster, &plan.plan)?.steps;
        let is_same = steps.iter().map(Step::to_string).eq(plan.steps.iter().map(|step| step.words.clone()));
        let Some((step, state)) =
            steps.get(plan.at).zip(plan.steps.get(plan.at).map(|step| step.state)).filter(|_| is_same)
        else {
            let host = &plan.host;
            return Err(format!("cluster.toml or the release on {host} has other steps than this run").into());
        };
        let work = Steps { cluster: &self.cluster, plan, run };
        let has_effect =
            [StepState::Begun, StepState::Failed, StepState::Done, StepState::Undoing].contains(&state);
        let back = Steps::inverse(step).filter(|_| has_effect);
        let step = match (plan.undoes, &back) {
            (false, _) => step,
            (true, Some(back)) => back,
            (true, None) => {
                return self.write(
                    plan,
                    run,
                    |plan, _| go_on(plan),
                    has_effect.then_some("has nothing that takes it back"),
                );
            }
        };
        if matches!(step, Step::RestoreChosen(_)) && plan.restores.is_none() {
            // A host of release 0.3 has answered the question with yes, or has dropped the answer.
            let back = |plan: &mut PlanRun, _: &Status| {
                plan.at = plan.at.saturating_sub(1);
                mark(plan, StepState::Open, "");
            };
            return self.write(plan, run, back, Some("has no time to restore to, so the plan asks again"));
        }
        let status = self.status(run)?;
        match work.host(step, &status) {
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
        let (begun, done) = if plan.undoes {
            (StepState::Undoing, StepState::Undone)
        } else {
            (StepState::Begun, StepState::Done)
        };
        let end = |plan: &PlanRun, state, result: &str| {
            let finish = |plan: &mut PlanRun, _: &Status| {
                mark(plan, state, result);
                go_on(plan);
            };
            self.write(plan, run, finish, Some(&format!("is {state}: {result}")))
        };
        if let Step::Ask(question) = step {
            return self.write(
                plan,
                run,
                |plan, _| plan.state = RunState::Asks(question.clone()),
                Some("waits for an answer"),
            );
        }
        if let Step::AskTime(name) = step {
            let ask = |plan: &mut PlanRun, _: &Status| {
                plan.state = RunState::Asks(format!("To which time should the backup {name} be restored?"));
                plan.takes_time = true;
            };
            return match &plan.restores {
                Some(point) => end(plan, done, &format!("{} has chosen {}", plan.by, point.words())),
                None => self.write(plan, run, ask, Some("waits for an answer")),
            };
        }
        if let (Step::PowerOff, StepState::Begun) = (step, state) {
            // The hosts must not be told a second time.
            return work.wait_until_done(step).and_then(|()| end(plan, done, "the hosts have booted again"));
        }
        let begin_text = if plan.undoes { "is being undone" } else { "begins" };
        match (work.is_done(step)?, state == begun) {
            (Some(true), true) => return end(plan, done, "it was found done after an interruption"),
            (Some(true), false) => {
                return end(
                    plan,
                    if plan.undoes { done } else { StepState::Skipped },
                    "there was nothing to do",
                );
            }
            (None, true) if !Steps::may_be_repeated(step) => {
                return Err("the step was interrupted, and may or may not be done. Check it, because it has no `done` that tells".to_owned().into());
            }
            (Some(false) | None, _) => {}
        }
        let begin = |plan: &mut PlanRun, status: &Status| {
            let on = format!("on {}", plan.host);
            mark(plan, begun, &on);
            Steps::note_before(step, plan, status);
        };
        let plan = self.write(plan, run, begin, Some(begin_text))?;
        match (Steps { plan: &plan, ..work }.carry_out(step), step) {
            (Ok(said), _) => end(
                &plan,
                done,
                &format!("on {}{}", plan.host, said.map(|said| format!(": {said}")).unwrap_or_default()),
            ),
            // After a power failure, no operator may be there, and the other workloads must start. The cluster keeps trying this one.
            (Err(Stopped::Failed(why)), Step::Resume(_)) => end(&plan, StepState::Failed, &why.text),
            (Err(why), _) => Err(why),
        }
    }

    fn halt(&self, plan: &PlanRun, why: &str, run: &Run<'_>) -> Result<PlanRun, Stopped> {
        let why = one_line(why, super::RESULT_MAX);
        let is_restore = |step: &Step| {
            matches!(step, Step::RestoreChosen(_))
                && plan.steps.get(plan.at).is_some_and(|its| its.words == step.to_string())
        };
        let takes_time = !plan.undoes
            && named(&self.cluster, &plan.plan).is_ok_and(|its| its.steps.iter().any(is_restore));
        let halt = |plan: &mut PlanRun, _: &Status| {
            // A step that has not begun has nothing to be undone.
            let state = plan.steps.get(plan.at).map_or(StepState::Open, |step| step.state);
            mark(plan, if state == StepState::Begun { StepState::Failed } else { state }, &why);
            (plan.state, plan.takes_time) = (RunState::Halted(why.clone()), takes_time);
        };
        self.write(plan, run, halt, Some(&format!("has halted: {why}")))
    }

    /// This host's version of the same run.
    fn newest(&self, plan: &PlanRun) -> Result<PlanRun, String> {
        Ok(notes::read::<PlanRun>(&self.note)?
            .filter(|newest| (newest.number, newest.at, &newest.host) == (plan.number, plan.at, &plan.host))
            .unwrap_or_else(|| plan.clone()))
    }

    /// The status, once this host has a quorum.
    fn status(&self, run: &Run<'_>) -> Result<Status, Stopped> {
        loop {
            match agent::status() {
                Ok(status) if status.quorate => return Ok(status),
                Ok(_) | Err(_) => run.pause(Duration::from_secs(1))?,
            }
        }
    }

    /// Changes the run on the disk of every member, unless an operator or another host has changed it. `told` follows the step in the journals.
    fn write(
        &self,
        known: &PlanRun,
        run: &Run<'_>,
        apply: impl Fn(&mut PlanRun, &Status),
        told: Option<&str>,
    ) -> Result<PlanRun, Stopped> {
        // An attempt that got no answer may have been taken.
        let mut offered = None;
        loop {
            let written = notes::change(&self.note, Needs::EveryDisk, |plan: Option<PlanRun>, status| {
                let mut plan = match plan {
                    Some(plan) if offered.as_ref() == Some(&plan) => return Ok(Change::silent(plan)),
                    Some(plan) if plan == *known && plan.state == RunState::Running => plan,
                    Some(_) | None => {
                        return Err("an operator or another host has changed the run".to_owned());
                    }
                };
                apply(&mut plan, status);
                offered = Some(plan.clone());
                let end = if plan.is_over() {
                    format!(". The plan is {}", plan.state_word())
                } else {
                    String::new()
                };
                Ok(match told {
                    Some(told) => {
                        Change::told(plan, format!("plan {}: {} {told}{end}", known.plan, known.step()))
                    }
                    None => Change::silent(plan),
                })
            });
            match written {
                Ok(plan) => return Ok(plan),
                Err(Unchanged::Refused(why)) => return Err(Stopped::NotHere(why)),
                // The result of a step must not be lost over a short fault.
                Err(Unchanged::Unreachable(why)) => {
                    eprintln!(
                        "palisade-jobs: the plan waits until every member can take its progress: {why}"
                    );
                    run.pause(Duration::from_secs(1))?;
                }
            }
        }
    }
}
