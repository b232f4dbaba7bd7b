//! The Palisade agent, a daemon that runs on every host of a cluster.
//!
//! This crate does the agent's I/O: it exchanges heartbeats, talks to fence devices, starts and stops
//! workloads, and serves the local API. All decisions are made by the *engine* in `palisade-core`, a state
//! machine without I/O. The [`run`] module connects the two.
//!
//! Some modules are public because the command line uses them for commands that work without a running agent.

mod api;
mod bus;
pub mod contact;
mod counters;
pub mod fences;
mod files;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod health;
pub mod identity;
pub mod journal;
mod link;
mod log;
mod notes;
mod order_deadline;
mod realtime;
mod record_lock;
pub mod recording;
mod remote_orders;
pub mod run;
mod service_checks;
mod state_file;
mod systemd;
mod telemetry;
#[cfg(any(test, feature = "testing"))]
#[allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "only tests use it"
)]
pub mod testing;
pub mod watchdog;
mod witness;
pub mod workload;

use std::path::Path;
use std::process::ExitCode;

// Mutants are switches that inject deliberate bugs, so that tests can check that those bugs are detected. A
// release build must not contain them.
const _: () = assert!(
    cfg!(debug_assertions) || !palisade_proto::mutant::MUTANTS_ENABLED,
    "build palisade-proto without debug assertions"
);

/// The entry point of `palisade-agent`. The only argument is either the absolute path of the configuration
/// file, or `feed-watchdog`, which runs the helper process that feeds the hardware watchdog.
pub fn main() -> ExitCode {
    palisade_os::disable_core_dumps();
    let mut arguments = std::env::args_os().skip(1);
    match (arguments.next(), arguments.next()) {
        (Some(config), None) if config.as_encoded_bytes().starts_with(b"/") => run::main(Path::new(&config)),
        (Some(argument), None) if argument == watchdog::feeder::FEEDER_ARGUMENT => watchdog::feeder::main(),
        (Some(_) | None, _) => {
            eprintln!("palisade-agent: this program is started by `palisade agent`");
            ExitCode::from(2)
        }
    }
}
