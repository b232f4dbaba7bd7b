//! `palisade notify ack`: acknowledges the open incidents, which stops their reminders.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::CommandResult;
use crate::orders;

/// Acknowledge all incidents that have been sent so far.
///
/// Reminders stop, unless another workload or host goes down.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "I am looking at it")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give(OrderKind::Acknowledge, "", &options.reason, true).map(|()| ExitCode::SUCCESS)
}
