//! Fetches the status of a workload's replicas on the other hosts. The *keeper*, which is the process that
//! manages this host's replica, asks for it, for example to decide whether a primary with a full disk should
//! hand over to another host.

use std::path::Path;

use palisade_client::{AGENT_SOCKET, routes};
use palisade_core::status::{ReplicaRole, ReplicaStatus, Status};
use palisade_proto::WorkloadId;
use tokio::sync::Semaphore;

/// Limits concurrent fetches, because each occupies a blocking thread, and an unresponsive host holds it for
/// seconds (SAFE-12).
static FETCH_PERMITS: Semaphore = Semaphore::const_new(2);

/// Returns the status of the replica on each other host from which this host receives heartbeats. If a host
/// does not answer the request, `has_host_answered` is false in its entry. Returns `None` if too many fetches
/// are running, or if this host's own status is unavailable.
pub(super) async fn fetch_statuses(id: WorkloadId) -> Option<Vec<ReplicaStatus>> {
    let _permit = FETCH_PERMITS.try_acquire().ok()?;
    tokio::task::spawn_blocking(move || fetch_blocking(id)).await.ok()?
}

fn fetch_blocking(id: WorkloadId) -> Option<Vec<ReplicaStatus>> {
    let Status { host: local_host, workloads, .. } = routes::status().send(Path::new(AGENT_SOCKET)).ok()?;
    let workload = workloads.into_iter().find(|workload| workload.id == id.0)?;
    let candidates = workload.takeover_candidates.unwrap_or_default();
    let mut replicas = Vec::new();
    for replica in workload.replication?.replicas {
        if replica.host == local_host || replica.state == ReplicaRole::Unknown {
            continue;
        }
        let mut replica = fetch_from_host(id, &replica.host).unwrap_or(replica);
        // The primary must not hand over to a host on which the cluster would not place the workload, for
        // example because of `anti_affinity`.
        if !candidates.contains(&replica.host) {
            replica.takeover_obstacle.get_or_insert_with(|| "the host is not a failover target".to_owned());
        }
        replicas.push(replica);
    }
    Some(replicas)
}

/// Asks `host` about its own replica.
fn fetch_from_host(id: WorkloadId, host: &str) -> Option<ReplicaStatus> {
    let status: Status = routes::status().for_host(host).send(Path::new(AGENT_SOCKET)).ok()?;
    let workload = status.workloads.into_iter().find(|workload| workload.id == id.0)?;
    workload.replication?.replica_on(host).cloned()
}
