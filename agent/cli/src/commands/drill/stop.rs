//! `palisade drill stop`: ends the running drill early, or clears the alarm about the last one.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::orders;

/// Stop the running drill, and undo its fault.
///
/// If no drill is running, this clears the alarm about the last one.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give(OrderKind::DrillStop, "", &options.reason, true).map(|()| ExitCode::SUCCESS)
}
