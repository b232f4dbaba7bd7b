//! `palisade host drain`: orders the cluster to move all workloads off a host, and waits until they have
//! moved.

use std::process::ExitCode;

use clap::Args;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::orders;

/// Move all workloads off a host, and keep them off.
///
/// The host stays a member of the cluster. To take it out of the cluster as well, use `palisade maintenance
/// on`.
///
/// The command waits until the workloads respond on their new hosts. If one does not, it moves back, and the
/// command fails. Unprotected VMs stay on the host, and the command lists them.
#[derive(Debug, Args)]
#[command(after_help = examples!("host drain b --reason 'new disk'"))]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation, even if workloads will be left unprotected.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(super) fn run(Options { host, reason, yes, waiting }: &Options) -> CommandResult {
    orders::give(OrderKind::Drain, host, reason, *yes)?;
    waiting.wait_for(OrderEffect::Drained(host)).map(|()| ExitCode::SUCCESS)
}
