//! `palisade plan answer`.

use clap::{Args, ValueEnum};
use palisade_client::plans::{PlanRun, PlanRunState, QuestionId};
use palisade_config::OrderKind;
use palisade_jobs::{notes, plan};

use crate::command::{CommandError, CommandResult};
use crate::plans::{self, FollowOptions, RestorePointOption};

/// Answer a plan that waits: at a question, or after a step that has failed or was interrupted.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The answer. It may be left out with --at or --snapshot.
    #[arg(value_enum, ignore_case = true, required_unless_present_any = ["at", "snapshot"])]
    answer: Option<Answer>,
    /// The question that you answer, as the plan has named it, such as 4.2.0. If the plan has gone on since, the answer is rejected. By
    /// default, the question at which the plan waits now.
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
    /// Go on after a question.
    Yes,
    /// End the plan where it is.
    No,
    /// Repeat the step.
    Again,
    /// Go on without the step.
    Skip,
    /// Take the steps back, the last one first.
    Undo,
}

pub(crate) fn run(Options { name, answer, question, choice, reason, following }: &Options) -> CommandResult {
    let point = choice.restore_point()?;
    if point.is_some() && matches!(answer, Some(Answer::No | Answer::Skip | Answer::Undo)) {
        return Err(CommandError::usage("only the answers yes and again accept --at and --snapshot"));
    }
    let run = notes::read::<PlanRun>(&plan::note_name(name))?;
    let asks = run.as_ref().is_some_and(|run| matches!(run.state, PlanRunState::AwaitsAnswer(_)));
    let question = question.or_else(|| run.as_ref()?.question());
    let answer = answer.unwrap_or(if asks { Answer::Yes } else { Answer::Again });
    // Yes and skip are one order, and the question tells which one is meant. So this host has to know that question.
    if let Some(run) = run.filter(|run| answer == Answer::Yes && (!asks || question != run.question())) {
        return Err(CommandError::failed(format!(
            "the plan does not ask this question now: {}",
            run.summary()
        )));
    }
    let (verb, words) = match answer {
        Answer::Yes => (OrderKind::PlanNext, "yes"),
        Answer::No => (OrderKind::PlanStop, "no"),
        Answer::Again => (OrderKind::PlanAgain, "again"),
        Answer::Skip => (OrderKind::PlanNext, "skip"),
        Answer::Undo => (OrderKind::PlanUndo, "undo"),
    };
    let reason = reason.as_deref().unwrap_or(words);
    if answer == Answer::No {
        return plans::stop(name, question, reason);
    }
    plans::give_order(verb, name, point, question, reason)?;
    following.follow(name)
}
