//! `palisade replica origin`: declares the data on this host to be the source of a workload's first replica.
//!
//! This is only allowed while no host has a usable replica. The host on which the command runs is called the
//! *origin*. Two origins would create two unrelated histories of the data, and the cluster could start the
//! workload from either of them.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use palisade_agent::identity;
use palisade_client::AGENT_SOCKET;
use palisade_client::replication::data_locator;
use palisade_client::status::{ReplicaRole, ReplicationStatus, Status};
use palisade_os::wait;

use crate::command::{CommandError, CommandResult, WaitNotice, print};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::{agent_socket, data_generation};

/// How long to wait for the keepers (the processes that manage the replicas) to report. They need a moment to
/// inspect their data after a new workload has been pushed.
const KEEPER_REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Bootstrap replication from the data on this host.
///
/// The other hosts then replicate this data, which replaces whatever they had before.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The workload's name in the configuration.
    workload: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let name = &options.workload;
    let read_status = || agent_socket::status(Path::new(AGENT_SOCKET));
    let mut notice = WaitNotice::start();
    wait::until_true(KEEPER_REPORT_TIMEOUT, POLL_INTERVAL, || {
        notice.update(&format!("not every host has reported its replica of {name}"));
        !read_status().is_ok_and(|status| has_unreported_replica(&status, name))
    });
    let status = read_status()?;

    let cluster = load_config(Path::new(CONFIG_PATH))?;
    let Some(workload) = cluster.workloads.iter().find(|workload| workload.name == *name) else {
        let known_names: Vec<String> =
            cluster.workloads.iter().map(|workload| workload.name.clone()).collect();
        return Err(crate::orders::unknown_name_error("workload", name, &known_names));
    };
    let Some(local_host) =
        identity::find_local_host(&cluster).filter(|host| workload.hosts.contains(&host.id))
    else {
        return Err(CommandError::failed(format!("this host is not one of the hosts of workload {name}")));
    };
    let Some(part) = workload.parts.iter().find(|part| part.kind.is_replicated()) else {
        return Err(CommandError::failed(format!("workload {name} has no replicated data")));
    };
    let workload_status = status.workloads.iter().find(|workload| workload.name == *name);
    let Some(replication) = workload_status.and_then(|workload| workload.replication.as_ref()) else {
        return Err(CommandError::failed(
            "the agent does not know these replicas yet. Run `palisade reload` first",
        ));
    };
    check_no_usable_replica(replication, name)?;

    palisade_replication::declare_origin(part.kind.name(), &data_locator(&part.kind), local_host.id)?;
    data_generation::await_origin_generation(name, &local_host.name, replication.data_generation)?;
    print(&format!(
        "{} has the first copy of the data of {name}. The other hosts will replicate it once the workload is running\n",
        local_host.name
    ));
    Ok(ExitCode::SUCCESS)
}

/// Fails unless every host has reported that its replica is absent or incomplete.
fn check_no_usable_replica(replication: &ReplicationStatus, workload: &str) -> Result<(), CommandError> {
    for replica in &replication.replicas {
        let reason = match replica.state {
            ReplicaRole::Primary | ReplicaRole::Standby => {
                format!("{} already has a replica: see `palisade replica list {workload}`", replica.host)
            }
            ReplicaRole::Unknown | ReplicaRole::Other(_) => format!(
                "{} has not reported whether it already has a replica. Start its agent first",
                replica.host
            ),
            ReplicaRole::Partial | ReplicaRole::Absent => continue,
        };
        return Err(CommandError::failed(reason));
    }
    Ok(())
}

/// Whether a connected host has not reported its replica yet.
fn has_unreported_replica(status: &Status, name: &str) -> bool {
    let replication = status.workload_named(name).and_then(|workload| workload.replication.as_ref());
    replication.is_some_and(|replication| {
        replication
            .replicas
            .iter()
            .any(|replica| replica.state == ReplicaRole::Unknown && status.view.contains(&replica.host))
    })
}
