//! `palisade start`: starts the agents of a configured cluster, and puts the workloads under their control.
//!
//! The command stops any workloads that are running outside the cluster, starts the agent on every host, and
//! waits until all hosts have joined. A new cluster is in *shadow mode*, in which fences are only recorded.
//! The command ends that mode if every host is able to fence (power off) the others.

mod from_pacemaker;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::order_effect::{EffectProgress, OrderEffect};
use palisade_client::status::HostState;
use palisade_client::verdict::{ClusterCondition, Problem, StatusWithVerdict};
use palisade_client::{AGENT_SOCKET, Status};
use palisade_config::{Cluster, ConfigWithText, FencingMode};
use palisade_core::record::AlarmCode;
use palisade_os::systemd::systemctl_argv;
use palisade_os::wait::{PollResult, WaitError, until, until_true};

use crate::command::{CommandError, CommandResult, WaitNotice, print};
use crate::config_files::load_config_with_text;
use crate::host_facts::{gather, require_agent_units, require_same_config};
use crate::hosts::{HostConnections, combine_errors, from_cluster};
use crate::membership::{QUORUM_TIMEOUT, await_status};
use crate::shadow_mode::enforce_fencing;
use crate::{agent_socket, fence_path_checks, pacemaker, remote_tasks, status_report, terminal};

/// The downtime that the operator is told to expect. This covers forming a quorum and choosing hosts, but not
/// the startup time of the workloads themselves.
const EXPECTED_DOWNTIME: &str = "10 s";
/// How long to wait for the workloads to become healthy.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the problems in the status to clear. A new agent needs a few seconds to test its
/// fence devices and the witness.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ALREADY_ENFORCING_MESSAGE: &str = "--shadow cannot be used, because the fencing mode in cluster.toml is \"enforce\". Set `mode = \"shadow\"` under [fencing], run `palisade push`, then run this command again";

/// Start the cluster after `palisade init`.
///
/// If workloads are already running, the command asks before it interrupts them. If every fence device works
/// from every host, shadow mode ends, and from then on an unreachable host is powered off. After `palisade
/// init --from-pacemaker`, the workloads are taken over from Pacemaker.
#[derive(Debug, Args)]
#[command(after_help = examples!("start", "start --shadow"))]
pub(crate) struct Options {
    /// Stay in shadow mode: fences are only recorded, and no host is powered off. Pacemaker keeps its
    /// workloads.
    #[arg(long)]
    shadow: bool,
    /// Interrupt running workloads without asking.
    #[arg(long)]
    yes: bool,
}

/// A workload that was running outside the cluster before the agents started.
struct RunningWorkload {
    host: String,
    name: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let stay_in_shadow = options.shadow;
    let yes = options.yes;

    let mut config = load_config_with_text()?;
    if stay_in_shadow && config.cluster().fencing.mode == FencingMode::Enforce {
        return Err(CommandError::usage(ALREADY_ENFORCING_MESSAGE));
    }
    let hosts = HostConnections::connect_all(from_cluster(config.cluster())?)?;
    let names: Vec<&str> = hosts.all().iter().map(|host| host.name.as_str()).collect();
    let facts = gather(&hosts, [])?;
    require_agent_units(&facts)?;
    require_same_config(&hosts, &facts, config.text())?;
    let running = find_running_workloads(&hosts)?;

    let imported_workloads = pacemaker::read_imported_workloads()?;
    if imported_workloads.is_none() {
        confirm_start_alongside_pacemaker(&hosts, config.cluster(), &running, yes)?;
    }
    pacemaker::reject_shared_workloads(&hosts, config.cluster())?;
    if !running.is_empty() {
        print(&interruption_warning(&running));
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("nothing was done"));
        }
    }

    let stopped_at = Instant::now();
    start_agents(&hosts, &config, &names).map_err(|error| add_stopped_workloads(error, &running))?;
    let is_new_cluster = imported_workloads.is_none();
    if let Some(workloads) = imported_workloads
        && !stay_in_shadow
    {
        from_pacemaker::take_over(&hosts, &config, &workloads, yes)?;
        config = crate::config_files::load_config_with_text()?;
    }

    // A timeout is not returned here, so that fencing is still enabled and the status is still printed.
    let workloads_are_healthy = await_healthy_workloads();
    if workloads_are_healthy && !running.is_empty() {
        print(&format!("the workloads are running again after {} s\n", stopped_at.elapsed().as_secs()));
    }
    let fencing_result = check_and_enforce_fencing(&hosts, &config, stay_in_shadow, yes);
    let remaining_problem = if workloads_are_healthy {
        await_settled(fencing_result.is_ok() && !stay_in_shadow)
    } else if is_new_cluster && is_replicated_workload_down() {
        // In a new cluster, a replicated workload stays down until the operator has chosen the host with its
        // initial data, so this is not a problem. After a takeover from Pacemaker it is a problem, because
        // the workload was running before.
        None
    } else {
        Some("not every workload is responding".to_owned())
    };

    print("\n");
    status_report::show(Path::new(AGENT_SOCKET), false)?;
    fencing_result?;
    match remaining_problem {
        None => Ok(ExitCode::SUCCESS),
        Some(problem) => Err(CommandError::failed(format!("the cluster is running, but {problem}"))),
    }
}

fn find_running_workloads(hosts: &HostConnections) -> Result<Vec<RunningWorkload>, CommandError> {
    let mut running = Vec::new();
    for (host, names) in hosts.all().iter().zip(hosts.ask_all(&remote_tasks::running_workloads())?) {
        running.extend(names.into_iter().map(|name| RunningWorkload { host: host.name.clone(), name }));
    }
    Ok(running)
}

/// Checks whether Pacemaker is running on any host although its resources were not imported. Both cluster
/// managers could then start the same service.
///
/// Fails if one of our workloads is already running or has a virtual IP. Otherwise the operator may accept
/// the risk.
fn confirm_start_alongside_pacemaker(
    hosts: &HostConnections,
    cluster: &Cluster,
    running: &[RunningWorkload],
    yes: bool,
) -> Result<(), CommandError> {
    let pacemaker_hosts = from_pacemaker::pacemaker_hosts(hosts)?;
    let Some(host) = pacemaker_hosts.first() else { return Ok(()) };
    let conflict = format!(
        "Pacemaker runs on {host}, and may start the same services. Run this command where you ran `palisade init` with --from-pacemaker, or stop Pacemaker"
    );
    let has_virtual_ips = cluster.workloads.iter().any(|workload| workload.addresses().next().is_some());
    if !running.is_empty() || has_virtual_ips {
        return Err(CommandError::failed(conflict));
    }
    terminal::confirm_losses(&[conflict], yes)
}

/// Waits until the agent reports nothing as down. With `expect_failover`, also waits until the cluster could
/// survive the loss of any host. Returns the description of a problem that is still there at the timeout.
fn await_settled(expect_failover: bool) -> Option<String> {
    let is_blocking = |problem: &&Problem| {
        problem.condition == ClusterCondition::Down
            || (expect_failover && problem.code == Some(AlarmCode::HostLossNotCovered))
    };
    let poll = || match agent_socket::verdict(Path::new(AGENT_SOCKET)) {
        Ok((StatusWithVerdict { verdict, .. }, _)) => {
            let unplanned = verdict.problems.iter().filter(|problem| !problem.planned);
            match unplanned.flat_map(|problem| problem.consequences.iter().chain([problem])).find(is_blocking)
            {
                Some(problem) => PollResult::Pending(problem.description.clone()),
                None => PollResult::Done(()),
            }
        }
        Err(error) => PollResult::Pending(error.message),
    };
    match until(SETTLE_TIMEOUT, POLL_INTERVAL, poll) {
        Ok(()) => None,
        Err(WaitError::Failed(problem) | WaitError::TimedOut(problem)) => Some(problem),
    }
}

/// Stops and disables the workloads on all hosts, starts the agents, and waits until they have formed a
/// cluster.
fn start_agents(
    hosts: &HostConnections,
    config: &ConfigWithText,
    names: &[&str],
) -> Result<(), CommandError> {
    hosts.ask_all(&remote_tasks::release_workloads())?;
    crate::hosts::require_all_ok(
        hosts.run_on_each(hosts.all(), &systemctl_argv(&["enable", "--quiet", "--now", "palisade"])),
    )
    .map_err(|error| CommandError {
        message: format!(
            "{}\npalisade: an agent did not start. To see why, run `journalctl -u palisade` on its host",
            error.message
        ),
        ..error
    })?;
    print(&format!("the agents are running on {}\n", names.join(", ")));
    await_status(QUORUM_TIMEOUT, have_all_hosts_joined).map_err(|observation| {
        let links = config.cluster().hosts.iter().flat_map(|host| &host.link_addresses);
        CommandError::failed(no_quorum_message(&observation, &links.map(SocketAddr::port).collect()))
    })?;
    print("all hosts are members of the cluster\n");
    Ok(())
}

/// Extends `error` with the list of workloads that remain stopped.
fn add_stopped_workloads(mut error: CommandError, running: &[RunningWorkload]) -> CommandError {
    let workloads = running.iter().map(|RunningWorkload { host, name }| format!("{name} (ran on {host})"));
    let workloads = workloads.collect::<Vec<_>>().join(", ");
    if !workloads.is_empty() {
        error.message.push_str(&format!(
            "\npalisade: these workloads are stopped until `palisade start` succeeds: {workloads}"
        ));
    }
    error
}

/// Checks that every host can fence all others, and then ends shadow mode. Does neither if the operator wants
/// to stay in shadow mode.
fn check_and_enforce_fencing(
    hosts: &HostConnections,
    config: &ConfigWithText,
    stay_in_shadow: bool,
    yes: bool,
) -> Result<(), CommandError> {
    let in_shadow = config.cluster().fencing.mode == FencingMode::Shadow;
    if in_shadow && stay_in_shadow {
        print(
            "the cluster is in shadow mode: fences are recorded, but unreachable hosts are not powered off. To end shadow mode, run `palisade enforce`\n",
        );
        return Ok(());
    }

    let unfenceable_hosts = fence_path_checks::hosts_without_off_proof(config.cluster());
    let mut gaps: Vec<String> = unfenceable_hosts
        .iter()
        .map(|host| {
            format!(
                "{host}: the host has no fence device. Add a [[device]], or run `palisade watchdog setup`"
            )
        })
        .collect();
    gaps.extend(hosts.ask_all(&remote_tasks::check_can_fence(None)).err().map(|error| error.message));
    if !gaps.is_empty() {
        let effect = if in_shadow {
            "the cluster stays in shadow mode, so unreachable hosts are not powered off"
        } else {
            "some hosts cannot be fenced, for the reasons above"
        };
        gaps.push(format!("{effect}. Fix the causes, then run `palisade start` again"));
        return Err(combine_errors(&gaps));
    }
    if in_shadow {
        enforce_fencing(hosts, config, "every fence device works from every host", yes)
    } else {
        Ok(())
    }
}

fn interruption_warning(running: &[RunningWorkload]) -> String {
    let lines: String =
        running.iter().map(|RunningWorkload { host, name }| format!("  {name} runs on {host}\n")).collect();
    format!(
        "These workloads will be stopped. After about {EXPECTED_DOWNTIME}, the cluster starts each on one host:\n{lines}"
    )
}

/// Explains that the hosts did not form a cluster. `observation` is what this host saw last, and `ports` are
/// the heartbeat ports.
fn no_quorum_message(observation: &str, ports: &BTreeSet<u16>) -> String {
    let ports: Vec<String> = ports.iter().map(|port| format!("UDP port {port}")).collect();
    format!(
        "the hosts cannot reach each other: {observation}. Check that the firewalls between them allow {}, then run `palisade start` again",
        ports.join(" and ")
    )
}

fn is_replicated_workload_down() -> bool {
    let status = agent_socket::status(Path::new(AGENT_SOCKET));
    status.is_ok_and(|status| {
        status.workloads.iter().any(|workload| workload.is_down() && workload.replication.is_some())
    })
}

/// Waits until every workload that should run passes its health check. Returns `false` after a timeout.
fn await_healthy_workloads() -> bool {
    let mut notice = WaitNotice::start();
    until_true(WORKLOAD_TIMEOUT, POLL_INTERVAL, || {
        let problem = match agent_socket::status(Path::new(AGENT_SOCKET)) {
            Ok(status) => first_workload_problem(&status),
            Err(error) => Some(error.message),
        };
        if let Some(problem) = &problem {
            notice.update(problem);
        }
        problem.is_none()
    })
}

/// Describes the first workload that should run but is not healthy.
fn first_workload_problem(status: &Status) -> Option<String> {
    let status_of_host = |host: &str| agent_socket::status_of_host(Path::new(AGENT_SOCKET), host).ok();
    let mut expected_to_run = status
        .workloads
        .iter()
        .filter(|workload| workload.should_run() && workload.unmanaged_remaining_ms.is_none());
    expected_to_run.find_map(|workload| {
        match OrderEffect::Runs(&workload.name).overall_progress(status, status_of_host) {
            EffectProgress::Done(_) => None,
            EffectProgress::Pending(state) | EffectProgress::Stuck(state) | EffectProgress::Failed(state) => {
                Some(state)
            }
        }
    })
}

/// Whether this host has a quorum, and every host that is not in maintenance is a member.
fn have_all_hosts_joined(status: &Status) -> bool {
    status.quorate
        && status.admitted
        && status
            .hosts
            .iter()
            .all(|host| host.state == HostState::Member || host.maintenance_remaining_ms.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_list_each_interrupted_workload_with_its_host() {
        let running = [("a", "db"), ("b", "web")]
            .map(|(host, workload)| RunningWorkload { host: host.to_owned(), name: workload.to_owned() });
        let message = interruption_warning(&running);
        assert!(
            message.contains("\n  db runs on a\n") && message.contains("\n  web runs on b\n"),
            "{message}"
        );
        let message = add_stopped_workloads(CommandError::failed("no quorum"), &running).message;
        assert!(
            message.starts_with("no quorum\n") && message.ends_with(": db (ran on a), web (ran on b)"),
            "{message}"
        );
        assert_eq!(add_stopped_workloads(CommandError::failed("no quorum"), &[]).message, "no quorum");
    }

    #[test]
    fn no_quorum_message_lists_the_heartbeat_ports() {
        let message = no_quorum_message("b is unreachable", &BTreeSet::from([7411, 7500]));
        assert!(
            message.contains("b is unreachable. ") && message.contains("UDP port 7411 and UDP port 7500"),
            "{message}"
        );
    }
}
