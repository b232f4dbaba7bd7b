//! `palisade plan stop`.

use clap::Args;
use palisade_core::config::Verb;

use crate::command::Ended;
use crate::orders;

/// End a plan where it is. The program of its step is ended, and nothing is taken back.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The reason for this command, which is written to Palisade's journal.
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> Ended {
    orders::give(Verb::PlanStop, &options.name, &options.reason, true)
}
