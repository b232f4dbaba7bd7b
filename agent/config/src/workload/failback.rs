//! The home of a workload, and when the workload moves there by itself.

use std::cmp::Reverse;

use palisade_proto::Duration;
use toml::Spanned;

use super::{RawWorkload, Workload};
use crate::cluster::Cluster;
use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::host::Host;
use crate::time_window::TimeWindow;

/// When a workload moves home by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failback {
    /// For so long, its home must have been able to run it.
    pub delay: Duration,
    /// When the move may begin.
    pub time_window: TimeWindow,
}

impl Cluster {
    /// The host on which a workload is at home: the first of its `hosts`. Workloads with the same `affinity` move together, so they share the
    /// home of the one that is placed first. `None`: the workload follows a database.
    #[must_use]
    pub fn home_host(&self, workload: &Workload) -> Option<&Host> {
        let group = self
            .workloads
            .iter()
            .filter(|other| other.affinity.is_some() && other.affinity == workload.affinity);
        let first = group.min_by_key(|other| (Reverse(other.priority), other.id)).unwrap_or(workload);
        let home =
            first.hosts.iter().find(|host| workload.hosts.contains(host)).or(workload.hosts.first())?;
        self.host(*home).filter(|_| workload.reads_from_database.is_none())
    }
}

impl ConfigReader<'_> {
    pub(super) fn read_failback(&self, raw: &RawWorkload) -> Result<Option<Failback>, ConfigError> {
        let (hours, days) = (raw.failback_hours.as_ref(), raw.failback_days.as_ref());
        let hours_at = hours.map(Spanned::span).or_else(|| days.map(Spanned::span));
        let hours = self.read_time_window(hours, days)?;
        match (&raw.failback, hours_at) {
            (Some(after), _) if raw.reads_from.is_some() => Err(self.error(
                after.span(),
                "a workload with `reads_from` follows its database, and has no home",
                "remove `failback`",
            )),
            (Some(after), _) => Ok(Some(Failback { delay: self.read_duration(after)?, time_window: hours })),
            (None, Some(span)) => Err(self.error(
                span,
                "this setting needs `failback`",
                "add `failback`, such as failback = \"10min\"",
            )),
            (None, None) => Ok(None),
        }
    }
}
