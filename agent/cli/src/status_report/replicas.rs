//! The table of replicas in the status.

use std::path::Path;

use palisade_client::replica_wording;
use palisade_client::status::{ReplicaRole, ReplicaStatus, ReplicationStatus, Status, WorkloadStatus};

use crate::agent_socket;
use crate::command::{format_duration, format_table};

/// Only its own host knows what happens to a copy, and only the primary's host how far the others are behind.
pub(crate) fn merge_peer_status(socket: &Path, status: &mut Status) {
    let copies = status.workloads.iter().filter_map(|workload| workload.replication.as_ref());
    let copies = copies.flat_map(|copies| &copies.replicas).filter(|copy| copy.state != ReplicaRole::Unknown);
    let mut hosts: Vec<String> = copies.map(|copy| copy.host.clone()).collect();
    hosts.sort();
    hosts.dedup();
    hosts.retain(|host| *host != status.host);
    for there in hosts.iter().filter_map(|host| agent_socket::status_of_host(socket, host).ok()) {
        status.merge_replicas_from(&there);
    }
}

/// The copies of all workloads as a table, and what is to be said about them. Empty if there are none.
pub(crate) fn format_replicas(status: &Status) -> String {
    let copied = || status.workloads.iter().filter_map(|one| Some((one, one.replication.as_ref()?)));
    if copied().next().is_none() {
        return String::new();
    }
    let mut rows =
        vec![["REPLICA OF", "HOST", "ROLE", "IN SYNC", "BEHIND", "NOW"].map(str::to_owned).to_vec()];
    let row = |workload: &WorkloadStatus, copy: &ReplicaStatus| {
        let does = copy.activity.as_deref().unwrap_or("-");
        vec![
            workload.name.clone(),
            copy.host.clone(),
            copy.state.to_string(),
            replica_wording::describe_in_sync(copy),
            replica_wording::describe_lag(copy).unwrap_or_else(|| "-".to_owned()),
            if copy.restart_pending.is_empty() {
                does.to_owned()
            } else {
                format!("{does}, restart pending")
            },
        ]
    };
    rows.extend(
        copied().flat_map(|(workload, copies)| copies.replicas.iter().map(move |copy| row(workload, copy))),
    );
    let notes: String = copied().map(|(workload, copies)| notes(&workload.name, copies)).collect();
    format!("{}{notes}\n", format_table(&rows))
}

fn notes(name: &str, copies: &ReplicationStatus) -> String {
    let single = copies
        .no_redundancy_for_ms
        .map(|ms| format!("{name} has had no standby in sync for {}\n", format_duration(ms)));
    let waits = copies.start_obstacle.as_ref().map(|waits| format!("{waits}\n"));
    let remarks = copies.replicas.iter().flat_map(|copy| replica_wording::remarks(name, copy));
    single.into_iter().chain(waits).chain(remarks.map(|remark| remark + "\n")).collect()
}
