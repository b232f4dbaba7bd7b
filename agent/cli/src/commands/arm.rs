//! `palisade arm`: resumes automatic fencing before the time given to `palisade disarm` has run out.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::orders;

/// Resume automatic fencing now.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    orders::give(OrderKind::Arm, "", &options.reason, true).map(|()| ExitCode::SUCCESS)
}
