//! Implements `palisade failover` and its synonym `palisade workload move`, which move a workload to another
//! host.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_config::OrderKind;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult};
use crate::order_effect::{self, WaitOptions};
use crate::orders::{self, WorkloadOrderOptions};

/// Move a workload to another host (a switchover).
///
/// The workload is stopped only if another host can take it now. That host must start the workload within its stop timeout plus its
/// start timeout plus 10 s, and the health check must pass there. Otherwise the workload moves back, and the command fails. The command
/// first waits for a running backup to finish, unless you add --no-wait. Earlier failures of the workload on the other host are
/// ignored, so a move tries that host again.
///
/// The workloads of a failed host fail over automatically once it is fenced. If they do not, run `palisade status` to see why.
#[derive(Debug, Args)]
#[command(visible_alias = "switchover")]
#[command(after_help = examples!("workload move web", "workload move web --to b --reason 'new disk'"))]
pub(crate) struct Options {
    #[command(flatten)]
    on: WorkloadOrderOptions,
    /// The host to move the workload to. By default, the cluster chooses a host.
    #[arg(long, value_name = "HOST")]
    to: Option<String>,
    /// If the live migration of a VM fails, shut the VM down and start it on the other host. By default, the command then fails,
    /// and the VM keeps running where it is.
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) fn run(Options { on, to, restart, waiting }: &Options) -> CommandResult {
    if waiting.should_wait() {
        crate::backups::wait_for_backups(&on.workload);
    }
    let effect = order_effect::move_effect(&on.workload, to.as_deref().filter(|to| !to.is_empty()));
    let kind = if *restart { OrderKind::MoveOrRestart } else { OrderKind::Move };
    orders::give_with_target(kind, &on.workload, to.as_deref().unwrap_or_default(), &on.reason)
        .map_err(|error| add_missing_prerequisites(error, &on.workload, to.as_deref()))?;
    waiting.wait_for(effect).map(|()| ExitCode::SUCCESS)
}

/// Appends to the error of a rejected move the prerequisite that each candidate host is missing. The local
/// agent cannot report this, because heartbeats only say that a host cannot start a workload, not why.
fn add_missing_prerequisites(mut error: CommandError, workload: &str, to: Option<&str>) -> CommandError {
    let socket = Path::new(AGENT_SOCKET);
    let members = agent_socket::status(socket).map(|status| status.view).unwrap_or_default();
    for host in members.iter().filter(|host| to.is_none_or(|to| to == *host)) {
        let Ok(status) = agent_socket::status_of_host(socket, host) else { continue };
        let Some(workload_status) = status.workload_named(workload) else { continue };
        if let Some(prerequisite) = &workload_status.missing_prerequisite {
            error.message += &format!("\npalisade: {host}: {prerequisite}");
        }
    }
    error
}
