//! `palisade workload trial`: tests a failover by running a workload on each of its hosts in turn.
//!
//! Each move is an ordinary switchover, after which the workload has to pass its health check. `palisade
//! workload add` uses the same moves to test a new workload.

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
/// How long to wait until the next host is ready to take the workload over after a move.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`READY_TIMEOUT`] for replicated data, because the next replica has to catch up with the new
/// primary first.
const REPLICA_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The poll interval, which also limits the precision of the measured time that a workload takes to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Test failover by running a workload on each of its hosts in turn.
///
/// The workload ends up where it started. Each move interrupts clients, like a switchover. The command checks
/// that the workload responds on each host and is reachable from the others, and measures how long it takes
/// to stop. It refuses to test a service whose data would stay behind, because clients would see stale data.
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
    let config = load_config_with_text()?;
    let cluster = config.cluster();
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
    let local_data = find_local_data(&config, workload, &origin, &status.host)?;
    if !local_data.is_empty() {
        return Err(CommandError::failed(format!(
            "{name} cannot be tested: {}",
            stale_data_message(&local_data)
        )));
    }
    if let Some((host, reason)) =
        hosts.iter().find_map(|host| Some((host, host_unavailable_reason(&status, host)?)))
    {
        return Err(CommandError::failed(format!("{name} cannot be tested now, because {host} {reason}")));
    }

    print(&format!(
        "{name} will run on {} in turn, and end on {origin}. Each move interrupts its clients.\n",
        join_with_and(&hosts)
    ));
    require_confirmation(options.yes)?;
    backups::wait_for_backups(name);
    if let Err(error) = move_through_hosts(name, &hosts, &origin) {
        // After a failed move, the cluster may have started the workload on any of its hosts.
        let return_result = move_to_host(name, &origin);
        return Err(error.with_hint_if(return_result.is_ok(), &format!("{name} runs on {origin} again")));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the locations of data that would not move with the workload. They are looked up on `origin`, the
/// host that runs the workload, because other hosts may not have the data.
fn find_local_data(
    config: &ConfigWithText,
    workload: &Workload,
    origin: &str,
    local_host: &str,
) -> Result<Vec<String>, CommandError> {
    let may_have_data = workload
        .parts
        .iter()
        .any(|part| matches!(part.kind, PartKind::Systemd(_)) || part.kind.containers().is_some());
    if origin == local_host || !may_have_data {
        return Ok(local_data::find_for_workload(workload)?);
    }
    let hint = format!("Run this command on {origin}, which needs no ssh");
    let hosts = HostConnections::connect_available(from_cluster(config.cluster())?)
        .map_err(|error| error.with_hint_if(true, &hint))?;
    let host =
        hosts.all().iter().find(|host| host.name == origin).ok_or_else(|| CommandError::failed(hint))?;
    hosts.ask(host, &remote_tasks::local_data(config.text(), &workload.name))
}

/// Returns the names of the workload's hosts, with the preferred one first.
fn host_names(cluster: &Cluster, workload: &Workload) -> Vec<String> {
    workload.hosts.iter().filter_map(|id| cluster.host(*id)).map(|host| host.name.clone()).collect()
}

/// Explains that a trial is refused because the service has host-local data in `locations`.
pub(super) fn stale_data_message(locations: &[String]) -> String {
    format!(
        "its data in {} would stay behind, so clients would get stale data from another host",
        join_with_and(locations)
    )
}

/// Returns why a host cannot take workloads now, as a phrase that follows the name of the host.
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

/// Moves a running workload to each of `hosts`, and finally to `final_host`. An error message includes the
/// host on which the workload failed, and the cause.
pub(super) fn move_through_hosts(name: &str, hosts: &[String], final_host: &str) -> Result<(), CommandError> {
    let first_host = current_host(&agent_socket::status(Path::new(AGENT_SOCKET))?, name)?;
    let others = hosts.iter().map(String::as_str).filter(|host| *host != first_host && *host != final_host);
    for host in others.chain([final_host]) {
        move_to_host(name, host).map_err(|error| add_cause_from_failed_host(name, host, error))?;
    }
    print(&format!("{name} passed the trial on {}\n", join_with_and(hosts)));
    if read_workload(name, final_host).is_some_and(|workload| workload.peer_check.is_none()) {
        print(&format!(
            "note: no other host has tried to connect to {name}, because it has no health check on a virtual IP. A closed firewall port would go unnoticed\n"
        ));
    }
    Ok(())
}

/// Moves the workload unless it runs there already, and waits until it passes its health check.
fn move_to_host(name: &str, host: &str) -> Result<(), CommandError> {
    let socket = Path::new(AGENT_SOCKET);
    let status = agent_socket::status(socket)?;
    let source_host = current_host(&status, name)?;
    if source_host == host {
        return Ok(());
    }

    let has_replicas = status.workload_named(name).is_some_and(|workload| workload.replication.is_some());
    // A timeout is ignored here, because the agent then rejects the move and gives the reason.
    wait::until_true(if has_replicas { REPLICA_READY_TIMEOUT } else { READY_TIMEOUT }, POLL_INTERVAL, || {
        read_workload(name, &source_host).is_some_and(|workload| {
            workload.takeover_candidates.iter().flatten().any(|candidate| candidate == host)
        })
    });

    let move_effect = order_effect::move_effect(name, Some(host));
    let sent_at = Instant::now();
    let order = OrderBody { target_host: host.to_owned(), ..OrderBody::new(name, REASON) };
    agent_socket::give_order(socket, OrderKind::Move, &order, |name, known| {
        orders::unknown_name_error("workload", name, known)
    })?;
    let is_move_finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| report_stop_time(name, &source_host, sent_at, &is_move_finished));
        let result = WaitOptions::default().wait_for_since(move_effect, sent_at);
        is_move_finished.store(true, Ordering::Relaxed);
        result.map(drop)
    })
}

/// Prints how long the workload took to leave a host.
fn report_stop_time(name: &str, host: &str, sent_at: Instant, is_move_finished: &AtomicBool) {
    let has_left = || {
        let status = agent_socket::status(Path::new(AGENT_SOCKET));
        status.is_ok_and(|status| {
            status
                .workload_named(name)
                .is_some_and(|workload| workload.busy_hosts.iter().all(|busy_host| busy_host != host))
        })
    };
    wait::until_true(EFFECT_TIMEOUT, POLL_INTERVAL, || {
        is_move_finished.load(Ordering::Relaxed) || has_left()
    });
    if has_left() {
        print(&format!(
            "workload {name} stopped on {host} after {}\n",
            format_duration(jobs::duration_ms(sent_at.elapsed()))
        ));
    }
}

/// Rewords an error as a failure of the trial on `host`. The cause is taken from that host's own status if
/// possible, because the other hosts do not know it.
pub(super) fn add_cause_from_failed_host(name: &str, host: &str, error: CommandError) -> CommandError {
    let cause = read_workload(name, host).and_then(|workload| {
        workload.last_failure.or(workload.missing_prerequisite).or(workload.start_warning)
    });
    let message = format!("{name} failed the trial on {host}: {}", cause.as_ref().unwrap_or(&error.message));
    CommandError { message, ..error }
}

/// Returns the status of a workload as the agent of `host` sees it.
fn read_workload(name: &str, host: &str) -> Option<WorkloadStatus> {
    agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok()?.workload_named(name).cloned()
}

/// Returns the host that runs the workload. Fails without a quorum, and if the workload is unmanaged or not
/// running.
fn current_host(status: &Status, name: &str) -> Result<String, CommandError> {
    if !status.quorate {
        return Err(CommandError::failed("this host has no quorum. To see the cause, run `palisade status`"));
    }
    let workload = status.workload_named(name);
    if let Some(reason) = workload.and_then(palisade_client::verdict::unmanaged_message) {
        return Err(CommandError::failed(reason));
    }
    let host = workload.and_then(WorkloadStatus::running_host).map(str::to_owned);
    host.ok_or_else(|| {
        CommandError::failed(format!("{name} is not running. To see the cause, run `palisade why {name}`"))
    })
}
