//! `palisade drill`: the subcommands that cause a fault on purpose, and report how the cluster recovered.

use clap::Args;

use crate::command::CommandResult;

commands! {
    Host(host),
    Link(link),
    Workload(workload),
    Site(site),
    Stop(stop),
    Report(report),
}

/// Run failover drills: cause a fault, and measure the recovery.
#[derive(Debug, Args)]
#[command(after_help = examples!("drill workload web", "drill report"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
