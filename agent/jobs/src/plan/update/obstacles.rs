//! Derives from the hosts' statuses what keeps a host's update from continuing. This module does no I/O.

use palisade_client::Status;
use palisade_client::status::{CheckState, StartRefusal};
use palisade_client::verdict::unmanaged_message;
use palisade_config::Cluster;

/// A reason for an update to wait or to stop, with its description.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UpdateObstacle {
    /// Ends by itself, but may take a long time.
    OngoingWork(String),
    /// May end within seconds. The update fails if it persists.
    TransientFault(String),
    /// Only an operator can remove this obstacle.
    NeedsOperator(String),
}

impl UpdateObstacle {
    pub(super) fn description(&self) -> &str {
        let (Self::OngoingWork(description)
        | Self::TransientFault(description)
        | Self::NeedsOperator(description)) = self;
        description
    }
}

/// Whether the plan has drained the host yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdatePhase {
    BeforeDrain,
    AfterDrain,
}

/// Returns the obstacles to taking `host` out that the agent's failover forecast does not cover, such as a
/// workload that is failing on a host that was updated earlier.
pub(super) fn cluster_obstacles(host: &str, members: &[Status], phase: UpdatePhase) -> Vec<UpdateObstacle> {
    let mut obstacles = Vec::new();
    match members.iter().find(|member| member.host == host).and_then(|member| member.host_named(host)) {
        None => obstacles.push(UpdateObstacle::TransientFault(format!("{host} is not a member"))),
        Some(host_status) if host_status.drained && phase == UpdatePhase::BeforeDrain => obstacles.push(UpdateObstacle::NeedsOperator(format!(
            "{host} is drained, and the update would end that drain. If that is intended, run `palisade host undrain {host}`"
        ))),
        Some(_) => {}
    }

    for Status { host: member, workloads, .. } in members {
        for workload in workloads.iter().filter(|workload| workload.should_run()) {
            let name = &workload.name;
            if let Some(reason) = unmanaged_message(workload) {
                // An unmanaged workload is not moved away, so a reboot of its host would stop it.
                if member == host && workload.busy_hosts.contains(member) {
                    obstacles.push(UpdateObstacle::NeedsOperator(reason));
                }
            } else if let Some(reason) = &workload.last_failure {
                obstacles.push(UpdateObstacle::NeedsOperator(format!(
                    "{name} has failed on {member} within the last 10 min: {reason}"
                )));
            } else if workload.check.as_ref().is_some_and(|check| check.state != CheckState::Answers) {
                obstacles
                    .push(UpdateObstacle::TransientFault(format!("{name} is not responding on {member}")));
            }
        }
    }
    obstacles
}

/// Returns the reasons why the updated host, which reported `status`, could not take its workloads back.
pub(super) fn host_obstacles(cluster: &Cluster, status: &Status) -> Vec<UpdateObstacle> {
    let host = &status.host;
    let mut obstacles: Vec<UpdateObstacle> = status
        .not_armed_reasons
        .iter()
        .map(|reason| UpdateObstacle::TransientFault(format!("{host} is not ready: {reason}")))
        .collect();

    let host_id = cluster.host_named(host).map(|host| host.id);
    for workload in cluster
        .workloads
        .iter()
        .filter(|workload| host_id.is_some_and(|host_id| workload.hosts.contains(&host_id)))
    {
        let name = &workload.name;
        let Some(state) = status.workload_named(name).filter(|state| state.should_run()) else { continue };
        // These refusals say nothing about the host's health, or are covered by the check of the replica
        // below.
        let irrelevant_refusals = [
            StartRefusal::Drained,
            StartRefusal::Moving,
            StartRefusal::Unmanaged,
            StartRefusal::LacksMemory,
            StartRefusal::ReplicaOutOfSync,
            StartRefusal::NoReadableReplica,
        ];
        if state.refusals.iter().flatten().any(|refusal| !irrelevant_refusals.contains(refusal)) {
            let reason = state
                .missing_prerequisite
                .clone()
                .unwrap_or_else(|| format!("see `palisade status` on {host}"));
            obstacles
                .push(UpdateObstacle::TransientFault(format!("{host} could not start {name}: {reason}")));
        }

        let Some(replica) = state.replication.as_ref().and_then(|replication| replication.replica_on(host))
        else {
            continue;
        };
        // Writes never wait for an asynchronous replica, so it never counts as in sync. It only has to be
        // following the primary.
        let is_following_async =
            replica.state.is_usable() && (workload.replicates_async || replica.data_age_ms.is_some());
        let exit_error = replica.server.as_ref().and_then(|server| server.exit_error.as_ref());
        if let Some(reason) = exit_error.or(replica.takeover_obstacle.as_ref()) {
            obstacles.push(UpdateObstacle::TransientFault(format!(
                "the replica of {name} on {host} cannot take over: {reason}"
            )));
        } else if !replica.is_in_sync && !is_following_async {
            obstacles
                .push(UpdateObstacle::OngoingWork(format!("the replica of {name} on {host} is not in sync")));
        }
    }
    obstacles
}

#[cfg(test)]
mod tests {
    use palisade_client::status::{
        CheckStatus, HostStatus, ReplicaStatus, ReplicationStatus, WorkloadStatus,
    };

    use super::*;

    /// Applies `change` to a healthy status, and returns the obstacles before the drain, after the drain and
    /// after the update. Each obstacle is shown as the first letter of its variant's name.
    fn obstacle_initials(change: fn(&mut Status)) -> [String; 3] {
        let cluster = crate::backup::testing::cluster(
            "[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"a\"]\nsystemd = \"db.service\"",
        );
        let mut status = Status {
            host: "a".to_owned(),
            hosts: vec![HostStatus { name: "a".to_owned(), ..HostStatus::default() }],
            workloads: vec![WorkloadStatus {
                name: "db".to_owned(),
                desired: "running".into(),
                ..WorkloadStatus::default()
            }],
            ..Status::default()
        };
        change(&mut status);
        let members = std::slice::from_ref(&status);
        let kind = |obstacles: Vec<UpdateObstacle>| {
            obstacles.iter().map(|obstacle| format!("{obstacle:?}").remove(0)).collect()
        };
        [
            cluster_obstacles("a", members, UpdatePhase::BeforeDrain),
            cluster_obstacles("a", members, UpdatePhase::AfterDrain),
            host_obstacles(&cluster, &status),
        ]
        .map(kind)
    }

    fn add_replica(status: &mut Status) -> &mut ReplicaStatus {
        let replica =
            ReplicaStatus { host: "a".to_owned(), state: "standby".into(), ..ReplicaStatus::default() };
        &mut status.workloads[0]
            .replication
            .insert(ReplicationStatus { replicas: vec![replica], ..ReplicationStatus::default() })
            .replicas[0]
    }

    #[test]
    fn obstacles_are_classified_in_each_phase() {
        assert_eq!(obstacle_initials(|_| {}), ["", "", ""]);
        assert_eq!(obstacle_initials(|status| status.hosts[0].drained = true), ["N", "", ""]);
        assert_eq!(obstacle_initials(|status| status.host = "b".to_owned()), ["T", "T", ""]);
        assert_eq!(
            obstacle_initials(|status| status.workloads[0].last_failure = Some("it ended".to_owned())),
            ["N", "N", ""]
        );
        assert_eq!(
            obstacle_initials(|status| status.workloads[0].check =
                Some(CheckStatus { state: CheckState::Waiting, last_failure: None })),
            ["T", "T", ""]
        );
        assert_eq!(
            obstacle_initials(|status| status.workloads[0].refusals = Some(vec![StartRefusal::Drained])),
            ["", "", ""]
        );
        assert_eq!(
            obstacle_initials(|status| status.workloads[0].refusals =
                Some(vec![StartRefusal::Drained, StartRefusal::MissingPrerequisite])),
            ["", "", "T"]
        );
        assert_eq!(obstacle_initials(|status| add_replica(status).is_in_sync = false), ["", "", "O"]);
        assert_eq!(obstacle_initials(|status| add_replica(status).is_in_sync = true), ["", "", ""]);
        assert_eq!(obstacle_initials(|status| add_replica(status).data_age_ms = Some(900)), ["", "", ""]);
        assert_eq!(
            obstacle_initials(|status| add_replica(status).takeover_obstacle = Some("no library".to_owned())),
            ["", "", "T"]
        );
    }
}
