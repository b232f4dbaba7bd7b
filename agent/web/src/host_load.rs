//! How busy a host is, from two readings of it.

use std::time::{Duration, Instant};

use palisade_client::inventory::{HostUsage, Utilization};

/// A host is read every two seconds for a visitor.
const FRESH_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) struct HostLoad {
    pub(crate) usage: HostUsage,
    /// Between the last two readings.
    pub(crate) cpu_utilization: Option<Utilization>,
    read: Instant,
}

impl HostLoad {
    pub(crate) fn new(usage: HostUsage, before: Option<&Self>, read: Instant) -> Self {
        let processor = usage.cpu_ticks.and_then(|now| now.since(before?.usage.cpu_ticks?));
        Self { usage, cpu_utilization: processor, read }
    }

    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        now.duration_since(self.read) < FRESH_TIMEOUT
    }
}
