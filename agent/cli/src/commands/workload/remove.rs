//! `palisade workload remove`: takes a workload out of the cluster, and hands its service back to the host
//! that runs it.
//!
//! The cluster stops the workload, and all hosts get the configuration without it. Only then is the service
//! started again outside the cluster, so it never runs twice. If the service may depend on something else
//! that the cluster provided, such as a mount, it stays stopped, and the command prints how to start it by
//! hand.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::verdict::StatusWithVerdict;
use palisade_client::{AGENT_SOCKET, OrderBody, join_with_and};
use palisade_config::{Cluster, OrderKind, PartKind, Workload};

use crate::command::{CommandError, CommandResult, print};
use crate::config_change::{edit_config_with_diff, load_config_to_push, outdated_hosts, push_without_asking};
use crate::host_facts::gather;
use crate::hosts::{HostConnections, from_cluster};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::service_hand_back::ServiceStates;
use crate::terminal::require_confirmation;
use crate::{agent_socket, hand_back, orders, remote_tasks};

const REASON: &str = "palisade workload remove";

/// Remove a service or container from the cluster, and restart it on its host.
///
/// The cluster stops the workload, and removes it from the configuration on every host. Its units and
/// containers are then started again on the same host, and the units are enabled there. Its virtual IP is
/// removed. A stopped workload stays stopped. No data is deleted.
#[derive(Debug, Args)]
#[command(after_help = examples!("workload remove web"))]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(options: &Options) -> CommandResult {
    let current_config = load_config_to_push()?;
    let workload = super::find_workload(current_config.cluster(), &options.workload)?;
    let name = &workload.name;
    check_removable(current_config.cluster(), workload)?;
    let (new_config, config_diff) = edit_config_with_diff(&current_config, |edit| edit.remove_workload(name))
        .map_err(|error| {
            CommandError::failed(format!("cluster.toml would not be valid without workload {name}:\n{error}"))
        })?;

    let hosts = HostConnections::connect_available(from_cluster(current_config.cluster())?)?;
    let is_cluster_running = gather(&hosts, [])?.iter().any(|host| host.is_agent_running);
    let runs_on = if is_cluster_running { current_host(name)? } else { None };
    let standalone_host = hosts
        .all()
        .iter()
        .find(|host| Some(&host.name) == runs_on.as_ref() && can_run_without_cluster(workload));
    let absent_host = find_absent_host(&hosts, current_config.cluster(), workload);
    if let Some(absent) = absent_host
        && standalone_host.is_some()
    {
        return Err(CommandError::failed(format!(
            "{name} cannot be handed back while {absent} is unreachable. If {absent} booted first after a power failure, {name} would run twice. Wait for {absent}, or run `palisade workload stop {name}` and remove it then"
        )));
    }

    print(&format!("cluster.toml changes on every host:\n{config_diff}"));
    print(&describe_consequences(workload, standalone_host.map(|host| host.name.as_str())));
    if let Some(absent) = absent_host {
        print(&format!(
            "warning: {absent} is unreachable, and starts {name} if it boots while all other hosts are off. Do not let {name} start at boot until {absent} has the new configuration\n"
        ));
    }
    require_confirmation(options.yes)?;
    hosts.lock_config()?;

    let last_host = runs_on.clone().or_else(|| last_running_host(name));
    if let Some(host) = standalone_host {
        hosts.ask(host, &remote_tasks::prepare_containers(current_config.text(), name)).map_err(|error| {
            error.with_hint_if(
                true,
                &format!("Nothing was changed. Fix the cause, or run `palisade workload stop {name}` first"),
            )
        })?;
        print(&format!(
            "If this command is interrupted, run it again, and then run on {}:\n{}",
            host.name,
            start_commands(workload)
        ));
    }

    if is_cluster_running {
        stop(name, REASON)?;
    }
    push_without_asking(&hosts, &new_config, REASON).map_err(|error| {
        error.with_hint_if(
            runs_on.is_some(),
            &format!("{name} is stopped. Run this command again, or `palisade workload start {name}`"),
        )
    })?;
    outdated_hosts::report_absent_hosts(&hosts);

    let Some(host) = standalone_host else {
        let host = last_host.as_deref().unwrap_or("the host that last ran it");
        print(&format!(
            "workload {name} is removed. To start it without the cluster, run only on {host}:\n{}",
            start_commands(workload)
        ));
        return Ok(ExitCode::SUCCESS);
    };
    let services = ServiceStates::all_running(workload);
    hosts.ask(host, &remote_tasks::return_services(current_config.text(), name, &services)).map_err(
        |error| {
            let hint = format!(
                "Workload {name} is removed. Fix the cause, then run on {}:\n{}",
                host.name,
                start_commands(workload)
            );
            error.with_hint_if(true, hint.trim_end())
        },
    )?;
    for (_, result) in
        hosts.ask_each(hosts.all(), &remote_tasks::forget_containers(current_config.text(), name))
    {
        if let Err(error) = result {
            eprintln!("warning: {error}");
        }
    }
    print(&format!(
        "workload {name} is removed, and its service runs on {} without the cluster\n",
        host.name
    ));
    Ok(ExitCode::SUCCESS)
}

/// Stops a workload, and waits until no host can still be running it. This has to happen before the removal,
/// because an agent rejects a configuration that omits a workload which it is running.
pub(super) fn stop(name: &str, reason: &str) -> Result<(), CommandError> {
    let order = OrderBody::new(name, reason);
    agent_socket::give_order(Path::new(AGENT_SOCKET), OrderKind::Stop, &order, |name, known| {
        orders::unknown_name_error("workload", name, known)
    })?;
    WaitOptions::default().wait_for(OrderEffect::Stopped(name))
}

/// Rejects a workload that a backup refers to. Also rejects virtual machines and replicated databases, which
/// have their own commands for removal.
fn check_removable(cluster: &Cluster, workload: &Workload) -> Result<(), CommandError> {
    let name = &workload.name;
    if workload.has_guest() {
        return Err(CommandError::failed(format!(
            "{name} is a virtual machine. Run `palisade guest remove {name}`"
        )));
    }
    if workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_))) {
        return Err(CommandError::failed(format!(
            "{name} is a replicated database. Run `palisade replica remove {name}`"
        )));
    }
    if let Some(backup) = cluster.backup_tables().find(|backup| backup.workload == Some(workload.id)) {
        return Err(CommandError::failed(format!(
            "backup {} covers {name}. Remove that [[backup]] from cluster.toml first. Its repository will be kept",
            backup.name
        )));
    }
    Ok(())
}

/// Returns a host of the workload that will miss its removal. Such a host cannot learn of the removal if it
/// boots while all other hosts are off, and then starts the workload.
fn find_absent_host<'a>(
    hosts: &'a HostConnections,
    cluster: &Cluster,
    workload: &Workload,
) -> Option<&'a str> {
    let mut absent_hosts = hosts.absent_hosts().iter().map(|(name, _)| name.as_str());
    absent_hosts.find(|name| cluster.host_named(name).is_some_and(|host| workload.hosts.contains(&host.id)))
}

/// Returns the host that runs the workload or is starting it. Returns `None` for a stopped workload.
fn current_host(name: &str) -> Result<Option<String>, CommandError> {
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    if !status.quorate {
        return Err(CommandError::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }
    let known: Vec<String> = status.workloads.iter().map(|workload| workload.name.clone()).collect();
    let workload =
        status.workload_named(name).ok_or_else(|| orders::unknown_name_error("workload", name, &known))?;
    if let Some(message) = palisade_client::verdict::unmanaged_message(workload) {
        return Err(CommandError::failed(message));
    }
    if !workload.should_run() {
        return Ok(None);
    }
    Ok(workload.running_host().map(str::to_owned))
}

/// Returns the host on which a stopped workload ran last. Returns `None` if any host is disconnected, because
/// that host may have run the workload more recently.
fn last_running_host(name: &str) -> Option<String> {
    let (StatusWithVerdict { status, .. }, _) = agent_socket::verdict(Path::new(AGENT_SOCKET)).ok()?;
    if status.view.len() < status.hosts.len() {
        return None;
    }
    let last_runs =
        status.workload_named(name)?.last_runs.iter().filter_map(|(host, time_ms)| Some(((*time_ms)?, host)));
    last_runs.max().map(|(_, host)| host.clone())
}

/// Whether the service can safely start without the cluster. This requires that the workload has only
/// services and virtual IPs, and depends on no other workload. Any other part or dependency might mount the
/// service's data, and the service would then start on an empty directory.
fn can_run_without_cluster(workload: &Workload) -> bool {
    let is_service = |part: &PartKind| matches!(part, PartKind::Systemd(_)) || part.containers().is_some();
    let parts = || workload.parts.iter().map(|part| &part.kind);
    workload.start_after.is_empty()
        && parts().any(is_service)
        && parts().all(|part| is_service(part) || matches!(part, PartKind::Address(_)))
}

fn describe_consequences(workload: &Workload, standalone_host: Option<&str>) -> String {
    let name = &workload.name;
    let mut text = match standalone_host {
        Some(host) => {
            format!("{name} will restart on {host} without the cluster, and no longer fails over.\n")
        }
        None => format!("{name} will stay stopped on every host until you start it by hand.\n"),
    };
    let addresses: Vec<String> = workload.addresses().map(|ip| ip.to_string()).collect();
    if !addresses.is_empty() {
        text += &format!(
            "warning: no host will have {} any more. If clients or the service need a virtual IP, add it to the host's network configuration\n",
            join_with_and(&addresses)
        );
    }
    text
}

fn start_commands(workload: &Workload) -> String {
    workload.parts.iter().map(|part| format!("  {}\n", hand_back::start_command(&part.kind))).collect()
}
