//! `palisade host`: drains a host, and changes the hosts of a running cluster.

mod add;
mod change;
pub(super) mod remove;
mod replace;
mod update;

use clap::{Args, Subcommand};
use palisade_core::config::Verb;

use crate::command::Ended;
use crate::effect::{Effect, Waiting};
use crate::orders::{self, EndOptions};

pub(super) use change::edited;

/// Update, add, replace or remove hosts, or drain one (move its workloads away and keep them away).
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Update(update::Options),
    Add(add::Options),
    Replace(replace::Options),
    Remove(remove::Options),
    /// Move the host's workloads to other hosts, and start no workload on this host. The host stays a member of the cluster.
    Drain {
        /// The host's name in the configuration.
        host: String,
        /// The reason for this command, which is written to Palisade's journal.
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Do not ask for confirmation if the command takes protection away from workloads.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Let the host run workloads again. `palisade workload home` moves its workloads back.
    Undrain(EndOptions),
}

pub(crate) fn run(options: &Options) -> Ended {
    match &options.command {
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
