//! `palisade site`: the subcommands for a cluster whose hosts are spread over two locations.

use clap::Args;

use crate::command::CommandResult;

commands! {
    Status(status),
    Check(check),
    Away(away),
    Back(back),
    Remove(remove),
}

/// Manage a two-site cluster, including site failover and failback.
#[derive(Debug, Args)]
#[command(after_help = examples!("site check north", "site away north", "site back north"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
