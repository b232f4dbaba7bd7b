//! `palisade plan answer`.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use palisade_client::plans::{PlanRun, RunState};
use palisade_core::config::Verb;
use palisade_jobs::{notes, plan};

use crate::command::{Ended, Failure};
use crate::orders;
use crate::plans::Following;

/// Answer a plan that waits: at a question, or after a step that has failed or was interrupted.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The answer.
    #[arg(value_enum, ignore_case = true)]
    answer: Answer,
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

pub(crate) fn run(Options { name, answer, reason, following }: &Options) -> Ended {
    // A `yes` that was meant for a question must not skip a step that has failed since.
    let run = notes::read::<PlanRun>(&plan::note(name)).map_err(Failure::failed)?;
    if let Some(run) = run.filter(|run| *answer == Answer::Yes && !matches!(run.state, RunState::Asks(_))) {
        return Err(Failure::failed(format!("the plan asks no question: {}", run.summary())));
    }
    let (verb, words) = match answer {
        Answer::Yes => (Verb::PlanNext, "yes"),
        Answer::No => (Verb::PlanStop, "no"),
        Answer::Again => (Verb::PlanAgain, "again"),
        Answer::Skip => (Verb::PlanNext, "skip"),
        Answer::Undo => (Verb::PlanUndo, "undo"),
    };
    orders::give(verb, name, reason.as_deref().unwrap_or(words), true)?;
    if *answer == Answer::No { Ok(ExitCode::SUCCESS) } else { following.follow(name) }
}
