//! What the witness may cost (ARCHITECTURE, "Budgets"): memory with 1,000 clusters. Speed is for `examples/ask_bench.rs`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use crate::parts;

use std::time::Instant;

use nix::sys::signal::Signal;
use palisade_proto::WitnessVerdict;
use parts::host::{Host, ORDINARY, life};
use parts::load::{Load, cluster};
use parts::{Directory, broker, free_port, thousand, witness};

/// 3 MB.
const RSS_KIB_MAX: u64 = 3 * 1000 * 1000 / 1024;
const CLUSTERS: usize = 1000;

#[test]
#[ignore = "needs mosquitto"]
fn a_thousand_small_clusters_fit_three_megabytes_also_after_a_reload() {
    let (directory, port) = (Directory::new(), free_port());
    let _broker = broker(&directory, port);
    let path = thousand(&directory, port);
    let began = Instant::now();
    let mut witness = witness(&path);
    let start = witness.wait_for("the witness serves");
    witness.wait_for("listening");
    println!("{start}; listening after {:?}", began.elapsed());
    let idle = witness.status_kib("VmRSS");

    // Every cluster has asked: whatever memory is touched by serving is touched.
    let mut load = Load::connect(port, CLUSTERS);
    let mut host = Host::new(port, &cluster(7), 1, 1000);
    for when in ["started", "reloaded"] {
        for _ in 0..3 {
            load.ask_everywhere();
        }
        host.ask_until(ORDINARY, &[life(1)], WitnessVerdict::Granted);
        let (rss, anonymous, file) =
            (witness.status_kib("VmRSS"), witness.status_kib("RssAnon"), witness.status_kib("RssFile"));
        println!(
            "{when}, {CLUSTERS} clusters: {rss} KiB (anonymous {anonymous}, mapped files {file}), {idle} KiB before the first request; peak {} KiB",
            witness.status_kib("VmHWM")
        );
        // What ships is static. Of a debug build, whose code is many times as large, and of one that maps the whole C library,
        // only its own memory counts.
        let ships = cfg!(all(target_env = "musl", not(debug_assertions)));
        let counted = if ships { rss } else { anonymous };
        assert!(counted <= RSS_KIB_MAX, "{when}: {counted} KiB");
        witness.signal(Signal::SIGHUP);
        witness.wait_for("listening");
    }
}
