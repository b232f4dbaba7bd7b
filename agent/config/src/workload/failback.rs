//! Failback: moving a workload back to its preferred host, its *home*, once that host is available again.

use std::cmp::Reverse;

use palisade_proto::Duration;
use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::cluster::Cluster;
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::host::Host;
use crate::time_window::TimeWindow;

/// The conditions under which a workload automatically moves back to its home.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failback {
    /// How long the home must have been able to run the workload.
    pub delay: Duration,
    /// When the move may begin.
    pub time_window: TimeWindow,
}

impl Cluster {
    /// Returns the workload's home, which is the first of its `hosts`. Workloads with the same `affinity`
    /// move together, so they share the home of the one with the highest priority. A workload with
    /// `reads_from` has no home, because it runs wherever its database has a standby.
    #[must_use]
    pub fn home_host(&self, workload: &Workload) -> Option<&Host> {
        if workload.reads_from_database.is_some() {
            return None;
        }
        let group = self
            .workloads
            .iter()
            .filter(|other| other.affinity.is_some() && other.affinity == workload.affinity);
        let leader = group.min_by_key(|other| (Reverse(other.priority), other.id)).unwrap_or(workload);
        let home =
            leader.hosts.iter().find(|host| workload.hosts.contains(host)).or(workload.hosts.first())?;
        self.host(*home)
    }
}

impl ConfigReader<'_> {
    pub(super) fn read_failback(&self, raw: &RawWorkload) -> Result<Option<Failback>, ConfigError> {
        let hours = raw.failback_hours.as_ref();
        let days = raw.failback_days.as_ref();
        let window_span = hours.map(Spanned::span).or_else(|| days.map(Spanned::span));
        let time_window = self.read_time_window(hours, days)?;
        match (&raw.failback, window_span) {
            (Some(delay), _) if raw.reads_from.is_some() => Err(self.error(
                delay.span(),
                "a workload with `reads_from` follows its database, so it has no preferred host",
                "remove `failback`",
            )),
            (Some(delay), _) => Ok(Some(Failback { delay: self.read_duration(delay)?, time_window })),
            (None, Some(span)) => Err(self.error(
                span,
                "this setting needs `failback`",
                "add `failback`, such as failback = \"10min\"",
            )),
            (None, None) => Ok(None),
        }
    }
}
