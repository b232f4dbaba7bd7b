//! `palisade site back`: ends the drain of a site, and moves its workloads back one after another.
//!
//! A workload's *home site* is the site of the first host in its `hosts` list. If one workload cannot be
//! moved, the command reports the cause and continues with the others.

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

/// Let a site run workloads again, and fail its workloads back.
///
/// Workloads whose preferred host is at the site move back in order of priority. A replicated workload moves
/// once its replica there is in sync. If the command is interrupted, run it again.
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

    let belongs_to_site =
        |workload: &&Workload| cluster.home_site(workload).is_some_and(|home| home.name == *site);
    let mut workloads: Vec<&Workload> = cluster.workloads.iter().filter(belongs_to_site).collect();
    workloads.sort_by_key(|workload| (std::cmp::Reverse(workload.priority), workload.id));

    let mut not_moved = Vec::new();
    for workload in workloads {
        if let Err(error) = move_to_home_site(&cluster, workload, options) {
            eprintln!("palisade: {}", error.message);
            not_moved.push(&workload.name);
        }
    }
    if !not_moved.is_empty() {
        return Err(CommandError::failed(format!(
            "these workloads did not fail back: {}. Fix the causes above, then run this command again",
            join_with_and(&not_moved)
        )));
    }
    print(&format!("no workload of site {site} runs at the other site\n"));
    Ok(ExitCode::SUCCESS)
}

/// Moves a workload to its home site if it runs at the other site, and waits until the move has finished.
fn move_to_home_site(cluster: &Cluster, workload: &Workload, options: &Options) -> Result<(), CommandError> {
    let Options { site, reason } = options;
    let name = &workload.name;
    let socket = Path::new(AGENT_SOCKET);
    let mut status = agent_socket::status(socket)?;
    let unmanaged_message = status.workload_named(name).and_then(palisade_client::verdict::unmanaged_message);
    if unmanaged_message.is_none() && status.workload_named(name).is_some_and(|workload| workload.is_down()) {
        // The workload may be starting at either site. Wait until its host is known.
        WaitOptions::default().wait_for(OrderEffect::Runs(name))?;
        status = agent_socket::status(socket)?;
    }

    let runs_on = status.workload_named(name).and_then(|workload| workload.running_host());
    let Some(current_host) = runs_on.filter(|host| status.site_of(host) != Some(site)) else { return Ok(()) };
    if let Some(message) = unmanaged_message {
        return Err(CommandError::failed(message));
    }

    backups::wait_for_backups(name);
    WaitOptions::default().wait_for(OrderEffect::SiteCanTakeOver { workload: name, site, current_host })?;
    let target_host =
        choose_home_site_host(cluster, workload, &agent_socket::status_of_host(socket, current_host)?)
            .ok_or_else(|| {
                CommandError::failed(format!("no host of site {site} can run workload {name} any more"))
            })?;
    let move_effect = order_effect::move_effect(name, Some(&target_host));
    orders::give_with_target(OrderKind::Move, name, &target_host, reason)?;
    WaitOptions::default().wait_for(move_effect)
}

/// Returns the most preferred host at the workload's home site that can take the workload over now.
fn choose_home_site_host(cluster: &Cluster, workload: &Workload, status: &Status) -> Option<String> {
    let home = cluster.home_site(workload)?;
    let candidates = status.workload_named(&workload.name)?.takeover_candidates.as_ref()?;
    let hosts =
        workload.hosts.iter().filter(|host| home.contains(**host)).filter_map(|host| cluster.host(*host));
    hosts.map(|host| host.name.clone()).find(|host| candidates.contains(host))
}
