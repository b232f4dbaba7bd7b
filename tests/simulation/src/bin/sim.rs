//! Command line of the simulator, which runs whole clusters in virtual time under random faults.
//!
//! Usage: `sim --seed N [--trace] [--only 1,5]`, `sim --seeds A..B` or `sim --recovery N`. Each seed
//! determines one run, called a *history*. To *shrink* a failing history is to remove the faults that the
//! failure does not need.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use palisade_simulation::sim::{
    self, ClusterSetup, HistorySpec, Plot, SimReport, measure, shrink::shrink, sweep::sweep,
};

/// The maximum number of failing seeds that are shrunk and printed with their trace.
const MAX_PRINTED_FAILURES: usize = 5;
/// How many lines of a failing trace are printed without `--trace`.
const TRACE_TAIL: usize = 60;

/// Runs simulated clusters against the invariants of the protocol. A failing seed prints itself, the fewest of its faults that
/// still fail, and the end of that history.
#[derive(Parser)]
struct Arguments {
    /// One seed.
    #[arg(long, conflicts_with_all = ["seeds", "recovery"])]
    seed: Option<u64>,
    /// A range of seeds, `A..B`, B excluded.
    #[arg(long, value_parser = parse_range, conflicts_with = "recovery")]
    seeds: Option<(u64, u64)>,
    /// With `--seed`: print everything that happened.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// With `--seed`: these of its faults only, by position, as a shrunk failure names them.
    #[arg(long, requires = "seed", value_delimiter = ',')]
    only: Option<Vec<usize>>,
    /// This plot instead of the seed's own.
    #[arg(long, value_parser = parse_plot, conflicts_with = "recovery")]
    plot: Option<Plot>,
    /// With `--seeds`: leave out the seeds whose cluster has more hosts.
    #[arg(long, requires = "seeds")]
    most_hosts: Option<usize>,
    /// With `--seeds`: leave out the seeds whose cluster has no watchdogs with a short time-out.
    #[arg(long, requires = "seeds")]
    short_watchdogs: bool,
    /// Print how long recovery takes, over so many seeds for each kind of cluster.
    #[arg(long)]
    recovery: Option<u64>,
    /// Print how long the stories of two sites take, over so many seeds.
    #[arg(long, exclusive = true)]
    stories: Option<u64>,
}

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let parts = text.split_once("..").and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
    parts.filter(|(a, b)| a < b).ok_or_else(|| format!("`{text}` is not a range such as 0..20000"))
}

fn parse_plot(name: &str) -> Result<Plot, String> {
    let found = Plot::NAMES.iter().find(|(known, _)| *known == name).map(|(_, plot)| *plot);
    found.ok_or_else(|| {
        let names: Vec<&str> = Plot::NAMES.iter().map(|(name, _)| *name).collect();
        format!("there is none called `{name}`; all are: {}", names.join(", "))
    })
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let (plot, most_hosts) = (arguments.plot, arguments.most_hosts.unwrap_or(usize::MAX));
    let is_selected = |setup: &ClusterSetup| {
        let has_short_watchdog = setup.watchdog_timeout_s.and(setup.short_watchdog_timeout_s).is_some();
        setup.host_count <= most_hosts && (has_short_watchdog || !arguments.short_watchdogs)
    };
    let has_passed = match (arguments.seed, arguments.seeds, arguments.recovery) {
        _ if arguments.stories.is_some() => arguments.stories.is_some_and(print_scenario_times),
        (Some(seed), _, _) => run_one_seed(HistorySpec { seed, plot }, arguments.only, arguments.trace),
        (None, _, Some(count)) => print_recovery_times(count),
        (None, Some((from, to)), None) => run_seed_range(from, to, plot, &is_selected),
        (None, None, None) => run_seed_range(0, 1000, plot, &is_selected),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_one_seed(history: HistorySpec, only: Option<Vec<usize>>, prints_trace: bool) -> bool {
    let report = match &only {
        Some(only) => sim::run_with_faults(history, |index| only.contains(&index), true),
        None => sim::run(history, true),
    };
    let seed = history.seed;
    if prints_trace {
        report.trace.iter().for_each(|line| println!("{line}"));
    }
    match &report.failure {
        Some(failure) => {
            println!("seed {seed} FAILED: {failure}");
            if !prints_trace {
                print_shrunk_failure(history);
            }
        }
        None => println!("seed {seed}: no failure in {} events", report.event_count),
    }
    report.failure.is_none()
}

fn run_seed_range(
    from: u64,
    to: u64,
    plot: Option<Plot>,
    is_selected: &(impl Fn(&ClusterSetup) -> bool + Sync),
) -> bool {
    let started_at = Instant::now();
    let mut progress = std::io::stderr();
    let summary = sweep(from..to, plot, is_selected, &mut progress);
    println!(
        "{} histories, {} events, {} power cuts, {} without a failure, {:.1} s",
        summary.histories,
        summary.events,
        summary.power_cuts,
        summary.histories - summary.failed_seeds.len() as u64,
        started_at.elapsed().as_secs_f64()
    );
    println!("{:?}", summary.forecasts);
    if matches!(
        plot,
        Some(
            Plot::Replicas
                | Plot::DiskFailures
                | Plot::ReplicatedGuests
                | Plot::DataGenerations
                | Plot::SilentStandby
        )
    ) {
        println!("{:?}", summary.replication);
    }
    summary
        .failed_seeds
        .keys()
        .take(MAX_PRINTED_FAILURES)
        .for_each(|seed| print_shrunk_failure(HistorySpec { seed: *seed, plot }));
    summary.failed_seeds.iter().for_each(|(seed, failure)| println!("failing seed {seed}: {failure}"));
    summary.failed_seeds.is_empty()
}

fn print_shrunk_failure(history: HistorySpec) {
    let seed = history.seed;
    let Some((kept, report)) = shrink(history) else { return };
    let SimReport { trace, failure, .. } = report;
    println!("seed {seed}, shrunk to {} faults: {}", kept.len(), failure.unwrap_or_default());
    trace.iter().skip(trace.len().saturating_sub(TRACE_TAIL)).for_each(|line| println!("  {line}"));
    let plot = history.plot.map_or_else(String::new, |plot| format!(" --plot {}", plot.name()));
    println!("whole: sim --seed {seed}{plot} --only {} --trace", join_with_commas(&kept));
}

fn join_with_commas(kept: &BTreeSet<usize>) -> String {
    kept.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

fn print_recovery_times(seed_count: u64) -> bool {
    let mut has_passed = true;
    println!(
        "from the loss of a host to its workload running elsewhere, off read back (BMC 10 ms, start 20 ms), in ms of virtual time"
    );
    println!("{:<24}{:>8}{:>8}{:>8}{:>8}", "", "seeds", "p50", "p99", "max");
    for cluster in measure::MEASURED_CLUSTERS {
        let mut durations = Vec::new();
        for seed in 0..seed_count {
            match measure::recovery_time(cluster, seed) {
                Ok(micros) => durations.push(micros),
                Err(report) => {
                    has_passed = false;
                    println!(
                        "{} seed {seed}: {}",
                        cluster.name,
                        report.failure.unwrap_or_else(|| "no recovery".to_owned())
                    );
                }
            }
        }
        let seeds = durations.len();
        if let Some(percentiles) = measure::percentiles(durations) {
            let [p50, p99, max] = percentiles.map(|micros| micros / 1000);
            println!("{:<24}{seeds:>8}{p50:>8}{p99:>8}{max:>8}", cluster.name);
        }
    }
    has_passed
}

fn print_scenario_times(seed_count: u64) -> bool {
    let (mut has_passed, mut times) = (true, BTreeMap::<_, Vec<_>>::new());
    for seed in 0..seed_count {
        let result = sim::sites::scenarios::run(seed, false);
        times.entry((result.name, result.round_trip_ms)).or_default().extend(result.duration);
        if let Some(failure) = result.report.failure {
            has_passed = false;
            println!("seed {seed} of site-stories: {failure}");
        }
    }
    println!(
        "{:<52}{:>11}{:>8}{:>8}{:>8}{:>8}",
        "in ms of virtual time", "round trip", "seeds", "p50", "p99", "max"
    );
    for ((name, round_trip), durations) in times {
        let seeds = durations.len();
        let [p50, p99, max] = measure::percentiles(durations).unwrap_or_default().map(|micros| micros / 1000);
        println!("{name:<52}{round_trip:>11}{seeds:>8}{p50:>8}{p99:>8}{max:>8}");
    }
    has_passed
}
