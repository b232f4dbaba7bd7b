//! Rejects a push or a reload that adds a workload which already runs where the cluster could not take it
//! over.

use std::path::Path;

use palisade_agent::run::active_config;
use palisade_client::{AGENT_SOCKET, is_agent_absent};
use palisade_config::{Cluster, Workload};

use super::push::StagingReports;
use crate::command::CommandError;
use crate::config_files::CONFIG_PATH;
use crate::host_facts::{HostFacts, gather};
use crate::hosts::HostConnections;
use crate::{agent_socket, remote_tasks, this_host};

/// Returns the configuration that the running agents use, or `None` if no agent runs.
fn config_in_use(host_facts: &[HostFacts]) -> Option<Cluster> {
    // This host's file already has the change, so only its agent knows the previous configuration.
    if !is_agent_absent(Path::new(AGENT_SOCKET))
        && let Some(active) = active_config()
    {
        return Some(Cluster::clone(active.cluster()));
    }
    // Some hosts may have missed a push, so the newest file counts.
    host_facts
        .iter()
        .filter(|host| host.is_agent_running)
        .filter_map(|host| Cluster::parse(host.configuration.as_ref()?, CONFIG_PATH).ok())
        .max_by_key(|cluster| cluster.revision)
}

/// If this host's agent is running but is not a member, returns the names of the workloads of `cluster` that
/// are new to that agent and are running here.
pub(crate) fn running_on_this_non_member(cluster: &Cluster) -> Result<Vec<String>, CommandError> {
    let Ok(status) = agent_socket::status(Path::new(AGENT_SOCKET)) else { return Ok(Vec::new()) };
    if status.admitted {
        return Ok(Vec::new());
    }
    let mut added = cluster.clone();
    added.workloads.retain(|workload| status.workloads.iter().all(|known| known.id != workload.id.0));
    Ok(this_host::running_workloads(&added)?)
}

/// Fails if a reload would make this host's agent kill a workload that is being added (SAFE-9).
pub(crate) fn reject_reload_on_non_member(cluster: &Cluster) -> Result<(), CommandError> {
    match running_on_this_non_member(cluster)?.first() {
        Some(workload) => Err(non_member_error(workload, "this host")),
        None => Ok(()),
    }
}

fn non_member_error(workload: &str, host: &str) -> CommandError {
    CommandError::failed(format!(
        "{workload} runs on {host}, which is not a member of the cluster now, so the cluster cannot take it over. Either stop {workload} first, or remove it from cluster.toml until {host} is a member again. An agent that joins the cluster kills the workloads that it finds running"
    ))
}

/// Fails if a workload that is being added runs on a host whose agent is stopped, or is not a member.
///
/// SAFE-1: that host cannot report the workload as busy, so the agents of the other hosts would start it a
/// second time.
pub(super) fn reject_if_running_without_agent(
    host_facts: &[HostFacts],
    cluster: &Cluster,
    reports: &StagingReports,
) -> Result<(), CommandError> {
    let Some(in_use) = config_in_use(host_facts) else { return Ok(()) };
    let is_added =
        |name: &String| cluster.workloads_added_since(&in_use).any(|workload| workload.name == *name);
    match reports.running_without_agent.iter().find(|(_, workload)| is_added(workload)) {
        Some((host, workload)) => Err(non_member_error(workload, host)),
        None => Ok(()),
    }
}

/// Fails if the agents would stop a running VM that is being added. They kill it if its host is missing from
/// its `hosts` (SAFE-9), and shut it down if it inherits the id of a stopped workload.
pub(super) fn reject_stop_of_added_guests(
    hosts: &HostConnections,
    cluster: &Cluster,
) -> Result<(), CommandError> {
    let Some(in_use) = config_in_use(&gather(hosts, [])?) else { return Ok(()) };
    let new_guests: Vec<&Workload> =
        cluster.workloads_added_since(&in_use).filter(|workload| workload.has_guest()).collect();
    if new_guests.is_empty() {
        return Ok(());
    }

    let mut running = Vec::new();
    for (host, survey) in hosts.ask_each(hosts.all(), &remote_tasks::survey_guests()) {
        // A host whose libvirt is down must not block every push that adds a VM.
        let Ok(guests) = survey else { continue };
        running
            .extend(guests.into_iter().filter(|guest| guest.is_active).map(|guest| (&host.name, guest.name)));
    }

    for workload in new_guests {
        let is_listed =
            |name: &str| cluster.host_named(name).is_some_and(|host| workload.hosts.contains(&host.id));
        let running_on: Vec<&String> = running
            .iter()
            .filter(|(_, name)| workload.guests().any(|guest| guest.domain == *name))
            .map(|(host, _)| *host)
            .collect();
        let Some(host) = running_on.first() else { continue };
        if let Some(replaced) = in_use.workload(workload.id) {
            return Err(CommandError::failed(format!(
                "VM {} runs on {host}, but has the `id` of the existing workload {}, and would be shut down in its place. Give the VM a workload with an unused `id`",
                workload.name, replaced.name
            )));
        }
        if !running_on.iter().any(|host| is_listed(host)) {
            return Err(CommandError::failed(format!(
                "VM {} runs on {host}, which is missing from its `hosts`, so the agent there would kill it. Add {host} to `hosts`, or shut the VM down first",
                workload.name
            )));
        }
    }
    Ok(())
}
