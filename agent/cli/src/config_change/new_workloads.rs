//! Rejects a push that adds a workload which already runs where the cluster could not take it over.

use palisade_agent::run::active_config;
use palisade_config::{Cluster, Workload};

use super::push::StagingReports;
use crate::command::CommandError;
use crate::config_files::CONFIG_PATH;
use crate::host_facts::{HostFacts, gather};
use crate::hosts::HostConnections;
use crate::remote_tasks;

/// Returns the workloads of `cluster` that are new to the running agents. None is new if no agent runs.
fn added_workloads<'a>(host_facts: &[HostFacts], cluster: &'a Cluster) -> Vec<&'a Workload> {
    // This host's file already has the change, so only its agent knows the previous configuration. That agent
    // may be stopped, or may have missed a push, so the files of the other hosts count too.
    let with_agent = || host_facts.iter().filter(|host| host.is_agent_running);
    let files =
        with_agent().filter_map(|host| Cluster::parse(host.configuration.as_ref()?, CONFIG_PATH).ok());
    let active = with_agent().next().and_then(|_| active_config());
    let in_use: Vec<Cluster> = files.chain(active.map(|active| Cluster::clone(active.cluster()))).collect();

    let is_added = |workload: &&Workload| in_use.iter().any(|old| old.workload(workload.id).is_none());
    cluster.workloads.iter().filter(is_added).collect()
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
    let added = added_workloads(host_facts, cluster);
    let is_added = |name: &String| added.iter().any(|workload| workload.name == *name);
    match reports.running_without_agent.iter().find(|(_, workload)| is_added(workload)) {
        Some((host, workload)) => Err(CommandError::failed(format!(
            "{workload} runs on {host}, which is not a member of the cluster now, so another host could start {workload} a second time. Run this command again when `palisade status` shows {host} as a member, or stop {workload} there first"
        ))),
        None => Ok(()),
    }
}

/// Fails if a VM that is being added runs only on hosts that are missing from its `hosts`. The agent there
/// would kill it (SAFE-9).
pub(super) fn reject_guests_on_unlisted_hosts(
    hosts: &HostConnections,
    cluster: &Cluster,
) -> Result<(), CommandError> {
    let mut new_guests = added_workloads(&gather(hosts, [])?, cluster);
    new_guests.retain(|workload| workload.has_guest());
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
        if let Some(host) = running_on.first()
            && !running_on.iter().any(|host| is_listed(host))
        {
            return Err(CommandError::failed(format!(
                "VM {} runs on {host}, which is missing from its `hosts`, so the agent there would kill it. Add {host} to `hosts`, or shut the VM down first",
                workload.name
            )));
        }
    }
    Ok(())
}
