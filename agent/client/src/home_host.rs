//! Finds the workloads that run away from their *home*, the first of their `hosts`, and explains what keeps
//! them from moving back. This module does no I/O.

use std::cmp::Reverse;

use palisade_config::{Cluster, Workload};

use crate::status::{HostState, Status, WorkloadStatus};

/// A workload that runs on a host other than its home.
#[derive(Clone, Copy, Debug)]
pub struct AwayWorkload<'a> {
    /// The workload.
    pub workload: &'a Workload,
    /// The host that runs the workload.
    pub current_host: &'a str,
    /// The workload's home.
    pub home: &'a str,
}

/// Returns the workloads that run away from home, highest priority first.
#[must_use]
pub fn away_workloads<'a>(cluster: &'a Cluster, status: &'a Status) -> Vec<AwayWorkload<'a>> {
    let mut workloads: Vec<AwayWorkload<'a>> = cluster
        .workloads
        .iter()
        .filter_map(|workload| AwayWorkload::new(cluster, status, workload))
        .collect();
    workloads.sort_by_key(|away| (Reverse(away.workload.priority), away.workload.id));
    workloads
}

/// Returns why a workload cannot move to `home` now, or `None` if it can.
#[must_use]
pub fn failback_obstacle(status: &Status, state: &WorkloadStatus, home: &str) -> Option<String> {
    if !status.quorate {
        return Some(format!("{} has no quorum", status.host));
    }
    if state.unmanaged_remaining_ms.is_some() {
        return Some("it is unmanaged".to_owned());
    }
    let Some(home_status) = status.host_named(home).filter(|host| host.state == HostState::Member) else {
        return Some(format!("{home} is not a member"));
    };
    if home_status.drained {
        return Some(format!("{home} is drained"));
    }
    if state.takeover_candidates.iter().flatten().any(|candidate| candidate == home) {
        return None;
    }

    let replica = state.replication.as_ref().and_then(|replication| replication.replica_on(home));
    if replica.is_some_and(|replica| !replica.is_in_sync) {
        Some(format!("the replica on {home} is not in sync yet"))
    } else {
        Some(format!("{home} cannot run it now. Run `palisade status` on {home} to see why"))
    }
}

impl<'a> AwayWorkload<'a> {
    /// Returns `None` unless `workload` is meant to run, and runs away from home.
    fn new(cluster: &'a Cluster, status: &'a Status, workload: &'a Workload) -> Option<Self> {
        let state = status.workload_named(&workload.name).filter(|state| state.should_run())?;
        let current_host = state.running_host()?;
        let home = cluster.home_host(workload)?.name.as_str();
        if current_host == home { None } else { Some(Self { workload, current_host, home }) }
    }

    /// Returns why the workload cannot move home now, or `None` if it can.
    #[must_use]
    pub fn obstacle(&self, status: &Status) -> Option<String> {
        failback_obstacle(status, status.workload_named(&self.workload.name)?, self.home)
    }

    /// Describes how the move home would affect the workload's clients.
    #[must_use]
    pub fn describe_impact(&self) -> String {
        let Self { workload, current_host, home } = self;
        if workload.can_migrate() {
            format!("{} migrates live from {current_host} to {home}", workload.name)
        } else {
            format!("{} stops on {current_host}, and starts on {home}", workload.name)
        }
    }
}
