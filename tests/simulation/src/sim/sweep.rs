//! Many seeds at once, on every core.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{ForecastStats, HistorySpec, Plot, ReplicationStats, draw_cluster, run};

/// How often a long sweep says how far it is.
const TELL_EVERY: u64 = 50_000;

/// What many histories came to.
#[derive(Debug, Default)]
pub struct Tally {
    /// How many histories were run.
    pub histories: u64,
    /// Things that happened in all of them.
    pub events: u64,
    /// Power cuts in all of them.
    pub power_cuts: u64,
    /// What happened to copies in all of them.
    pub replication: ReplicationStats,
    /// What became of the forecasts in all of them.
    pub forecasts: ForecastStats,
    /// The seeds that failed, and how.
    pub failed_seeds: BTreeMap<u64, String>,
}

/// Runs every seed of the range whose cluster is `wanted`, in this plot or in its own; a failure is said on `told` when it is found.
///
/// # Panics
/// If a history panics.
pub fn sweep(
    seeds: Range<u64>,
    plot: Option<Plot>,
    wanted: &(impl Fn(&super::ClusterSetup) -> bool + Sync),
    told: &mut (impl Write + Send),
) -> Tally {
    let next = AtomicU64::new(seeds.start);
    let told = std::sync::Mutex::new(told);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        let workers: Vec<_> =
            (0..threads).map(|_| scope.spawn(|| work(&next, seeds.end, plot, wanted, &told))).collect();
        let tallies = workers.into_iter().map(|worker| worker.join().expect("no history panics"));
        tallies.fold(Tally::default(), |mut all, one| {
            all.histories += one.histories;
            all.events += one.events;
            all.power_cuts += one.power_cuts;
            all.replication.add(&one.replication);
            all.forecasts.add(&one.forecasts);
            all.failed_seeds.extend(one.failed_seeds);
            all
        })
    })
}

fn work(
    next: &AtomicU64,
    end: u64,
    plot: Option<Plot>,
    wanted: &(impl Fn(&super::ClusterSetup) -> bool + Sync),
    told: &std::sync::Mutex<&mut (impl Write + Send)>,
) -> Tally {
    let mut tally = Tally::default();
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return tally;
        }
        let history = HistorySpec { seed, plot };
        if !wanted(&draw_cluster(history).0) {
            continue;
        }
        let report = run(history, false);
        tally.histories += 1;
        tally.events += report.event_count;
        tally.power_cuts += report.power_cuts;
        tally.replication.add(&report.replication);
        tally.forecasts.add(&report.forecasts);
        let mut words = String::new();
        if let Some(failure) = report.failure {
            words = format!("failing seed {seed}: {failure}\n");
            tally.failed_seeds.insert(seed, failure);
        }
        if seed > 0 && seed.is_multiple_of(TELL_EVERY) {
            words.push_str(&format!("seed {seed}\n"));
        }
        if !words.is_empty()
            && let Ok(mut told) = told.lock()
        {
            // Nobody listening is no reason to stop.
            let _ = told.write_all(words.as_bytes());
        }
    }
}
