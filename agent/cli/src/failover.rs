//! Moves a workload to another host: the options and the work of `palisade failover` and `palisade workload move`.

use std::path::Path;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_config::OrderKind;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult};
use crate::order_effect::{self, WaitOptions};
use crate::orders::{self, WorkloadOrderOptions};

/// Move a workload to another host (a switchover).
///
/// The workload is stopped only if another host can take it now. Another host must start the workload within the sum of its stop
/// timeout, its start timeout and 10 s, and the workload must answer there. Otherwise it returns, and the command fails. The command
/// first waits for the end of a running backup, unless you add --no-wait. Earlier failures of the workload on the other host do not
/// count, so a move tries that host again.
///
/// The workloads of a failed host fail over by themselves once it is fenced. If they do not, `palisade status` says what they wait for.
#[derive(Debug, Args)]
#[command(visible_alias = "switchover")]
#[command(after_help = examples!("failover web", "workload move web --to b --reason 'new disk'"))]
pub(crate) struct Options {
    #[command(flatten)]
    on: WorkloadOrderOptions,
    /// The host to which the workload moves. By default, the cluster chooses a host.
    #[arg(long, value_name = "HOST")]
    to: Option<String>,
    /// If the live migration of a guest fails, shut the guest down and start it on the other host. By default, the command then fails,
    /// and the guest goes on running where it is.
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) fn run(Options { on, to, restart, waiting }: &Options) -> CommandResult {
    if waiting.should_wait() {
        crate::backups::wait_for_backups(&on.workload);
    }
    let moved = order_effect::move_effect(&on.workload, to.as_deref().filter(|to| !to.is_empty()));
    let verb = if *restart { OrderKind::MoveOrRestart } else { OrderKind::Move };
    orders::give_with_target(verb, &on.workload, to.as_deref().unwrap_or_default(), &on.reason)
        .map_err(|refused| with_lacks(refused, &on.workload, to.as_deref()))?;
    waiting.wait_for(moved)
}

/// Adds to a rejected move what the other hosts lack. A heartbeat only says that a host would not start the workload.
fn with_lacks(mut refused: CommandError, workload: &str, to: Option<&str>) -> CommandError {
    let socket = Path::new(AGENT_SOCKET);
    let members = agent_socket::status(socket).map(|status| status.view).unwrap_or_default();
    for host in members.iter().filter(|host| to.is_none_or(|to| to == *host)) {
        if let Some(lacks) = agent_socket::status_of_host(socket, host)
            .ok()
            .and_then(|there| there.workload_named(workload)?.missing_prerequisite.clone())
        {
            refused.message += &format!("\npalisade: {host}: {lacks}");
        }
    }
    refused
}
