//! `palisade backup`.

use clap::Args;

use crate::command::Ended;

commands! {
    List(list),
    Run(run),
    Prove(prove),
    Verify(verify),
}

/// List the backups, make one now, and test them.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.run()
}
