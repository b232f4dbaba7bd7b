//! `palisade destroy`: takes back what `palisade init` and `palisade start` have set up.
//!
//! The order keeps the hosts safe if the command is interrupted. Fencing is disarmed and the workloads stop before any agent does, so
//! nothing fails over. All agents stop before any file goes, so no agent misses a host. This host comes last, so the command can be repeated.

mod witness;

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_agent::identity;
use palisade_client::{AGENT_SOCKET, OrderBody, Status, is_agent_absent, join_with_and};
use palisade_config::{Cluster, MachineId, OrderKind, Workload};
use palisade_os::config_file::accepted;
use palisade_os::systemd::systemctl_argv;
use witness::WitnessHost;

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::host_facts::{HostFacts, gather};
use crate::hosts::{HostConnections, TargetHost, combine_errors, from_cluster, root_keys};
use crate::order_effect::{OrderEffect, WaitOptions};
use crate::{agent_socket, hand_back, orders, remote_tasks, terminal, this_host};

/// For the audit log.
const REASON: &str = "the cluster is destroyed";
/// Longer than the workloads and the agents take to stop. After an interruption, fencing is armed again by itself.
const DISARM_MS: u64 = 30 * 60 * 1000;

/// Take the cluster apart, to start over with `palisade init`. The data of the workloads stays.
///
/// Run this command with sudo, or as root, on one of the hosts. After one question, it stops all workloads and agents, and removes the
/// configuration, the keys and root's logins between the hosts. If the command is interrupted, run it again.
#[derive(Debug, Args)]
#[command(after_help = examples!("destroy", "destroy --local"))]
pub(crate) struct Options {
    /// Change only this host, such as after `palisade host remove`, or if the other hosts no longer exist.
    #[arg(long)]
    local: bool,
    /// The witness host, as ssh reaches it. By default, the machine of the witness's broker.
    #[arg(long, value_name = "MACHINE", conflicts_with = "local")]
    witness: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let cluster = read_cluster(options.local)?;
    let hosts = reach(cluster.as_ref().filter(|_| !options.local))?;
    let facts = gather(&hosts, [])?;
    let status = if is_agent_absent(Path::new(AGENT_SOCKET)) {
        None
    } else {
        Some(agent_socket::status(Path::new(AGENT_SOCKET))?)
    };
    let mut witness = None;
    if let Some(cluster) = cluster.as_ref().filter(|_| !options.local) {
        refuse_strangers(cluster, &hosts, &facts)?;
        witness = WitnessHost::connect(&hosts, cluster, options.witness.as_deref())?;
    } else if let Some(status) = &status {
        refuse_member(status)?;
    }

    print(&consequences(cluster.as_ref(), &hosts, status.as_ref()));
    if !options.yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was done, because you did not answer yes"));
    }
    let unfinished = |failure: CommandError| CommandError {
        message: format!(
            "{}\npalisade: the command has not finished, and workloads may be stopped. Correct the cause, then run it again",
            failure.message
        ),
        ..failure
    };
    if let Some(status) = status.as_ref().filter(|status| status.quorate && status.admitted) {
        stop_workloads(status).map_err(unfinished)?;
    }
    stop_agents(&hosts, &facts).map_err(unfinished)?;
    if let Some(witness) = &witness {
        witness.forget_cluster(&hosts).map_err(unfinished)?;
    }
    let running = clean_hosts(&hosts, cluster.as_ref()).map_err(unfinished)?;
    if let Some(cluster) = &cluster {
        print(&services_to_start(cluster, status.as_ref(), &running));
    }
    print("To set up a new cluster, run `palisade init`\n");
    Ok(ExitCode::SUCCESS)
}

/// `None`: this host has no usable configuration, so only its own leftovers can be removed.
fn read_cluster(is_local: bool) -> Result<Option<Cluster>, CommandError> {
    match load_config(Path::new(CONFIG_PATH)) {
        Ok(cluster) => Ok(Some(cluster)),
        Err(_) if is_local || accepted::is_missing(Path::new(CONFIG_PATH)) => Ok(None),
        Err(failure) => {
            Err(failure.with_hint_if(true, "To change only this host, run `palisade destroy --local`"))
        }
    }
}

/// All hosts of the cluster, or only this host. A host that was left out would later miss the others, and fence them.
fn reach(cluster: Option<&Cluster>) -> Result<HostConnections, CommandError> {
    let Some(cluster) = cluster else {
        return HostConnections::connect_all(vec![TargetHost {
            name: this_host::host_name()?,
            ssh_destination: None,
        }]);
    };
    let mut all = from_cluster(cluster)?;
    all.sort_by_key(|host| host.ssh_destination.is_none());
    HostConnections::connect_all(all).map_err(|failure| CommandError {
        message: format!(
            "{}\npalisade: nothing was done, because a host that keeps its configuration could fence the others later. If a host is gone for \
             good, first run `palisade host remove` for it. Or run `palisade destroy --local` on each host",
            failure.message
        ),
        ..failure
    })
}

/// Fails with each machine that is not in one cluster with this host. The file of a removed host still lists the hosts of a live cluster.
fn refuse_strangers(
    cluster: &Cluster,
    hosts: &HostConnections,
    facts: &[HostFacts],
) -> Result<(), CommandError> {
    let own_machine = identity::find_local_host(cluster).map(|host| host.machine_id.to_string());
    let memberships = hosts.ask_all(&remote_tasks::cluster_machines())?;
    let mut faults = Vec::new();
    for ((TargetHost { name, .. }, facts), membership) in hosts.all().iter().zip(facts).zip(memberships) {
        let is_foreign = membership.is_some_and(|(its_cluster, machines)| {
            its_cluster != cluster.name
                || !machines.iter().any(|machine| Some(machine) == own_machine.as_ref())
        });
        if MachineId::parse(&facts.machine_uuid) != cluster.host_named(name).map(|host| host.machine_id) {
            faults.push(format!("{name}: ssh reaches another machine than the one in {CONFIG_PATH}"));
        } else if is_foreign {
            faults.push(format!("{name} belongs to a cluster that does not have this host"));
        }
    }
    if faults.is_empty() {
        return Ok(());
    }
    faults.push("nothing was done. To change only this host, run `palisade destroy --local`".to_owned());
    Err(combine_errors(&faults))
}

/// Fails if other agents run with this one. After their next boot, they would fence a host that stays silent.
fn refuse_member(status: &Status) -> Result<(), CommandError> {
    let others = status.hosts.iter().filter(|host| host.name != status.host && !host.is_out_of_cluster());
    let heard: Vec<&str> = others.filter(|host| host.is_heard()).map(|host| host.name.as_str()).collect();
    if heard.is_empty() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "nothing was done, because this host is in a running cluster with {}. On another host, run `palisade host remove` for this one, or \
         `palisade destroy` for the whole cluster",
        join_with_and(&heard)
    )))
}

/// The text before the question.
fn consequences(cluster: Option<&Cluster>, hosts: &HostConnections, status: Option<&Status>) -> String {
    let mut names: Vec<&str> = hosts.all().iter().map(|host| host.name.as_str()).collect();
    names.sort_unstable();
    let mut text = match cluster {
        Some(cluster) => format!("The cluster {} is removed from {}.\n", cluster.name, join_with_and(&names)),
        None => "This host has no usable configuration. Any remains of a cluster are removed from it.\n"
            .to_owned(),
    };
    for workload in status.iter().flat_map(|status| &status.workloads) {
        if !workload.busy_hosts.is_empty() && workload.unmanaged_remaining_ms.is_none() {
            text += &format!(
                "  {} is stopped on {}, and stays stopped\n",
                workload.name,
                join_with_and(&workload.busy_hosts)
            );
        }
    }
    text += "The agents are stopped and disabled. The keys, the passwords of the BMCs and root's logins between the hosts are deleted.\n\
             The data of the workloads, the backups and their passwords stay. cluster.toml and the audit log are set aside.\n";
    let Some(cluster) = cluster else { return text };
    for workload in cluster.workloads.iter().filter(|workload| workload.is_replicated()) {
        text += &format!(
            "warning: {} keeps its settings for replication. While the cluster runs, `palisade replica remove` or `palisade guest remove` \
             takes them back\n",
            workload.name
        );
    }
    if cluster.hosts.len() > names.len() {
        text += "warning: another host that still has this one in its configuration may fence it. First run `palisade host remove` there, or \
                 stop its agent for good\n";
    }
    text
}

/// Stops each workload where it runs. An agent that simply stopped would hand its workloads to the next host.
fn stop_workloads(status: &Status) -> Result<(), CommandError> {
    let give = |verb, body: &OrderBody| {
        agent_socket::give_order(Path::new(AGENT_SOCKET), verb, body, orders::unknown_host_error)
    };
    give(OrderKind::Disarm, &OrderBody { duration_ms: DISARM_MS, ..OrderBody::new("", REASON) })?;
    let managed = || status.workloads.iter().filter(|workload| workload.unmanaged_remaining_ms.is_none());
    for workload in managed().filter(|workload| workload.should_run()) {
        give(OrderKind::Stop, &OrderBody::new(&workload.name, REASON))?;
    }
    for workload in managed() {
        WaitOptions::default().wait_for(OrderEffect::Stopped(&workload.name))?;
    }
    Ok(())
}

/// Disables all agents first, so that none boots alone after an interruption. Then stops one after the other, so that the remaining ones
/// hear each host leave.
fn stop_agents(hosts: &HostConnections, facts: &[HostFacts]) -> Result<(), CommandError> {
    for action in ["disable", "stop"] {
        for (host, _) in
            hosts.all().iter().zip(facts).filter(|(_, facts)| facts.has_agent_unit || facts.is_agent_running)
        {
            let done = hosts.run(host, &systemctl_argv(&[action, "--quiet", "palisade"]), b"");
            done.map_err(|why| {
                CommandError::failed(format!("{}: cannot {action} the agent: {why}", host.name))
            })?;
        }
    }
    hosts.ask_all(&remote_tasks::check_agent_has_left()).map(drop)
}

/// Removes the files of the cluster from each host. Returns the workloads that still run, such as those that the cluster never started.
fn clean_hosts(hosts: &HostConnections, cluster: Option<&Cluster>) -> Result<Vec<String>, CommandError> {
    let logins = root_keys::revocations_for_all(hosts, cluster)?;
    let mut running = Vec::new();
    for host in hosts.all() {
        let cleaned = hosts.ask(host, &remote_tasks::clean_host(&logins))?;
        let kept: Vec<String> =
            cleaned.set_aside_paths.iter().map(|path| path.display().to_string()).collect();
        if kept.is_empty() {
            print(&format!("{} has no cluster\n", host.name));
        } else {
            print(&format!("{} has no cluster any more, and keeps {}\n", host.name, join_with_and(&kept)));
        }
        running.extend(cleaned.running_workloads);
    }
    Ok(running)
}

/// The commands that start the stopped workloads without a cluster. `status` is from before they were stopped.
fn services_to_start(cluster: &Cluster, status: Option<&Status>, running: &[String]) -> String {
    let last_host = |workload: &Workload| {
        let known = status?.workload_named(&workload.name)?;
        known.running_host().or_else(|| known.replication.as_ref()?.last_primary.as_deref())
    };
    let mut text = String::new();
    for workload in cluster.workloads.iter().filter(|workload| !running.contains(&workload.name)) {
        let place = last_host(workload).map(|host| format!(", which ran on {host}")).unwrap_or_default();
        text += &format!("  {}{place}:\n", workload.name);
        for part in &workload.parts {
            text += &format!("    {}\n", hand_back::start_command(&part.kind));
        }
    }
    if text.is_empty() {
        return text;
    }
    format!(
        "To run a workload without a cluster, use its commands on one host only, and only if no other host runs it:\n{text}"
    )
}
