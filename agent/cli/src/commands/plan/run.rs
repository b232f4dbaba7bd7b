//! `palisade plan run`.

use std::path::Path;

use clap::Args;
use palisade_client::SOCKET;
use palisade_core::config::Verb;
use palisade_jobs::plan::takes_time;

use crate::command::{Ended, Failure, print};
use crate::plans::{self, Choice, Following};
use crate::{socket, terminal};

/// Run a plan, and show its steps until it ends or waits for an operator. Exit status 1: it has not come to its end.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The reason for this command, which is written to Palisade's journal.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    choice: Choice,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// If the plan is running already, follow that run instead of failing. Use this where several hosts give the same order, as upsmon does.
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    join: bool,
    #[command(flatten)]
    following: Following,
}

pub(crate) fn run(Options { name, reason, choice, yes, join, following }: &Options) -> Ended {
    let (socket, (_, plan)) = (Path::new(SOCKET), plans::named(name)?);
    let point = choice.point()?;
    if point.is_some() {
        takes_time(&plan).map_err(Failure::usage)?;
    }
    if !yes {
        (1..).zip(&plan.steps).for_each(|(number, step)| print(&format!("{number:>3}. {step}\n")));
        point.iter().for_each(|point| print(&format!("The plan restores {}\n", point.words())));
        if !terminal::agrees("Type yes to run the plan: ")? {
            return Err(Failure::failed("nothing was done, because you did not answer yes"));
        }
    }
    let is_running = || {
        socket::status(socket).is_ok_and(|status| {
            status.notes.iter().any(|head| head.plan() == Some(name) && head.runs_on.is_some())
        })
    };
    match plans::give(Verb::PlanRun, name, point, None, reason) {
        Err(failure) if !join || !is_running() => Err(failure),
        Ok(_) | Err(_) => following.follow(name),
    }
}
