//! `palisade site back`: ends the drain of a site, and moves its workloads home one after another.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::status::Status;
use palisade_client::{AGENT_SOCKET, join_with_and};
use palisade_config::{Cluster, OrderKind, Workload};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::order_effect::{self, OrderEffect, WaitOptions};
use crate::{agent_socket, backups, orders};

/// Let a site run workloads again, and fail back those whose first host is there, the highest priority first.
///
/// A workload whose data is replicated moves when its replica there is in sync. If the command is interrupted, run it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site's name in the configuration.
    site: String,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "the site is back")]
    reason: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Options { site, reason } = options;
    orders::require_known_site(&agent_socket::status(Path::new(AGENT_SOCKET))?, site)?;
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    orders::give(OrderKind::SiteBack, site, reason, true)?;
    let is_its = |workload: &&Workload| cluster.home_site(workload).is_some_and(|home| home.name == *site);
    let mut workloads: Vec<&Workload> = cluster.workloads.iter().filter(is_its).collect();
    workloads.sort_by_key(|workload| (std::cmp::Reverse(workload.priority), workload.id));
    let mut abroad = Vec::new();
    for workload in workloads {
        if let Err(failure) = bring_home(&cluster, workload, options) {
            eprintln!("palisade: {}", failure.message);
            abroad.push(&workload.name);
        }
    }
    if !abroad.is_empty() {
        return Err(CommandError::failed(format!(
            "not at home: {}. Correct the causes above, then run this command again",
            join_with_and(&abroad)
        )));
    }
    print(&format!("no workload of site {site} runs at the other site\n"));
    Ok(ExitCode::SUCCESS)
}

fn bring_home(cluster: &Cluster, workload: &Workload, options: &Options) -> Result<(), CommandError> {
    let (Options { site, reason }, name, socket) = (options, &workload.name, Path::new(AGENT_SOCKET));
    let mut status = agent_socket::status(socket)?;
    let left_alone = status.workload_named(name).and_then(palisade_client::verdict::unmanaged_message);
    if left_alone.is_none() && status.workload_named(name).is_some_and(|workload| workload.is_down()) {
        // It may be starting, at either site.
        WaitOptions::default().wait_for(OrderEffect::Runs(name))?;
        status = agent_socket::status(socket)?;
    }
    let runs_on = status.workload_named(name).and_then(|workload| workload.running_host());
    let Some(from) = runs_on.filter(|host| status.site_of(host) != Some(site)) else { return Ok(()) };
    if let Some(why) = left_alone {
        return Err(CommandError::failed(why));
    }
    backups::wait_for_backups(name);
    WaitOptions::default().wait_for(OrderEffect::SiteCanTakeOver {
        workload: name,
        site,
        current_host: from,
    })?;
    let to =
        host_at_home(cluster, workload, &agent_socket::status_of_host(socket, from)?).ok_or_else(|| {
            CommandError::failed(format!("no host of site {site} can run workload {name} any more"))
        })?;
    let moved = order_effect::move_effect(name, Some(&to));
    orders::give_with_target(OrderKind::Move, name, &to, reason)?;
    WaitOptions::default().wait_for(moved).map(drop)
}

/// The first of its hosts at its home that can run it now.
fn host_at_home(cluster: &Cluster, workload: &Workload, status: &Status) -> Option<String> {
    let (home, able) =
        (cluster.home_site(workload)?, status.workload_named(&workload.name)?.takeover_candidates.as_ref()?);
    let hosts =
        workload.hosts.iter().filter(|host| home.contains(**host)).filter_map(|host| cluster.host(*host));
    hosts.map(|host| host.name.clone()).find(|host| able.contains(host))
}
