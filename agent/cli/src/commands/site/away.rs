//! `palisade site away`: drains all hosts of a site, and waits until its workloads have left.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_config::OrderKind;

use crate::command::{CommandResult, NO_REASON};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::{agent_socket, orders};

/// Move all workloads away from a site.
///
/// Its hosts stay members, but run no workloads until `palisade site back`.
///
/// If the site has failed, this command allows workloads with `other_site = "operator"` to start at the other
/// site. They still start only after the failed site's hosts are confirmed off.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site's name in the configuration.
    site: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// Do not ask for confirmation if a workload would stay at the site.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { site, reason, yes, waiting } = options;
    orders::require_known_site(&agent_socket::status(Path::new(AGENT_SOCKET))?, site)?;
    orders::give(OrderKind::SiteAway, site, reason, *yes)?;
    waiting.wait_for(OrderEffect::SiteDrained(site)).map(|()| ExitCode::SUCCESS)
}
