//! Rejects a push that adds a workload which already runs where the cluster could not take it over.

use palisade_agent::run::active_config;

use super::push::StagingReports;
use crate::command::CommandError;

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
