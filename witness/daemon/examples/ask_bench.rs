//! Measures the latency, CPU time and memory use of the witness with 1,000 clusters of 2 to 4 hosts.
//!
//! Run it as `ask_bench PROGRAM`, where `PROGRAM` is the witness binary. The benchmark runs twice: through a
//! local Mosquitto, and through a fake broker with almost no overhead, which isolates the witness's own
//! performance. The exit status is 0 if the results are within the budgets in `tests/BUDGETS.md`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a benchmark may panic")]

#[path = "../tests/witness/support/mod.rs"]
mod support;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use support::load::LoadGenerator;
use support::{Process, TempDir, free_port, start_broker, write_thousand_clusters};

const CLUSTERS: usize = 1000;
const REQUESTS_PER_SECOND: u32 = 10_000;
const WARM_UP_TIME: Duration = Duration::from_secs(2);
const MEASUREMENT_TIME: Duration = Duration::from_secs(10);
/// The number of rounds in the throughput test. In each round, every cluster sends one request.
const THROUGHPUT_ROUNDS: u32 = 100;
const US_PER_CPU_TICK: f64 = 10_000.0;

const MAX_P99_LATENCY: Duration = Duration::from_millis(5);
/// The CPU time per request, in microseconds, at which the witness would saturate one core.
const MAX_CPU_US_PER_REQUEST: f64 = 1e6 / REQUESTS_PER_SECOND as f64;
/// The budget for resident memory is 3 MB.
const MAX_RSS_KIB: u64 = 3 * 1000 * 1000 / 1024;

fn main() -> ExitCode {
    let Some(program) = std::env::args_os().nth(1) else {
        eprintln!("usage: ask_bench PROGRAM");
        return ExitCode::from(2);
    };
    let program = Path::new(&program);
    let size = std::fs::metadata(program).unwrap().len();
    println!(
        "{CLUSTERS} clusters, {REQUESTS_PER_SECOND} requests a second for {} s; {} ({size} bytes)",
        MEASUREMENT_TIME.as_secs(),
        program.display()
    );
    println!(
        "{:<20} {:>8} {:>8} {:>8} {:>12} {:>11}",
        "", "p50 ms", "p99 ms", "max ms", "witness us", "broker us"
    );

    let directory = TempDir::new();
    let port = free_port();
    let mosquitto = start_broker(&directory, port);
    let mut witness = start_program(program, &write_thousand_clusters(&directory, port));
    witness.wait_for_line("listening");
    let passed_with_mosquitto =
        measure("mosquitto", &mut LoadGenerator::connect(port, CLUSTERS), &witness, Some(&mosquitto));
    let rss_kib = witness.status_kib("VmRSS");
    drop(witness);
    drop(mosquitto);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config_path = write_thousand_clusters(&directory, listener.local_addr().unwrap().port());
    let mut witness = start_program(program, &config_path);
    let mut load = LoadGenerator::fake_broker(&listener, CLUSTERS);
    witness.wait_for_line("listening");
    let passed_with_fake_broker = measure("a fake broker", &mut load, &witness, None);

    println!("resident memory: {rss_kib} KiB (limit: {MAX_RSS_KIB} KiB)");
    if passed_with_mosquitto && passed_with_fake_broker && rss_kib <= MAX_RSS_KIB {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn start_program(program: &Path, config: &Path) -> Process {
    let mut command = Command::new(program);
    command.arg("--config").arg(config).env_remove("JOURNAL_STREAM");
    Process::start(command)
}

/// Prints one row of results, and returns whether the latency and the CPU time are within their budgets.
fn measure(label: &str, load: &mut LoadGenerator, witness: &Process, broker: Option<&Process>) -> bool {
    load.request_at_rate(REQUESTS_PER_SECOND, WARM_UP_TIME);

    let broker_ticks = || broker.map_or(0, Process::cpu_ticks);
    let witness_ticks_before = witness.cpu_ticks();
    let broker_ticks_before = broker_ticks();
    let latencies = load.request_at_rate(REQUESTS_PER_SECOND, MEASUREMENT_TIME);
    let us_per_request = |ticks: u64| ticks as f64 * US_PER_CPU_TICK / latencies.len() as f64;
    let witness_us = us_per_request(witness.cpu_ticks() - witness_ticks_before);
    let broker_us = us_per_request(broker_ticks() - broker_ticks_before);
    let quantile_ms =
        |quantile: f64| latencies[((latencies.len() - 1) as f64 * quantile) as usize].as_secs_f64() * 1000.0;
    println!(
        "{label:<20} {:>8.2} {:>8.2} {:>8.2} {witness_us:>12.1} {broker_us:>11.1}",
        quantile_ms(0.5),
        quantile_ms(0.99),
        quantile_ms(1.0)
    );

    let start_time = Instant::now();
    for _ in 0..THROUGHPUT_ROUNDS {
        load.request_from_all_clusters();
    }
    let highest_rate = f64::from(THROUGHPUT_ROUNDS) * CLUSTERS as f64 / start_time.elapsed().as_secs_f64();
    println!("{:<20} highest rate: {highest_rate:.0} requests a second", "");

    quantile_ms(0.99) <= MAX_P99_LATENCY.as_secs_f64() * 1000.0 && witness_us <= MAX_CPU_US_PER_REQUEST
}
