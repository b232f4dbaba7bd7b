//! `palisade plan stop`: ends a running plan without undoing its steps.

use clap::Args;

use crate::command::{CommandResult, NO_REASON};
use crate::plans;

/// Stop a plan at its current step, without undoing anything.
///
/// The command waits until the program of that step has exited.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The plan's name.
    name: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    plans::stop(&options.name, None, &options.reason)
}
