//! Finds the agents and keepers that run an outdated version of Palisade, and decides which keepers can be
//! restarted safely. This module does no I/O.
//!
//! A *keeper* is the process that manages a host's replica of a workload's data. It outlives the agent, so it
//! keeps running the old version after an upgrade.

use std::collections::{BTreeMap, BTreeSet};

use crate::join_with_and;
use crate::status::{KeeperStatus, ReplicaRole, Status, WorkloadStatus};

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Describes the version that an agent or a keeper has reported. Versions before 0.4.0 report none.
#[must_use]
pub fn describe_version(version: Option<&str>) -> String {
    version.map_or_else(|| "a version before 0.4.0".to_owned(), |version| format!("version {version}"))
}

/// Returns notes about the agents that do not run the `installed` version, and about the keepers that do not
/// run the version of their agent.
///
/// `hosts` has the status of each host that has answered.
#[must_use]
pub fn mismatch_notes(installed: &str, hosts: &[&Status]) -> Vec<String> {
    let mut hosts_by_version: BTreeMap<Option<&str>, BTreeSet<&str>> = BTreeMap::new();
    for status in hosts.iter().filter(|status| status.version.as_deref() != Some(installed)) {
        hosts_by_version.entry(status.version.as_deref()).or_default().insert(&status.host);
    }
    let agents = hosts_by_version.into_iter().map(|(version, hosts)| {
        let hosts = Vec::from_iter(hosts);
        let (agents, run) = if hosts.len() == 1 { ("agent", "runs") } else { ("agents", "run") };
        format!(
            "The {agents} on {} {run} {}, and version {installed} is installed on this host",
            join_with_and(&hosts),
            describe_version(version)
        )
    });
    let keepers = hosts.iter().flat_map(|status| {
        outdated_keepers(status).into_iter().map(|outdated| {
            format!(
                "The keeper of {} on {host} runs {}. Run `palisade replica restart-keepers` on {host}",
                join_with_and(&outdated.workloads),
                describe_version(outdated.keeper.version.as_deref()),
                host = status.host
            )
        })
    });
    agents.chain(keepers).collect()
}

/// A keeper whose version differs from that of its host's agent.
#[derive(Debug, PartialEq, Eq)]
pub struct OutdatedKeeper<'a> {
    /// The keeper's process id and version.
    pub keeper: &'a KeeperStatus,
    /// The workloads whose data the keeper manages. All DRBD resources of a host share one keeper.
    pub workloads: Vec<&'a str>,
    /// Why a restart would destroy work or delay a takeover now.
    pub restart_obstacle: Option<String>,
}

/// Returns the outdated keepers of the host that reported `status`.
#[must_use]
pub fn outdated_keepers(status: &Status) -> Vec<OutdatedKeeper<'_>> {
    let mut keepers_by_pid: BTreeMap<i32, OutdatedKeeper<'_>> = BTreeMap::new();
    for workload in &status.workloads {
        let Some(replica) =
            workload.replication.as_ref().and_then(|replication| replication.replica_on(&status.host))
        else {
            continue;
        };
        let Some(keeper) = replica.keeper.as_ref().filter(|keeper| keeper.version != status.version) else {
            continue;
        };
        let outdated = keepers_by_pid.entry(keeper.pid).or_insert_with(|| OutdatedKeeper {
            keeper,
            workloads: Vec::new(),
            restart_obstacle: None,
        });
        outdated.workloads.push(&workload.name);
        if outdated.restart_obstacle.is_none() {
            outdated.restart_obstacle = restart_obstacle(status, workload, &replica.state);
        }
    }
    keepers_by_pid.into_values().collect()
}

fn restart_obstacle(status: &Status, workload: &WorkloadStatus, role: &ReplicaRole) -> Option<String> {
    let name = &workload.name;
    let is_migrating = workload.guest.as_ref().is_some_and(|guest| guest.migration.is_some());
    if !status.quorate {
        return Some("this host has no quorum".to_owned());
    }
    if is_migrating || !workload.transitioning_hosts.is_empty() || !workload.awaits_fencing_of.is_empty() {
        return Some(format!("{name} is starting, stopping or moving"));
    }
    match role {
        ReplicaRole::Primary | ReplicaRole::Standby => None,
        // The initial copy takes hours, and a restart would make it start over.
        ReplicaRole::Partial | ReplicaRole::Absent => {
            Some(format!("the replica of {name} is not complete yet"))
        }
        ReplicaRole::Unknown | ReplicaRole::Other(_) => {
            Some(format!("the state of the replica of {name} is unknown"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{GuestStatus, MigrationStatus, ReplicaStatus, ReplicationStatus};

    /// Returns the status of a host. Each of `keepers` is a workload's name, a process id and a version.
    fn host(name: &str, version: Option<&str>, keepers: &[(&str, i32, Option<&str>)]) -> Status {
        let workload = |&(workload, pid, version): &(&str, i32, Option<&str>)| {
            let keeper = Some(KeeperStatus { pid, version: version.map(str::to_owned) });
            let replica = ReplicaStatus {
                host: name.into(),
                state: ReplicaRole::Standby,
                keeper,
                ..Default::default()
            };
            let replication = Some(ReplicationStatus { replicas: vec![replica], ..Default::default() });
            WorkloadStatus { name: workload.into(), replication, ..Default::default() }
        };
        Status {
            host: name.into(),
            quorate: true,
            version: version.map(str::to_owned),
            workloads: keepers.iter().map(workload).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn agents_and_keepers_of_other_versions_are_reported() {
        let current = Some("0.5.0");
        let a = host("a", current, &[("shop", 7, current), ("mail", 8, None), ("wiki", 8, None)]);
        // The keeper of b has the version of its agent, so its restart would change nothing.
        let b = host("b", Some("0.4.0"), &[("shop", 7, Some("0.4.0"))]);
        assert_eq!(
            mismatch_notes("0.5.0", &[&a, &host("d", None, &[]), &b, &host("c", None, &[])]),
            [
                "The agents on c and d run a version before 0.4.0, and version 0.5.0 is installed on this host",
                "The agent on b runs version 0.4.0, and version 0.5.0 is installed on this host",
                "The keeper of mail and wiki on a runs a version before 0.4.0. Run `palisade replica restart-keepers` on a",
            ]
        );
        assert_eq!(mismatch_notes("0.4.0", &[&b]), [""; 0]);
    }

    #[test]
    fn one_busy_workload_blocks_the_restart_of_a_shared_keeper() {
        fn set_role(status: &mut Status, role: ReplicaRole) {
            status.workloads[1].replication.as_mut().unwrap().replicas[0].state = role;
        }
        let moving_obstacle = Some("wiki is starting, stopping or moving");
        let cases: [(fn(&mut Status), _); 8] = [
            (|_| (), None),
            (|status| set_role(status, ReplicaRole::Primary), None),
            (
                |status| set_role(status, ReplicaRole::Partial),
                Some("the replica of wiki is not complete yet"),
            ),
            (
                |status| set_role(status, ReplicaRole::Unknown),
                Some("the state of the replica of wiki is unknown"),
            ),
            (|status| status.quorate = false, Some("this host has no quorum")),
            (|status| status.workloads[1].transitioning_hosts.push("b".into()), moving_obstacle),
            (|status| status.workloads[1].awaits_fencing_of.push("b".into()), moving_obstacle),
            (
                |status| {
                    let migration = Some(MigrationStatus::default());
                    status.workloads[1].guest = Some(GuestStatus { migration, ..Default::default() });
                },
                moving_obstacle,
            ),
        ];
        for (change, expected) in cases {
            let mut status =
                host("a", Some("0.4.0"), &[("mail", 8, None), ("wiki", 8, None), ("www", 8, None)]);
            change(&mut status);
            let [outdated] = outdated_keepers(&status).try_into().unwrap();
            assert_eq!(outdated.restart_obstacle.as_deref(), expected);
        }
    }
}
