//! `palisade host update`: starts a rolling update of the hosts' packages.
//!
//! The update itself is a *plan*, a runbook that the cluster executes, so it continues when this host
//! reboots. The command first checks for each host whether the cluster can keep running without that host,
//! and then starts the plan and follows it.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::DepartureKind;
use palisade_client::verdict::RebootVerdict;
use palisade_config::{Cluster, OrderKind, PlanStep, RebootPolicy, UpdateStep, update_plan_name};
use palisade_jobs::plan::describe_obstacles;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::plans::{self, FollowOptions};
use crate::{orders, terminal};

/// Do a rolling update: update one host at a time while the others run the workloads.
///
/// Each host is drained, updated with apt, dnf or the `program` under `[update]`, and rebooted if necessary.
/// Once its replicas are in sync, its workloads fail back, and the next host follows. The update stops at the
/// first problem. It runs as a plan, so it continues even if this host reboots. To see its progress, run
/// `palisade plan show update-all`.
#[derive(Debug, Args)]
#[command(after_help = examples!("host update --dry-run", "host update b"))]
pub(crate) struct Options {
    /// Update only this host. By default, all hosts are updated.
    host: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "updates")]
    reason: String,
    /// Only show what would happen, and any obstacles.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    following: FollowOptions,
}

pub(super) fn run(options: &Options) -> CommandResult {
    orders::check_reason(&options.reason)?;
    let cluster = load_config(Path::new(CONFIG_PATH))?;
    if let Some(name) = &options.host
        && cluster.host_named(name).is_none()
    {
        let known_hosts: Vec<String> = cluster.hosts.iter().map(|host| host.name.clone()).collect();
        return Err(orders::unknown_name_error("host", name, &known_hosts));
    }
    let (_, plan) = plans::find_plan(&update_plan_name(options.host.as_deref()))?;

    let mut is_safe = true;
    for step in &plan.steps {
        if let PlanStep::UpdateHost(host, UpdateStep::Check) = step {
            is_safe &= preview_host_update(&cluster, host);
        }
    }
    if !is_safe {
        return Err(CommandError::failed(
            "nothing was done, for the reasons above. Fix them, then run the same command again",
        ));
    }

    let program = cluster.update.update_command.iter().flatten().next().map_or("apt or dnf", String::as_str);
    let reboots = match cluster.update.reboot_policy {
        RebootPolicy::IfNeeded => "reboots if necessary",
        RebootPolicy::Always => "reboots",
        RebootPolicy::Never => "does not reboot",
    };
    let name = &plan.name;
    print(&format!(
        "In this order, each host is updated by {program}, {reboots}, and gets its workloads back.\n\
         Your ssh session ends if this host reboots. To see the progress, run `palisade plan show {name}`\n"
    ));
    if options.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    if !options.yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }

    plans::give_order(OrderKind::PlanRun, name, None, None, &options.reason)?;
    options.following.follow(name)
}

/// Prints what would happen if `host` left the cluster for its update. Returns whether that would be safe.
fn preview_host_update(cluster: &Cluster, host: &str) -> bool {
    let forecast = request_forecast(Path::new(AGENT_SOCKET), HostsToLose::Host(host), DepartureKind::Leave);
    let moves: Vec<String> = forecast
        .iter()
        .flat_map(|forecast| &forecast.workloads)
        .filter_map(|workload| Some(format!("{} moves to {}", workload.name, workload.starts_on.as_ref()?)))
        .collect();
    let move_list = if moves.is_empty() { "no workload moves".to_owned() } else { moves.join(", ") };
    print(&format!("{host}: {move_list}\n"));

    let obstacles = describe_obstacles(cluster, host);
    for obstacle in &obstacles {
        print(&format!("  NOT SAFE: {obstacle}\n"));
    }
    for note in RebootVerdict::from_forecast(host, forecast).notes {
        print(&format!("  note: {note}\n"));
    }
    obstacles.is_empty()
}
