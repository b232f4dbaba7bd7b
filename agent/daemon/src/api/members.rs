//! Polls the status of the other members of the cluster in the background.
//!
//! The statuses are needed for two things. The *forecast* predicts whether the workloads would fail over if a
//! member crashed now. The *verdict* is the summary of the whole cluster's health that `palisade status`
//! prints first.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_client::verdict::{ClusterVerdict, StatusWithVerdict, is_report_current};
use palisade_core::status::Status;
use palisade_os::sync::lock;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::forecast;
use super::state::ApiState;

/// The pause between polls right after the status has changed, in a cluster of up to
/// [`MEMBERS_PER_PAUSE_INCREMENT`] members. The pause doubles after each poll that is not followed by a
/// change.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
/// The pause grows by [`SHORTEST_PAUSE`] each time the cluster grows by this many members, because every
/// member polls all the others.
const MEMBERS_PER_PAUSE_INCREMENT: usize = 4;
/// The longest pause, as a multiple of the shortest.
const MAX_BACKOFF_FACTOR: u32 = 10;
/// The lifetime of a forecast, as a multiple of the longest pause.
const FORECAST_LIFETIME_FACTOR: u32 = 6;

/// The latest statuses of the other members. Only those that affect the verdict are kept, such as a status
/// that reports a problem.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberStatuses(Arc<Mutex<Vec<Status>>>);

impl MemberStatuses {
    /// Computes the verdict from this host's `status`, and from the members' statuses that are still current.
    pub(crate) fn with_verdict(&self, status: Status) -> StatusWithVerdict {
        let mut statuses = lock(&self.0);
        statuses.retain(|member_status| is_report_current(member_status, &status));
        StatusWithVerdict { verdict: ClusterVerdict::with_members(&status, &statuses), status }
    }

    /// Replaces the stored statuses. The first of `statuses` must be that of this host, and is skipped.
    pub(super) fn set(&self, statuses: &[Status]) {
        *lock(&self.0) = statuses.iter().skip(1).filter(|status| affects_verdict(status)).cloned().collect();
    }
}

fn affects_verdict(status: &Status) -> bool {
    let needs_attention = status.host_named(&status.host).is_some_and(|host| host.needs_attention);
    let is_migrating_a_vm = status
        .workloads
        .iter()
        .filter_map(|workload| workload.guest.as_ref())
        .any(|guest| guest.migration.is_some());
    needs_attention || is_migrating_a_vm || !ClusterVerdict::for_host(status).problems.is_empty()
}

/// Returns how long a forecast stays valid in a cluster with this number of members.
pub(crate) fn forecast_lifetime(members: usize) -> Duration {
    shortest_pause(members) * MAX_BACKOFF_FACTOR * FORECAST_LIFETIME_FACTOR
}

fn shortest_pause(members: usize) -> Duration {
    SHORTEST_PAUSE * u32::try_from(members.div_ceil(MEMBERS_PER_PAUSE_INCREMENT).max(1)).unwrap_or(1)
}

/// Renews the forecast regularly, and soon after `status_changed` is notified. Never returns.
pub(crate) async fn run_forecast_loop(state: Arc<ApiState>, status_changed: Arc<Notify>) {
    let mut backoff_factor = 1;
    loop {
        // If the agent is too busy to answer, the next round tries again.
        let statuses = forecast::fetch_statuses_sequentially(&state).await.unwrap_or_default();
        let pause = shortest_pause(statuses.len());
        if !statuses.is_empty() {
            drop(forecast::renew_forecast(statuses, &state).await);
        }
        sleep(pause).await;
        let has_changed = timeout(pause * (backoff_factor - 1), status_changed.notified()).await.is_ok();
        backoff_factor = if has_changed { 1 } else { (backoff_factor * 2).min(MAX_BACKOFF_FACTOR) };
    }
}
