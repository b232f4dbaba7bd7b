//! Caches the failover forecast, which predicts for each member of the cluster what would happen if it
//! crashed.
//!
//! A forecast needs the status of every member, so it cannot be computed for each status request. Instead,
//! the latest one is included in each status until it expires, or until one of its assumptions no longer
//! holds.

use std::collections::BTreeSet;
use std::time::Duration;

use palisade_core::status::{FailoverCoverage, Forecast, Status};
use palisade_proto::{Time, WorkloadId};

use super::Agent;
use crate::api::forecast_lifetime;

/// The cached forecast.
pub(super) struct LastForecast {
    coverage: FailoverCoverage,
    assumptions: Assumptions,
    made_at: Time,
}

/// The assumptions of a forecast that can be checked against this host's own status.
struct Assumptions {
    /// The hosts whose statuses went into the forecast.
    reachable_members: Vec<String>,
    /// The replicas that were in sync, as pairs of workload name and host name.
    in_sync_replicas: BTreeSet<(String, String)>,
}

impl Assumptions {
    fn from_status(status: &Status) -> Self {
        let mut in_sync_replicas = BTreeSet::new();
        for workload in &status.workloads {
            let Some(replication) = &workload.replication else { continue };
            for replica in &replication.replicas {
                if replica.is_in_sync {
                    in_sync_replicas.insert((workload.name.clone(), replica.host.clone()));
                }
            }
        }
        Self { reachable_members: status.view.clone(), in_sync_replicas }
    }

    fn still_hold(&self, status: &Status) -> bool {
        let current = Self::from_status(status);
        status.quorate
            && self.reachable_members == current.reachable_members
            && self.in_sync_replicas.is_subset(&current.in_sync_replicas)
    }
}

impl Agent {
    /// Predicts the effect of each member's crash, and caches the result. The first of `statuses` must be
    /// that of this host.
    pub(super) fn renew_forecast(&mut self, statuses: &[Status], now: Time) -> Vec<Forecast> {
        let forecasts = self.engine.forecast_each_crash(statuses, now);
        self.last_forecast = match statuses.first() {
            Some(own_status) if own_status.quorate && self.engine.is_quorate(now) => Some(LastForecast {
                coverage: FailoverCoverage::from_forecasts(&forecasts, statuses),
                assumptions: Assumptions::from_status(own_status),
                made_at: now,
            }),
            Some(_) | None => None,
        };
        forecasts
    }

    /// Adds to `status` the cached forecast, and the warnings that a workload might fail to start on this
    /// host.
    pub(super) fn add_forecast(&self, status: &mut Status, now: Time) {
        for workload in &mut status.workloads {
            let warnings = self.start_warnings.get(&WorkloadId(workload.id)).cloned().unwrap_or_default();
            workload.start_warning = warnings.current;
            workload.warning_before_start = warnings.before_start;
            workload.was_found_running =
                warnings.was_found_running && workload.running_host() == Some(&status.host);
        }
        self.addresses.traffic.sync_with_status(&self.cluster, status);
        status.coverage = Some(self.current_coverage(status, now).unwrap_or_default());
    }

    /// Returns which crashes the cluster could recover from according to the cached forecast, or `None` if
    /// that forecast is outdated.
    fn current_coverage(&self, status: &Status, now: Time) -> Option<FailoverCoverage> {
        let forecast = self.last_forecast.as_ref()?;
        let age_ms = now.since(forecast.made_at).0;
        let is_expired = Duration::from_millis(age_ms) >= forecast_lifetime(status.view.len());
        if is_expired || !forecast.assumptions.still_hold(status) {
            return None;
        }
        Some(FailoverCoverage { age_ms: Some(age_ms), ..forecast.coverage.clone() })
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::{ReplicaStatus, ReplicationStatus, WorkloadStatus};

    use super::*;

    #[test]
    fn a_forecast_is_outdated_once_a_replica_falls_out_of_sync() {
        let status = |is_in_sync| {
            let replicas =
                vec![ReplicaStatus { host: "b".to_owned(), is_in_sync, ..ReplicaStatus::default() }];
            let replication = Some(ReplicationStatus { replicas, ..ReplicationStatus::default() });
            let workloads = vec![WorkloadStatus { replication, ..WorkloadStatus::default() }];
            Status { quorate: true, workloads, ..Status::default() }
        };
        for (was_in_sync, is_in_sync, holds) in
            [(true, true, true), (true, false, false), (false, true, true)]
        {
            assert_eq!(
                Assumptions::from_status(&status(was_in_sync)).still_hold(&status(is_in_sync)),
                holds,
                "{was_in_sync}, then {is_in_sync}"
            );
        }
    }
}
