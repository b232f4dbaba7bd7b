//! What keeps the update of a host from going on, by the statuses of the hosts. Pure.

use palisade_client::Status;
use palisade_client::status::{CheckState, StartRefusal};
use palisade_client::verdict::unmanaged_message;
use palisade_config::Cluster;

/// A reason to wait or to stop, in words.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UpdateObstacle {
    /// It ends by itself, and may take long.
    OngoingWork(String),
    /// It may end within seconds.
    TransientFault(String),
    /// Only an operator can end it.
    NeedsOperator(String),
}

impl UpdateObstacle {
    pub(super) fn description(&self) -> &str {
        let (Self::OngoingWork(words) | Self::TransientFault(words) | Self::NeedsOperator(words)) = self;
        words
    }
}

/// What the forecast does not tell: a workload that fails on an updated host. `is_first`: the plan has not drained `host` yet.
pub(super) fn cluster_obstacles(host: &str, members: &[Status], is_first: bool) -> Vec<UpdateObstacle> {
    let mut found = Vec::new();
    match members.iter().find(|member| member.host == host).and_then(|its| its.host_named(host)) {
        None => found.push(UpdateObstacle::TransientFault(format!("{host} is not a member"))),
        Some(its) if its.drained && is_first => found.push(UpdateObstacle::NeedsOperator(format!(
            "{host} is drained, and the update would end that drain. If that is right, run `palisade host undrain {host}`"
        ))),
        Some(_) => {}
    }
    for Status { host: member, workloads, .. } in members {
        for workload in workloads.iter().filter(|workload| workload.should_run()) {
            let name = &workload.name;
            if let Some(why) = unmanaged_message(workload) {
                // The reboot of its host would end it.
                let is_there = member == host && workload.busy_hosts.contains(member);
                found.extend(is_there.then_some(UpdateObstacle::NeedsOperator(why)));
            } else if let Some(why) = &workload.last_failure {
                found.push(UpdateObstacle::NeedsOperator(format!(
                    "{name} has failed on {member} within the last 10 min: {why}"
                )));
            } else if workload.check.as_ref().is_some_and(|check| check.state != CheckState::Answers) {
                found.push(UpdateObstacle::TransientFault(format!("{name} does not answer on {member}")));
            }
        }
    }
    found
}

/// Why the updated host, whose status this is, could not take its workloads back.
pub(super) fn host_obstacles(cluster: &Cluster, status: &Status) -> Vec<UpdateObstacle> {
    let host = &status.host;
    let mut found: Vec<UpdateObstacle> = status
        .not_armed_reasons
        .iter()
        .map(|why| UpdateObstacle::TransientFault(format!("{host} is not armed: {why}")))
        .collect();
    let me = cluster.host_named(host).map(|host| host.id);
    for workload in
        cluster.workloads.iter().filter(|workload| me.is_some_and(|me| workload.hosts.contains(&me)))
    {
        let name = &workload.name;
        let Some(state) = status.workload_named(name).filter(|state| state.should_run()) else { continue };
        // These say nothing about the host, or the copies tell more.
        let harmless = [
            StartRefusal::Drained,
            StartRefusal::Moving,
            StartRefusal::Unmanaged,
            StartRefusal::LacksMemory,
            StartRefusal::ReplicaOutOfSync,
            StartRefusal::NoReadableReplica,
        ];
        if state.refusals.iter().flatten().any(|refusal| !harmless.contains(refusal)) {
            let why = state
                .missing_prerequisite
                .clone()
                .unwrap_or_else(|| format!("see `palisade status` on {host}"));
            found.push(UpdateObstacle::TransientFault(format!("{host} could not start {name}: {why}")));
        }
        let Some(copy) = state.replication.as_ref().and_then(|copies| copies.replica_on(host)) else {
            continue;
        };
        // Writes never wait for such a copy, so it is never complete.
        let follows = copy.state.is_usable() && (workload.replicates_async || copy.data_age_ms.is_some());
        if let Some(why) = copy
            .server
            .as_ref()
            .and_then(|server| server.exit_error.as_ref())
            .or(copy.takeover_obstacle.as_ref())
        {
            found.push(UpdateObstacle::TransientFault(format!(
                "the replica of {name} on {host} cannot take over: {why}"
            )));
        } else if !copy.is_in_sync && !follows {
            found
                .push(UpdateObstacle::OngoingWork(format!("the replica of {name} on {host} is not in sync")));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use palisade_client::status::{
        CheckStatus, HostStatus, ReplicaStatus, ReplicationStatus, WorkloadStatus,
    };

    use super::*;

    /// The initials of the obstacles' kinds before the drain, after it, and after the update.
    fn kinds(change: fn(&mut Status)) -> [String; 3] {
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
        let kind =
            |found: Vec<UpdateObstacle>| found.iter().map(|one| format!("{one:?}").remove(0)).collect();
        [
            cluster_obstacles("a", members, true),
            cluster_obstacles("a", members, false),
            host_obstacles(&cluster, &status),
        ]
        .map(kind)
    }

    fn copy(status: &mut Status) -> &mut ReplicaStatus {
        let copy =
            ReplicaStatus { host: "a".to_owned(), state: "standby".into(), ..ReplicaStatus::default() };
        &mut status.workloads[0]
            .replication
            .insert(ReplicationStatus { replicas: vec![copy], ..ReplicationStatus::default() })
            .replicas[0]
    }

    #[test]
    fn an_update_waits_for_work_and_stops_at_a_fault() {
        assert_eq!(kinds(|_| {}), ["", "", ""]);
        assert_eq!(kinds(|status| status.hosts[0].drained = true), ["N", "", ""]);
        assert_eq!(kinds(|status| status.host = "b".to_owned()), ["T", "T", ""]);
        assert_eq!(
            kinds(|status| status.workloads[0].last_failure = Some("it ended".to_owned())),
            ["N", "N", ""]
        );
        assert_eq!(
            kinds(|status| status.workloads[0].check =
                Some(CheckStatus { state: CheckState::Waiting, last_failure: None })),
            ["T", "T", ""]
        );
        assert_eq!(
            kinds(|status| status.workloads[0].refusals = Some(vec![StartRefusal::Drained])),
            ["", "", ""]
        );
        assert_eq!(
            kinds(|status| status.workloads[0].refusals =
                Some(vec![StartRefusal::Drained, StartRefusal::MissingPrerequisite])),
            ["", "", "T"]
        );
        assert_eq!(kinds(|status| copy(status).is_in_sync = false), ["", "", "O"]);
        assert_eq!(kinds(|status| copy(status).is_in_sync = true), ["", "", ""]);
        assert_eq!(kinds(|status| copy(status).data_age_ms = Some(900)), ["", "", ""]);
        assert_eq!(
            kinds(|status| copy(status).takeover_obstacle = Some("no library".to_owned())),
            ["", "", "T"]
        );
    }
}
