//! Renders the table of replicas in `palisade status`.

use std::path::Path;

use palisade_client::replica_wording;
use palisade_client::status::{ReplicaRole, ReplicaStatus, ReplicationStatus, Status, WorkloadStatus};

use crate::agent_socket;
use crate::command::{format_duration, format_table};

/// Adds details from the other hosts' agents to `status`. Only a replica's own host knows its current
/// activity, and only the primary's host knows how far each standby lags.
pub(crate) fn merge_peer_status(socket: &Path, status: &mut Status) {
    let replications = status.workloads.iter().filter_map(|workload| workload.replication.as_ref());
    let replicas = replications
        .flat_map(|replication| &replication.replicas)
        .filter(|replica| replica.state != ReplicaRole::Unknown);
    let mut hosts: Vec<String> = replicas.map(|replica| replica.host.clone()).collect();
    hosts.sort();
    hosts.dedup();
    hosts.retain(|host| *host != status.host);
    for peer_status in hosts.iter().filter_map(|host| agent_socket::status_of_host(socket, host).ok()) {
        status.merge_replicas_from(&peer_status);
    }
}

/// Renders the replicas of all workloads as a table followed by notes, or nothing if there are none.
pub(crate) fn format_replicas(status: &Status) -> String {
    let replicated =
        || status.workloads.iter().filter_map(|workload| Some((workload, workload.replication.as_ref()?)));
    if replicated().next().is_none() {
        return String::new();
    }
    let mut rows =
        vec![["REPLICA OF", "HOST", "ROLE", "IN SYNC", "BEHIND", "NOW"].map(str::to_owned).to_vec()];
    let row = |workload: &WorkloadStatus, replica: &ReplicaStatus| {
        let activity = replica.activity.as_deref().unwrap_or("-");
        vec![
            workload.name.clone(),
            replica.host.clone(),
            replica.state.to_string(),
            replica_wording::describe_in_sync(replica),
            replica_wording::describe_lag(replica).unwrap_or_else(|| "-".to_owned()),
            if replica.restart_pending.is_empty() {
                activity.to_owned()
            } else {
                format!("{activity}, restart pending")
            },
        ]
    };
    rows.extend(replicated().flat_map(|(workload, replication)| {
        replication.replicas.iter().map(move |replica| row(workload, replica))
    }));
    let notes: String =
        replicated().map(|(workload, replication)| format_notes(&workload.name, replication)).collect();
    format!("{}{notes}\n", format_table(&rows))
}

fn format_notes(name: &str, replication: &ReplicationStatus) -> String {
    let no_standby = replication
        .no_redundancy_for_ms
        .map(|ms| format!("{name} has had no standby in sync for {}\n", format_duration(ms)));
    let obstacle = replication.start_obstacle.as_ref().map(|obstacle| format!("{obstacle}\n"));
    let remarks = replication.replicas.iter().flat_map(|replica| replica_wording::remarks(name, replica));
    no_standby.into_iter().chain(obstacle).chain(remarks.map(|remark| remark + "\n")).collect()
}
