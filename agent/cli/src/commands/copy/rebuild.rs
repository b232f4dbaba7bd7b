//! `palisade replica rebuild`: orders a host to delete its replica and copy the data from the primary again.

use std::process::ExitCode;

use clap::Args;
use palisade_client::OrderBody;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::orders;

/// Delete a replica's data, and copy it again from the primary.
///
/// Palisade rebuilds replicas automatically when needed, but keeps the old data until the new replica is
/// complete. Use this command on a host that does not have enough disk space for both.
#[derive(Debug, Args)]
#[command(after_help = examples!("replica rebuild shop b"))]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// The host whose replica is rebuilt. It must not run the workload.
    host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { workload, host, reason, yes } = options;
    let body = OrderBody { target_host: host.clone(), ..OrderBody::new(workload, reason) };
    orders::give_data_loss_order(OrderKind::RebuildReplica, &body, *yes).map(|()| ExitCode::SUCCESS)
}
