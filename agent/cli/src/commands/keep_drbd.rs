//! `palisade keep-drbd`: the program that keeps all DRBD resources of this host. The agent starts it.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::command::CommandResult;

#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct Options {
    /// Leave the program running, and return.
    #[arg(long)]
    background: bool,
    /// Where the agent reaches this program.
    socket: PathBuf,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    palisade_replication::keep_drbd(&options.socket, options.background)?;
    Ok(ExitCode::SUCCESS)
}
