//! `palisade maintenance`: takes a host out of the cluster while an operator works on it.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::orders::{self, ResumeHostOptions};

/// Take a host out of the cluster while you work on it. Palisade does not fence the host or power it on meanwhile.
#[derive(Debug, Args)]
#[command(after_help = examples!("maintenance on b --for 2h", "maintenance off b"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start the maintenance: the host's workloads move away, and it leaves the cluster. You may then switch it on and off as you like.
    #[command(after_help = examples!("maintenance on b --for 2h --reason 'new mainboard'"))]
    On {
        /// The host's name in the configuration.
        host: String,
        /// The planned time, such as 90min or 2days. At most 31days. Afterwards, the maintenance goes on, and an alarm reminds you of it.
        #[arg(long = "for", value_name = "TIME", default_value = "4h")]
        length: String,
        /// The reason, for the audit log.
        #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
        reason: String,
        /// Do not ask for confirmation if the command takes protection away from workloads.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// End the maintenance. The host rejoins once its agent runs. Palisade does not power it on, and no workload moves back by itself.
    Off(ResumeHostOptions),
}

pub(crate) fn run(options: &Options) -> CommandResult {
    match &options.command {
        Command::On { host, length, reason, yes, waiting } => {
            orders::give_with_duration(OrderKind::MaintenanceOn, host, length, reason, *yes)?;
            waiting.wait_for(OrderEffect::OutOfCluster(host)).map(|()| ExitCode::SUCCESS)
        }
        Command::Off(options) => {
            orders::give(OrderKind::MaintenanceOff, &options.host, &options.reason, true)
                .map(|()| ExitCode::SUCCESS)
        }
    }
}
