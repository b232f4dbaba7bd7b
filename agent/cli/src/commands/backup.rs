//! `palisade backup`.

use clap::Args;

use crate::command::Ended;

commands! {
    List(list),
    Run(run),
    Prove(prove),
    Verify(verify),
    Accept(accept),
    Adopt(adopt),
}

/// List the backups, make one now, test them, and say which of them may be deleted.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.run()
}
