//! Asks the other hosts about their copies, for the program that keeps this host's copy.

use std::path::Path;

use palisade_client::{AGENT_SOCKET, routes};
use palisade_core::status::{ReplicaRole, ReplicaStatus, Status};
use palisade_proto::WorkloadId;
use tokio::sync::Semaphore;

/// A question occupies a thread, and a silent host keeps it for seconds (SAFE-12).
static QUESTIONS: Semaphore = Semaphore::const_new(2);

/// The copies of the hosts whose heartbeats arrive. One whose host could not be asked is not `has_host_answered`.
pub(super) async fn fetch_statuses(id: WorkloadId) -> Option<Vec<ReplicaStatus>> {
    let _place = QUESTIONS.try_acquire().ok()?;
    let copies = move |status: Status| status.workloads.into_iter().find(|one| one.id == id.0)?.replication;
    let own_word = move |host: &str| {
        copies(routes::status().for_host(host).send(Path::new(AGENT_SOCKET)).ok()?)?.replica_on(host).cloned()
    };
    let ask_all = move || {
        let status = routes::status().send(Path::new(AGENT_SOCKET)).ok()?;
        let able = status
            .workloads
            .iter()
            .find(|one| one.id == id.0)?
            .takeover_candidates
            .clone()
            .unwrap_or_default();
        // A primary with a full disk must not give way to a host that would not get the workload, as by `anti_affinity`.
        let with_placement = |mut copy: ReplicaStatus| {
            if !able.contains(&copy.host) {
                copy.takeover_obstacle.get_or_insert_with(|| "the host is not a failover target".to_owned());
            }
            copy
        };
        let (me, all) = (status.host.clone(), copies(status)?.replicas.into_iter());
        let others = all.filter(|copy| copy.host != me && copy.state != ReplicaRole::Unknown);
        Some(others.map(|copy| own_word(&copy.host).unwrap_or(copy)).map(with_placement).collect())
    };
    tokio::task::spawn_blocking(ask_all).await.ok()?
}
