//! Moves workloads back to their preferred hosts: the options and the work of `palisade failback` and `palisade workload home`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::home_host::{AwayWorkload, away_workloads};
use palisade_client::move_retry::add_retry_host;
use palisade_client::{AGENT_SOCKET, Status, join_with_and};
use palisade_config::{Cluster, OrderKind};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::order_effect::{self, WaitOptions};
use crate::{agent_socket, backups, orders, terminal};

/// After another move or the end of a drain, a host needs some heartbeats to report what it can run.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Move workloads back to their preferred host. That is the first of their `hosts`. They move one at a time, the highest priority first.
///
/// The command shows each move, and asks once. It stops at a workload that does not answer after its move.
#[derive(Debug, Args)]
#[command(after_help = examples!("failback --dry-run", "workload home web"))]
pub(crate) struct Options {
    /// The workload's name in the configuration. By default, all workloads.
    workload: Option<String>,
    /// Move only the workloads that prefer this host.
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "back to its first host")]
    reason: String,
    /// Only show the moves.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    crate::orders::check_reason(&options.reason)?;
    let (cluster, status) =
        (load_config(Path::new(CONFIG_PATH))?, agent_socket::status(Path::new(AGENT_SOCKET))?);
    known("workload", options.workload.as_ref(), cluster.workloads.iter().map(|one| &one.name))?;
    known("host", options.host.as_ref(), cluster.hosts.iter().map(|one| &one.name))?;
    if !status.quorate {
        return Err(CommandError::failed(
            "this host has no quorum, and cannot tell where the workloads run. See `palisade status`",
        ));
    }
    let status = with_retries(&cluster, status);
    let is_meant = |away: &AwayWorkload<'_>| {
        options.workload.iter().all(|name| *name == away.workload.name)
            && options.host.iter().all(|host| host == away.home)
    };
    let all: Vec<AwayWorkload<'_>> = away_workloads(&cluster, &status).into_iter().filter(is_meant).collect();
    if all.is_empty() {
        print("there is nothing to move back to a preferred host\n");
        return Ok(ExitCode::SUCCESS);
    }
    for away in &all {
        let stays = away
            .obstacle(&status)
            .map(|why| format!("{} stays on {}, because {why}", away.workload.name, away.current_host));
        print(&format!("{}\n", stays.unwrap_or_else(|| away.describe_impact())));
    }
    let migrations = all.iter().filter(|away| away.obstacle(&status).is_none());
    let migrations: Vec<_> = migrations.map(|away| (away.workload, away.current_host, away.home)).collect();
    crate::guests::processors::compatibility_warnings(&status.host, &migrations)
        .iter()
        .for_each(|why| print(&format!("warning: {why}\n")));
    if options.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    let moves: Vec<&AwayWorkload<'_>> =
        all.iter().filter(|away| options.yes || away.obstacle(&status).is_none()).collect();
    if !options.yes && !moves.is_empty() && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    for away in moves {
        bring_home(&cluster, &away.workload.name, &options.reason)?;
    }
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let left: Vec<&String> = away_workloads(&cluster, &status)
        .into_iter()
        .filter(is_meant)
        .map(|away| &away.workload.name)
        .collect();
    match left.is_empty() {
        true => Ok(ExitCode::SUCCESS),
        false => Err(CommandError::failed(format!(
            "not at home: {}. `palisade workload home --dry-run` shows why",
            join_with_and(&left)
        ))),
    }
}

/// Counts a preferred host as able if it refuses a workload only for earlier failures, because a move tries again there.
fn with_retries(cluster: &Cluster, mut status: Status) -> Status {
    let blocked =
        away_workloads(cluster, &status).into_iter().filter(|away| away.obstacle(&status).is_some());
    let homes: BTreeSet<String> =
        blocked.map(|away| away.home.to_owned()).filter(|home| status.view.contains(home)).collect();
    for home in homes {
        // A host that does not answer keeps its obstacle, which the command prints.
        if let Ok(there) = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &home) {
            add_retry_host(&mut status, &there);
        }
    }
    status
}

fn known<'a>(
    what: &str,
    name: Option<&String>,
    all: impl Iterator<Item = &'a String>,
) -> Result<(), CommandError> {
    let all: Vec<String> = all.cloned().collect();
    name.filter(|name| !all.contains(name))
        .map_or(Ok(()), |name| Err(orders::unknown_name_error(what, name, &all)))
}

/// Leaves a workload alone that has gone home with another one, or that cannot go home.
fn bring_home(cluster: &Cluster, name: &str, reason: &str) -> Result<(), CommandError> {
    let way = |status: &Status| {
        let away = away_workloads(cluster, status).into_iter().find(|away| away.workload.name == name)?;
        Some((away.home.to_owned(), away.obstacle(status).is_none()))
    };
    backups::wait_for_backups(name);
    let begun = Instant::now();
    let home = loop {
        match way(&with_retries(cluster, agent_socket::status(Path::new(AGENT_SOCKET))?)) {
            Some((home, true)) => break home,
            Some((_, false)) if begun.elapsed() < SETTLE_TIMEOUT => wait::pause(SETTLE_TIMEOUT / 25),
            Some((_, false)) | None => return Ok(()),
        }
    };
    let moved = order_effect::move_effect(name, Some(&home));
    orders::give_with_target(OrderKind::Move, name, &home, reason)?;
    WaitOptions::default().wait_for(moved).map(drop)
}
