//! The answers of operators to a plan that waits, and the order that ends a plan.

use std::time::SystemTime;

use palisade_client::plans::{PlanRun, PlanRunState, QuestionId, StepState};
use palisade_client::{RestorePoint, Status};
use palisade_config::PlanStep;

use super::{advance_step, note_name, restore_point, set_step_state};
use crate::notes::{self, NoteChange, RequiredHosts};
use crate::truncate_line;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperatorAnswer<'a> {
    /// Yes to a question, or skip a step that has halted.
    ConfirmOrSkip,
    /// Restore this data: at the question for the time, or after the restore has halted.
    Restore(&'a RestorePoint),
    /// Repeat a step that has halted.
    RetryStep,
    /// Take the steps back, the last one first.
    Undo,
    /// End the plan where it is, also while it runs.
    Stop,
}

pub(crate) fn submit(
    name: &str,
    answer: OperatorAnswer<'_>,
    question: Option<QuestionId>,
    by: &str,
) -> Result<String, String> {
    let run = notes::update(&note_name(name), RequiredHosts::Quorum, |run, status| {
        apply_answer(name, run, answer, question, by, status)
    })?;
    Ok(run.summary())
}

/// The run after the answer. It goes on on the host that has taken the answer.
pub(super) fn apply_answer(
    name: &str,
    run: Option<PlanRun>,
    answer: OperatorAnswer<'_>,
    question: Option<QuestionId>,
    by: &str,
    status: &Status,
) -> Result<NoteChange<PlanRun>, String> {
    let mut run = run.ok_or_else(|| format!("plan {name} has never run"))?;
    check_question(&run, answer, question)?;
    let (by, step) = (truncate_line(by, 200), run.describe_step());
    let done = apply(&mut run, answer, &by)?;
    (run.accepts_restore_point, run.answer_count) = (false, run.answer_count.saturating_add(1));
    run.host.clone_from(&status.host);
    Ok(NoteChange::journaled(run, format!("plan {name}: {by} {done} at {step}")))
}

/// An answer counts only for the wait that it names. Scripts for earlier releases name none.
fn check_question(
    run: &PlanRun,
    answer: OperatorAnswer<'_>,
    named: Option<QuestionId>,
) -> Result<(), String> {
    let has_asked = || {
        run.steps
            .iter()
            .take(run.step_index)
            .any(|step| step.key == PlanStep::AskOperator(String::new()).storage_key())
    };
    let fault = match named {
        Some(named) if run.question() != Some(named) => format!("the plan does not wait at question {named}"),
        // Yes and skip are one order, so this may be a second yes.
        None if answer == OperatorAnswer::ConfirmOrSkip
            && matches!(run.state, PlanRunState::Halted(_))
            && has_asked() =>
        {
            "this answer would skip a step that has failed, and names no question".to_owned()
        }
        Some(_) | None => return Ok(()),
    };
    Err(format!("nothing was done, because {fault}. Now {}", run.summary()))
}

/// Returns what the operator has done, for the journal.
fn apply(run: &mut PlanRun, answer: OperatorAnswer<'_>, by: &str) -> Result<String, String> {
    let asks = matches!(run.state, PlanRunState::AwaitsAnswer(_));
    let done = match answer {
        _ if run.is_over() => return Err(run.summary()),
        OperatorAnswer::Stop => {
            run.step_may_run_on = (run.state == PlanRunState::Running).then(|| run.host.clone());
            run.state = PlanRunState::StoppedBy(by.to_owned());
            "ends the plan"
        }
        _ if !run.awaits_operator() => return Err(format!("{}, and waits for no answer", run.summary())),
        OperatorAnswer::Restore(_) if !run.accepts_restore_point => {
            return Err(format!("the plan does not ask for a time now: {}", run.summary()));
        }
        OperatorAnswer::Restore(point) => {
            point.time().map_or(Ok(()), |time| restore_point::check_in_past(time, SystemTime::now()))?;
            let chosen = format!("{by} has chosen {}", point.describe());
            (run.restore_point, run.state) = (Some(point.clone()), PlanRunState::Running);
            if !asks {
                // The question is the step before the restore, and its result is where people read the choice.
                set_step_state(run, StepState::Pending, "");
                run.step_index = run.step_index.saturating_sub(1);
            }
            set_step_state(run, StepState::Done, &chosen);
            advance_step(run);
            return Ok(format!("chooses {}", point.describe()));
        }
        OperatorAnswer::ConfirmOrSkip if run.asks_restore_time() => {
            return Err(format!("nothing was restored, because the answer names no time: {}", run.summary()));
        }
        OperatorAnswer::ConfirmOrSkip if asks => {
            set_step_state(run, StepState::Done, &format!("{by} has answered yes"));
            advance_step(run);
            "answers yes"
        }
        OperatorAnswer::ConfirmOrSkip => {
            set_step_state(run, StepState::Skipped, &format!("{by} has skipped it"));
            advance_step(run);
            "skips the step"
        }
        OperatorAnswer::RetryStep | OperatorAnswer::Undo if run.is_undoing => {
            set_step_state(run, StepState::Done, "");
            run.state = PlanRunState::Running;
            "tries again to undo the step"
        }
        OperatorAnswer::RetryStep if asks => return Err(run.summary()),
        OperatorAnswer::RetryStep => {
            set_step_state(run, StepState::Pending, "");
            run.state = PlanRunState::Running;
            "repeats the step"
        }
        OperatorAnswer::Undo => {
            (run.state, run.is_undoing) = (PlanRunState::Running, true);
            "undoes the plan"
        }
    };
    Ok(done.to_owned())
}
