//! `palisade host drain`: orders the cluster to move all workloads off a host, and waits until they have
//! moved.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::orders;

/// Move the host's workloads to other hosts, and start no workload on this host. The host stays a member of the cluster.
///
/// The command ends when the workloads answer on their new hosts. A workload that does not answer there returns, and the command fails.
/// Guests that are not protected stay on the host, and the command names them.
#[derive(Debug, Args)]
#[command(after_help = examples!("host drain b --reason 'new disk'"))]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation if the command takes protection away from workloads.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(super) fn run(Options { host, reason, yes, waiting }: &Options) -> CommandResult {
    orders::give(OrderKind::Drain, host, reason, *yes)?;
    waiting.wait_for(OrderEffect::Drained(host)).map(|()| ExitCode::SUCCESS)
}
