//! `palisade notify`: the subcommands that list, acknowledge, mute and test notifications.

use clap::Args;

use crate::command::CommandResult;

commands! {
    List(list),
    Ack(ack),
    Mute(mute),
    Unmute(unmute),
    Test(test),
}

/// Manage notifications and their channels.
#[derive(Debug, Args)]
#[command(after_help = examples!("notify test", "notify mute --for 2h"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
