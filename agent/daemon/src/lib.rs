//! The agent of a host. It decides nothing; see `palisade-core` for what does.
//!
//! The modules are public for the command line: some commands work without a running agent, and do with a host what the agent does.

mod api;
mod bus;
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

// The rules of a release cannot be broken.
const _: () = assert!(
    cfg!(debug_assertions) || !palisade_proto::mutant::MUTANTS_ENABLED,
    "build palisade-proto without debug assertions"
);

/// The program `palisade-agent`. Its only argument is the configuration file, which `palisade agent` names.
#[must_use]
pub fn main() -> ExitCode {
    palisade_os::disable_core_dumps();
    let mut arguments = std::env::args_os().skip(1);
    match (arguments.next(), arguments.next()) {
        (Some(config), None) if config.as_encoded_bytes().starts_with(b"/") => run::main(Path::new(&config)),
        (Some(word), None) if word == watchdog::feeder::FEEDER_ARGUMENT => watchdog::feeder::main(),
        (Some(_) | None, _) => {
            eprintln!("palisade-agent: this program is started by `palisade agent`");
            ExitCode::from(2)
        }
    }
}
