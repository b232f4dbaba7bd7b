//! The answers of operators to a plan that waits, and the order that ends a plan.

use palisade_client::plans::{PlanRun, RunState, StepState};

use super::{go_on, mark, note};
use crate::notes::{self, Change, Needs};
use crate::one_line;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Yes to a question, or skip a step that has halted.
    Next,
    /// Repeat a step that has halted.
    Again,
    /// Take the steps back, the last one first.
    Undo,
    /// End the plan where it is, also while it runs.
    Stop,
}

pub(crate) fn give(name: &str, answer: Answer, by: &str) -> Result<String, String> {
    let by = one_line(by, 200);
    let run = notes::change(&note(name), Needs::Quorum, |run: Option<PlanRun>, status| {
        let mut run = run.ok_or_else(|| format!("plan {name} has never run"))?;
        let step = run.step();
        let done = apply(&mut run, answer, &by)?;
        run.host.clone_from(&status.host);
        Ok(Change::told(run, format!("plan {name}: {by} {done} at {step}")))
    })?;
    Ok(run.summary())
}

/// Returns what the operator has done, for the journal.
fn apply(run: &mut PlanRun, answer: Answer, by: &str) -> Result<&'static str, String> {
    let asks = matches!(run.state, RunState::Asks(_));
    Ok(match answer {
        _ if run.is_over() => return Err(run.summary()),
        Answer::Stop => {
            run.state = RunState::Stopped(by.to_owned());
            "ends the plan"
        }
        _ if !run.waits() => return Err(format!("{}, and waits for no answer", run.summary())),
        Answer::Next if asks => {
            mark(run, StepState::Done, &format!("{by} has answered yes"));
            go_on(run);
            "answers yes"
        }
        Answer::Next => {
            mark(run, StepState::Skipped, &format!("{by} has skipped it"));
            go_on(run);
            "skips the step"
        }
        Answer::Again | Answer::Undo if run.undoes => {
            mark(run, StepState::Done, "");
            run.state = RunState::Running;
            "tries again to undo the step"
        }
        Answer::Again if asks => return Err(run.summary()),
        Answer::Again => {
            mark(run, StepState::Open, "");
            run.state = RunState::Running;
            "repeats the step"
        }
        Answer::Undo => {
            (run.state, run.undoes) = (RunState::Running, true);
            "undoes the plan"
        }
    })
}
