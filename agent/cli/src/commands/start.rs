//! `palisade start`: from a configuration that every host has to a cluster that guards its workloads.

mod from_pacemaker;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use palisade_client::Status;
use palisade_client::order_effect::OrderEffect;
use palisade_client::status::HostState;
use palisade_client::verdict::{ClusterCondition, Problem, StatusWithVerdict};
use palisade_config::{ConfigWithText, FencingMode};
use palisade_core::record::AlarmCode;
use palisade_os::systemd::systemctl_argv;
use palisade_os::wait::{PollResult, WaitError, until};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::load_config_with_text;
use crate::host_facts::{gather, require_agent_units, require_same_config};
use crate::hosts::{HostConnections, combine_errors, from_cluster};
use crate::membership::{QUORUM_TIMEOUT, await_status};
use crate::shadow_mode::enforce_fencing;
use crate::{agent_socket, fence_path_checks, pacemaker, remote_tasks, status_report, terminal};

/// From the last agent's start to a quorum, and from there to a workload's start. The rest is the workloads' own.
const ABOUT: &str = "10 s";
/// How long a workload may take before this command no longer waits for it.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// After a start, the hosts need some seconds to test their fence devices and the witness.
const SETTLE_LIMIT: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Why `--shadow` cannot be obeyed.
const ENFORCES: &str = "--shadow cannot be used, because the fencing mode in cluster.toml is \"enforce\". Write `mode = \"shadow\"` \
    under [fencing], run `palisade push`, then run this command again";

/// Start the cluster that `palisade init` has set up, and protect its workloads.
///
/// If workloads are running, you are asked before they are interrupted. If every fence device works from every host, shadow mode ends.
/// From then on, an unreachable host is powered off. After `palisade init --from-pacemaker`, the workloads are taken over from Pacemaker.
#[derive(Debug, Args)]
#[command(after_help = examples!("start", "start --shadow"))]
pub(crate) struct Options {
    /// Stay in shadow mode: fences are only recorded, and no host is switched off. Pacemaker keeps its workloads.
    #[arg(long)]
    shadow: bool,
    /// Interrupt running workloads without asking.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    start(options.shadow, options.yes)
}

fn start(stay_in_shadow: bool, yes: bool) -> CommandResult {
    let mut written = load_config_with_text()?;
    if stay_in_shadow && written.cluster().fencing.mode == FencingMode::Enforce {
        return Err(CommandError::usage(ENFORCES));
    }
    let hosts = HostConnections::connect_all(from_cluster(written.cluster())?)?;
    let names: Vec<&str> = hosts.all().iter().map(|host| host.name.as_str()).collect();
    let seen = gather(&hosts, [])?;
    require_agent_units(&seen)?;
    require_same_config(&hosts, &seen, written.text())?;
    let mut running = Vec::new();
    for (name, workloads) in names.iter().zip(hosts.ask_all(&remote_tasks::running_workloads())?) {
        running.extend(workloads.into_iter().map(|workload| ((*name).to_owned(), workload)));
    }
    let imported = pacemaker::read_imported_workloads()?;
    if imported.is_none()
        && let Some(host) = from_pacemaker::pacemaker_hosts(&hosts)?.first()
    {
        let conflict = format!(
            "Pacemaker runs on {host}, and may start the same services. Run this command where you ran `palisade init` with --from-pacemaker, or stop Pacemaker"
        );
        if !running.is_empty()
            || written.cluster().workloads.iter().any(|workload| workload.addresses().next().is_some())
        {
            return Err(CommandError::failed(conflict));
        }
        terminal::confirm_losses(&[conflict], yes)?;
    }
    pacemaker::reject_shared_workloads(&hosts, written.cluster())?;
    if !running.is_empty() {
        print(&interruption(&running));
        if !yes && !terminal::ask_for_yes("Type yes to continue: ")? {
            return Err(CommandError::failed("nothing was done"));
        }
    }
    let stopped = Instant::now();
    take_over(&hosts, &written, &names).map_err(|failure| still_stopped(failure, &running))?;
    // A new workload may wait for `palisade replica origin`. One that Pacemaker has run until now must answer.
    let is_new = imported.is_none();
    if let Some(workloads) = imported
        && !stay_in_shadow
    {
        from_pacemaker::take_over(&hosts, &written, &workloads, yes)?;
        written = crate::config_files::load_config_with_text()?;
    }
    // A workload that does not start is shown by the status below.
    let up = await_status(WORKLOAD_TIMEOUT, all_workloads_healthy).is_ok();
    if up && !running.is_empty() {
        print(&format!("the workloads are running again after {} s\n", stopped.elapsed().as_secs()));
    }
    let guarded = guard(&hosts, &written, stay_in_shadow, yes);
    let objection = match up {
        true => objection(guarded.is_ok() && !stay_in_shadow),
        false => (!(is_new && awaits_data())).then(|| "not every workload answers".to_owned()),
    };
    print("\n");
    status_report::show(Path::new(palisade_client::AGENT_SOCKET), false)?;
    guarded?;
    objection.map_or(Ok(ExitCode::SUCCESS), |why| {
        Err(CommandError::failed(format!("the cluster runs, but {why}")))
    })
}

/// Waits until the workloads answer and, if that `is_promised`, until the loss of each host is covered. Returns what is not so.
fn objection(is_promised: bool) -> Option<String> {
    let read = || match agent_socket::verdict(Path::new(palisade_client::AGENT_SOCKET)) {
        Ok((StatusWithVerdict { verdict, .. }, _)) => {
            let all = verdict.problems.iter().filter(|problem| !problem.planned);
            let objects = |problem: &&Problem| {
                problem.condition == ClusterCondition::Down
                    || (is_promised && problem.code == Some(AlarmCode::HostLossNotCovered))
            };
            match all.flat_map(|problem| problem.consequences.iter().chain([problem])).find(objects) {
                Some(problem) => PollResult::Pending(problem.description.clone()),
                None => PollResult::Done(()),
            }
        }
        Err(failure) => PollResult::Pending(failure.message),
    };
    let late = until(SETTLE_LIMIT, LOOK_EVERY, read).err();
    late.map(|(WaitError::Failed(why) | WaitError::TimedOut(why))| why)
}

/// Stops the workloads, and starts the agents. Ends when the agents form a cluster.
fn take_over(hosts: &HostConnections, written: &ConfigWithText, names: &[&str]) -> Result<(), CommandError> {
    hosts.ask_all(&remote_tasks::release_workloads())?;
    crate::hosts::require_all_ok(
        hosts.run_on_each(hosts.all(), &systemctl_argv(&["enable", "--quiet", "--now", "palisade"])),
    )
    .map_err(|failure| CommandError {
        message: format!(
            "{}\npalisade: an agent did not start. `journalctl -u palisade` on its host shows why",
            failure.message
        ),
        ..failure
    })?;
    print(&format!("the agents are running on {}\n", names.join(", ")));
    await_status(QUORUM_TIMEOUT, is_whole).map_err(|seen| {
        let links = written.cluster().hosts.iter().flat_map(|host| &host.link_addresses);
        CommandError::failed(apart(&seen, &links.map(SocketAddr::port).collect()))
    })?;
    print("all hosts are members of the cluster\n");
    Ok(())
}

/// The failure, with the workloads that it leaves stopped.
fn still_stopped(mut failure: CommandError, running: &[(String, String)]) -> CommandError {
    let workloads = running.iter().map(|(host, workload)| format!("{workload} (ran on {host})"));
    let workloads = workloads.collect::<Vec<_>>().join(", ");
    if !workloads.is_empty() {
        failure.message.push_str(&format!(
            "\npalisade: these workloads are stopped until `palisade start` succeeds: {workloads}"
        ));
    }
    failure
}

/// Ends shadow mode, if every host can fence all others.
fn guard(
    hosts: &HostConnections,
    written: &ConfigWithText,
    stay_in_shadow: bool,
    yes: bool,
) -> Result<(), CommandError> {
    let in_shadow = written.cluster().fencing.mode == FencingMode::Shadow;
    if in_shadow && stay_in_shadow {
        print(
            "the cluster is in shadow mode: fences are recorded, but no lost host is switched off. To end shadow mode, run `palisade enforce`\n",
        );
        return Ok(());
    }
    let unfenced = fence_path_checks::hosts_without_off_proof(written.cluster());
    let mut gaps: Vec<String> = unfenced
        .iter()
        .map(|host| {
            format!(
                "{host}: the host has no fence device. Add a [[device]], or run `palisade watchdog setup`"
            )
        })
        .collect();
    gaps.extend(hosts.ask_all(&remote_tasks::check_can_fence(None)).err().map(|failure| failure.message));
    if !gaps.is_empty() {
        let effect = if in_shadow {
            "the cluster stays in shadow mode, so no lost host is switched off"
        } else {
            "some hosts cannot be fenced, for the reasons above"
        };
        gaps.push(format!("{effect}. Correct the causes, then run `palisade start` again"));
        return Err(combine_errors(&gaps));
    }
    if in_shadow {
        enforce_fencing(hosts, written, "every fence device works from every host", yes)
    } else {
        Ok(())
    }
}

/// The warning before the start: `running` has the host and the name of each workload that the start interrupts.
fn interruption(running: &[(String, String)]) -> String {
    let lines: String =
        running.iter().map(|(host, workload)| format!("  {workload} runs on {host}\n")).collect();
    format!(
        "These workloads will be stopped. After about {ABOUT}, the cluster starts each on one host:\n{lines}"
    )
}

/// Why the hosts form no cluster: what this host saw, and the ports of their links.
fn apart(seen: &str, ports: &BTreeSet<u16>) -> String {
    let ports: Vec<String> = ports.iter().map(|port| format!("UDP port {port}")).collect();
    format!(
        "the hosts cannot reach each other: {seen}. Check that the firewalls between them allow {}, then run `palisade start` again",
        ports.join(" and ")
    )
}

/// Whether a replicated workload is down. Its data may have to be restored first, which needs the running cluster.
fn awaits_data() -> bool {
    let status = agent_socket::status(Path::new(palisade_client::AGENT_SOCKET));
    status.is_ok_and(|status| status.workloads.iter().any(|one| one.is_down() && one.replication.is_some()))
}

fn all_workloads_healthy(status: &Status) -> bool {
    let status_at =
        |host: &str| agent_socket::status_of_host(Path::new(palisade_client::AGENT_SOCKET), host).ok();
    let mut wanted =
        status.workloads.iter().filter(|one| one.should_run() && one.unmanaged_remaining_ms.is_none());
    wanted.all(|one| OrderEffect::Runs(&one.name).overall_progress(status, status_at).is_done())
}

/// Whether every host is a member, or else what is missing.
fn is_whole(status: &Status) -> bool {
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
    fn each_interrupted_workload_is_named_with_its_host() {
        let running =
            [("a", "db"), ("b", "web")].map(|(host, workload)| (host.to_owned(), workload.to_owned()));
        let told = interruption(&running);
        assert!(told.contains("\n  db runs on a\n") && told.contains("\n  web runs on b\n"), "{told}");
        let told = still_stopped(CommandError::failed("no quorum"), &running).message;
        assert!(
            told.starts_with("no quorum\n") && told.ends_with(": db (ran on a), web (ran on b)"),
            "{told}"
        );
        assert_eq!(still_stopped(CommandError::failed("no quorum"), &[]).message, "no quorum");
    }

    #[test]
    fn hosts_that_do_not_meet_are_told_the_ports_of_their_own_links() {
        let told = apart("b is unreachable", &BTreeSet::from([7411, 7500]));
        assert!(
            told.contains("b is unreachable. ") && told.contains("UDP port 7411 and UDP port 7500"),
            "{told}"
        );
    }
}
