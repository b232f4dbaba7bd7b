//! `palisade host update`: asks the forecast about each host, then runs the plan that updates them.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::status::DepartureKind;
use palisade_client::verdict::RebootVerdict;
use palisade_config::{OrderKind, PlanStep, RebootPolicy, UpdateStep, update_plan_name};
use palisade_jobs::plan::describe_obstacles;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::plans::{self, FollowOptions};
use crate::{orders, terminal};

/// Install the updates of one host after the other, while the workloads run on the other hosts (a rolling update).
///
/// Each host is drained, updated with apt, dnf or the `program` of `[update]`, and rebooted if that is needed. When its replicas are in
/// sync, its workloads fail back, and the next host follows. The update stops at the first thing that is wrong. It is a plan, and goes on
/// if this host reboots: `palisade plan show update-all` shows how far it is.
#[derive(Debug, Args)]
#[command(after_help = examples!("host update --dry-run", "host update b"))]
pub(crate) struct Options {
    /// The only host to update. By default, all hosts.
    host: Option<String>,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = "updates")]
    reason: String,
    /// Only show what would happen, and what speaks against it.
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
    if let Some(name) = options.host.as_ref().filter(|name| cluster.host_named(name).is_none()) {
        return Err(orders::unknown_name_error(
            "host",
            name,
            &cluster.hosts.iter().map(|host| host.name.clone()).collect::<Vec<_>>(),
        ));
    }
    let (_, plan) = plans::find_plan(&update_plan_name(options.host.as_deref()))?;
    let mut is_safe = true;
    for step in &plan.steps {
        let PlanStep::UpdateHost(host, UpdateStep::Check) = step else { continue };
        let forecast =
            request_forecast(Path::new(AGENT_SOCKET), HostsToLose::Host(host), DepartureKind::Leave);
        let moves = forecast.iter().flat_map(|forecast| &forecast.workloads);
        let moves: Vec<String> = moves
            .filter_map(|one| Some(format!("{} moves to {}", one.name, one.starts_on.as_ref()?)))
            .collect();
        print(&format!(
            "{host}: {}\n",
            if moves.is_empty() { "no workload moves".to_owned() } else { moves.join(", ") }
        ));
        let (against, notes) =
            (describe_obstacles(&cluster, host), RebootVerdict::from_forecast(host, forecast).notes);
        against.iter().for_each(|why| print(&format!("  NOT SAFE: {why}\n")));
        notes.iter().for_each(|note| print(&format!("  note: {note}\n")));
        is_safe &= against.is_empty();
    }
    if !is_safe {
        return Err(CommandError::failed(
            "nothing was done, for the reasons above. Correct them, then run the same command again",
        ));
    }
    let program = cluster.update.update_command.iter().flatten().next().map_or("apt or dnf", String::as_str);
    let reboots = match cluster.update.reboot_policy {
        RebootPolicy::IfNeeded => "reboots if that is needed",
        RebootPolicy::Always => "reboots",
        RebootPolicy::Never => "does not reboot",
    };
    let name = &plan.name;
    print(&format!(
        "In this order, each host is updated by {program}, {reboots}, and gets its workloads back.\n\
         Your ssh session ends if this host reboots. `palisade plan show {name}` shows how far the update is\n"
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
