//! The resource usage of a host. CPU utilization is calculated from two consecutive samples.

use std::time::{Duration, Instant};

use palisade_client::inventory::{HostUsage, Utilization};

/// Older samples are stale. While the web UI is in use, each host is sampled every two seconds.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(6);

pub(crate) struct HostLoad {
    pub(crate) usage: HostUsage,
    /// The utilization between the last two samples.
    pub(crate) cpu_utilization: Option<Utilization>,
    sampled_at: Instant,
}

impl HostLoad {
    pub(crate) fn new(usage: HostUsage, previous: Option<&Self>, sampled_at: Instant) -> Self {
        let cpu_utilization = usage.cpu_ticks.and_then(|ticks| ticks.since(previous?.usage.cpu_ticks?));
        Self { usage, cpu_utilization, sampled_at }
    }

    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        now.duration_since(self.sampled_at) < MAX_SAMPLE_AGE
    }
}
