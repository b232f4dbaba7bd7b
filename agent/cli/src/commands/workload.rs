//! `palisade workload`: lists, adds, removes, starts, stops and moves workloads.
//!
//! The simple subcommands are implemented here: each sends an order to the local agent, and waits until the
//! status shows its effect. The others have their own modules.

mod add;
mod failover_trial;
mod remove;
mod restart;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::{Cluster, OrderKind, Workload};
use palisade_core::status::{ReplicaRole, Status};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, print};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::orders::{self, WorkloadOrderOptions};
use crate::{agent_socket, failback, failover, status_report};

/// How long a keeper (the process that manages a replica) may need to notice that the data of a stopped
/// database has changed.
const KEEPER_REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// Manage workloads: services, containers and virtual machines.
#[derive(Debug, Args)]
#[command(after_help = examples!("workload list", "workload restart web", "workload move web --to b", "failback web"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the workloads: whether each should run, where it runs, and its state on this host.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    Add(add::Options),
    Trial(failover_trial::Options),
    Remove(remove::Options),
    /// Stop a workload, wherever it runs.
    ///
    /// It stays stopped, even after reboots, until you run `palisade workload start`.
    #[command(after_help = examples!("workload stop web --reason 'new release'"))]
    Stop {
        #[command(flatten)]
        on: WorkloadOrderOptions,
        /// Do not ask for confirmation, even if workloads will be left unprotected.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Start a stopped workload. The cluster chooses the host.
    #[command(after_help = examples!("workload start web"))]
    Start {
        #[command(flatten)]
        on: WorkloadOrderOptions,
        /// Start the workload even if its replica may be missing acknowledged writes. The command first shows
        /// what may be lost. If this host has a replica, that replica is used.
        #[arg(long)]
        accept_loss: bool,
        /// Do not ask for confirmation of --accept-loss.
        #[arg(long, requires = "accept_loss")]
        yes: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    Restart(restart::Options),
    Move(failover::Options),
    Home(failback::Options),
    /// Stop managing a running workload for a while, for example during an upgrade.
    ///
    /// Until you run `palisade workload manage`, it stays on its host, is not checked, restarted or moved,
    /// and does not fail over.
    #[command(after_help = examples!("workload unmanage web --for 2h --reason upgrade"))]
    Unmanage {
        #[command(flatten)]
        on: WorkloadOrderOptions,
        /// The expected duration, such as 90min. After that, an alarm reminds you, but the workload stays
        /// unmanaged.
        #[arg(long = "for", value_name = "TIME", default_value = "4h")]
        length: String,
        /// Do not ask for confirmation, even if workloads will be left unprotected.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Let the cluster check, restart and move an unmanaged workload again.
    #[command(after_help = examples!("workload manage web"))]
    Manage {
        #[command(flatten)]
        on: WorkloadOrderOptions,
        #[command(flatten)]
        waiting: WaitOptions,
    },
}

pub(crate) fn run(options: &Options) -> CommandResult {
    match &options.command {
        Command::List { json } => list(*json),
        Command::Add(options) => add::run(options),
        Command::Trial(options) => failover_trial::run(options),
        Command::Remove(options) => remove::run(options),
        Command::Home(options) => failback::run(options),
        Command::Stop { on, yes, waiting } => {
            orders::give(OrderKind::Stop, &on.workload, &on.reason, *yes)?;
            waiting.wait_for(OrderEffect::Stopped(&on.workload)).map(|()| ExitCode::SUCCESS)
        }
        Command::Start { on, accept_loss: true, yes, waiting } => {
            orders::give_data_loss_order(
                OrderKind::AcceptLoss,
                &OrderBody::new(&on.workload, &on.reason),
                *yes,
            )?;
            waiting.wait_for(OrderEffect::Runs(&on.workload)).map(|()| ExitCode::SUCCESS)
        }
        Command::Start { on, waiting, .. } => {
            await_replicas(&on.workload);
            crate::guests::save_edits(&on.workload);
            orders::give(OrderKind::Start, &on.workload, &on.reason, true)?;
            waiting.wait_for(OrderEffect::Runs(&on.workload)).map(|()| ExitCode::SUCCESS)
        }
        Command::Unmanage { on, length, yes, waiting } => {
            orders::give_with_duration(OrderKind::Unmanage, &on.workload, length, &on.reason, *yes)?;
            waiting.wait_for(OrderEffect::Unmanaged(&on.workload)).map(|()| ExitCode::SUCCESS)
        }
        Command::Manage { on, waiting } => {
            orders::give(OrderKind::Manage, &on.workload, &on.reason, true)?;
            waiting.wait_for(OrderEffect::Managed(&on.workload))?;
            let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
            let should_run =
                status.workload_named(&on.workload).is_some_and(|workload| workload.should_run());
            if should_run {
                waiting.wait_for(OrderEffect::Runs(&on.workload)).map(|()| ExitCode::SUCCESS)
            } else {
                Ok(ExitCode::SUCCESS)
            }
        }
        Command::Restart(options) => restart::run(options),
        Command::Move(options) => failover::run(options),
    }
}

fn find_workload<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a Workload, CommandError> {
    let workload_names: Vec<String> =
        cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
    cluster.workload_named(name).ok_or_else(|| orders::unknown_name_error("workload", name, &workload_names))
}

/// Waits briefly if a stopped workload has a replica with missing or partial data.
///
/// A script may just have restored a base backup on one host. If the workload started before that host's
/// keeper noticed the new data, the cluster would start the workload on another host, which still has the old
/// data.
fn await_replicas(workload: &str) {
    let has_unusable_replica = |status: Status| {
        let stopped = status.workload_named(workload).filter(|workload| !workload.should_run());
        let mut replicas = stopped
            .into_iter()
            .flat_map(|workload| &workload.replication)
            .flat_map(|replication| &replication.replicas);
        replicas.any(|replica| matches!(replica.state, ReplicaRole::Absent | ReplicaRole::Partial))
    };
    // If the agent does not answer, the start order that follows reports the error.
    wait::until_true(KEEPER_REFRESH_TIMEOUT, KEEPER_REFRESH_TIMEOUT / 10, || {
        !agent_socket::status(Path::new(AGENT_SOCKET)).is_ok_and(has_unusable_replica)
    });
}

fn list(json: bool) -> CommandResult {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let text = if json {
        serde_json::to_string(&status.workloads).map_err(CommandError::invalid_response)?
    } else {
        let table = status_report::format_workloads(&status);
        if table.is_empty() { "no workload is configured".to_owned() } else { table.trim_end().to_owned() }
    };
    print(&format!("{text}\n"));
    Ok(ExitCode::SUCCESS)
}
