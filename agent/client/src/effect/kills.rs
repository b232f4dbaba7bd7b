//! A workload that had to be killed is stopped, too. The operator has to learn of that, and only the host that ran it knows.

use std::time::Duration;

use palisade_os::time::duration_ms;

use super::Effect;
use crate::status::Status;

impl Effect<'_> {
    /// A warning for each workload that a host has killed for this order. `age` is the time since the order, and `status_at` reads the status
    /// of another host.
    pub fn kills(
        &self,
        status: &Status,
        age: Duration,
        status_at: impl Fn(&str) -> Option<Status>,
    ) -> Vec<String> {
        let (hosts, only): (Vec<&str>, _) = match self {
            Self::Stopped(name) | Self::Moved { workload: name, .. } => {
                (status.view.iter().map(String::as_str).collect(), Some(*name))
            }
            Self::Drained(host) | Self::Out(host) => (vec![host], None),
            Self::Away(site) => (status.hosts_at(site).map(|host| host.name.as_str()).collect(), None),
            Self::Runs(_)
            | Self::RunsOn { .. }
            | Self::Undrained(_)
            | Self::Member(_)
            | Self::Fenced(_)
            | Self::PoweredOn(_)
            | Self::Returned(_)
            | Self::Confirmed { .. }
            | Self::Armed(_)
            | Self::Unmanaged(_)
            | Self::Managed(_)
            | Self::SiteOpen(_)
            | Self::MayRunAt { .. } => return Vec::new(),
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
