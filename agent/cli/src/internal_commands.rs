//! Dispatches the hidden commands that only the agent starts. They run often or for a long time, so they skip
//! the cost of building clap's parser.
//!
//! A *keeper* is a long-running helper that manages a replica or the VMs of a host. Keepers re-execute
//! themselves as `palisade-jobs`, which is in memory on every host anyway. Keeping this much larger binary in
//! memory would cost several megabytes per host.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use crate::keepers;

/// Runs an internal command, or returns `None` if `arguments` do not select one.
pub(crate) fn run(arguments: &[OsString]) -> Option<Result<ExitCode, String>> {
    let arguments: Vec<&str> = arguments.iter().map(|argument| argument.to_str()).collect::<Option<_>>()?;
    match arguments[..] {
        ["read-health"] => return Some(palisade_health::run().map(|()| ExitCode::SUCCESS)),
        ["keep-guests"] | ["keep-copy", "supervise" | "keep", _, _, _] => {
            continue_in_jobs_program(&arguments)
        }
        _ => {}
    }
    keepers::run(&arguments)
}

/// Returns only if `palisade-jobs` cannot be executed. The keeper then runs in this program, because
/// failovers depend on it.
fn continue_in_jobs_program(arguments: &[&str]) {
    let Ok(current_exe) = std::env::current_exe() else { return };
    // Keep the original `argv[0]`, because administrators and the package's scripts find the process by its
    // command line.
    drop(Command::new(current_exe.with_file_name("palisade-jobs")).arg0(&current_exe).args(arguments).exec());
}
