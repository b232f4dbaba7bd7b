//! `palisade fence`: powers a host off at the operator's request.
//!
//! Normally the command sends an order to the local agent, and the cluster does the fencing. [`dry_run`] only
//! shows what would happen, and [`direct`] operates the fence devices without an agent.

mod direct;
mod dry_run;

use std::path::{Path, PathBuf};

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::config_files::{CONFIG_PATH, JOURNAL_PATH};
use crate::order_effect::WaitOptions;
use crate::orders::{self, FenceOrderOptions};

/// Fence a host: power it off, and fail its workloads over.
///
/// The workloads start elsewhere only after the host is confirmed off. The command waits for that, and fails
/// if the fence fails. It also power-cycles a host that hangs while shutting down.
#[derive(Debug, Args)]
#[command(after_help = examples!("fence b --dry-run", "fence b --reason 'it hangs'"))]
pub(crate) struct Options {
    /// The host's name in the configuration.
    host: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask you to type the host's name.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitOptions,
    /// Only show which fence devices would be used, when each last worked, and which workloads would stop.
    #[arg(long, conflicts_with_all = ["reason", "yes", "no_wait"])]
    dry_run: bool,
    /// Fence without an agent, using only the configuration. Rejected if this host's agent has quorum.
    ///
    /// The fence devices are tried in order, and the host counts as fenced once its power is reported as
    /// `off`. No workload is started elsewhere.
    #[arg(long, conflicts_with_all = ["dry_run", "no_wait"])]
    direct: bool,
    /// Accept the risk of --direct: the other hosts may be a working cluster that needs the fenced host.
    #[arg(long, requires = "direct")]
    without_quorum: bool,
    /// The audit log in which --direct records each command before it is sent. While an agent runs on this host, the default is
    /// /var/lib/palisade/journal-by-hand.
    #[arg(long, value_name = "DIR", default_value = JOURNAL_PATH)]
    journal: PathBuf,
    /// The configuration file. Only used with --dry-run and --direct.
    #[arg(long, value_name = "FILE", default_value = CONFIG_PATH)]
    config: PathBuf,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let socket = Path::new(AGENT_SOCKET);
    if options.dry_run {
        return dry_run::run(socket, &options.config, &options.host);
    }
    if options.direct {
        return direct::run(socket, options);
    }
    let order =
        FenceOrderOptions { host: options.host.clone(), reason: options.reason.clone(), yes: options.yes };
    orders::give_fence_order(OrderKind::Fence, &order, &options.waiting)
}
