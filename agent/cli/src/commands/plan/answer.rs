//! `palisade plan answer`: tells a paused plan (a runbook) how to continue.
//!
//! A plan pauses at a question for the operator, and after a step that failed or was interrupted. Each pause
//! has an id, called the question id. The answer is sent together with that id, so that it cannot be applied
//! to a later pause.

use clap::{Args, ValueEnum};
use palisade_client::plans::{PlanRun, PlanRunState, QuestionId};
use palisade_config::OrderKind;
use palisade_jobs::{notes, plan};

use crate::command::{CommandError, CommandResult};
use crate::plans::{self, FollowOptions, RestorePointOption};

/// Answer a plan that is waiting at a question, or after a failed or interrupted step.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The answer. It may be left out with --at or --snapshot.
    #[arg(value_enum, ignore_case = true, required_unless_present_any = ["at", "snapshot"])]
    answer: Option<Answer>,
    /// The ID of the question, as shown by the plan, such as 4.2.0. The answer is rejected if the plan has
    /// moved on. Defaults to the current question.
    #[arg(long, value_name = "ID")]
    question: Option<QuestionId>,
    #[command(flatten)]
    choice: RestorePointOption,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    following: FollowOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Answer {
    /// Continue after a question.
    Yes,
    /// Stop the plan at this step.
    No,
    /// Repeat the step.
    Again,
    /// Skip the step.
    Skip,
    /// Undo the steps in reverse order.
    Undo,
}

pub(crate) fn run(Options { name, answer, question, choice, reason, following }: &Options) -> CommandResult {
    let restore_point = choice.restore_point()?;
    if restore_point.is_some() && matches!(answer, Some(Answer::No | Answer::Skip | Answer::Undo)) {
        return Err(CommandError::usage("only the answers yes and again accept --at and --snapshot"));
    }

    let run = notes::read::<PlanRun>(&plan::note_name(name))?;
    let is_asking_question =
        run.as_ref().is_some_and(|run| matches!(run.state, PlanRunState::AwaitsAnswer(_)));
    let question = question.or_else(|| run.as_ref()?.question());
    let answer = answer.unwrap_or(if is_asking_question { Answer::Yes } else { Answer::Again });

    // The answers `yes` and `skip` send the same order to the agent. If the plan is paused at a failed step,
    // `yes` would therefore skip that step. To prevent this, `yes` is only accepted while the plan is waiting
    // at the expected question.
    if answer == Answer::Yes
        && let Some(run) = run
        && (!is_asking_question || question != run.question())
    {
        return Err(CommandError::failed(format!(
            "the plan is not waiting at this question: {}",
            run.summary()
        )));
    }

    let (order_kind, default_reason) = match answer {
        Answer::Yes => (OrderKind::PlanNext, "yes"),
        Answer::No => (OrderKind::PlanStop, "no"),
        Answer::Again => (OrderKind::PlanAgain, "again"),
        Answer::Skip => (OrderKind::PlanNext, "skip"),
        Answer::Undo => (OrderKind::PlanUndo, "undo"),
    };
    let reason = reason.as_deref().unwrap_or(default_reason);
    if answer == Answer::No {
        return plans::stop(name, question, reason);
    }
    plans::give_order(order_kind, name, restore_point, question, reason)?;
    following.follow(name)
}
