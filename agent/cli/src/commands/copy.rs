//! `palisade copy`: the copies of workloads' data.

mod servers;

use clap::Args;

use crate::command::Ended;

pub(crate) use list::{ask_others, lines};
pub(crate) use setup::is_database;

commands! {
    List(list),
    Restart(restart),
    Reload(reload),
    Rebuild(rebuild),
    Origin(origin),
    Setup(setup),
    Upgrade(upgrade),
    RestartKeepers(restart_keepers),
}

/// Show the copies of workloads' data, restart or reload their servers, make one anew, or turn a single database into two copies.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> Ended {
    options.command.run()
}
