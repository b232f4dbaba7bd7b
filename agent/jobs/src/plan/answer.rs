//! The answers of operators to a plan that waits, and the order that ends a plan.

use std::time::SystemTime;

use palisade_client::plans::{PlanRun, PlanRunState, QuestionId, StepState};
use palisade_client::{RestorePoint, Status};
use palisade_core::config::PlanStep;

use super::{go_on, mark, note, restore_point};
use crate::notes::{self, Change, Needs};
use crate::truncate_line;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer<'a> {
    /// Yes to a question, or skip a step that has halted.
    Next,
    /// Restore this data: at the question for the time, or after the restore has halted.
    Restore(&'a RestorePoint),
    /// Repeat a step that has halted.
    Again,
    /// Take the steps back, the last one first.
    Undo,
    /// End the plan where it is, also while it runs.
    Stop,
}

pub(crate) fn give(
    name: &str,
    answer: Answer<'_>,
    question: Option<QuestionId>,
    by: &str,
) -> Result<String, String> {
    let run = notes::change(&note(name), Needs::Quorum, |run, status| {
        change(name, run, answer, question, by, status)
    })?;
    Ok(run.summary())
}

/// The run after the answer. It goes on on the host that has taken the answer.
pub(super) fn change(
    name: &str,
    run: Option<PlanRun>,
    answer: Answer<'_>,
    question: Option<QuestionId>,
    by: &str,
    status: &Status,
) -> Result<Change<PlanRun>, String> {
    let mut run = run.ok_or_else(|| format!("plan {name} has never run"))?;
    check_question(&run, answer, question)?;
    let (by, step) = (truncate_line(by, 200), run.describe_step());
    let done = apply(&mut run, answer, &by)?;
    (run.accepts_restore_point, run.answer_count) = (false, run.answer_count.saturating_add(1));
    run.host.clone_from(&status.host);
    Ok(Change::told(run, format!("plan {name}: {by} {done} at {step}")))
}

/// An answer counts only for the wait that it names. Scripts for earlier releases name none.
fn check_question(run: &PlanRun, answer: Answer<'_>, named: Option<QuestionId>) -> Result<(), String> {
    let has_asked = || {
        run.steps
            .iter()
            .take(run.step_index)
            .any(|step| step.key == PlanStep::AskOperator(String::new()).storage_key())
    };
    let fault = match named {
        Some(named) if run.question() != Some(named) => format!("the plan does not wait at question {named}"),
        // Yes and skip are one order, so this may be a second yes.
        None if answer == Answer::Next && matches!(run.state, PlanRunState::Halted(_)) && has_asked() => {
            "this answer would skip a step that has failed, and names no question".to_owned()
        }
        Some(_) | None => return Ok(()),
    };
    Err(format!("nothing was done, because {fault}. Now {}", run.summary()))
}

/// Returns what the operator has done, for the journal.
fn apply(run: &mut PlanRun, answer: Answer<'_>, by: &str) -> Result<String, String> {
    let asks = matches!(run.state, PlanRunState::AwaitsAnswer(_));
    let done = match answer {
        _ if run.is_over() => return Err(run.summary()),
        Answer::Stop => {
            run.step_may_run_on = (run.state == PlanRunState::Running).then(|| run.host.clone());
            run.state = PlanRunState::StoppedBy(by.to_owned());
            "ends the plan"
        }
        _ if !run.awaits_operator() => return Err(format!("{}, and waits for no answer", run.summary())),
        Answer::Restore(_) if !run.accepts_restore_point => {
            return Err(format!("the plan does not ask for a time now: {}", run.summary()));
        }
        Answer::Restore(point) => {
            point.time().map_or(Ok(()), |time| restore_point::check_in_past(time, SystemTime::now()))?;
            let chosen = format!("{by} has chosen {}", point.describe());
            (run.restore_point, run.state) = (Some(point.clone()), PlanRunState::Running);
            if !asks {
                // The question is the step before the restore, and its result is where people read the choice.
                mark(run, StepState::Pending, "");
                run.step_index = run.step_index.saturating_sub(1);
            }
            mark(run, StepState::Done, &chosen);
            go_on(run);
            return Ok(format!("chooses {}", point.describe()));
        }
        Answer::Next if run.asks_restore_time() => {
            return Err(format!("nothing was restored, because the answer names no time: {}", run.summary()));
        }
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
        Answer::Again | Answer::Undo if run.is_undoing => {
            mark(run, StepState::Done, "");
            run.state = PlanRunState::Running;
            "tries again to undo the step"
        }
        Answer::Again if asks => return Err(run.summary()),
        Answer::Again => {
            mark(run, StepState::Pending, "");
            run.state = PlanRunState::Running;
            "repeats the step"
        }
        Answer::Undo => {
            (run.state, run.is_undoing) = (PlanRunState::Running, true);
            "undoes the plan"
        }
    };
    Ok(done.to_owned())
}
