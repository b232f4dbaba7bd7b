//! The agent of a host. It decides nothing; see `palisade-core` for what does.
//!
//! The modules are public for the command line and the page: some commands work without a running agent, and do with a host what the agent does.

mod api;
mod bus;
pub mod certificate;
pub mod config_file;
mod counters;
pub mod fences;
pub mod files;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod health;
pub mod identity;
pub mod incident;
pub mod journal;
mod link;
mod log;
pub mod mqtt;
mod notes;
pub mod order;
mod realtime;
pub mod recording;
pub mod remote_orders;
pub mod run;
pub mod secret;
mod service_checks;
mod standing;
pub mod statement;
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
pub mod text;
pub mod tokens;
pub mod watchdog;
mod witness;
pub mod workload;

use std::path::Path;
use std::process::ExitCode;

// A program whose rules can be broken guards nobody.
const _: () =
    assert!(!palisade_proto::mutant::MUTABLE, "the Cargo feature `mutants` may be used only in tests");

/// The program `palisade-agent`. Its only argument is the configuration file, which `palisade agent` names.
#[must_use]
pub fn main() -> ExitCode {
    keep_memory_to_ourselves();
    let mut arguments = std::env::args_os().skip(1);
    match (arguments.next(), arguments.next()) {
        (Some(config), None) if config.as_encoded_bytes().starts_with(b"/") => run::main(Path::new(&config)),
        (Some(_) | None, _) => {
            eprintln!("palisade-agent: this program is started by `palisade agent`");
            ExitCode::from(2)
        }
    }
}

/// SAFE-6: keys and passwords are in this process's memory, so it leaves no core dump, not to a pipe either (which ignores the
/// limit). Programs that it starts have a memory of their own.
pub fn keep_memory_to_ourselves() {
    // Neither is refused to a process for itself; `LimitCORE=0` in the unit stays in any case.
    let _ = nix::sys::prctl::set_dumpable(false);
    let _ = nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// Not a test by itself: a process of its own, because it is for the whole process.
    #[test]
    fn the_process_that_keeps_its_memory() {
        if std::env::var_os("PALISADE_TEST_MEMORY").is_none() {
            return;
        }
        super::keep_memory_to_ourselves();
        println!("\nsaw dumpable {:?}", nix::sys::prctl::get_dumpable());
        let limits = std::fs::read_to_string("/proc/self/limits").unwrap();
        let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
        println!("saw core {}", core.split_whitespace().collect::<Vec<_>>().join(" "));
    }

    #[test]
    fn safe_6_no_core_dump_is_left() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "--nocapture", "tests::the_process_that_keeps_its_memory"]);
        let output = child.env("PALISADE_TEST_MEMORY", "1").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains("saw dumpable Ok(false)\nsaw core 0 0 bytes\n"), "{text}");
    }
}
