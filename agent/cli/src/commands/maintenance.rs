//! `palisade maintenance`: takes a host out of the cluster while an operator works on it.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::orders::{self, ResumeHostOptions};

/// Take a host out of the cluster while you work on it.
///
/// During maintenance, Palisade neither fences the host nor powers it on. To only move its workloads away,
/// use `palisade host drain`.
#[derive(Debug, Args)]
#[command(after_help = examples!("maintenance on b --for 2h", "maintenance off b"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Move a host's workloads away, and take it out of the cluster.
    ///
    /// You can then power it off and on freely.
    #[command(after_help = examples!("maintenance on b --for 2h --reason 'new mainboard'"))]
    On {
        /// The host's name in the configuration.
        host: String,
        /// The expected duration, such as 90min or 2days. At most 31days. After that, an alarm reminds you,
        /// but maintenance continues.
        #[arg(long = "for", value_name = "TIME", default_value = "4h")]
        length: String,
        /// The reason, for the audit log.
        #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
        reason: String,
        /// Do not ask for confirmation, even if workloads will be left unprotected.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// End maintenance. The host rejoins once its agent is running.
    ///
    /// Palisade does not power the host on, and workloads do not move back automatically.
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
