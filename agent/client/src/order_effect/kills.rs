//! A workload that had to be killed is stopped, too. The operator has to learn of that, and only the host that ran it knows.

use std::time::Duration;

use palisade_os::time::duration_ms;

use super::OrderEffect;
use crate::status::Status;

impl OrderEffect<'_> {
    /// A warning for each workload that a host has killed for this order. `age` is the time since the order, and `status_at` reads the status
    /// of another host.
    pub fn kill_warnings(
        &self,
        status: &Status,
        age: Duration,
        status_at: impl Fn(&str) -> Option<Status>,
    ) -> Vec<String> {
        let (hosts, only): (Vec<&str>, _) = match self {
            Self::Stopped(name) | Self::Moved { workload: name, .. } => {
                (status.view.iter().map(String::as_str).collect(), Some(*name))
            }
            Self::Drained(host) | Self::OutOfCluster(host) => (vec![host], None),
            Self::SiteDrained(site) => (status.hosts_at(site).map(|host| host.name.as_str()).collect(), None),
            Self::Runs(_)
            | Self::RunsOn { .. }
            | Self::Undrained(_)
            | Self::Member(_)
            | Self::Fenced(_)
            | Self::PoweredOn(_)
            | Self::Returned(_)
            | Self::ConfirmedOff { .. }
            | Self::FencingArmed(_)
            | Self::Unmanaged(_)
            | Self::Managed(_)
            | Self::SiteUndrained(_)
            | Self::SiteCanTakeOver { .. } => return Vec::new(),
        };
        let mut warnings = Vec::new();
        for host in hosts {
            let there = if host == status.host { Some(status.clone()) } else { status_at(host) };
            let Some(there) = there else { continue };
            let meant = there.workloads.iter().filter(|one| only.is_none_or(|name| name == one.name));
            warnings.extend(meant.filter(|one| one.killed_ago_ms.is_some_and(|ago| ago <= duration_ms(age))).map(|one| {
                format!(
                    "workload {0} did not stop cleanly, and was KILLED on {host}. Check its data. `palisade why {0}` shows the cause. If it needs more time, raise its `stop_timeout`",
                    one.name
                )
            }));
        }
        warnings
    }
}
