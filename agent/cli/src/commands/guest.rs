//! `palisade guest`: the subcommands that manage libvirt virtual machines, which libvirt calls guests.

use clap::Args;

use crate::command::CommandResult;

commands! {
    Add(add),
    List(list),
    Ignore(ignore),
    Grow(grow),
    AddDisk(add_disk),
    Remove(remove),
    Define(define),
}

/// Manage virtual machines (libvirt guests).
#[derive(Debug, Args)]
#[command(after_help = examples!("guest list", "guest add erp"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    options.command.run()
}
