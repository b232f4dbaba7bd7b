//! `palisade replica list`: shows the state of each replica, merged from the reports of all hosts.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::AGENT_SOCKET;
use palisade_client::status::ReplicationStatus;
use serde::Serialize;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, print};
use crate::status_report::replicas::{format_replicas, merge_peer_status};

/// List the replicas on all hosts, with their role, sync state, lag and activity.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Show only this workload.
    workload: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The replicas of one workload, as `--json` prints them.
#[derive(Serialize)]
struct WorkloadReplicas<'a> {
    workload: &'a str,
    #[serde(flatten)]
    replication: &'a ReplicationStatus,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let socket = Path::new(AGENT_SOCKET);
    let mut status = agent_socket::status(socket)?;
    if let Some(name) = &options.workload {
        let known_names: Vec<String> =
            status.workloads.iter().map(|workload| workload.name.clone()).collect();
        if !known_names.contains(name) {
            return Err(crate::orders::unknown_name_error("workload", name, &known_names));
        }
        status.workloads.retain(|workload| workload.name == *name);
    }
    status.workloads.retain(|workload| workload.replication.is_some());
    merge_peer_status(socket, &mut status);

    let text = if options.json {
        let entries = status.workloads.iter().filter_map(|workload| {
            Some(WorkloadReplicas { workload: &workload.name, replication: workload.replication.as_ref()? })
        });
        serde_json::to_string(&entries.collect::<Vec<_>>()).map_err(CommandError::invalid_response)?
    } else if status.workloads.is_empty() {
        "no workload has replicated data. To replicate a PostgreSQL database, run `palisade replica setup`"
            .to_owned()
    } else {
        format_replicas(&status).trim_end().to_owned()
    };
    print(&format!("{text}\n"));
    Ok(ExitCode::SUCCESS)
}
