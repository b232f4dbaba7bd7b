//! The shipped plans `update-all` and `update-host-HOST`, which `palisade host update` runs.

use std::cmp::Reverse;

use super::{Plan, PlanStep};
use crate::cluster::Cluster;
use crate::host::Host;

/// A step of the update of one host. Each of them can be repeated without harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// Ask the forecast whether the host may leave, and see that the cluster works.
    Check,
    /// Move its workloads away.
    Drain,
    /// Repeat [`Self::Check`], while the hosts that were updated before run these workloads.
    Recheck,
    /// Install the updates.
    Install,
    /// Reboot the host, if that is needed.
    Reboot,
    /// Wait until it is a member.
    AwaitRejoin,
    /// Wait until it could run each of its workloads.
    Verify,
    /// End its drain.
    Undrain,
    /// Move the workloads back that are at home on it.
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

/// The name of the plan that updates this host, or all hosts.
#[must_use]
pub fn update_plan_name(host: Option<&str>) -> String {
    host.map_or_else(|| "update-all".to_owned(), |host| format!("update-host-{host}"))
}

pub(super) fn update_plans(cluster: &Cluster) -> Vec<Plan> {
    let steps = |host: &Host| UpdateStep::ALL.map(|step| PlanStep::UpdateHost(host.name.clone(), step));
    // The host with the most workloads shows best whether they work after the update, before another host is touched.
    let mut hosts: Vec<&Host> = cluster.hosts.iter().collect();
    hosts.sort_by_cached_key(|host| {
        Reverse(cluster.workloads.iter().filter(|one| one.hosts.first() == Some(&host.id)).count())
    });
    let all = Plan {
        name: update_plan_name(None),
        description: "Updates one host after the other, and reboots it if that is needed".to_owned(),
        steps: hosts.into_iter().flat_map(steps).collect(),
    };
    let one = |host: &Host| Plan {
        name: update_plan_name(Some(&host.name)),
        description: format!("Updates host {}, and reboots it if that is needed", host.name),
        steps: steps(host).to_vec(),
    };
    [all].into_iter().chain(cluster.hosts.iter().map(one)).collect()
}
