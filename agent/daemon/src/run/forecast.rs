//! The last forecast of each crash, which every status carries for as long as it counts.

use std::collections::BTreeSet;
use std::time::Duration;

use palisade_core::status::{FailoverCoverage, Forecast, Status};
use palisade_proto::Time;

use super::Agent;
use crate::api::forecast_lifetime;

pub(super) struct LastForecast {
    coverage: FailoverCoverage,
    premises: Premises,
    made: Time,
}

/// What a forecast has relied on, and each status can tell at once.
struct Premises {
    /// The members that were asked for it.
    view: Vec<String>,
    /// Each replica that was in sync, by its workload and its host.
    in_sync: BTreeSet<(String, String)>,
}

impl Premises {
    fn of(status: &Status) -> Self {
        let mut in_sync = BTreeSet::new();
        for workload in &status.workloads {
            let replicas = workload.replication.iter().flat_map(|copies| &copies.replicas);
            in_sync.extend(
                replicas.filter(|it| it.is_in_sync).map(|it| (workload.name.clone(), it.host.clone())),
            );
        }
        Self { view: status.view.clone(), in_sync }
    }

    fn hold_in(&self, status: &Status) -> bool {
        let now = Self::of(status);
        status.quorate && self.view == now.view && self.in_sync.is_subset(&now.in_sync)
    }
}

impl Agent {
    /// What the crash of each member would lead to. `reports` begins with that of this host.
    pub(super) fn renew_forecast(&mut self, reports: &[Status], now: Time) -> Vec<Forecast> {
        let predictions = self.engine.forecast_each_crash(reports, now);
        let own = reports.first().filter(|own| own.quorate && self.engine.is_quorate(now));
        self.last_forecast = own.map(|own| LastForecast {
            coverage: FailoverCoverage::from_forecasts(&predictions, reports),
            premises: Premises::of(own),
            made: now,
        });
        predictions
    }

    /// Adds this host's doubts about its workloads, and the last forecast.
    pub(super) fn add_forecast(&self, status: &mut Status, now: Time) {
        for workload in &mut status.workloads {
            let doubts =
                self.start_doubts.get(&palisade_proto::WorkloadId(workload.id)).cloned().unwrap_or_default();
            (workload.start_warning, workload.warning_before_start) = (doubts.current, doubts.before_start);
        }
        self.addresses.traffic.sync_with_status(&self.cluster, status);
        let counts = |last: &&LastForecast| {
            let age = Duration::from_millis(now.since(last.made).0);
            last.premises.hold_in(status) && age < forecast_lifetime(status.view.len())
        };
        let last = self.last_forecast.as_ref().filter(counts);
        let aged = |last: &LastForecast| FailoverCoverage {
            age_ms: Some(now.since(last.made).0),
            ..last.coverage.clone()
        };
        status.coverage = Some(last.map(aged).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use palisade_core::status::{ReplicaStatus, ReplicationStatus, WorkloadStatus};

    use super::*;

    #[test]
    fn a_forecast_ends_with_a_replica_that_it_has_counted_on() {
        let status = |is_in_sync| {
            let hosts = vec![ReplicaStatus { host: "b".to_owned(), is_in_sync, ..ReplicaStatus::default() }];
            let copies = Some(ReplicationStatus { replicas: hosts, ..ReplicationStatus::default() });
            let workloads = vec![WorkloadStatus { replication: copies, ..WorkloadStatus::default() }];
            Status { quorate: true, workloads, ..Status::default() }
        };
        for (before, now, holds) in [(true, true, true), (true, false, false), (false, true, true)] {
            assert_eq!(Premises::of(&status(before)).hold_in(&status(now)), holds, "{before}, then {now}");
        }
    }
}
