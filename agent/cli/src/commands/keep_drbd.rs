//! `palisade keep-drbd`: the long-running helper process that manages all DRBD resources of this host.
//!
//! The agent starts this hidden command. The implementation is in the crate `palisade_replication`.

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
