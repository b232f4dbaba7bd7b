//! `palisade host`: the subcommands that drain, update, add, replace and remove the hosts of a cluster.

mod add;
mod drain;
mod list;
mod remove;
mod replace;
mod update;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_config::OrderKind;

use crate::command::CommandResult;
use crate::orders::{self, ResumeHostOptions};

/// Manage hosts: rolling updates, drains and membership.
#[derive(Debug, Args)]
#[command(visible_alias = "node")]
#[command(after_help = examples!("host list", "host drain b", "host update"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    List(list::Options),
    Update(update::Options),
    Add(add::Options),
    Replace(replace::Options),
    Remove(remove::Options),
    Drain(drain::Options),
    /// Let a drained host run workloads again.
    ///
    /// To move its workloads back, run `palisade failback`.
    #[command(after_help = examples!("host undrain b"))]
    Undrain(ResumeHostOptions),
}

pub(crate) fn run(options: &Options) -> CommandResult {
    match &options.command {
        Command::List(options) => list::run(options),
        Command::Update(options) => update::run(options),
        Command::Add(options) => add::run(options),
        Command::Replace(options) => replace::run(options),
        Command::Remove(options) => remove::run(options),
        Command::Drain(options) => drain::run(options),
        Command::Undrain(options) => {
            orders::give(OrderKind::Undrain, &options.host, &options.reason, true).map(|()| ExitCode::SUCCESS)
        }
    }
}
