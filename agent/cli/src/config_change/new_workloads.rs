//! Rejects a push that adds a workload which already runs where the cluster could not take it over.

use palisade_agent::run::active_config;
use palisade_config::{Cluster, Workload};

use super::push::StagingReports;
use crate::command::CommandError;
use crate::hosts::HostConnections;
use crate::remote_tasks;

/// Fails if a workload that is being added runs on a host whose agent is stopped.
///
/// SAFE-1: that host cannot report the workload as busy, so the agents of the other hosts would start it a
/// second time.
pub(super) fn reject_if_running_without_agent(reports: &StagingReports) -> Result<(), CommandError> {
    let Some(active) = active_config() else { return Ok(()) };
    let is_new = |name: &String| active.cluster().workloads.iter().all(|workload| workload.name != *name);
    match reports.running_without_agent.iter().find(|(_, workload)| is_new(workload)) {
        Some((host, workload)) => Err(CommandError::failed(format!(
            "{workload} runs on {host}, but the agent of {host} is stopped, so another host would start {workload} a second time. First start that agent, or stop {workload} there"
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
    let Some(active) = active_config() else { return Ok(()) };
    let is_new_guest = |workload: &&Workload| {
        workload.is_plain_libvirt_guest() && active.cluster().workload(workload.id).is_none()
    };
    let new_guests: Vec<&Workload> = cluster.workloads.iter().filter(is_new_guest).collect();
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
