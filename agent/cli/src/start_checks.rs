//! Checks whether this host could start the workloads of a configuration, with the same code that the agent
//! uses.

use palisade_agent::identity;
use palisade_agent::run::RUN_DIR;
use palisade_agent::workload::{self, CanStart, WorkloadOptions, WorkloadReadiness};
use palisade_config::Cluster;

use crate::command::CommandError;

/// Returns the readiness of each workload, or nothing if this machine is not a host of the cluster.
pub(crate) fn read(cluster: &Cluster) -> Result<Vec<WorkloadReadiness>, CommandError> {
    let Some(local_host) = identity::find_local_host(cluster) else { return Ok(Vec::new()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| CommandError::failed(format!("cannot check the workloads: {error}")))?;
    Ok(runtime.block_on(workload::read_readiness(
        cluster,
        local_host.id,
        WorkloadOptions::for_command(RUN_DIR.into()),
    )))
}

/// Describes why this host cannot start the workload, or might fail to.
pub(crate) fn describe_obstacle(
    WorkloadReadiness { workload, can_start, .. }: &WorkloadReadiness,
) -> Option<String> {
    match can_start {
        CanStart::Yes => None,
        CanStart::Doubtful(reason) => {
            Some(format!("workload `{workload}` may be unable to start on this host, because {reason}"))
        }
        CanStart::No(reason) => {
            Some(format!("workload `{workload}` cannot start on this host, because {reason}"))
        }
    }
}

/// Fails if this host could not start one of the workloads in `configuration`, or would not be *armed*
/// because something other than the agent could start one.
pub(crate) fn check_would_be_armed(configuration: &str) -> Result<(), String> {
    let cluster =
        Cluster::parse(configuration, crate::config_files::CONFIG_PATH).map_err(|error| error.to_string())?;
    let readings = read(&cluster).map_err(|failure| failure.message)?;
    let obstacle = |reading: &WorkloadReadiness| {
        if matches!(reading.can_start, CanStart::No(_)) { describe_obstacle(reading) } else { None }
    };
    let reasons: Vec<String> = readings
        .iter()
        .filter_map(|reading| reading.must_not_start_reason.clone().or_else(|| obstacle(reading)))
        .collect();
    if reasons.is_empty() { Ok(()) } else { Err(reasons.join("; ")) }
}
