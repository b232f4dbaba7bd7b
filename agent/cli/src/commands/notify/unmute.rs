//! `palisade notify unmute`: ends a mute before its time is up.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::CommandResult;
use crate::orders;

/// Resume notifications now.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "the work is done")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give(OrderKind::Unmute, "", &options.reason, true).map(|()| ExitCode::SUCCESS)
}
