//! Plans: runbooks that the cluster executes step by step, and that continue on another host if one is lost.
//!
//! The state of a run is kept in the note `plan-NAME`, a small document that all hosts replicate. `begin_run`
//! creates that note. The job of the same name works through the steps. No process runs while a plan waits
//! for an operator: the answer changes the note, and the job starts again.
//!
//! - `runner` is that job, `step` implements each kind of step, and `rules` ensures that no step runs twice.
//! - `preflight` checks whether a plan could run, and `operator_answer` applies operators' answers.
//! - `saved_steps` keeps a run's steps when the configuration changes, and `ending` cleans up after a stopped
//!   run.
//! - `power_off` shuts this host down, `ups` reads the state of its UPS, and `update` installs updates.

mod ending;
pub(crate) mod operator_answer;
pub mod power_off;
pub mod preflight;
mod rules;
mod runner;
mod saved_steps;
#[cfg(test)]
mod simulation;
mod step;
mod update;
mod ups;

use std::time::SystemTime;

use palisade_client::notes::NoteHead;
use palisade_client::plans::{PlanRun, PlanRunState, StepState};
use palisade_client::status::NoteState;
use palisade_client::time::restore_point;
use palisade_client::{RestorePoint, Status};
use palisade_config::{Cluster, Plan, closest_names};
use palisade_core::record::AlarmCode;

pub use update::describe_obstacles;

use crate::job::Job;
use crate::notes::{self, NoteContent, RequiredHosts};
use crate::time::now_ms;
use crate::{agent, truncate_line};

pub(crate) fn jobs(cluster: &Cluster, status: &Status) -> Vec<Box<dyn Job>> {
    let mut jobs: Vec<Box<dyn Job>> = Vec::new();
    let plan_notes = |predicate: fn(&NoteHead) -> bool| -> Vec<String> {
        let heads = status.notes.iter().filter(|head| head.plan_name().is_some() && predicate(head));
        heads.map(|head| head.name.clone()).collect()
    };

    let unfinished = plan_notes(|head| head.runs_on.is_some() || head.state == NoteState::Waiting);
    if !unfinished.is_empty() {
        jobs.push(Box::new(saved_steps::SavePlanStepsJob {
            cluster: cluster.clone(),
            unfinished_run_notes: unfinished,
        }));
    }
    let stopped = plan_notes(|head| head.state == NoteState::Stopped);
    if !stopped.is_empty() {
        jobs.push(Box::new(ending::EndPlansJob { status: status.clone(), stopped_run_notes: stopped }));
    }
    let running = plan_notes(|head| head.runs_on.is_some());
    for note in &running {
        jobs.push(Box::new(runner::PlanRunnerJob { cluster: cluster.clone(), note_name: note.clone() }));
    }
    if !running.is_empty() {
        jobs.push(Box::new(power_off::PowerOffJob {
            running_plan_notes: running,
            channels: cluster.notify_channels.clone(),
        }));
    }
    if !cluster.plans.is_empty() {
        jobs.push(Box::new(preflight::CheckPlansJob));
    }
    jobs
}

/// Returns the name of the note that holds a plan's latest run.
#[must_use]
pub fn note_name(plan: &str) -> String {
    format!("{}{plan}", NoteHead::PLAN_PREFIX)
}

/// Finds a plan, whether it is configured or shipped with Palisade.
///
/// # Errors
/// There is no plan with this name.
pub fn find_plan(cluster: &Cluster, name: &str) -> Result<Plan, String> {
    let plans = cluster.all_plans();
    plans.iter().find(|plan| plan.name == name).cloned().ok_or_else(|| {
        let similar_names = closest_names(name, plans.iter().map(|plan| plan.name.as_str()));
        let suggestion = if similar_names.is_empty() {
            String::new()
        } else {
            format!(" Did you mean `{}`?", similar_names.join("` or `"))
        };
        format!("there is no plan `{name}`.{suggestion} Run `palisade plan list` to see all plans")
    })
}

/// Checks that an operator may choose the point in time to which this plan restores.
///
/// # Errors
/// The plan has no step that asks for a restore time.
pub fn check_accepts_restore_point(plan: &Plan) -> Result<(), String> {
    if plan.asks_restore_time() {
        return Ok(());
    }
    Err(format!(
        "plan {} does not ask for a time. Only the built-in `restore-BACKUP` plans do. A `restore` step in your own plan restores the newest data",
        plan.name
    ))
}

impl NoteContent for PlanRun {
    fn head(&self) -> NoteHead {
        NoteHead {
            state: self.note_state(),
            summary: self.summary(),
            runs_on: if self.state == PlanRunState::Running { Some(self.host.clone()) } else { None },
            alarm: if self.awaits_operator() { Some(AlarmCode::PlanWaits) } else { None },
            drained_hosts: self.drained_hosts(),
            ..NoteHead::default()
        }
    }
}

/// Handles the order `plan-run`.
pub(crate) fn begin_run(
    cluster: &Cluster,
    name: &str,
    chosen_point: Option<&RestorePoint>,
    operator: &str,
    reason: &str,
) -> Result<String, String> {
    let plan = find_plan(cluster, name)?;
    if let Some(chosen_point) = chosen_point {
        check_accepts_restore_point(&plan)?;
        if let Some(time) = chosen_point.time() {
            restore_point::check_in_past(time, SystemTime::now())?;
        }
    }

    // Every member must be able to run the plan, because any of them may have to take it over.
    let missing = preflight::missing_on_members(&agent::status()?, name);
    if !missing.is_empty() {
        return Err(format!(
            "plan {name} could not continue after the loss of a host. {}",
            missing.join(". ")
        ));
    }

    let order =
        rules::PlanOrder { plan: &plan, restore_point: chosen_point, operator, reason, time_ms: now_ms() };
    let run =
        notes::update(&note_name(name), RequiredHosts::Quorum, |last, status| order.new_run(last, status))?;
    Ok(format!(
        "run {} of plan {name} has begun. Run `palisade plan show {name}` to see its progress",
        run.number
    ))
}

/// SAFE-12: the result of a step is bounded.
const MAX_RESULT_BYTES: usize = 300;

/// Sets the state and result of the current step.
fn set_step_state(run: &mut PlanRun, state: StepState, result: &str) {
    if let Some(step) = run.steps.get_mut(run.step_index) {
        step.state = state;
        step.result = truncate_line(result, MAX_RESULT_BYTES);
    }
}

/// Moves to the next step, or to the previous one while the run is being undone. After the last step, the run
/// ends.
fn advance_step(run: &mut PlanRun) {
    run.state = PlanRunState::Running;
    run.shutdown_incarnations.clear();
    if run.is_undoing {
        if run.step_index == 0 {
            run.state = PlanRunState::Undone;
        } else {
            run.step_index -= 1;
        }
    } else if run.step_index + 1 >= run.steps.len() {
        run.state = PlanRunState::Done;
    } else {
        run.step_index += 1;
    }
}
