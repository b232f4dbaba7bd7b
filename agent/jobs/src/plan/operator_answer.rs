//! Applies an operator's answer to a plan that is waiting, or an operator's order to stop a plan.
//!
//! A run waits at a question or after a step has halted. An answer can carry the ID of its question, so that
//! a late or repeated answer is not applied to the next question.

use std::time::SystemTime;

use palisade_client::plans::{PlanRun, PlanRunState, QuestionId, StepState};
use palisade_client::{RestorePoint, Status};
use palisade_config::PlanStep;

use super::{advance_step, note_name, restore_point, set_step_state};
use crate::notes::{self, NoteChange, RequiredHosts};
use crate::truncate_line;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperatorAnswer<'a> {
    /// Answer yes to a question, or skip a step that has halted.
    ConfirmOrSkip,
    /// Restore to this point. Accepted while the plan asks for a restore time, and after the restore step has
    /// halted.
    Restore(&'a RestorePoint),
    /// Repeat a step that has halted.
    RetryStep,
    /// Undo the steps in reverse order.
    Undo,
    /// End the plan where it is, even while a step is running.
    Stop,
}

pub(crate) fn submit(
    name: &str,
    answer: OperatorAnswer<'_>,
    question: Option<QuestionId>,
    operator: &str,
) -> Result<String, String> {
    let run = notes::update(&note_name(name), RequiredHosts::Quorum, |run, status| {
        apply_answer(name, run, answer, question, operator, status)
    })?;
    Ok(run.summary())
}

/// Returns the run after the answer. The run continues on the host that received the answer.
pub(super) fn apply_answer(
    name: &str,
    run: Option<PlanRun>,
    answer: OperatorAnswer<'_>,
    question: Option<QuestionId>,
    operator: &str,
    status: &Status,
) -> Result<NoteChange<PlanRun>, String> {
    let mut run = run.ok_or_else(|| format!("plan {name} has never run"))?;
    check_question(&run, answer, question)?;

    let operator = truncate_line(operator, 200);
    let step = run.describe_step();
    let action = update_run_for_answer(&mut run, answer, &operator)?;
    run.accepts_restore_point = false;
    run.answer_count = run.answer_count.saturating_add(1);
    run.host.clone_from(&status.host);
    Ok(NoteChange::journaled(run, format!("plan {name}: {operator} {action} at {step}")))
}

/// Checks that the answer is for the question at which the run is waiting. Scripts written for earlier
/// releases do not send a question ID.
fn check_question(
    run: &PlanRun,
    answer: OperatorAnswer<'_>,
    named_question: Option<QuestionId>,
) -> Result<(), String> {
    let has_passed_question = || {
        run.steps
            .iter()
            .take(run.step_index)
            .any(|step| step.key == PlanStep::AskOperator(String::new()).storage_key())
    };
    let reason = match named_question {
        Some(named_question) if run.question() != Some(named_question) => {
            format!("the plan is not waiting at question {named_question}")
        }
        // Operators use the same command to answer "yes" and to skip a halted step. Without a question ID,
        // this may be a repeated "yes" to an earlier question, which must not skip the step.
        None if answer == OperatorAnswer::ConfirmOrSkip
            && matches!(run.state, PlanRunState::Halted(_))
            && has_passed_question() =>
        {
            "this answer would skip a failed step, and does not specify a question".to_owned()
        }
        Some(_) | None => return Ok(()),
    };
    Err(format!("nothing was done, because {reason}. Now {}", run.summary()))
}

/// Changes the run as the answer demands. Returns a description of the operator's action for the journal.
fn update_run_for_answer(
    run: &mut PlanRun,
    answer: OperatorAnswer<'_>,
    operator: &str,
) -> Result<String, String> {
    let is_at_question = matches!(run.state, PlanRunState::AwaitsAnswer(_));
    let action = match answer {
        _ if run.is_over() => return Err(run.summary()),
        OperatorAnswer::Stop => {
            run.step_may_run_on =
                if run.state == PlanRunState::Running { Some(run.host.clone()) } else { None };
            run.state = PlanRunState::StoppedBy(operator.to_owned());
            "ends the plan"
        }
        _ if !run.awaits_operator() => {
            return Err(format!("{}, and is not waiting for an answer", run.summary()));
        }
        OperatorAnswer::Restore(_) if !run.accepts_restore_point => {
            return Err(format!("the plan is not asking for a time: {}", run.summary()));
        }
        OperatorAnswer::Restore(point) => {
            if let Some(time) = point.time() {
                restore_point::check_in_past(time, SystemTime::now())?;
            }
            let chosen = format!("{operator} chose {}", point.describe());
            run.restore_point = Some(point.clone());
            run.state = PlanRunState::Running;
            if !is_at_question {
                // The restore step has halted. Go back to the preceding step, which asks for the time, and
                // record the new choice as its result.
                set_step_state(run, StepState::Pending, "");
                run.step_index = run.step_index.saturating_sub(1);
            }
            set_step_state(run, StepState::Done, &chosen);
            advance_step(run);
            return Ok(format!("chooses {}", point.describe()));
        }
        OperatorAnswer::ConfirmOrSkip if run.asks_restore_time() => {
            return Err(format!(
                "nothing was restored, because the answer does not specify a time: {}",
                run.summary()
            ));
        }
        OperatorAnswer::ConfirmOrSkip if is_at_question => {
            set_step_state(run, StepState::Done, &format!("{operator} answered yes"));
            advance_step(run);
            "answers yes"
        }
        OperatorAnswer::ConfirmOrSkip => {
            set_step_state(run, StepState::Skipped, &format!("{operator} skipped it"));
            advance_step(run);
            "skips the step"
        }
        OperatorAnswer::RetryStep | OperatorAnswer::Undo if run.is_undoing => {
            set_step_state(run, StepState::Done, "");
            run.state = PlanRunState::Running;
            "tries again to undo the step"
        }
        OperatorAnswer::RetryStep if is_at_question => return Err(run.summary()),
        OperatorAnswer::RetryStep => {
            set_step_state(run, StepState::Pending, "");
            run.state = PlanRunState::Running;
            "repeats the step"
        }
        OperatorAnswer::Undo => {
            run.state = PlanRunState::Running;
            run.is_undoing = true;
            "undoes the plan"
        }
    };
    Ok(action.to_owned())
}
