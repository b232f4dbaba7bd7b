//! Checks that the witness stays within its memory budget with 1,000 clusters (see "Budgets" in
//! `tests/BUDGETS.md`). Its speed is measured by `examples/ask_bench.rs`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use std::time::Instant;

use nix::sys::signal::Signal;
use palisade_proto::WitnessVerdict;

use crate::support::host::{TestHost, VOTE, incarnation};
use crate::support::load::{LoadGenerator, cluster_name};
use crate::support::{TempDir, free_port, start_broker, start_witness, write_thousand_clusters};

/// The budget for resident memory is 3 MB.
const MAX_RSS_KIB: u64 = 3 * 1000 * 1000 / 1024;
const CLUSTERS: usize = 1000;

#[test]
#[ignore = "needs mosquitto"]
fn a_thousand_clusters_fit_into_three_megabytes_before_and_after_a_reload() {
    let directory = TempDir::new();
    let port = free_port();
    let _broker = start_broker(&directory, port);
    let config_path = write_thousand_clusters(&directory, port);
    let start_time = Instant::now();
    let mut witness = start_witness(&config_path);
    let startup_line = witness.wait_for_line("the witness serves");
    witness.wait_for_line("listening");
    println!("{startup_line}; listening after {:?}", start_time.elapsed());
    let idle_kib = witness.status_kib("VmRSS");

    // Every cluster sends requests before the measurement, so that all memory needed to serve it is resident.
    let mut load = LoadGenerator::connect(port, CLUSTERS);
    let mut host = TestHost::new(port, &cluster_name(7), 1, 1000);
    for phase in ["started", "reloaded"] {
        for _ in 0..3 {
            load.request_from_all_clusters();
        }
        host.request_until(VOTE, &[incarnation(1)], WitnessVerdict::Granted);
        let rss_kib = witness.status_kib("VmRSS");
        let anonymous_kib = witness.status_kib("RssAnon");
        let file_kib = witness.status_kib("RssFile");
        println!(
            "{phase}, {CLUSTERS} clusters: {rss_kib} KiB (anonymous {anonymous_kib}, mapped files {file_kib}), {idle_kib} KiB before the first request; peak {} KiB",
            witness.status_kib("VmHWM")
        );

        // The released binary is optimized and statically linked. Other builds map far more code or the whole
        // C library, so only their anonymous memory counts.
        let is_release_build = cfg!(all(target_env = "musl", not(debug_assertions)));
        let budgeted_kib = if is_release_build { rss_kib } else { anonymous_kib };
        assert!(budgeted_kib <= MAX_RSS_KIB, "{phase}: {budgeted_kib} KiB");
        witness.signal(Signal::SIGHUP);
        witness.wait_for_line("listening");
    }
}
