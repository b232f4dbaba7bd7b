//! `palisade workload trial`: tests a failover by running a workload on each of its hosts in turn.

use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::order_effect::EFFECT_TIMEOUT;
use palisade_client::status::{Status, WorkloadStatus};
use palisade_client::{AGENT_SOCKET, OrderBody, format_duration, jobs, join_with_and};
use palisade_config::{Cluster, ConfigWithText, OrderKind, PartKind, Workload};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::hosts::{HostConnections, from_cluster};
use crate::order_effect::{self, WaitOptions};
use crate::terminal::require_confirmation;
use crate::{agent_socket, backups, local_data, orders, remote_tasks};

const REASON: &str = "palisade workload trial";
/// After a move, the next host may need a moment until it can take the workload.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// A replica has to catch up with the new primary first.
const REPLICA_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// This is also the precision of a measured stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Test the failover of a workload: run it on each of its hosts in turn, and bring it back.
///
/// Each move interrupts the clients, as a switchover does. The command checks that the workload answers on each host, also from the other
/// hosts, and measures its stop. It refuses a service whose data would stay behind, because clients would get stale data.
#[derive(Debug, Args)]
#[command(after_help = examples!("workload trial web"))]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(options: &Options) -> CommandResult {
    let file = load_config_with_text()?;
    let cluster = file.cluster();
    let workload = super::find_workload(cluster, &options.workload)?;
    let name = &workload.name;
    let status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let hosts = host_names(cluster, workload);
    if let [only] = hosts.as_slice() {
        return Err(CommandError::failed(format!(
            "{name} cannot fail over, because {only} is its only host"
        )));
    }
    let origin = current_host(&status, name)?;
    let local_data = local_data(&file, workload, &origin, &status.host)?;
    if !local_data.is_empty() {
        return Err(CommandError::failed(format!(
            "{name} cannot be tested: {}",
            stale_data_message(&local_data)
        )));
    }
    if let Some((host, why)) =
        hosts.iter().find_map(|host| Some((host, host_unavailable_reason(&status, host)?)))
    {
        return Err(CommandError::failed(format!("{name} cannot be tested now, because {host} {why}")));
    }
    print(&format!(
        "{name} will run on {} in turn, and end on {origin}. Each move interrupts its clients.\n",
        join_with_and(&hosts)
    ));
    require_confirmation(options.yes)?;
    backups::wait_for_backups(name);
    if let Err(failure) = move_through_hosts(name, &hosts, &origin) {
        // Of several hosts, the cluster may have chosen another one.
        let returned = go_to(name, &origin);
        return Err(failure.with_hint_if(returned.is_ok(), &format!("{name} runs on {origin} again")));
    }
    Ok(ExitCode::SUCCESS)
}

/// The data that would stay behind. Only `origin`, which runs the workload, is sure to have it.
fn local_data(
    file: &ConfigWithText,
    workload: &Workload,
    origin: &str,
    me: &str,
) -> Result<Vec<String>, CommandError> {
    let may_have_data = workload
        .parts
        .iter()
        .any(|part| matches!(part.kind, PartKind::Systemd(_)) || part.kind.containers().is_some());
    if origin == me || !may_have_data {
        return Ok(local_data::find_for_workload(workload)?);
    }
    let remedy = format!("Run this command on {origin}, which needs no ssh");
    let hosts = HostConnections::connect_available(from_cluster(file.cluster())?)
        .map_err(|failure| failure.with_hint_if(true, &remedy))?;
    let host =
        hosts.all().iter().find(|host| host.name == origin).ok_or_else(|| CommandError::failed(remedy))?;
    hosts.ask(host, &remote_tasks::local_data(file.text(), &workload.name))
}

/// The hosts of a workload, the preferred one first.
fn host_names(cluster: &Cluster, workload: &Workload) -> Vec<String> {
    workload.hosts.iter().filter_map(|id| cluster.host(*id)).map(|host| host.name.clone()).collect()
}

/// Why a service with data in these places is not moved for a test.
pub(super) fn stale_data_message(places: &[String]) -> String {
    format!(
        "its data in {} would stay behind, so clients would get stale data from another host",
        join_with_and(places)
    )
}

/// Why a host takes no workloads now, as the end of a sentence about it.
pub(super) fn host_unavailable_reason(status: &Status, host: &str) -> Option<&'static str> {
    let state = status.host_named(host)?;
    if state.maintenance_remaining_ms.is_some() {
        Some("is in maintenance")
    } else if !status.view.contains(&state.name) {
        Some("is not connected")
    } else if state.drained {
        Some("is drained")
    } else {
        None
    }
}

/// Moves a running workload to each of these hosts, and last to `end`. The error names the host that has failed, and the cause.
pub(super) fn move_through_hosts(name: &str, hosts: &[String], end: &str) -> Result<(), CommandError> {
    let start = current_host(&agent_socket::status(Path::new(AGENT_SOCKET))?, name)?;
    let others = hosts.iter().map(String::as_str).filter(|host| *host != start && *host != end);
    for host in others.chain([end]) {
        go_to(name, host).map_err(|failure| add_cause_from_failed_host(name, host, failure))?;
    }
    print(&format!("{name} has passed the trial on {}\n", join_with_and(hosts)));
    if read_workload(name, end).is_some_and(|workload| workload.peer_check.is_none()) {
        print(&format!(
            "note: no other host has tried to connect to {name}, because it has no check at a virtual IP. A closed firewall port would go unnoticed\n"
        ));
    }
    Ok(())
}

/// Moves the workload unless it runs there already, and waits until it answers.
fn go_to(name: &str, host: &str) -> Result<(), CommandError> {
    let socket = Path::new(AGENT_SOCKET);
    let status = agent_socket::status(socket)?;
    let from = current_host(&status, name)?;
    if from == host {
        return Ok(());
    }
    let has_replicas = status.workload_named(name).is_some_and(|workload| workload.replication.is_some());
    // If the host does not become ready, the rejected move says why.
    wait::until_true(if has_replicas { REPLICA_READY_TIMEOUT } else { READY_TIMEOUT }, POLL_INTERVAL, || {
        read_workload(name, &from)
            .is_some_and(|workload| workload.takeover_candidates.iter().flatten().any(|able| able == host))
    });
    let moved = order_effect::move_effect(name, Some(host));
    let sent = Instant::now();
    let order = OrderBody { target_host: host.to_owned(), ..OrderBody::new(name, REASON) };
    agent_socket::give_order(socket, OrderKind::Move, &order, |name, known| {
        orders::unknown_name_error("workload", name, known)
    })?;
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| report_stop(name, &from, sent, &has_ended));
        let result = WaitOptions::default().wait_for_since(moved, sent);
        has_ended.store(true, Ordering::Relaxed);
        result.map(drop)
    })
}

/// Prints how long the workload took to leave a host.
fn report_stop(name: &str, host: &str, sent: Instant, has_ended: &AtomicBool) {
    let has_left = || {
        let status = agent_socket::status(Path::new(AGENT_SOCKET));
        status.is_ok_and(|status| {
            status
                .workload_named(name)
                .is_some_and(|workload| workload.busy_hosts.iter().all(|on| on != host))
        })
    };
    wait::until_true(EFFECT_TIMEOUT, POLL_INTERVAL, || has_ended.load(Ordering::Relaxed) || has_left());
    if has_left() {
        print(&format!(
            "workload {name} stopped on {host} after {}\n",
            format_duration(jobs::duration_ms(sent.elapsed()))
        ));
    }
}

/// Adds the cause, which only the host that has failed knows.
pub(super) fn add_cause_from_failed_host(name: &str, host: &str, failure: CommandError) -> CommandError {
    let cause = read_workload(name, host).and_then(|workload| {
        workload.last_failure.or(workload.missing_prerequisite).or(workload.start_warning)
    });
    let message =
        format!("{name} has failed the trial on {host}: {}", cause.as_ref().unwrap_or(&failure.message));
    CommandError { message, ..failure }
}

fn read_workload(name: &str, host: &str) -> Option<WorkloadStatus> {
    agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?.workload_named(name).cloned()
}

fn current_host(status: &Status, name: &str) -> Result<String, CommandError> {
    if !status.quorate {
        return Err(CommandError::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }
    let workload = status.workload_named(name);
    if let Some(why) = workload.and_then(palisade_client::verdict::unmanaged_message) {
        return Err(CommandError::failed(why));
    }
    let host = workload.and_then(WorkloadStatus::running_host).map(str::to_owned);
    host.ok_or_else(|| {
        CommandError::failed(format!("{name} is not running. To see the cause, run `palisade why {name}`"))
    })
}
