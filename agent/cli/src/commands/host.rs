//! `palisade host`: drains a host, and changes the hosts of a running cluster.

mod add;
mod change;
mod list;
pub(super) mod remove;
mod replace;
mod update;

use clap::{Args, Subcommand};
use palisade_core::config::Verb;

use crate::command::{Ended, NO_REASON};
use crate::effect::{Effect, Waiting};
use crate::orders::{self, EndOptions};

pub(super) use change::edited;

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
    /// Move the host's workloads to other hosts, and start no workload on this host. The host stays a member of the cluster.
    #[command(after_help = examples!("host drain b --reason 'new disk'"))]
    Drain {
        /// The host's name in the configuration.
        host: String,
        /// The reason, for the audit log.
        #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
        reason: String,
        /// Do not ask for confirmation if the command takes protection away from workloads.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Let the host run workloads again. `palisade failback` moves its workloads back.
    #[command(after_help = examples!("host undrain b"))]
    Undrain(EndOptions),
}

pub(crate) fn run(options: &Options) -> Ended {
    match &options.command {
        Command::List(options) => list::run(options),
        Command::Update(options) => update::run(options),
        Command::Add(options) => add::run(options),
        Command::Replace(options) => replace::run(options),
        Command::Remove(options) => remove::run(options),
        Command::Drain { host, reason, yes, waiting } => {
            orders::give(Verb::Drain, host, reason, *yes)?;
            waiting.until(Effect::Drained(host))
        }
        Command::Undrain(options) => orders::give(Verb::Undrain, &options.host, &options.reason, true),
    }
}
