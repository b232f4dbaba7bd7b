//! `palisade drill stop`.

use clap::Args;
use palisade_core::config::Verb;

use crate::command::Ended;
use crate::orders;

/// End the running drill and its fault. If no drill is running, end the alarm about the last one.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason for this command, which is written to Palisade's journal.
    #[arg(long, value_name = "TEXT", default_value = "no reason given")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> Ended {
    orders::give(Verb::DrillStop, "", &options.reason, true)
}
