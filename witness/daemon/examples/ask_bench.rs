//! What the witness takes with 1,000 clusters of 2 to 4 hosts: time for an answer, processor time, memory.
//!
//! `ask_bench PROGRAM`: the witness to measure. Through mosquitto on this machine, and behind a fake broker of this program's own,
//! which costs next to nothing and so shows the witness alone. Exit status 0: within the budgets of ARCHITECTURE.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a benchmark may panic")]

#[path = "../tests/witness/parts/mod.rs"]
mod parts;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use parts::load::Load;
use parts::{Directory, Process, broker, free_port, start, thousand};

const CLUSTERS: usize = 1000;
const ASKS_A_SECOND: u32 = 10_000;
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED: Duration = Duration::from_secs(10);
/// Rounds of one ask in each cluster, as fast as they are answered.
const ROUNDS: u32 = 100;

const P99_MAX: Duration = Duration::from_millis(5);
/// One core's time for so many asks.
const WITNESS_US_MAX: f64 = 1e6 / ASKS_A_SECOND as f64;
/// 3 MB.
const RSS_KIB_MAX: u64 = 3 * 1000 * 1000 / 1024;

fn main() -> ExitCode {
    let Some(program) = std::env::args_os().nth(1) else {
        eprintln!("usage: ask_bench PROGRAM");
        return ExitCode::from(2);
    };
    let program = Path::new(&program);
    let size = std::fs::metadata(program).unwrap().len();
    println!(
        "{CLUSTERS} clusters, {ASKS_A_SECOND} requests a second for {} s; {} ({size} bytes)",
        MEASURED.as_secs(),
        program.display()
    );
    println!(
        "{:<20} {:>8} {:>8} {:>8} {:>12} {:>11}",
        "", "p50 ms", "p99 ms", "max ms", "witness us", "broker us"
    );

    let (directory, port) = (Directory::new(), free_port());
    let mosquitto = broker(&directory, port);
    let mut witness = run(program, &thousand(&directory, port));
    witness.wait_for("listening");
    let through = measure("mosquitto", &mut Load::connect(port, CLUSTERS), &witness, Some(&mosquitto));
    let rss_kib = witness.status_kib("VmRSS");
    drop((witness, mosquitto));

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let path = thousand(&directory, listener.local_addr().unwrap().port());
    let mut witness = run(program, &path);
    let mut load = Load::fake_broker(&listener, CLUSTERS);
    witness.wait_for("listening");
    let alone = measure("a fake broker", &mut load, &witness, None);

    println!("resident memory: {rss_kib} KiB (limit: {RSS_KIB_MAX} KiB)");
    if through && alone && rss_kib <= RSS_KIB_MAX { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(program: &Path, config: &Path) -> Process {
    let mut command = Command::new(program);
    command.arg("--config").arg(config).env_remove("JOURNAL_STREAM");
    start(command)
}

/// One row; whether it is within the budgets.
fn measure(name: &str, load: &mut Load, witness: &Process, broker: Option<&Process>) -> bool {
    load.ask_steadily(ASKS_A_SECOND, WARM_UP);
    let ticks = || (witness.cpu_ticks(), broker.map_or(0, Process::cpu_ticks));
    let before = ticks();
    let waited = load.ask_steadily(ASKS_A_SECOND, MEASURED);
    let after = ticks();
    let us_each = |ticks: u64| ticks as f64 * 10_000.0 / waited.len() as f64;
    let (witness_us, broker_us) = (us_each(after.0 - before.0), us_each(after.1 - before.1));
    let ms = |share: f64| waited[((waited.len() - 1) as f64 * share) as usize].as_secs_f64() * 1000.0;
    println!(
        "{name:<20} {:>8.2} {:>8.2} {:>8.2} {witness_us:>12.1} {broker_us:>11.1}",
        ms(0.5),
        ms(0.99),
        ms(1.0)
    );
    let began = Instant::now();
    (0..ROUNDS).for_each(|_| load.ask_everywhere());
    let most = f64::from(ROUNDS) * CLUSTERS as f64 / began.elapsed().as_secs_f64();
    println!("{:<20} highest rate: {most:.0} requests a second", "");
    ms(0.99) <= P99_MAX.as_secs_f64() * 1000.0 && witness_us <= WITNESS_US_MAX
}
