//! Checks that a plan (an automated runbook) of ten steps completes although the host that runs it crashes
//! during one of the steps. The plan is defined in `tests/drills/hardware.toml`. A step may have a `done`
//! command, which tells the next host whether the step has already taken effect.

use std::fs;
use std::ops::RangeFrom;

use serde_json::Value;

use super::databases::RECOVERY_TIMEOUT;
use super::drills::{await_note, power_on_all, start_lab, string_at};
use crate::lab::error::{Context, LabError, Result};
use crate::lab::{Lab, shell};
use crate::scenario::check;

const PLAN_NOTE: &str = "plan-ten";
/// The script that some steps run. It logs the step's number, and blocks while the step's hold file exists.
const STEP_SCRIPT: &str =
    "echo $1 >>/srv/steps; while [ -e /srv/hold-$1 ]; do sleep 0.02; done; touch /srv/done-$1";
const STEPS_WITH_SCRIPT: [usize; 5] = [1, 3, 6, 9, 10];
const STEPS_WITHOUT_DONE: [usize; 3] = [1, 6, 10];
/// The only step that runs again after a crash, because its `done` command succeeds only once its script has
/// finished.
const REPEATED_STEP: usize = 3;
/// A step without a script cannot be held, and may be over before the lab sees it. The plan then runs again.
const MAX_RUNS_PER_STEP: usize = 10;

/// Runs the plan once for each of these steps, and switches its host off in that step.
///
/// # Errors
/// The plan did not come to its end, or a program ran too often or too seldom.
pub fn run_interrupted(steps: &[usize]) -> Result<()> {
    let lab = start_lab()?;
    shell::write(&lab.dir.join("shared/step"), STEP_SCRIPT, 0o644)?;
    let mut run_numbers = 1..;
    for step in steps {
        let result = interrupt_step(&lab, &mut run_numbers, *step);
        let summary = check::check_invariants(&lab).and(result);
        println!(
            "step {step}: {}",
            summary.map_err(|error| LabError::new(format!("step {step}: {error}\n{}", lab.dump())))?
        );
    }
    println!("{} passed, 0 failed", steps.len());
    Ok(())
}

fn interrupt_step(lab: &Lab, run_numbers: &mut RangeFrom<u64>, step: usize) -> Result<String> {
    for number in run_numbers.take(MAX_RUNS_PER_STEP) {
        power_on_all(lab)?;
        if let Some(summary) = play(lab, number, step)? {
            return Ok(summary);
        }
    }
    Err(LabError::new(format!(
        "in {MAX_RUNS_PER_STEP} runs, the step was over before it could be interrupted"
    )))
}

/// Returns `None` if the plan has ended without an interruption.
fn play(lab: &Lab, number: u64, step: usize) -> Result<Option<String>> {
    let (shared, state_path) = (lab.dir.join("shared"), format!("steps/{}/state", step - 1));
    let (hold, log) = (shared.join(format!("hold-{step}")), shared.join("steps"));
    lab.run_shell("a", &format!("rm -f /srv/done-* && : >/srv/steps && touch /srv/hold-{step} && palisade workload move db --to b --reason test"))?;
    power_on_all(lab)?;
    // Two operators start the plan at the same time. Exactly one must be refused.
    let run = |host| {
        lab.run_cli(host, &["plan", "run", "ten", "--reason", "test", "--yes", "--no-wait"])
            .map(|output| output.exit_code)
    };
    let (first_result, other) = std::thread::scope(|scope| {
        let other = scope.spawn(|| run("a"));
        (run("c"), other.join())
    });
    let mut codes = [first_result?, other.ok().context("the second operator")??];
    codes.sort_unstable();
    if codes != [Some(0), Some(1)] {
        return Err(LabError::new(format!("two orders at once have ended with {codes:?}")));
    }

    let is_current_run = |plan: &Value| plan.get("number") == Some(&number.into());
    let is_done = |plan: &Value| string_at(plan, "state/is") == "done";
    let plan = await_note(lab, "e", PLAN_NOTE, |plan| {
        is_current_run(plan) && (string_at(plan, &state_path) == "begun" || is_done(plan))
    })?;
    if is_done(&plan) {
        return Ok(None);
    }
    let host = string_at(&plan, "host");
    if STEPS_WITH_SCRIPT.contains(&step) {
        lab.wait_until(RECOVERY_TIMEOUT, "the program", |lab| {
            lab.run_shell("e", &format!("grep -qx {step} /srv/steps"))
        })?;
    }
    lab.machine(&host)?.switch_off()?;
    fs::remove_file(&hold).context(hold.display())?;

    let mut plan = await_note(lab, "e", PLAN_NOTE, |plan| string_at(plan, "state/is") != "running")?;
    let result = string_at(&plan, &format!("steps/{}/result", step - 1));
    if STEPS_WITHOUT_DONE.contains(&step) && result.contains("may or may not have completed") {
        lab.run_shell("e", "palisade plan answer ten skip")?;
        plan = await_note(lab, "e", PLAN_NOTE, |plan| string_at(plan, "state/is") != "running")?;
    }
    let expected_runs = |script_step: &usize| {
        vec![script_step.to_string(); if *script_step == step && step == REPEATED_STEP { 2 } else { 1 }]
    };
    let (actual_runs, expected) =
        (shell::read(&log)?, STEPS_WITH_SCRIPT.iter().flat_map(expected_runs).collect::<Vec<_>>());
    if string_at(&plan, "state/is") != "done" || !actual_runs.lines().eq(&expected) {
        return Err(LabError::new(format!("the programs {actual_runs:?} have run, and the plan is {plan}")));
    }
    lab.wait_until(RECOVERY_TIMEOUT, "db on d", |lab| {
        (lab.hosts_running("db") == ["d"]).then_some(()).context("a run on d")
    })?;
    Ok(Some(format!("{host} has died, and the plan is done ({result})")))
}
