//! `palisade replica`: the subcommands that manage the replicas of workloads' data. `palisade copy` is an
//! alias.

mod servers;

use clap::Args;

use crate::command::CommandResult;

commands! {
    List(list),
    Restart(restart),
    Reload(reload),
    Rebuild(rebuild),
    Origin(origin),
    Setup(setup),
    Remove(remove),
    Upgrade(upgrade),
    RestartKeepers(restart_keepers),
}

/// Manage replicated data (PostgreSQL, DRBD).
#[derive(Debug, Args)]
#[command(visible_alias = "copy")]
#[command(after_help = examples!("replica list", "replica setup shop", "replica restart shop"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
