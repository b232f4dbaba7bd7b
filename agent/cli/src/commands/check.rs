//! `palisade check`: the subcommands that test a host's configuration, fence devices and watchdog.

use clap::Args;

use crate::command::CommandResult;

commands! {
    Config(config),
    Fences(fences),
    Hardware(hardware),
    Watchdog(watchdog),
}

/// Check the configuration, fence devices, hardware or watchdog.
#[derive(Debug, Args)]
#[command(after_help = examples!("check config", "check fences"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
