//! The built-in plans `update-all` and `update-host-HOST`, which `palisade host update` runs. They install
//! software updates on one host at a time, while its workloads run elsewhere.

use std::cmp::Reverse;

use super::{Plan, PlanStep};
use crate::cluster::Cluster;
use crate::host::Host;

/// A step of one host's update. Every step is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// Check that the cluster is healthy, and can do without the host.
    Check,
    /// Move the host's workloads away.
    Drain,
    /// Repeat [`Self::Check`], now that the workloads run on other hosts, which may already have been
    /// updated.
    Recheck,
    /// Install the updates.
    Install,
    /// Reboot the host, if that is needed.
    Reboot,
    /// Wait until the host has rejoined the cluster.
    AwaitRejoin,
    /// Wait until the host could run each of its workloads.
    Verify,
    /// Allow workloads on the host again.
    Undrain,
    /// Move back the workloads that prefer this host.
    MoveWorkloadsHome,
}

impl UpdateStep {
    const ALL: [Self; 9] = [
        Self::Check,
        Self::Drain,
        Self::Recheck,
        Self::Install,
        Self::Reboot,
        Self::AwaitRejoin,
        Self::Verify,
        Self::Undrain,
        Self::MoveWorkloadsHome,
    ];

    pub(super) fn storage_key(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Drain => "drain",
            Self::Recheck => "recheck",
            Self::Install => "install",
            Self::Reboot => "reboot",
            Self::AwaitRejoin => "return",
            Self::Verify => "verify",
            Self::Undrain => "undrain",
            Self::MoveWorkloadsHome => "home",
        }
    }

    pub(super) fn describe(self, host: &str) -> String {
        match self {
            Self::Check => format!("check that the cluster can do without {host}"),
            Self::Drain => format!("drain {host}"),
            Self::Recheck => format!("check that the workloads work without {host}"),
            Self::Install => format!("install the updates on {host}"),
            Self::Reboot => format!("reboot {host}, if that is needed"),
            Self::AwaitRejoin => format!("wait until {host} is a member"),
            Self::Verify => format!("wait until {host} is in sync, and could run its workloads"),
            Self::Undrain => format!("undrain {host}"),
            Self::MoveWorkloadsHome => format!("move the workloads of {host} back"),
        }
    }
}

/// Returns the name of the plan that updates `host`, or all hosts if `host` is `None`.
#[must_use]
pub fn update_plan_name(host: Option<&str>) -> String {
    host.map_or_else(|| "update-all".to_owned(), |host| format!("update-host-{host}"))
}

pub(super) fn update_plans(cluster: &Cluster) -> Vec<Plan> {
    let steps = |host: &Host| UpdateStep::ALL.map(|step| PlanStep::UpdateHost(host.name.clone(), step));
    // Update the host with the most workloads first. If the update breaks a workload, that is then most
    // likely to be noticed before other hosts are changed.
    let mut hosts: Vec<&Host> = cluster.hosts.iter().collect();
    hosts.sort_by_cached_key(|host| {
        Reverse(cluster.workloads.iter().filter(|workload| workload.hosts.first() == Some(&host.id)).count())
    });
    let all_hosts_plan = Plan {
        name: update_plan_name(None),
        description: "Updates one host at a time, and reboots it if needed".to_owned(),
        steps: hosts.into_iter().flat_map(steps).collect(),
    };
    let single_host_plan = |host: &Host| Plan {
        name: update_plan_name(Some(&host.name)),
        description: format!("Updates host {}, and reboots it if needed", host.name),
        steps: steps(host).to_vec(),
    };
    [all_hosts_plan].into_iter().chain(cluster.hosts.iter().map(single_host_plan)).collect()
}
