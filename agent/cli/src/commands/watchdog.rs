//! `palisade watchdog`: the subcommands for the hardware watchdogs, which reset a host that hangs or has lost
//! its quorum.

mod reset_test;

use clap::Args;

use crate::command::CommandResult;

commands! {
    Setup(setup),
}

/// Set up hardware watchdogs, for failover without a BMC.
#[derive(Debug, Args)]
#[command(after_help = examples!("watchdog setup"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
