//! Whether this host could start the workloads of a configuration, by the readings that its agent takes too.

use palisade_agent::identity;
use palisade_agent::run::RUN_DIR;
use palisade_agent::workload::{self, CanStart, WorkloadOptions, WorkloadReadiness};
use palisade_config::Cluster;

use crate::command::CommandError;

/// One reading for each workload. There is none if this machine is not a host of the cluster.
pub(crate) fn read(cluster: &Cluster) -> Result<Vec<WorkloadReadiness>, CommandError> {
    let Some(me) = identity::find_local_host(cluster) else { return Ok(Vec::new()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| CommandError::failed(format!("cannot check the workloads: {error}")))?;
    Ok(runtime.block_on(workload::read_readiness(
        cluster,
        me.id,
        WorkloadOptions::for_command(RUN_DIR.into()),
    )))
}

/// Why this host cannot start the workload, or may be unable to.
pub(crate) fn describe_obstacle(
    WorkloadReadiness { workload, can_start, .. }: &WorkloadReadiness,
) -> Option<String> {
    match can_start {
        CanStart::Yes => None,
        CanStart::Doubtful(why) => {
            Some(format!("workload `{workload}` may be unable to start on this host, because {why}"))
        }
        CanStart::No(why) => Some(format!("workload `{workload}` cannot start on this host, because {why}")),
    }
}

/// Fails with the reasons why this host would not be armed with this configuration, or could not start one of its workloads.
pub(crate) fn check_would_be_armed(configuration: &str) -> Result<(), String> {
    let cluster =
        Cluster::parse(configuration, crate::config_files::CONFIG_PATH).map_err(|error| error.to_string())?;
    let readings = read(&cluster).map_err(|failure| failure.message)?;
    let obstacle = |reading: &WorkloadReadiness| {
        describe_obstacle(reading).filter(|_| matches!(reading.can_start, CanStart::No(_)))
    };
    let reasons: Vec<String> = readings
        .iter()
        .filter_map(|reading| reading.must_not_start_reason.clone().or_else(|| obstacle(reading)))
        .collect();
    if reasons.is_empty() { Ok(()) } else { Err(reasons.join("; ")) }
}
