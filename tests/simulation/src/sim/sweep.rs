//! Runs a range of seeds in parallel on all cores, and sums up the results.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{ForecastStats, HistorySpec, Plot, ReplicationStats, draw_cluster, run};

/// A progress line is printed after this many seeds.
const PROGRESS_INTERVAL: u64 = 50_000;

/// The combined results of many histories.
#[derive(Debug, Default)]
pub struct SweepSummary {
    /// How many histories were run.
    pub histories: u64,
    /// The total number of events.
    pub events: u64,
    /// The total number of power cuts.
    pub power_cuts: u64,
    /// The total counts of replication events.
    pub replication: ReplicationStats,
    /// The total counts of forecast outcomes.
    pub forecasts: ForecastStats,
    /// The seeds that failed, and how.
    pub failed_seeds: BTreeMap<u64, String>,
}

/// Runs each seed in `seeds` whose cluster `is_selected` accepts. Without a `plot`, each seed chooses its
/// own. Failures are written to `progress` as they are found.
///
/// # Panics
/// If a history panics.
pub fn sweep(
    seeds: Range<u64>,
    plot: Option<Plot>,
    is_selected: &(impl Fn(&super::ClusterSetup) -> bool + Sync),
    progress: &mut (impl Write + Send),
) -> SweepSummary {
    let next_seed = AtomicU64::new(seeds.start);
    let progress = std::sync::Mutex::new(progress);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|_| scope.spawn(|| run_worker(&next_seed, seeds.end, plot, is_selected, &progress)))
            .collect();
        let summaries = workers.into_iter().map(|worker| worker.join().expect("no history panics"));
        summaries.fold(SweepSummary::default(), |mut total, partial| {
            total.histories += partial.histories;
            total.events += partial.events;
            total.power_cuts += partial.power_cuts;
            total.replication.add(&partial.replication);
            total.forecasts.add(&partial.forecasts);
            total.failed_seeds.extend(partial.failed_seeds);
            total
        })
    })
}

fn run_worker(
    next_seed: &AtomicU64,
    end: u64,
    plot: Option<Plot>,
    is_selected: &(impl Fn(&super::ClusterSetup) -> bool + Sync),
    progress: &std::sync::Mutex<&mut (impl Write + Send)>,
) -> SweepSummary {
    let mut summary = SweepSummary::default();
    loop {
        let seed = next_seed.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return summary;
        }
        let history = HistorySpec { seed, plot };
        if !is_selected(&draw_cluster(history).0) {
            continue;
        }
        let report = run(history, false);
        summary.histories += 1;
        summary.events += report.event_count;
        summary.power_cuts += report.power_cuts;
        summary.replication.add(&report.replication);
        summary.forecasts.add(&report.forecasts);
        let mut message = String::new();
        if let Some(failure) = report.failure {
            message = format!("failing seed {seed}: {failure}\n");
            summary.failed_seeds.insert(seed, failure);
        }
        if seed > 0 && seed.is_multiple_of(PROGRESS_INTERVAL) {
            message.push_str(&format!("seed {seed}\n"));
        }
        if !message.is_empty()
            && let Ok(mut progress) = progress.lock()
        {
            // A closed output must not stop the sweep.
            let _ = progress.write_all(message.as_bytes());
        }
    }
}
