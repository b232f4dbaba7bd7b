//! What the other members report, and the regular forecast that follows from it. The verdict needs both.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_client::verdict::{ClusterVerdict, StatusWithVerdict, is_report_current};
use palisade_core::status::Status;
use palisade_os::sync::lock;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::forecast;
use super::routes::ApiState;

/// The pause between two forecasts after a change, for each [`MEMBERS_PER_PAUSE`] members. It doubles while nothing happens.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const MEMBERS_PER_PAUSE: usize = 4;
/// The longest pause is so many of the shortest.
const PAUSES_MAX: u32 = 10;
/// A forecast counts for so many of the longest pauses.
const ROUNDS_VALID: u32 = 6;

/// The last reports of those other members that had something to add to the verdict.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberStatuses(Arc<Mutex<Vec<Status>>>);

impl MemberStatuses {
    /// The verdict on `status`, with the last reports that are still current.
    pub(crate) fn with_verdict(&self, status: Status) -> StatusWithVerdict {
        let mut reports = lock(&self.0);
        reports.retain(|report| is_report_current(report, &status));
        StatusWithVerdict { verdict: ClusterVerdict::with_members(&status, &reports), status }
    }

    /// `reports` begins with that of this host.
    pub(super) fn set(&self, reports: &[Status]) {
        let migrates = |report: &Status| {
            report
                .workloads
                .iter()
                .any(|one| one.guest.as_ref().is_some_and(|guest| guest.migration.is_some()))
        };
        let adds = |report: &&Status| {
            report.host_named(&report.host).is_some_and(|itself| itself.needs_attention)
                || migrates(report)
                || !ClusterVerdict::for_host(report).problems.is_empty()
        };
        *lock(&self.0) = reports.iter().skip(1).filter(adds).cloned().collect();
    }
}

/// For how long the forecast for so many members counts.
pub(crate) fn forecast_lifetime(members: usize) -> Duration {
    shortest_pause(members) * PAUSES_MAX * ROUNDS_VALID
}

fn shortest_pause(members: usize) -> Duration {
    SHORTEST_PAUSE * u32::try_from(members.div_ceil(MEMBERS_PER_PAUSE).max(1)).unwrap_or(1)
}

/// Renews the forecast soon after `news`, and regularly. Never ends.
pub(crate) async fn run_forecast_loop(shared: Arc<ApiState>, news: Arc<Notify>) {
    let mut pauses = 1;
    loop {
        // A busy run loop is asked again in the next round.
        let reports = forecast::fetch_statuses_sequentially(&shared).await.unwrap_or_default();
        let pause = shortest_pause(reports.len());
        if !reports.is_empty() {
            drop(forecast::renew_forecast(reports, &shared).await);
        }
        sleep(pause).await;
        let has_news = timeout(pause * (pauses - 1), news.notified()).await.is_ok();
        pauses = if has_news { 1 } else { (pauses * 2).min(PAUSES_MAX) };
    }
}
