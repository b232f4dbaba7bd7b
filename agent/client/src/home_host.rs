//! Which workloads run away from their home, and what keeps them there. Pure.

use std::cmp::Reverse;

use palisade_config::{Cluster, Workload};

use crate::status::{HostState, Status, WorkloadStatus};

/// A workload that runs on another host than its home.
#[derive(Clone, Copy, Debug)]
pub struct AwayWorkload<'a> {
    /// The workload.
    pub workload: &'a Workload,
    /// The host that runs it.
    pub current_host: &'a str,
    /// Its home.
    pub home: &'a str,
}

/// The highest priority first.
#[must_use]
pub fn away_workloads<'a>(cluster: &'a Cluster, status: &'a Status) -> Vec<AwayWorkload<'a>> {
    let of = |workload: &'a Workload| {
        let on = status.workload_named(&workload.name).filter(|state| state.should_run())?.running_host()?;
        let home = cluster.home_host(workload)?.name.as_str();
        (on != home).then_some(AwayWorkload { workload, current_host: on, home })
    };
    let mut all: Vec<AwayWorkload<'a>> = cluster.workloads.iter().filter_map(of).collect();
    all.sort_by_key(|away| (Reverse(away.workload.priority), away.workload.id));
    all
}

/// Why the workload in this state cannot move to its home now.
#[must_use]
pub fn failback_obstacle(status: &Status, state: &WorkloadStatus, home: &str) -> Option<String> {
    let host = status.host_named(home).filter(|host| host.state == HostState::Member);
    let is_able = state.takeover_candidates.iter().flatten().any(|able| able == home);
    let lacks_data = state
        .replication
        .as_ref()
        .and_then(|copies| copies.replica_on(home))
        .is_some_and(|copy| !copy.is_in_sync);
    Some(match host {
        _ if !status.quorate => format!("{} has no quorum", status.host),
        _ if state.unmanaged_remaining_ms.is_some() => "it is unmanaged".to_owned(),
        None => format!("{home} is not a member"),
        Some(host) if host.drained => format!("{home} is drained"),
        Some(_) if is_able => return None,
        Some(_) if lacks_data => format!("the replica on {home} is not in sync yet"),
        Some(_) => format!("{home} cannot run it now. `palisade status` on {home} shows why"),
    })
}

impl AwayWorkload<'_> {
    /// Why it cannot move home now.
    #[must_use]
    pub fn obstacle(&self, status: &Status) -> Option<String> {
        failback_obstacle(status, status.workload_named(&self.workload.name)?, self.home)
    }

    /// What the move means for its clients.
    #[must_use]
    pub fn describe_impact(&self) -> String {
        let Self { workload, current_host: on, home } = self;
        match workload.can_migrate() {
            true => format!("{} migrates live from {on} to {home}", workload.name),
            false => format!("{} stops on {on}, and starts on {home}", workload.name),
        }
    }
}
