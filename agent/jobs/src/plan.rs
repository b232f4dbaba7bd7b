//! Plans: lists of steps that go on if a host is lost.
//!
//! `begin_run` writes the note `plan-NAME`, and the job of the same name (`runner`) works through it with `step`. While a plan waits, no process
//! runs: `operator_answer` changes the note, and the job starts again. `preflight` looks whether a plan could run.
//! `rules` has the decisions by which no step runs twice.
//! `saved_steps` has the steps with which a run has begun, and `ending` sees to it that a stopped run leaves no process.
//! `power_off` shuts this host down, and `ups` reads whether it has to. `update` has the steps that update a host.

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
    let notes = |is_meant: fn(&NoteHead) -> bool| -> Vec<String> {
        let heads = status.notes.iter().filter(|head| head.plan_name().is_some() && is_meant(head));
        heads.map(|head| head.name.clone()).collect()
    };
    let open = notes(|head| head.runs_on.is_some() || head.state == NoteState::Waiting);
    if !open.is_empty() {
        jobs.push(Box::new(saved_steps::SavePlanStepsJob {
            cluster: cluster.clone(),
            unfinished_run_notes: open,
        }));
    }
    let stopped = notes(|head| head.state == NoteState::Stopped);
    if !stopped.is_empty() {
        jobs.push(Box::new(ending::EndPlansJob { status: status.clone(), stopped_run_notes: stopped }));
    }
    let running = notes(|head| head.runs_on.is_some());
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

/// The name of the note of a plan's last run.
#[must_use]
pub fn note_name(plan: &str) -> String {
    format!("{}{plan}", NoteHead::PLAN_PREFIX)
}

/// The plan of this name.
///
/// # Errors
/// There is none.
pub fn find_plan(cluster: &Cluster, name: &str) -> Result<Plan, String> {
    let all = cluster.all_plans();
    all.iter().find(|plan| plan.name == name).cloned().ok_or_else(|| {
        let near = closest_names(name, all.iter().map(|plan| plan.name.as_str()));
        let meant =
            if near.is_empty() { String::new() } else { format!(" Did you mean `{}`?", near.join("` or `")) };
        format!("there is no plan `{name}`.{meant} `palisade plan list` shows all plans")
    })
}

/// Whether an operator may choose the data that this plan restores.
///
/// # Errors
/// The plan would ignore the choice.
pub fn check_accepts_restore_point(plan: &Plan) -> Result<(), String> {
    if plan.asks_restore_time() {
        return Ok(());
    }
    Err(format!(
        "plan {} does not ask for a time. Only the shipped plans `restore-BACKUP` do. A step `restore` of your own plan restores the newest data",
        plan.name
    ))
}

impl NoteContent for PlanRun {
    fn head(&self) -> NoteHead {
        NoteHead {
            state: self.note_state(),
            summary: self.summary(),
            runs_on: (self.state == PlanRunState::Running).then(|| self.host.clone()),
            alarm: self.awaits_operator().then_some(AlarmCode::PlanWaits),
            drained_hosts: self.drained_hosts(),
            ..NoteHead::default()
        }
    }
}

/// The order `plan-run`.
pub(crate) fn begin_run(
    cluster: &Cluster,
    name: &str,
    point: Option<&RestorePoint>,
    by: &str,
    reason: &str,
) -> Result<String, String> {
    let plan = find_plan(cluster, name)?;
    if let Some(point) = point {
        check_accepts_restore_point(&plan)?;
        point.time().map_or(Ok(()), |time| restore_point::check_in_past(time, SystemTime::now()))?;
    }
    // Any member may have to go on with it.
    let lacks = preflight::missing_on_members(&agent::status()?, name);
    if !lacks.is_empty() {
        return Err(format!("plan {name} could not go on after the loss of a host. {}", lacks.join(". ")));
    }
    let order =
        rules::PlanOrder { plan: &plan, restore_point: point, operator: by, reason, time_ms: now_ms() };
    let run =
        notes::update(&note_name(name), RequiredHosts::Quorum, |last, status| order.new_run(last, status))?;
    Ok(format!(
        "run {} of plan {name} has begun. `palisade plan show {name}` shows how far it is",
        run.number
    ))
}

/// The most bytes of the result of a step (SAFE-12).
const MAX_RESULT_BYTES: usize = 300;

/// Gives the present step its state and its result.
fn set_step_state(run: &mut PlanRun, state: StepState, result: &str) {
    if let Some(step) = run.steps.get_mut(run.step_index) {
        (step.state, step.result) = (state, truncate_line(result, MAX_RESULT_BYTES));
    }
}

/// Turns to the next step, in the direction of the run.
fn advance_step(run: &mut PlanRun) {
    run.state = PlanRunState::Running;
    run.shutdown_incarnations.clear();
    match (run.is_undoing, run.step_index) {
        (true, 0) => run.state = PlanRunState::Undone,
        (true, _) => run.step_index -= 1,
        (false, at) if at + 1 >= run.steps.len() => run.state = PlanRunState::Done,
        (false, _) => run.step_index += 1,
    }
}
