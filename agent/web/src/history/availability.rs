//! How much of a time a workload has served. Planned outages count neither for nor against it.

use palisade_client::status::WorkloadStatus;
use palisade_journal::incident::outages::{OutageHistory, WorkloadOutage};
use serde::Serialize;

use crate::view::ClusterView;

pub(crate) const DAY_MS: i64 = 86_400_000;
/// The periods that the page and the API report.
pub(crate) const PERIODS_DAYS: [i64; 2] = [30, 365];

#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Availability {
    /// The part of the time since the workload is first known to have run.
    #[serde(rename = "known_ms")]
    pub(crate) observed_ms: i64,
    pub(crate) down_ms: i64,
    #[serde(rename = "planned_ms")]
    pub(crate) planned_down_ms: i64,
    /// The number of outages that were not planned.
    #[serde(rename = "outages")]
    pub(crate) unplanned_outages: usize,
    /// Rounded down to three decimals, so that no outage gives 100. Absent if the workload never had to run.
    pub(crate) percent: Option<f64>,
}

impl Availability {
    pub(crate) fn for_period(past: &OutageHistory, from_ms: i64, until_ms: i64) -> Self {
        let within = |from: i64, until: Option<i64>| {
            (until.unwrap_or(until_ms).min(until_ms) - from.max(from_ms)).max(0)
        };
        let lengths = |planned: bool| {
            let meant = past.outages.iter().filter(move |outage| outage.planned == planned);
            meant.map(|outage| within(outage.from_ms, outage.until_ms)).filter(|ms| *ms > 0)
        };
        let known_ms = past.first_run_ms.map_or(0, |since| within(since, None));
        let (down_ms, planned_ms): (i64, i64) = (lengths(false).sum(), lengths(true).sum());
        let share = ((known_ms - planned_ms - down_ms) * 100_000).checked_div(known_ms - planned_ms);
        let percent =
            share.and_then(|share| u32::try_from(share).ok()).map(|share| f64::from(share) / 1000.0);
        Self {
            observed_ms: known_ms,
            down_ms,
            planned_down_ms: planned_ms,
            unplanned_outages: lengths(false).count(),
            percent,
        }
    }
}

impl ClusterView<'_> {
    /// The past of a workload up to now. The report knows the present better than the journals, of which one may be missing.
    pub(crate) fn workload_history(&self, workload: &WorkloadStatus, now_ms: i64) -> OutageHistory {
        let mut past = self
            .cluster
            .journal_history
            .summary
            .workload_histories
            .get(&workload.name)
            .cloned()
            .unwrap_or_default();
        let ago = |ms: Option<u64>| now_ms.saturating_sub_unsigned(ms.unwrap_or(0));
        let is_down = self.down_names.contains(&workload.name.as_str());
        if is_down && !workload.awaits_fencing_of.is_empty() {
            let why = format!("host {} was lost", workload.awaits_fencing_of.join(", "));
            down_since(&mut past.outages, ago(workload.down_for_ms), why);
        } else if let Some(last) =
            past.outages.last_mut().filter(|_| !is_down && workload.running_host().is_some())
        {
            last.until_ms.get_or_insert(ago(workload.running_for_ms).max(last.from_ms));
        }
        past
    }
}

/// A host that is lost just after a move takes the record of the start with it. The planned outage of that move then seems to go on.
fn down_since(outages: &mut Vec<WorkloadOutage>, from_ms: i64, why: String) {
    outages.retain(|one| one.from_ms < from_ms);
    match outages.last_mut() {
        Some(WorkloadOutage { until_ms: None, planned: false, .. }) => return,
        Some(last) => last.until_ms = Some(last.until_ms.unwrap_or(from_ms).min(from_ms)),
        None => {}
    }
    outages.push(WorkloadOutage { from_ms, until_ms: None, planned: false, reason: why });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outage(from_ms: i64, until_ms: Option<i64>, planned: bool) -> WorkloadOutage {
        WorkloadOutage { from_ms, until_ms, planned, reason: String::new() }
    }

    #[test]
    fn the_wait_for_a_lost_host_counts_from_its_loss() {
        let after_move = || vec![outage(90, Some(100), true), outage(100, None, false)];
        for (mut recorded, expected) in [
            (vec![], vec![outage(100, None, false)]),
            (vec![outage(90, None, true)], after_move()),
            (vec![outage(90, Some(113), true), outage(113, None, false)], after_move()),
            (vec![outage(50, None, false)], vec![outage(50, None, false)]),
        ] {
            down_since(&mut recorded, 100, String::new());
            assert_eq!(recorded, expected);
        }
    }

    #[test]
    fn only_unplanned_outages_within_the_known_time_count() {
        let outages =
            vec![outage(150, Some(250), false), outage(300, Some(500), true), outage(990, None, false)];
        let past = OutageHistory { first_run_ms: Some(100), outages };
        let found = |from_ms, until_ms| {
            let Availability {
                observed_ms: known_ms,
                down_ms,
                planned_down_ms: planned_ms,
                unplanned_outages: outages,
                percent,
            } = Availability::for_period(&past, from_ms, until_ms);
            (known_ms, down_ms, planned_ms, outages, percent)
        };
        assert_eq!(found(0, 1000), (900, 110, 200, 2, Some(84.285)));
        assert_eq!(found(200, 600), (400, 50, 200, 1, Some(75.0)));
        assert_eq!(found(300, 500), (200, 0, 200, 0, None));
        assert_eq!(found(0, 100), (0, 0, 0, 0, None));
    }
}
