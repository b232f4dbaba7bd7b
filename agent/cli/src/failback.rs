//! Implements `palisade failback` and its synonym `palisade workload home`, which move workloads back to
//! their preferred hosts. A workload's preferred host is called its *home*.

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

/// How long to wait for an obstacle to disappear. After another move or the end of a drain, a host needs a
/// few heartbeats to report which workloads it can run.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Move workloads back to their preferred host. That is the first of their `hosts`. They move one at a time, the highest priority first.
///
/// The command shows each move, and asks once. It stops at a workload that does not answer after its move.
#[derive(Debug, Args)]
#[command(after_help = examples!("failback --dry-run", "failback web"))]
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
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    check_name(
        "workload",
        options.workload.as_ref(),
        cluster.workloads.iter().map(|workload| &workload.name),
    )?;
    check_name("host", options.host.as_ref(), cluster.hosts.iter().map(|host| &host.name))?;
    if !status.quorate {
        return Err(CommandError::failed(
            "this host has no quorum, so it cannot tell where the workloads are running. Run `palisade status`",
        ));
    }
    let status = ignore_earlier_failures(&cluster, status);
    let is_selected = |away: &AwayWorkload<'_>| {
        options.workload.as_ref().is_none_or(|name| *name == away.workload.name)
            && options.host.as_ref().is_none_or(|host| host == away.home)
    };
    let selected: Vec<AwayWorkload<'_>> =
        away_workloads(&cluster, &status).into_iter().filter(is_selected).collect();
    if selected.is_empty() {
        print("there is nothing to move back to a preferred host\n");
        return Ok(ExitCode::SUCCESS);
    }
    print_planned_moves(&selected, &status);
    if options.dry_run {
        return Ok(ExitCode::SUCCESS);
    }

    // With `--yes`, blocked workloads are tried too, because an earlier move may remove their obstacle.
    // Otherwise only the moves that the operator is about to confirm are made.
    let moves: Vec<&AwayWorkload<'_>> =
        selected.iter().filter(|away| options.yes || away.obstacle(&status).is_none()).collect();
    if !options.yes && !moves.is_empty() && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    for away in moves {
        move_home(&cluster, &away.workload.name, &options.reason)?;
    }
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let still_away: Vec<&String> = away_workloads(&cluster, &status)
        .into_iter()
        .filter(is_selected)
        .map(|away| &away.workload.name)
        .collect();
    if still_away.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    Err(CommandError::failed(format!(
        "not on the preferred host: {}. Run `palisade failback --dry-run` to see why",
        join_with_and(&still_away)
    )))
}

/// Updates `status` so that earlier failures of a workload on its home do not count as an obstacle. An
/// explicit move makes the host try again.
fn ignore_earlier_failures(cluster: &Cluster, mut status: Status) -> Status {
    let blocked =
        away_workloads(cluster, &status).into_iter().filter(|away| away.obstacle(&status).is_some());
    let homes: BTreeSet<String> =
        blocked.map(|away| away.home.to_owned()).filter(|home| status.view.contains(home)).collect();
    for home in homes {
        // If the host does not answer, the obstacle remains and is reported to the operator.
        if let Ok(home_status) = agent_socket::status_of_host(Path::new(AGENT_SOCKET), &home) {
            add_retry_host(&mut status, &home_status);
        }
    }
    status
}

/// Prints the impact of each move, or the reason why the workload cannot move.
fn print_planned_moves(workloads: &[AwayWorkload<'_>], status: &Status) {
    let mut migrations = Vec::new();
    for away in workloads {
        let line = match away.obstacle(status) {
            Some(reason) => {
                format!("{} stays on {}, because {reason}", away.workload.name, away.current_host)
            }
            None => {
                migrations.push((away.workload, away.current_host, away.home));
                away.describe_impact()
            }
        };
        print(&format!("{}\n", line));
    }
    for warning in crate::guests::processors::compatibility_warnings(&status.host, &migrations) {
        print(&format!("warning: {warning}\n"));
    }
}

/// Fails if `name` is given and is not among the configured names.
fn check_name<'a>(
    kind: &str,
    name: Option<&String>,
    configured: impl Iterator<Item = &'a String>,
) -> Result<(), CommandError> {
    let configured: Vec<String> = configured.cloned().collect();
    match name {
        Some(name) if !configured.contains(name) => Err(orders::unknown_name_error(kind, name, &configured)),
        Some(_) | None => Ok(()),
    }
}

/// Moves a workload to its home and waits for it. Does nothing if the workload has already moved together
/// with another one, or if it stays blocked.
fn move_home(cluster: &Cluster, name: &str, reason: &str) -> Result<(), CommandError> {
    backups::wait_for_backups(name);
    let started_at = Instant::now();
    let home = loop {
        let status = ignore_earlier_failures(cluster, agent_socket::status(Path::new(AGENT_SOCKET))?);
        let Some(away) = away_workloads(cluster, &status).into_iter().find(|away| away.workload.name == name)
        else {
            return Ok(());
        };
        if away.obstacle(&status).is_none() {
            break away.home.to_owned();
        }
        if started_at.elapsed() >= SETTLE_TIMEOUT {
            return Ok(());
        }
        wait::pause(SETTLE_TIMEOUT / 25);
    };
    let effect = order_effect::move_effect(name, Some(&home));
    orders::give_with_target(OrderKind::Move, name, &home, reason)?;
    WaitOptions::default().wait_for(effect)
}
