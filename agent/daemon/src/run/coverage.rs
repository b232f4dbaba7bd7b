//! The last forecast of each crash, which every status carries for as long as it counts.

use std::time::Duration;

use palisade_core::status::{Coverage, Prediction, Status};
use palisade_proto::Time;

use super::Agent;
use crate::api::forecast_lasts;

pub(super) struct LastForecast {
    coverage: Coverage,
    /// The members that were asked for it.
    view: Vec<String>,
    made: Time,
}

impl Agent {
    /// What the crash of each member would lead to. `reports` begins with that of this host.
    pub(super) fn renew_forecast(&mut self, reports: &[Status], now: Time) -> Vec<Prediction> {
        let predictions = self.engine.predict_each(reports, now);
        let own = reports.first().filter(|own| own.quorate && self.engine.is_quorate(now));
        self.last_forecast = own.map(|own| LastForecast {
            coverage: Coverage::of(&predictions, reports),
            view: own.view.clone(),
            made: now,
        });
        predictions
    }

    /// Adds this host's doubts about its workloads, and the last forecast.
    pub(super) fn add_forecast(&self, status: &mut Status, now: Time) {
        for workload in &mut status.workloads {
            let doubts =
                self.doubts.get(&palisade_proto::WorkloadId(workload.id)).cloned().unwrap_or_default();
            (workload.doubt, workload.doubt_before_start) = (doubts.now, doubts.before_start);
        }
        let counts = |last: &&LastForecast| {
            let age = Duration::from_millis(now.since(last.made).0);
            status.quorate && last.view == status.view && age < forecast_lasts(last.view.len())
        };
        let last = self.last_forecast.as_ref().filter(counts);
        let aged =
            |last: &LastForecast| Coverage { age_ms: Some(now.since(last.made).0), ..last.coverage.clone() };
        status.coverage = Some(last.map(aged).unwrap_or_default());
    }
}
