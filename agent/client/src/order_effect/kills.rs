//! Warns the operator if a workload had to be killed to carry out an order.
//!
//! A killed workload counts as stopped, so the order succeeds, but the workload's data may be damaged. Only
//! the host that ran the workload knows about the kill.

use std::time::Duration;

use palisade_os::time::duration_ms;

use super::OrderEffect;
use crate::status::Status;

impl OrderEffect<'_> {
    /// Returns a warning for each workload that a host has killed because of this order.
    ///
    /// `age` is the time since the order was given, and `fetch_status` reads the status of another host.
    pub fn kill_warnings(
        &self,
        status: &Status,
        age: Duration,
        fetch_status: impl Fn(&str) -> Option<Status>,
    ) -> Vec<String> {
        let (hosts, only_workload): (Vec<&str>, _) = match self {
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
            let host_status = if host == status.host { Some(status.clone()) } else { fetch_status(host) };
            let Some(host_status) = host_status else { continue };
            for workload in &host_status.workloads {
                let is_affected = only_workload.is_none_or(|name| name == workload.name);
                let was_killed_since_order =
                    workload.killed_ago_ms.is_some_and(|ago| ago <= duration_ms(age));
                if is_affected && was_killed_since_order {
                    warnings.push(format!(
                        "workload {0} did not stop cleanly, and was KILLED on {host}. Check its data. Run `palisade why {0}` to see the cause. If it needs more time, raise its `stop_timeout`",
                        workload.name
                    ));
                }
            }
        }
        warnings
    }
}
