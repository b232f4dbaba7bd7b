//! Calculates the availability of a workload from its outages. Planned outages are excluded from both the
//! downtime and the total time.

use palisade_client::status::WorkloadStatus;
use palisade_journal::incident::outages::{OutageHistory, WorkloadOutage};
use serde::Serialize;

use crate::view::ClusterView;

pub(crate) const DAY_MS: i64 = 86_400_000;
/// The lengths of the periods for which the web UI and the API report availability.
pub(crate) const PERIODS_DAYS: [i64; 2] = [30, 365];

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Availability {
    /// The length of the part of the period that follows the workload's first recorded start.
    #[serde(rename = "known_ms")]
    pub(crate) observed_ms: i64,
    pub(crate) down_ms: i64,
    #[serde(rename = "planned_ms")]
    pub(crate) planned_down_ms: i64,
    #[serde(rename = "outages")]
    pub(crate) unplanned_outages: usize,
    /// Rounded down to three decimals, so that even a short outage yields less than 100. `None` if the
    /// workload was not expected to run at any time in the period.
    pub(crate) percent: Option<f64>,
}

impl Availability {
    pub(crate) fn for_period(history: &OutageHistory, from_ms: i64, until_ms: i64) -> Self {
        // An interval without an end is still going on.
        let overlap_ms = |start_ms: i64, end_ms: Option<i64>| {
            (end_ms.unwrap_or(until_ms).min(until_ms) - start_ms.max(from_ms)).max(0)
        };

        let observed_ms = history.first_run_ms.map_or(0, |start_ms| overlap_ms(start_ms, None));
        let mut down_ms = 0;
        let mut planned_down_ms = 0;
        let mut unplanned_outages = 0;
        for outage in &history.outages {
            let outage_ms = overlap_ms(outage.from_ms, outage.until_ms);
            if outage.planned {
                planned_down_ms += outage_ms;
            } else if outage_ms > 0 {
                down_ms += outage_ms;
                unplanned_outages += 1;
            }
        }

        let expected_up_ms = observed_ms - planned_down_ms;
        let percent = ((expected_up_ms - down_ms) * 100_000)
            .checked_div(expected_up_ms)
            .and_then(|millipercent| u32::try_from(millipercent).ok())
            .map(|millipercent| f64::from(millipercent) / 1000.0);
        Self { observed_ms, down_ms, planned_down_ms, unplanned_outages, percent }
    }
}

impl ClusterView<'_> {
    /// Returns the outages of a workload up to now.
    ///
    /// The outages come from the hosts' journals, but the journal of an unreachable host cannot be read. The
    /// current status therefore decides whether the latest outage is still going on.
    pub(crate) fn workload_history(&self, workload: &WorkloadStatus, now_ms: i64) -> OutageHistory {
        let mut history = self
            .cluster
            .journal_history
            .summary
            .workload_histories
            .get(&workload.name)
            .cloned()
            .unwrap_or_default();
        let time_ago = |ms: Option<u64>| now_ms.saturating_sub_unsigned(ms.unwrap_or(0));
        let is_down = self.down_names.contains(&workload.name.as_str());
        if is_down && !workload.awaits_fencing_of.is_empty() {
            let reason = format!("host {} was lost", workload.awaits_fencing_of.join(", "));
            record_ongoing_outage(&mut history.outages, time_ago(workload.down_for_ms), reason);
        } else if !is_down
            && workload.running_host().is_some()
            && let Some(last_outage) = history.outages.last_mut()
        {
            last_outage.until_ms.get_or_insert(time_ago(workload.running_for_ms).max(last_outage.from_ms));
        }
        history
    }
}

/// Makes `outages` end with an unplanned outage that has been going on since `from_ms` or earlier.
///
/// A planned outage that is still open is closed at `from_ms`. This happens if a host fails just after a
/// workload has moved there: the record of the workload's start, which would end the move's outage, is in the
/// journal of the failed host.
fn record_ongoing_outage(outages: &mut Vec<WorkloadOutage>, from_ms: i64, reason: String) {
    outages.retain(|outage| outage.from_ms < from_ms);
    match outages.last_mut() {
        Some(WorkloadOutage { until_ms: None, planned: false, .. }) => return,
        Some(last) => last.until_ms = Some(last.until_ms.unwrap_or(from_ms).min(from_ms)),
        None => {}
    }
    outages.push(WorkloadOutage { from_ms, until_ms: None, planned: false, reason });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outage(from_ms: i64, until_ms: Option<i64>, planned: bool) -> WorkloadOutage {
        WorkloadOutage { from_ms, until_ms, planned, reason: String::new() }
    }

    #[test]
    fn an_ongoing_outage_starts_when_the_host_was_lost() {
        let after_move = || vec![outage(90, Some(100), true), outage(100, None, false)];
        for (mut recorded, expected) in [
            (vec![], vec![outage(100, None, false)]),
            (vec![outage(90, None, true)], after_move()),
            (vec![outage(90, Some(113), true), outage(113, None, false)], after_move()),
            (vec![outage(50, None, false)], vec![outage(50, None, false)]),
        ] {
            record_ongoing_outage(&mut recorded, 100, String::new());
            assert_eq!(recorded, expected);
        }
    }

    #[test]
    fn only_unplanned_outages_in_the_observed_period_reduce_availability() {
        let outages =
            vec![outage(150, Some(250), false), outage(300, Some(500), true), outage(990, None, false)];
        let history = OutageHistory { first_run_ms: Some(100), outages };
        let availability = |from_ms, until_ms| {
            let Availability { observed_ms, down_ms, planned_down_ms, unplanned_outages, percent } =
                Availability::for_period(&history, from_ms, until_ms);
            (observed_ms, down_ms, planned_down_ms, unplanned_outages, percent)
        };
        assert_eq!(availability(0, 1000), (900, 110, 200, 2, Some(84.285)));
        assert_eq!(availability(200, 600), (400, 50, 200, 1, Some(75.0)));
        assert_eq!(availability(300, 500), (200, 0, 200, 0, None));
        assert_eq!(availability(0, 100), (0, 0, 0, 0, None));
    }
}
