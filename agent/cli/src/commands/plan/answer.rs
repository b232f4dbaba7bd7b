//! `palisade plan answer`.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use palisade_client::plans::{PlanRun, RunState};
use palisade_core::config::Verb;
use palisade_jobs::{notes, plan};

use crate::command::{Ended, Failure};
use crate::plans::{self, Choice, Following};

/// Answer a plan that waits: at a question, or after a step that has failed or was interrupted.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The answer. It may be left out with --at or --snapshot.
    #[arg(value_enum, ignore_case = true, required_unless_present_any = ["at", "snapshot"])]
    answer: Option<Answer>,
    #[command(flatten)]
    choice: Choice,
    /// The reason for this command, which is written to Palisade's journal.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    following: Following,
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

pub(crate) fn run(Options { name, answer, choice, reason, following }: &Options) -> Ended {
    let point = choice.point()?;
    if point.is_some() && matches!(answer, Some(Answer::No | Answer::Skip | Answer::Undo)) {
        return Err(Failure::usage("only the answers yes and again accept --at and --snapshot"));
    }
    let run = notes::read::<PlanRun>(&plan::note(name)).map_err(Failure::failed)?;
    let asks = run.as_ref().is_some_and(|run| matches!(run.state, RunState::Asks(_)));
    let answer = answer.unwrap_or(if asks { Answer::Yes } else { Answer::Again });
    // A `yes` that was meant for a question must not skip a step that has failed since.
    if let Some(run) = run.filter(|_| answer == Answer::Yes && !asks) {
        return Err(Failure::failed(format!("the plan asks no question: {}", run.summary())));
    }
    let (verb, words) = match answer {
        Answer::Yes => (Verb::PlanNext, "yes"),
        Answer::No => (Verb::PlanStop, "no"),
        Answer::Again => (Verb::PlanAgain, "again"),
        Answer::Skip => (Verb::PlanNext, "skip"),
        Answer::Undo => (Verb::PlanUndo, "undo"),
    };
    plans::give(verb, name, point, reason.as_deref().unwrap_or(words))?;
    if answer == Answer::No { Ok(ExitCode::SUCCESS) } else { following.follow(name) }
}
