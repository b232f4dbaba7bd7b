//! `palisade backup`: the subcommands that make, list, test and restore backups.

use clap::Args;

use crate::command::CommandResult;

commands! {
    List(list),
    Guests(guests),
    Run(run),
    Restore(restore),
    Files(files),
    Test(test),
    Verify(verify),
    Pin(pin),
    Unpin(unpin),
    Accept(accept),
    Adopt(adopt),
}

/// Manage backups and restore tests.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup list", "backup run shop", "backup test shop", "restore shop"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
