//! `palisade workload`: the workloads, and orders about one of them.

mod home;

use std::path::Path;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_client::{OrderBody, SOCKET};
use palisade_core::config::Verb;

use super::status;
use crate::command::{Ended, Failure, print};
use crate::effect::{self, Effect, Waiting};
use crate::{orders, socket};

/// List workloads, stop, start or move one, or move them home.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show for each workload whether it should run, where it runs, and its state on this host.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Stop a workload on whichever host runs it. The workload stays stopped, also after reboots, until you run `palisade workload start`.
    Stop {
        #[command(flatten)]
        on: Order,
        /// Do not ask for confirmation if the command takes protection away from workloads.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Let a stopped workload run again. The cluster chooses the host.
    Start {
        #[command(flatten)]
        on: Order,
        /// Start the workload although its copy of the data may lack acknowledged writes. The command first shows what may be lost. If this
        /// host has a copy, the workload starts with this one.
        #[arg(long)]
        accept_loss: bool,
        /// Do not ask for confirmation of --accept-loss.
        #[arg(long, requires = "accept_loss")]
        yes: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Move a workload to another host.
    ///
    /// The workload is stopped only if another host can take it now. Another host must start the workload within the sum of its stop
    /// time-out, its start time-out and 10 s. After that time, the workload may run on this host again. The command first waits for
    /// the end of a running backup, unless you add --no-wait.
    Move {
        #[command(flatten)]
        on: Order,
        /// The host to which the workload moves. By default, the cluster chooses a host.
        #[arg(long, value_name = "HOST")]
        to: Option<String>,
        /// If the live migration of a guest fails, shut the guest down and start it on the other host. By default, the command then fails,
        /// and the guest goes on running where it is.
        #[arg(long)]
        restart: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    Home(home::Options),
}

#[derive(Debug, Args)]
struct Order {
    /// The workload's name in the configuration.
    workload: String,
    /// The reason for this command, which is written to Palisade's journal.
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> Ended {
    match &options.command {
        Command::List { json } => list(*json),
        Command::Home(options) => home::run(options),
        Command::Stop { on, yes, waiting } => {
            orders::give(Verb::Stop, &on.workload, &on.reason, *yes)?;
            waiting.until(Effect::Stopped(&on.workload))
        }
        Command::Start { on, accept_loss: true, yes, waiting } => {
            orders::give_agreed(Verb::AcceptLoss, &OrderBody::new(&on.workload, &on.reason), *yes)?;
            waiting.until(Effect::Runs(&on.workload))
        }
        Command::Start { on, waiting, .. } => {
            orders::give(Verb::Start, &on.workload, &on.reason, true)?;
            waiting.until(Effect::Runs(&on.workload))
        }
        Command::Move { on, to, restart, waiting } => {
            if waiting.waits() {
                crate::backups::wait_for_backups(&on.workload);
            }
            let moved = effect::moved(&on.workload, to.as_deref().filter(|to| !to.is_empty()));
            let verb = if *restart { Verb::MoveOrRestart } else { Verb::Move };
            orders::give_to(verb, &on.workload, to.as_deref().unwrap_or_default(), &on.reason)
                .map_err(|refused| with_lacks(refused, &on.workload, to.as_deref()))?;
            waiting.until(moved)
        }
    }
}

/// Adds to a rejected move what the other hosts lack. A heartbeat only says that a host would not start the workload.
fn with_lacks(mut refused: Failure, workload: &str, to: Option<&str>) -> Failure {
    let socket = Path::new(SOCKET);
    let members = socket::status(socket).map(|status| status.view).unwrap_or_default();
    for host in members.iter().filter(|host| to.is_none_or(|to| to == *host)) {
        if let Some(lacks) = socket::status_at(socket, host)
            .ok()
            .and_then(|there| there.workload_named(workload)?.lacks.clone())
        {
            refused.message += &format!("\npalisade: {host}: {lacks}");
        }
    }
    refused
}

fn list(json: bool) -> Ended {
    let status = socket::status(Path::new(SOCKET))?;
    let text = match status::workloads(&status) {
        _ if json => serde_json::to_string(&status.workloads).map_err(Failure::unreadable)?,
        text if text.is_empty() => "no workload is configured".to_owned(),
        text => text.trim_end().to_owned(),
    };
    print(&format!("{text}\n"));
    Ok(ExitCode::SUCCESS)
}
